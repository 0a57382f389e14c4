"""The table of everything the nemesis can do to a cluster: faults and operator actions."""

from __future__ import annotations

from typing import Final

from chaos.sim.apply_failures import bad_command
from chaos.sim.changes import CHANGES
from chaos.sim.faults import HARMS, Fault

FAULTS: Final[dict[str, Fault]] = {**HARMS, **CHANGES, "bad_command": bad_command}

"""The table of everything the nemesis can do to a cluster: faults and operator actions."""

from __future__ import annotations

from typing import Final

from chaos.sim.faults.apply_failures import bad_command
from chaos.sim.faults.autopilot import AUTOPILOT_FAULTS
from chaos.sim.faults.basic import BASIC_FAULTS, Fault
from chaos.sim.faults.membership import CHANGES
from chaos.sim.faults.tier import TIER_FAULTS

FAULTS: Final[dict[str, Fault]] = {
    **BASIC_FAULTS,
    **CHANGES,
    **AUTOPILOT_FAULTS,
    **TIER_FAULTS,
    "bad_command": bad_command,
}

"""Port allocation for tests. Each pytest-xdist worker has its own ports.

A port that is free now may belong to a stopped node that this worker or another will restart.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

from raftkv.admin.topology import (
    FREE_PORTS,
    PEER_OFFSET,
    fixed_layout,
    free_layout,
    free_ports,
    next_ports,
    ports_in_use,
    shuffled_ports,
)

__all__ = ["WORKER", "WORKERS", "free_fixed_layout", "free_layout", "free_ports"]

WORKERS: Final = int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
WORKER: Final = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))

os.environ["FREE_PORT_SHARE"] = f"{WORKER}/{WORKERS}"  # also for the chaos runs and benchmarks that tests start
_MINE: Final = frozenset(shuffled_ports())


def free_fixed_layout(count: int, directory: Path) -> int:
    """Return a base port for ``fixed_layout`` such that all the layout's ports are free and belong to this worker."""
    ports = (port for port in next_ports() if port + PEER_OFFSET + count in FREE_PORTS and port + count - 1 in _MINE)
    return next(port for port in ports if not ports_in_use(fixed_layout(count, port, directory)))

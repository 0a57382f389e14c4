"""Port allocation for tests. Each pytest-xdist worker has its own ports, and reuses a port as late as possible.

A port that is free now may belong to a stopped node that this worker or another will restart.
"""

from __future__ import annotations

import os
import random
from itertools import cycle
from pathlib import Path
from typing import Final

from raftkv.admin import topology
from raftkv.admin.topology import FREE_PORTS, Member, fixed_layout, ports_in_use

WORKERS: Final = int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
WORKER: Final = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))


def is_mine(port: int) -> bool:
    """Return whether this worker may use ``port``.

    The offsets of a fixed layout are multiples of 1000, so all of a node's ports belong to the same worker.
    """
    return port % 1000 * WORKERS // 1000 == WORKER


_MINE: Final = [port for port in FREE_PORTS if is_mine(port)]
_ROTATION: Final = cycle(random.SystemRandom().sample(_MINE, len(_MINE)))


def free_ports(count: int) -> list[int]:
    """Return distinct free ports of this worker."""
    return topology.free_ports(count, among=_ROTATION)


def free_layout(count: int, directory: Path) -> list[Member]:
    """Return members on free ports of this worker."""
    return topology.free_layout(count, directory, among=_ROTATION)


def free_fixed_layout(count: int, directory: Path) -> int:
    """Return a base port for ``fixed_layout`` such that all the layout's ports are free and belong to this worker."""
    ports = (
        port for port in _ROTATION if port + topology.PEER_OFFSET + count in FREE_PORTS and is_mine(port + count - 1)
    )
    return next(port for port in ports if not ports_in_use(fixed_layout(count, port, directory)))

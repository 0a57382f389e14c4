"""Finds how much memory this process may use before the OOM killer stops it."""

from __future__ import annotations

from pathlib import Path

from raftkv.platform.memory import container_limits, physical_bytes


def memory_available(root: Path = Path("/")) -> int:
    """Return the machine's physical memory or this process's lowest cgroup (v1 or v2) limit, whichever is smaller."""
    return min([physical_bytes(), *container_limits(root)])

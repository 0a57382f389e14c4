"""The status of the node's disk, for INFO and metrics."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(slots=True)
class DiskStatus:
    """The most recent measurements of the disk that holds the data directory."""

    free_bytes: int = 0
    total_bytes: int = 0
    reserve_bytes: int = 0
    """The disk space currently set aside for use when the disk is full; 0 if it was released or could not be
    allocated.
    """
    slow_syncs: int = 0
    """Syncs of the log since the start that took longer than ``disk_slow_ms``."""
    waits_s: float = 0.0
    """How long the latest write has been waiting to become durable."""

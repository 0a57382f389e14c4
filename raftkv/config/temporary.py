"""The default settings of a node whose data is discarded: an embedded one, or one with ``in_memory``."""

from __future__ import annotations

from typing import Final

SMALL_FILES: Final = {
    "segment_bytes": "1mb",
    "snapshot_log_bytes": "8mb",
    "log_retain_bytes": 0,
    "disk_reserve_bytes": 0,
    "disk_low_bytes": "2mb",
    "disk_high_bytes": "4mb",
}
"""A container's /dev/shm has only 64 MiB."""
TEMPORARY_DEFAULTS: Final = {"fsync": "no", "eventual_fsync": "no", **SMALL_FILES}
FORGETS: Final = "its in_memory node forgets its log when it stops; give it a data_dir, or use raftkv dev --in-memory"
"""Why such a node cannot be joined by members or shards."""

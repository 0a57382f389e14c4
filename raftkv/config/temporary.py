"""The settings and the place of a node whose data is discarded: an embedded one, or one with ``in_memory``."""

from __future__ import annotations

from typing import Final

from raftkv.errors import ConfigError
from raftkv.platform.files import memory_directory
from raftkv.util.temporary import LockedDirectory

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


def require_memory_directory() -> str:
    """Return a directory whose files are kept in memory. Raises ConfigError."""
    if (directory := memory_directory()) is None:
        raise ConfigError("in_memory needs /dev/shm, which this system lacks; omit it to use a temporary directory")
    return directory


def temporary_directory(parent: str) -> LockedDirectory:
    """Create a directory for nodes in ``parent``, and remove those that killed ones have left. Raises ConfigError."""
    try:
        return LockedDirectory(parent, "raftkv-temporary-")
    except OSError as error:
        raise ConfigError(f"cannot create a directory in {parent}: {error.strerror}; give a data directory") from None

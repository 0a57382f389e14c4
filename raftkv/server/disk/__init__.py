"""A running node's disk handling: startup recovery, snapshots, backups, archiving, and full, slow or failed disks."""

from raftkv.server.disk.archiver import Archiver, ArchiveState, EventualProgress
from raftkv.server.disk.archiver_setup import make_archiver
from raftkv.server.disk.arithmetic import MixedArithmetic
from raftkv.server.disk.backups import PIECE_BYTES_MAX, Backups, BackupState, RestoreState
from raftkv.server.disk.failure import (
    EXIT_DISK,
    REPLY_GRACE_S,
    exit_at_once,
    exit_for_damaged_tier,
    exit_if_exhausted,
    is_disk_error,
    schedule_exit,
)
from raftkv.server.disk.integrity import Integrity
from raftkv.server.disk.log_search import last_up_to_term, stamp_after
from raftkv.server.disk.monitor import DiskMonitor
from raftkv.server.disk.move_hold import MoveHold
from raftkv.server.disk.replay import ReplayTracker
from raftkv.server.disk.saves import SaveTracker
from raftkv.server.disk.shared_archiver import SharedArchiver
from raftkv.server.disk.space import alarm_group
from raftkv.server.disk.startup import RecoveredDisk, open_disk
from raftkv.server.disk.state import DiskStatus
from raftkv.server.disk.tier_sharing import share_with_children
from raftkv.server.disk.tier_storage import MISSING_PACKAGE, STALL_RETRY_S, TierStorage

__all__ = [
    "EXIT_DISK",
    "MISSING_PACKAGE",
    "PIECE_BYTES_MAX",
    "REPLY_GRACE_S",
    "STALL_RETRY_S",
    "ArchiveState",
    "Archiver",
    "BackupState",
    "Backups",
    "DiskMonitor",
    "DiskStatus",
    "EventualProgress",
    "Integrity",
    "MixedArithmetic",
    "MoveHold",
    "RecoveredDisk",
    "ReplayTracker",
    "RestoreState",
    "SaveTracker",
    "SharedArchiver",
    "TierStorage",
    "alarm_group",
    "exit_at_once",
    "exit_for_damaged_tier",
    "exit_if_exhausted",
    "is_disk_error",
    "last_up_to_term",
    "make_archiver",
    "open_disk",
    "schedule_exit",
    "share_with_children",
    "stamp_after",
]

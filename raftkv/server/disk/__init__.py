"""A running node's disk handling: startup recovery, snapshots, backups, archiving, and full, slow or failed disks."""

from raftkv.server.disk.archiver import Archiver, ArchiveState, make_archiver
from raftkv.server.disk.backups import PIECE_BYTES_MAX, Backups
from raftkv.server.disk.care import DiskCare
from raftkv.server.disk.failure import ANSWER_S, EXIT_DISK, end_soon, is_disk_error
from raftkv.server.disk.integrity import Integrity
from raftkv.server.disk.opening import Disk, open_disk
from raftkv.server.disk.replay import Replay
from raftkv.server.disk.saves import Saves
from raftkv.server.disk.space import alarm_group
from raftkv.server.disk.state import DiskState

__all__ = [
    "ANSWER_S",
    "EXIT_DISK",
    "PIECE_BYTES_MAX",
    "ArchiveState",
    "Archiver",
    "Backups",
    "Disk",
    "DiskCare",
    "DiskState",
    "Integrity",
    "Replay",
    "Saves",
    "alarm_group",
    "end_soon",
    "is_disk_error",
    "make_archiver",
    "open_disk",
]

"""Startup checks that a node still has all its durable state and may resume as the same member. No direct I/O.

The checks fail if the log is corrupt, missing or from another disk (the data directory's identity file records which
log belongs to it), or if a corrupt snapshot held entries that the log lacks. A snapshot without a log always counts as
data loss: a node with a snapshot has had a term, and terms are stored only in the log.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from persistence.directory import DataDirectory
from persistence.errors import CorruptLogError, PersistenceError, UnknownVersionError
from persistence.snapshots import SnapshotStore
from persistence.wal import Log
from raftkv.consensus.appends import DIVERGED
from raftkv.consensus.snapshots.manager import describe_log_gap

AnyLog = TypeVar("AnyLog", bound=Log)


class UnsoundError(PersistenceError):
    """Data that was durable has been lost, because the file or directory ``path`` is corrupt or missing. ``offset`` is
    the position of the damage, or None if all of ``path`` is affected.
    """

    definite = False

    def __init__(self, path: str, offset: int | None, reason: str) -> None:
        self.path = path
        self.offset = offset
        self.reason = reason
        super().__init__(f"{path}: {reason}" if offset is None else f"{path} is damaged at offset {offset}: {reason}")


def open_intact_log(directory: DataDirectory, open_log: Callable[[], AnyLog]) -> AnyLog:
    """Open and return the log. Raises UnsoundError if it is corrupt, missing or diverged; other errors propagate.

    The caller must call :meth:`DataDirectory.begin_log` before writing to the log. That call records the log's
    identity, so that a later start can detect a lost log.
    """
    if lost := directory.lost_log:  # check first: a newly created log would hide the loss at the next start
        raise UnsoundError(directory.log_path, None, lost)
    if directory.has_diverged:
        raise UnsoundError(directory.log_path, None, DIVERGED)
    try:
        return open_log()
    except UnknownVersionError:
        raise
    except CorruptLogError as error:
        raise UnsoundError(error.path, error.offset, error.reason) from error


def never_held_a_term(log: Log, newest: int) -> str:
    """Detect a lost log: return an error text if the node has a snapshot but its log records no term, otherwise "".

    ``newest`` is the last index of the newest snapshot, or 0 if there is no snapshot.
    """
    if log.hard_state.term or not newest:
        return ""
    return f"there is a snapshot up to entry {newest}, but this log never held a term: it was removed or not mounted"


def check_intact(log: Log, covered: int, store: SnapshotStore) -> None:
    """Raise UnsoundError unless the log and the snapshot together hold every entry.

    ``covered`` is the last index of the newest valid snapshot in ``store``, or 0. Raises UnknownVersionError if the
    missing entries are in a snapshot of an unknown format version.
    """
    if store.unknown is not None:
        raise store.unknown
    because = "".join(f"; {reason}" for reason in store.damaged.values())
    damaged = max((int(name.partition("-")[0]) for name in store.damaged), default=0)
    if lost := never_held_a_term(log, max(covered, damaged)):
        raise UnsoundError(log.directory, None, lost)
    if late := describe_log_gap(log, covered):
        raise UnsoundError(store.directory, None, late + because)
    if damaged > max(log.last_index, covered):
        raise UnsoundError(store.directory, None, f"entries up to {damaged} exist only in a damaged snapshot{because}")

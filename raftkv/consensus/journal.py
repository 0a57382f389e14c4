# ruff: noqa: N802, N803 -- the names of the engine's Journal interface
"""Adapts the write-ahead log to pysyncobj's Journal interface.

The engine's own journal is modified in place and never synced (``consensus.md``, fault 3). This one is an append-only,
checksummed log. The term and vote are on disk before they are used, and the commit index is volatile, as in the Raft
paper.

Raft's log invariants are always asserted here: indices have no gaps, terms never decrease, there is one vote per term,
and committed entries are never truncated. A violation means a bug or a corrupt file, so the node stops and reports it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, Final, Protocol, overload

from pysyncobj.journal import Journal

from persistence.records import HardState
from raftkv.consensus.transport.messages import Entry
from raftkv.errors import InvariantError
from raftkv.util.callbacks import ignore

SLICE_ENTRIES_MAX = 64
SLICE_BYTES_MAX = 128 * 1024
"""The approximate size limit of the entries returned to pysyncobj by one read; it requests the rest later.

One such read is applied per tick, so a follower with a large apply backlog still acknowledges new entries.
"""

NOTHING_KEPT = 1 << 62
REGULAR: Final = 0
"""First byte of an entry that the state machine applies; the engine's no-op is 1."""


class WriteAheadLog(Protocol):
    """The part of :class:`persistence.wal.Log` that consensus uses. The simulated log implements it too."""

    first_unread: Callable[[], int]
    may_lack_entries: bool

    @property
    def first_index(self) -> int: ...
    @property
    def last_index(self) -> int: ...
    @property
    def last_term(self) -> int: ...
    @property
    def hard_state(self) -> HardState: ...
    @property
    def durable_index(self) -> int: ...
    @property
    def sequence(self) -> int: ...
    @property
    def durable_sequence(self) -> int: ...
    @property
    def synced_sequence(self) -> int: ...
    @property
    def synced_index(self) -> int: ...
    @property
    def failed(self) -> Exception | None: ...
    @property
    def bytes_on_disk(self) -> int: ...
    @property
    def entry_count(self) -> int: ...
    @property
    def buffered_count(self) -> int: ...
    @property
    def is_reading(self) -> bool: ...
    def bytes_from(self, index: int) -> int: ...
    def first_within(self, size: int) -> int: ...
    def append(self, index: int, term: int, payload: bytes) -> None: ...
    def truncate_from(self, index: int) -> None: ...
    def set_hard_state(self, term: int, voted_for: str | None) -> None: ...
    def mark_complete(self) -> None: ...
    def clear(self) -> None: ...
    def compact_to(self, index: int) -> None: ...
    def entry(self, index: int) -> Entry: ...
    def entries(self, low: int, count: int, bytes_max: int = ...) -> list[Entry]: ...
    def beginning_with(self, mark: int, low: int) -> Iterator[Entry]: ...
    def term_at(self, index: int) -> int | None: ...
    def sync(self) -> None: ...
    def request_sync(self) -> None: ...
    def request_fsync(self) -> None: ...


class JournalAdapter(Journal):
    """Implements pysyncobj's log storage interface, ``Journal``, on a WriteAheadLog.

    pysyncobj addresses entries by their offset from the first entry. To pysyncobj, the log appears to start at index
    ``view_first``. The real log may start earlier, because old entries are retained for slow followers. Those entries
    are hidden while a snapshot is loaded, because pysyncobj requires the log to start exactly where the snapshot ends.
    """

    def __init__(self, log: WriteAheadLog, snapshot_index: int) -> None:
        self.log = log
        self.view_first = log.first_index
        self.first_kept: Callable[[], int] = lambda: NOTHING_KEPT
        """Returns the first index that compaction must retain (:mod:`raftkv.consensus.snapshots.compaction`)."""
        self._first: Entry = (b"", -1, -1)
        self._commit_at_start = max(snapshot_index, 1)
        self.on_control_entry: Callable[[int, bytes], None] = ignore
        """Called for each entry that is not for the state machine, such as a configuration, when it is appended."""
        self.on_truncated: Callable[[int], None] = ignore
        """Called with the first removed index when the log is truncated."""
        self.committed: Callable[[], int] = lambda: 0
        """Returns the highest index known to be committed. Entries up to it are never truncated."""

    def __len__(self) -> int:
        return self.log.last_index - self.view_first + 1 if self.log.last_index else 0

    @overload
    def __getitem__(self, item: int) -> Entry: ...
    @overload
    def __getitem__(self, item: slice) -> list[Entry]: ...
    def __getitem__(self, item: int | slice) -> Entry | list[Entry]:
        log = self.log
        if isinstance(item, slice):
            low = self.view_first + item.start
            stop = log.last_index + 1 if item.stop is None else min(self.view_first + item.stop, log.last_index + 1)
            count = min(stop - low, SLICE_ENTRIES_MAX)
            if count <= 0:
                return []
            return [log.entry(low)] if count == 1 else log.entries(low, count, SLICE_BYTES_MAX)
        if item < 0:
            return log.entry(log.last_index + 1 + item)
        return self._first_entry() if item == 0 else log.entry(self.view_first + item)

    def _first_entry(self) -> Entry:
        """Return the first log entry that pysyncobj can see.

        The entry is cached, because pysyncobj reads it constantly and each read might otherwise go to disk.
        """
        index = self.view_first
        if self._first[1] != index or self._first[2] != self.log.term_at(index):
            self._first = self.log.entry(index)
        return self._first

    def add(self, command: bytes, idx: int, term: int) -> None:
        log = self.log
        if not log.last_index:
            self.view_first = idx
        elif idx != log.last_index + 1:
            msg = f"gap in the log: entry {idx} after {log.last_index}"
            raise InvariantError(msg)
        if term < log.last_term:
            msg = f"terms decrease in the log: entry {idx} of term {term} follows one of term {log.last_term}"
            raise InvariantError(msg)
        log.append(idx, term, command)
        if command[0] != REGULAR:
            self.on_control_entry(idx, command)

    def clear(self) -> None:
        self._first = (b"", -1, -1)
        self.on_truncated(0)  # first, because the engine's voters cannot change while its log is empty
        self.log.clear()

    def deleteEntriesFrom(self, entryFrom: int) -> None:
        index = self.view_first + entryFrom
        if index <= self.log.last_index:
            if index <= self.committed():
                msg = f"cannot truncate the log at entry {index}: entry {self.committed()} is committed"
                raise InvariantError(msg)
            self.log.truncate_from(index)
            self.on_truncated(index)

    def deleteEntriesTo(self, entryTo: int) -> None:
        index = min(self.view_first + entryTo, self.first_kept())
        if index > self.log.first_index:
            self.log.compact_to(index)
        self.view_first = self.log.first_index

    def setRaftCommitIndex(self, raftCommitIndex: int) -> None:
        pass

    def getRaftCommitIndex(self) -> int:
        return self._commit_at_start

    def setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None:
        known = self.log.hard_state
        if term < known.term:
            msg = f"the term would decrease from {known.term} to {term}"
            raise InvariantError(msg)
        if term == known.term and known.voted_for not in (None, votedForNodeId):
            msg = f"a second vote in term {term}: for {votedForNodeId} after {known.voted_for}"
            raise InvariantError(msg)
        self.log.set_hard_state(term, votedForNodeId)
        self.log.sync()

    def getCurrentTerm(self) -> int:
        return self.log.hard_state.term

    def getVotedForNodeId(self) -> str | None:
        return self.log.hard_state.voted_for

    def _destroy(self) -> Any:
        return None

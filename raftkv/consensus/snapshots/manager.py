"""Writes snapshots in the background, and loads them completely or not at all.

Transfers are in :mod:`raftkv.consensus.snapshots.sender` and :mod:`raftkv.consensus.snapshots.receiver`.

This module works around these defects of pysyncobj, the Raft engine (consensus.md 5a to 5c, 11):

* A partial snapshot advances the commit index. The engine now sees only complete, verified files.
* A failed load is acknowledged as a success. It now halts the node and reports the reason.
* An old snapshot can truncate acknowledged entries. A snapshot that is not newer is now refused.
* The engine clears a log that does not start with the snapshot's entries. The log and the snapshot are now aligned at
  startup, and a log that contains the snapshot's last entry keeps its tail.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final, Protocol

from pysyncobj.config import SERIALIZER_STATE

from persistence.errors import SnapshotError
from persistence.snapshot_file import EXTRA_BYTES_MAX, SnapshotInfo, SnapshotMeta
from persistence.snapshots import SnapshotStore
from raftkv.consensus.background import BackgroundRunner, run_inline
from raftkv.consensus.core import Core
from raftkv.consensus.journal import WriteAheadLog
from raftkv.consensus.membership.configuration import unwrap, wrap
from raftkv.consensus.membership.manager import Membership
from raftkv.consensus.replication import Replication
from raftkv.consensus.snapshots.origin import StateOrigin
from raftkv.consensus.snapshots.receiver import (
    RETRY_S,
    RETRY_S_MAX,
    SnapshotReceiver,
    Staged,
    empty_append,
)
from raftkv.consensus.snapshots.sender import SnapshotSender
from raftkv.consensus.transport.messages import Entry
from raftkv.errors import BadValuesError
from raftkv.replicator import OpenSnapshot
from raftkv.util.callbacks import ignore

NO_OP: Final = b"\x01"
"""The payload of pysyncobj's no-op entry. It also stands in for the second-to-last entry that a snapshot covers, which
is never sent.
"""


class Writer(Protocol):
    """Writes a snapshot without stopping the node (a forked process; inline in a simulation)."""

    def start(self, index: int, term: int, extra: bytes, chunks: Callable[[], Iterable[bytes]]) -> None: ...
    def poll(self) -> bool | None:
        """Return None while writing or idle. Return True or False once, when a write has finished."""
        ...

    @property
    def running(self) -> bool: ...
    @property
    def failure(self) -> OSError | BadValuesError | None:
        """Why the last snapshot failed, if the cause was an operating system error or unserializable values."""
        ...


class State(Protocol):
    """The state machine operations for dumping and loading snapshots."""

    def dump(self) -> Iterable[bytes]: ...
    def load(self, chunks: Iterable[bytes]) -> None: ...
    def stage(self) -> Staged: ...
    def adopt(self, staging: Any) -> None: ...


class Snapshots:
    """Writes and loads snapshots for pysyncobj, through its serializer interface. Owns the snapshot sender and
    receiver.
    """

    def __init__(
        self,
        core: Core,
        replication: Replication,
        membership: Membership,
        store: SnapshotStore,
        writer: Writer,
        state: State,
        loaded: SnapshotInfo | None = None,
        background: BackgroundRunner = run_inline,
    ) -> None:
        """``loaded`` is the snapshot that has already been loaded into the state machine."""
        self._core = core
        self._membership = membership
        self._store = store
        self._writer = writer
        self._state = state
        self._loaded = loaded
        self._staged: Staged | None = None
        self._writing = (0, 0)
        self.started = 0.0
        self._requested = False
        self._pause_s = 0.0
        self._not_before = -1e9
        self.newest = store.newest()
        self.previous_index = 0
        """The last index of the previous snapshot, if known. That snapshot is the fallback if the newest is corrupt."""
        self.origin = StateOrigin()
        self.on_loaded: Callable[[int], None] = ignore
        """Called with the last index of a snapshot that has replaced the state."""
        self.on_written: Callable[[int, bool], None] | None = None
        self.sender = SnapshotSender(
            core, replication, lambda: self.newest, store.open, self._write_another, background
        )
        self.receiver = SnapshotReceiver(core, store.receive, state.stage, self._install, background)
        self.receiver.before_publish = self.origin.mark_copied

    @property
    def index(self) -> int:
        """The last index that the newest snapshot covers, or 0."""
        return self.newest.meta.index if self.newest else 0

    @property
    def is_pending(self) -> bool:
        """Whether a snapshot is being written or has been requested."""
        return self._writer.running or self._requested

    @property
    def is_writing(self) -> bool:
        """Whether this node is writing a snapshot, which began at :attr:`started`."""
        return self._writer.running

    @property
    def is_backing_off(self) -> bool:
        """Whether automatic snapshots are in exponential backoff after a failed write."""
        return self._core.monotonic() < self._not_before

    @property
    def failed(self) -> bool:
        """Whether the last attempt to write a snapshot failed. If so, it is retried even if the usual thresholds for
        taking a snapshot have not been reached.
        """
        return self._pause_s > 0

    @property
    def error(self) -> OSError | BadValuesError | None:
        """The error of the last failed snapshot, if known."""
        return self._writer.failure

    @property
    def failure(self) -> str:
        """A description of why the last snapshot failed."""
        if self._core.state_invalid:
            return self._core.apply_paused
        error = self.error
        if isinstance(error, BadValuesError):
            return error.message
        return (
            error.strerror or str(error)
            if error is not None
            else "the snapshot writer process exited or was killed, as when RAM runs out"
        )

    def open_newest(self) -> OpenSnapshot | None:
        """Open the newest snapshot. Return None if there is none or its file has been deleted."""
        info = self.newest
        if info is None:
            return None
        try:
            return OpenSnapshot(info.meta.index, info.meta.term, info.size_bytes, self._store.open(info))
        except SnapshotError:
            return None

    def read_newest(self) -> Iterator[bytes] | None:
        """Return an iterator over the newest snapshot's content, or None if there is no snapshot."""
        return None if self.newest is None else self._store.read(self.newest)

    def request(self) -> None:
        """Request a snapshot at pysyncobj's next tick. Nothing is written if the newest snapshot is up to date and its
        file still exists.
        """
        if not self.is_pending:
            if self._was_removed():
                self._core.engine.forget_snapshot()
            self._requested = self._core.changed = True
            self._core.engine.forceLogCompaction()

    def _was_removed(self) -> bool:
        """Return whether the newest snapshot file is missing. An operator may delete it to force a rewrite."""
        if self.newest is None:
            return False
        try:
            self._store.open(self.newest).close()
        except SnapshotError:
            return True
        except OSError:
            return False  # the file cannot be opened now, but may still exist
        return False

    def _write_another(self) -> None:
        """Request a new snapshot to replace a corrupt snapshot file, even if no entry has been applied since that file
        was written.
        """
        if not self.is_backing_off:
            self._core.engine.forget_snapshot()
            self.request()

    def settle(self) -> None:
        """Report the outcome of a requested snapshot that pysyncobj did not start writing during its tick.

        Normally that means that no entry was applied since the newest snapshot, so the request succeeds with that
        snapshot. If the state machine's data is marked invalid, the request fails instead.
        """
        if self._requested:
            self._requested = False
            if self.on_written is not None:
                self.on_written(self.index, not self._core.state_invalid)

    # ------------------------------------------------------------ the engine's serializer
    def checkSerializing(self) -> tuple[int, int | None]:  # noqa: N802 -- the engine's name
        if not self._writer.running:
            return SERIALIZER_STATE.NOT_SERIALIZING, None
        finished = self._writer.poll()
        if finished is None:
            return SERIALIZER_STATE.SERIALIZING, None
        index, compact_to = self._writing
        if finished:
            self._use(self._store.newest())
            self._pause_s, self._not_before = 0.0, -1e9
        else:
            self._pause_s = min(RETRY_S_MAX, 2 * self._pause_s or RETRY_S)
            self._not_before = self._core.monotonic() + self._pause_s
        if self.on_written is not None:
            self.on_written(index, finished)
        return (SERIALIZER_STATE.SUCCESS if finished else SERIALIZER_STATE.FAILED), compact_to

    def serialize(self, data: tuple[None, Entry, Entry, object], compact_to: int) -> None:
        """Start writing a snapshot, at pysyncobj's request. ``data[1]`` is the last log entry that the
        snapshot covers.
        """
        if self._core.state_invalid:
            return
        payload, index, term = data[1]
        extra = wrap(self._membership.for_snapshot, payload)
        if len(extra) > EXTRA_BYTES_MAX:
            self._core.count("snapshots_postponed")  # the entry itself must fit into the snapshot's header
            return
        self._requested = False
        self._writing = (index, compact_to)
        self.started = self._core.monotonic()
        self._writer.start(index, term, extra, self._state.dump)

    def deserialize(self) -> tuple[None, Entry, Entry, list[object]]:
        """Load the newest snapshot into the state machine, at pysyncobj's request.

        Return the tuple that pysyncobj expects. It holds the snapshot's last log entry and the entry before that one.
        """
        core = self._core
        info = self.newest
        try:
            if info is None:
                msg = "the snapshot that the log needs is missing"
                raise FileNotFoundError(msg)
            if self._staged is not None:
                self._state.adopt(self._staged)
            elif info != self._loaded:
                self._state.load(self._store.read(info))
            self._loaded = None  # the state moves past that snapshot from here on
        except Exception as error:
            core.halt(f"snapshot cannot be loaded: {error!r}")
            raise
        meta = info.meta
        self.on_loaded(meta.index)
        configuration, payload = unwrap(meta.extra)
        if configuration is not None:
            self._membership.reset(configuration)
        last: Entry = (payload, meta.index, meta.term)
        before: Entry = (NO_OP, meta.index - 1, meta.term)
        log = core.log
        if continues_from(log, meta):
            core.journal.view_first = meta.index - 1
            last, before = log.entry(meta.index), log.entry(meta.index - 1)
        return None, last, before, []

    def adopt_repair(self, info: SnapshotInfo, staged: Staged) -> None:
        """Replace this replica's untrusted state with another member's snapshot, which is already loaded into
        ``staged``.

        The snapshot covers every entry that this replica has applied. The log is unchanged.
        """
        self._state.adopt(staged)
        self.on_loaded(info.meta.index)
        self.newest, self.previous_index = info, info.meta.index  # no older snapshot is left to fall back on
        configuration, _ = unwrap(info.meta.extra)
        if configuration is not None and configuration.index > self._membership.for_snapshot.index:
            self._membership.reset(configuration)
        self._core.engine.skip_to(info.meta.index)

    def _use(self, info: SnapshotInfo | None) -> None:
        self.previous_index = self.index
        self.newest = info

    def setTransmissionData(self, data: SnapshotInfo) -> bool:  # noqa: N802 -- the engine's name
        self._use(data)
        return True

    def getTransmissionData(self, _node: object) -> None:  # noqa: N802 -- the engine's name
        return None

    def cancelTransmisstion(self, _node: object) -> None:  # noqa: N802 -- the engine's name
        return None

    def _install(self, peer: str, term: int, info: SnapshotInfo, staged: Staged) -> None:
        """Switch to the leader's complete snapshot ``info``, whose content has been loaded into ``staged``."""
        core, index = self._core, info.meta.index
        self._staged = staged
        try:
            core.deliver(peer, {**empty_append(term, index), "serialized": info})
        finally:
            self._staged = None
        if core.applied != index and not core.halted:
            core.halt(f"snapshot {info.name} was not loaded: applied is {core.applied}, not {index}")
        if not core.halted:
            core.journal.view_first = core.log.first_index
            core.log.sync()


def continues_from(log: WriteAheadLog, meta: SnapshotMeta) -> bool:
    """Return whether the log holds the last two entries that the snapshot ``meta`` covers. The last one must have the
    term recorded in the snapshot.

    If not, installing the snapshot discards the whole log.
    """
    return log.term_at(meta.index) == meta.term and log.term_at(meta.index - 1) is not None


def describe_log_gap(log: WriteAheadLog, covered: int) -> str:
    """Return an error message if entries are missing between the snapshot and the start of the log, or else "".

    ``covered`` is the snapshot's last index, or 0 if there is no snapshot. Such a gap can arise when the newest
    snapshot is corrupt and only an older one is valid. The node must not start from the older snapshot, because the
    acknowledged entries in the gap would be lost.
    """
    if log.last_index and log.first_index > max(covered - 1, 1):
        return f"the log begins at entry {log.first_index}, and the newest valid snapshot ends at {covered}"
    return ""

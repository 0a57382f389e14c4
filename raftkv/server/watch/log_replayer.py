"""Reconstructs past changes for watchers that start at an earlier index.

The log stores commands, not their effects. Storing the effects too would make every write pay for watchers that may
never connect. Instead, a forked child loads an earlier state, applies the entries that follow it, and reports the key
changes that they make.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import os
import signal
import socket
from collections.abc import AsyncGenerator, Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain, takewhile
from pathlib import Path
from struct import Struct
from typing import Any, BinaryIO, Final

import msgspec
from msgspec.structs import astuple

from persistence.archive import LogPosition, entries_after
from persistence.errors import ArchiveError
from persistence.files import OsFiles
from persistence.points import plan_restore
from persistence.snapshot_file import NAME, index_and_term
from raftkv.consensus.repair.aborts import Aborts
from raftkv.consensus.replica import Replica
from raftkv.errors import BusyError, RaftKVError
from raftkv.machine.changes import ChangeCollector, Entry, InterestIndex, Marker
from raftkv.machine.machine import StateMachine
from raftkv.offline.backup import translate_errors
from raftkv.offline.points import RestoreTarget, from_archive
from raftkv.offline.state import load_snapshot
from raftkv.util import forked

STEP_ENTRIES: Final = 256
STEP_BYTES: Final = 1 << 20
"""Maximum amount of the log read per event loop iteration."""
HOLD_BYTES: Final = 1 << 30
"""Maximum log bytes retained for a child that has not read them yet."""

_FRAME: Final = Struct(">QQ")
"""Frame header: (index, length). Frames carry entries to the child and changes back. Index 0 carries an error."""
_decode = msgspec.msgpack.Decoder(Entry).decode


class TooOldError(RaftKVError):
    """This node no longer has the history needed for the requested index."""

    code = "TOOOLD"


@dataclass(frozen=True, order=True)
class ReplayBase:
    """The starting point of a log replay: the state after entry ``index``.

    That state comes from the ``snapshot`` file or from the log ``archive``. If neither is set, it is the empty state.
    """

    index: int = 0
    snapshot: str = ""
    archive: str = ""


class LogReplayer:
    """Replays past log entries in a child process. Runs one replay at a time."""

    def __init__(self, replica: Replica, snapshots: Path, archive: Path | None) -> None:
        self._replica = replica
        self._snapshots = snapshots
        self._archive = archive
        self._next_index = 0

    async def find_base(self, first: int) -> ReplayBase:
        """Find a starting state, such as a snapshot, from which the log can be replayed up to entry ``first``.

        Raises TooOldError if there is none, or RaftKVError if files are unreadable.
        """
        return await asyncio.to_thread(self._find_base, first, self._replica.core.log.first_index - 1)

    def _find_base(self, first: int, before_log: int) -> ReplayBase:
        with translate_errors(str(self._snapshots)):
            bases = [
                ReplayBase(index_and_term(path.name)[0], str(path))
                for path in self._snapshots.iterdir()
                if NAME.fullmatch(path.name)
            ]
        bases = [base for base in (ReplayBase(), *sorted(bases)) if base.index >= before_log]
        if earlier := [base for base in bases if base.index < first]:
            return earlier[-1]
        if self._archive is not None:
            with translate_errors(str(self._archive)), suppress(ArchiveError):
                if plan_restore(str(self._archive), OsFiles(), to_index=max(1, first - 1)).run.last >= before_log:
                    return ReplayBase(max(before_log, first - 1), archive=str(self._archive))
        since = f"begins with entry {bases[0].index + 1}" if bases else "has no snapshot to start from"
        raise TooOldError(
            f"entry {first} is too old: this node's replayable history {since}, and it has no archive that covers "
            "the entry. Use a node with archive_dir, or watch from now on and read the keys again"
        )

    async def changes(
        self, base: ReplayBase, first: int, last: int, interests: InterestIndex[Any], *, is_added_shard: bool
    ) -> AsyncGenerator[tuple[int, Entry], None]:
        """Yield (index, changes) for the applied entries ``first`` to ``last``.

        Entry ``last`` is yielded even if it has no changes. On a shard, the slot map before ``first`` comes first, as
        markers. What an added shard did before it joined is left out: those keys were never the cluster's. Raises
        RaftKVError.
        """
        aborts = await self._aborts(base.index + 1)
        with translate_errors("a process that replays the log"):
            parent_end, child_end = socket.socketpair()
            with parent_end, child_end:
                child = forked.start(
                    "a replay",
                    lambda: _replay(child_end, base, first, last, interests, aborts, is_added_shard),
                    {child_end.fileno()},
                )
                child_end.close()
                try:
                    reader, writer = await asyncio.open_unix_connection(sock=parent_end.dup())
                    feeding = asyncio.create_task(self._send_entries(writer, base.index + 1, last))
                    try:
                        index = 0
                        while index < last:
                            index, found = await _read_changes(reader)
                            yield index, found
                    finally:
                        feeding.cancel()
                        writer.transport.abort()
                        await asyncio.gather(feeding, return_exceptions=True)
                finally:
                    os.kill(child, signal.SIGKILL)
                    await asyncio.to_thread(os.waitpid, child, 0)

    async def _aborts(self, first: int) -> Aborts:
        """Collect the committed abort records from entry ``first`` on.

        Each record makes replicas skip one command of an earlier log entry.
        """
        core, aborts = self._replica.core, Aborts()
        last = core.committed
        while core.log.first_index <= first <= last:
            entries = core.log.entries(first, min(STEP_ENTRIES, last + 1 - first), STEP_BYTES)
            aborts.add_all(entries)
            first = entries[-1][1] + 1
            await asyncio.sleep(0)
        return aborts

    async def _send_entries(self, writer: asyncio.StreamWriter, first: int, last: int) -> None:
        """Send the log entries ``first`` to ``last`` to the child process that replays them. If sending stops early for
        any reason, the child reports that an entry is missing.
        """
        log, self._next_index = self._replica.core.log, first
        self._replica.retention.hold("watch", lambda: self._next_index, HOLD_BYTES)
        try:
            while log.first_index <= self._next_index <= last:
                entries = log.entries(self._next_index, min(STEP_ENTRIES, last + 1 - self._next_index), STEP_BYTES)
                self._next_index = entries[-1][1] + 1
                writer.write(b"".join(_framed(index, payload) for payload, index, _ in entries))
                await writer.drain()
                await asyncio.sleep(0)  # drain() does not yield to the loop while the child keeps up
        finally:
            self._replica.retention.release("watch")
            writer.write_eof()


def _framed(index: int, body: bytes) -> bytes:
    return _FRAME.pack(index, len(body)) + body


async def _read_changes(reader: asyncio.StreamReader) -> tuple[int, Entry]:
    try:
        index, size = _FRAME.unpack(await reader.readexactly(_FRAME.size))
        body = await reader.readexactly(size)
    except asyncio.IncompleteReadError:
        raise BusyError("the replay process exited, perhaps for lack of memory") from None
    if not index:
        raise BusyError(body.decode())
    return index, _decode(body)


# ------------------------------------------------------------------ in the child
def _replay(
    parent: socket.socket,
    base: ReplayBase,
    first: int,
    last: int,
    interests: InterestIndex[Any],
    aborts: Aborts,
    is_added_shard: bool,
) -> None:
    logging.disable()  # scripts have already logged their output once
    try:
        machine, archived = _load_base(base, first, aborts)
        gc.freeze()  # leave inherited objects untouched; collect only garbage from the replay
        gc.enable()
        changes = ChangeCollector(machine, interests)
        index, observes = base.index, False
        for index, payload in chain(archived, _received_entries(parent.makefile("rb"))):
            if index >= first and not observes:
                observes = True
                machine.observe(changes, wanted=True)
                machine.shards.handover_listeners.append(changes.handed_over)
                if index > 1 and machine.shards.number is not None:
                    known = [Marker(b"known", *astuple(item)) for item in machine.shards.map.ranges()]
                    parent.sendall(_framed(index - 1, msgspec.msgpack.encode(Entry([], known))))
            aborts.replay(machine, index, payload)
            found = changes.take().get(index, [])
            if is_added_shard and machine.shards.number is None:
                found = []
            if found or index == last:
                parent.sendall(_framed(index, msgspec.msgpack.encode(Entry.of(found))))
            if index == last:
                return
        raise RaftKVError(f"entry {index + 1} cannot be read from the log")
    except RaftKVError as error:
        parent.sendall(_framed(0, error.message.encode(errors="replace")))
        signal.pause()  # exiting with unread input would reset the connection and lose the error


def _load_base(base: ReplayBase, first: int, aborts: Aborts) -> tuple[StateMachine, Iterator[tuple[int, bytes]]]:
    """Load the state from which a replay of entry ``first`` and later entries starts.

    Return the state machine and an iterator of archived entries. These entries fill the gap between that state and the
    start of this node's log.
    """
    if base.archive:
        # Entry 1 changes nothing, so the state after it also serves as the state before it.
        point = from_archive(base.archive, RestoreTarget(index=max(1, first - 1)), aborts=aborts)
        return point.machine, _archived_entries(base, LogPosition(point.index, point.term))
    machine = StateMachine.for_replay()
    if base.snapshot:
        load_snapshot(base.snapshot, into=machine)
    return machine, iter(())


def _archived_entries(base: ReplayBase, start: LogPosition) -> Iterator[tuple[int, bytes]]:
    files, index = OsFiles(), start.index
    with translate_errors(base.archive):
        found = plan_restore(base.archive, files, to_index=start.index)
        entries = entries_after(files, found.run, start, found.cluster_id)
        for entry in takewhile(lambda entry: entry.index <= base.index, entries):
            index = entry.index
            yield index, entry.payload
    if index != base.index:
        raise RaftKVError(f"entry {index + 1} is neither in the archive nor in the log")


def _received_entries(file: BinaryIO) -> Iterator[tuple[int, bytes]]:
    while head := file.read(_FRAME.size):
        index, size = _FRAME.unpack(head)
        yield index, file.read(size)

"""Reconstructs past changes for watchers that start at an earlier index, and past values for rollbacks.

The log stores commands, not their effects. Storing the effects too would make every write pay for watchers that may
never connect. Instead, a child process (:mod:`raftkv.offline.replay`) loads an earlier state, applies the entries that
follow it, and reports the key changes that they make.
"""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import sys
from bisect import bisect_right
from collections.abc import AsyncGenerator, Callable
from contextlib import suppress
from pathlib import Path
from typing import Final, TypeVar

import msgspec

from persistence.archive import LogPosition, entries_after
from persistence.errors import ArchiveError
from persistence.files import OsFiles
from persistence.points import plan_restore
from persistence.snapshot_file import NAME, index_and_term
from raftkv.consensus.journal import REGULAR
from raftkv.consensus.repair.aborts import Aborts
from raftkv.consensus.replica import Replica
from raftkv.errors import BusyError, RaftKVError
from raftkv.machine.batch import timestamp_of
from raftkv.machine.changes import Entry, Interest
from raftkv.machine.machine import StateMachine
from raftkv.offline.backup import translate_errors
from raftkv.offline.past import PastBatch
from raftkv.offline.replay import FRAME, ReplayBase, ReplayRequest, framed, serve
from raftkv.platform.processes import die_first_without_memory
from raftkv.serialization import encode_msgpack
from raftkv.util import forked
from raftkv.util.temporary import remove_abandoned

STEP_ENTRIES: Final = 256
STEP_BYTES: Final = 1 << 20
"""Maximum amount of the log read per event loop iteration."""
HOLD_BYTES: Final = 1 << 30
"""Maximum log bytes retained for a child that has not read them yet."""

_T = TypeVar("_T")


class TooOldError(RaftKVError):
    """This node no longer has the history needed for the requested index."""

    code = "TOOOLD"


class LogReplayer:
    """Replays past log entries in a child process. Runs one replay at a time."""

    def __init__(
        self,
        name: str,
        replica: Replica,
        machine: StateMachine,
        snapshots: Path,
        archive: Path | None,
        tier_path: Path,
        *,
        has_ram_for_copy: Callable[[], bool],
    ) -> None:
        """``name`` identifies this replayer's hold on the log."""
        self._has_ram_for_copy = has_ram_for_copy
        self._name = name
        self._machine = machine
        self._tier_path = tier_path
        self._replica = replica
        self._snapshots = snapshots
        self._archive = archive
        self._next_index = 0

    async def find_base(self, first: int) -> ReplayBase:
        """Find a starting state, such as a snapshot, from which the log can be replayed up to entry ``first``.

        Raises TooOldError if there is none, BusyError if the replay would not fit in the RAM, or RaftKVError if files
        are unreadable.
        """
        base = await asyncio.to_thread(self._find_base, first, self._replica.core.log.first_index - 1)
        if not (self._is_tiered() or self._has_ram_for_copy()):  # a tiered replay keeps its values on disk
            raise BusyError(
                "this node lacks the RAM to replay its log, which takes a second copy of the data; use a node with more"
            )
        return base

    async def earliest_index(self) -> int | None:
        """Return the oldest entry whose state can be reached without the archive, or None if there is none."""
        bases = await asyncio.to_thread(self._local_bases, self._replica.core.log.first_index - 1)
        return bases[0].index if bases else None

    async def index_at(self, time_ms: int, last: int) -> int | None:
        """Return the last entry up to ``last`` whose timestamp is at or before ``time_ms``, or None if neither the log
        nor the archive has one.
        """
        log = self._replica.core.log

        def time_at(index: int) -> int:
            """Entries of Raft itself have no timestamp, and count as part of the next entry."""
            for at in range(index, last + 1):
                if (payload := log.entries(at, 1, STEP_BYTES)[0][0])[:1] == bytes([REGULAR]):
                    return timestamp_of(payload)
            return time_ms + 1

        if count := bisect_right(range(log.first_index, last + 1), time_ms, key=time_at):
            return log.first_index + count - 1
        return None if self._archive is None else await asyncio.to_thread(_archived_index_at, self._archive, time_ms)

    def _local_bases(self, before_log: int) -> list[ReplayBase]:
        with translate_errors(str(self._snapshots)):
            bases = [
                ReplayBase(index_and_term(path.name)[0], str(path))
                for path in self._snapshots.iterdir()
                if NAME.fullmatch(path.name)
            ]
        return [base for base in (ReplayBase(), *sorted(bases)) if base.index >= before_log]

    def _find_base(self, first: int, before_log: int) -> ReplayBase:
        bases = self._local_bases(before_log)
        if earlier := [base for base in bases if base.index < first]:
            return earlier[-1]
        if self._archive is not None:
            with translate_errors(str(self._archive)), suppress(ArchiveError):
                if plan_restore(str(self._archive), OsFiles(), to_index=max(1, first - 1)).run.last >= before_log:
                    return ReplayBase(max(before_log, first - 1), archive=str(self._archive))
        since = f"begins with entry {bases[0].index + 1}" if bases else "has no snapshot to start from"
        raise TooOldError(
            f"entry {first} is too old: this node's replayable history {since}, and it has no archive that covers "
            "the entry. Use a node with its own archive_dir, or watch from now on and read the keys again"
        )

    def changes(
        self, base: ReplayBase, first: int, last: int, interests: list[Interest], *, is_added_shard: bool
    ) -> AsyncGenerator[tuple[int, Entry], None]:
        """Yield (index, changes) for the applied entries ``first`` to ``last``.

        Entry ``last`` is yielded even if it has no changes. On a shard, the slot map before ``first`` comes first, as
        markers. What an added shard did before it joined is left out: those keys were never the cluster's. Raises
        RaftKVError.
        """
        return self._replay(base, first, last, interests, Entry, is_added_shard=is_added_shard)

    def past(
        self, base: ReplayBase, index: int, last: int, prefix: Interest
    ) -> AsyncGenerator[tuple[int, PastBatch], None]:
        """Yield, in at least one batch, the keys that differ between the entries ``index`` and ``last``, as they were at
        the former. Raises RaftKVError.
        """
        return self._replay(base, index + 1, last, [prefix], PastBatch, is_added_shard=False)

    async def _replay(
        self, base: ReplayBase, first: int, last: int, keys: list[Interest], result: type[_T], *, is_added_shard: bool
    ) -> AsyncGenerator[tuple[int, _T], None]:
        aborts = await self._aborts(base.index + 1)
        tier = os.fsencode(self._tier_path) if self._is_tiered() else None
        start = (base.index, os.fsencode(base.snapshot), os.fsencode(base.archive))
        request = ReplayRequest(
            start,
            first,
            last,
            keys,
            aborts.by_entry,
            is_added_shard,
            tier,
            result is PastBatch,
            self._machine.shards.number,
            frozenset(self._replica.apply_recovery.aborts.stepwise),
        )
        decode = msgspec.msgpack.Decoder(result).decode
        with translate_errors("a process that replays the log"):
            parent_end, child_end = socket.socketpair()
            with parent_end, child_end:
                if tier is None:
                    child = forked.start("a replay", lambda: serve(child_end), {child_end.fileno()}, borrows=False)
                else:
                    child = _spawn(child_end)
                    die_first_without_memory(child)
                child_end.close()
                try:
                    reader, writer = await asyncio.open_unix_connection(sock=parent_end.dup())
                    writer.write(framed(0, encode_msgpack(request)))
                    feeding = asyncio.create_task(self._send_entries(writer, base.index + 1, last))
                    try:
                        index = 0
                        while index < last:
                            index, body = await _read_frame(reader)
                            yield index, decode(body)
                    finally:
                        feeding.cancel()
                        writer.transport.abort()
                        await asyncio.gather(feeding, return_exceptions=True)
                finally:
                    os.kill(child, signal.SIGKILL)
                    await asyncio.to_thread(self._reap, child, has_tier=tier is not None)

    def _is_tiered(self) -> bool:
        machine = self._machine
        return machine.tier is not None and machine.tier.placement(machine.memory.settings) is not None

    def _reap(self, child: int, *, has_tier: bool) -> None:
        os.waitpid(child, 0)
        if has_tier:
            remove_abandoned(str(self._tier_path))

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
        self._replica.retention.hold(self._name, lambda: self._next_index, HOLD_BYTES)
        try:
            while log.first_index <= self._next_index <= last:
                entries = log.entries(self._next_index, min(STEP_ENTRIES, last + 1 - self._next_index), STEP_BYTES)
                self._next_index = entries[-1][1] + 1
                writer.write(b"".join(framed(index, payload) for payload, index, _ in entries))
                await writer.drain()
                await asyncio.sleep(0)  # drain() does not yield to the loop while the child keeps up
        finally:
            self._replica.retention.release(self._name)
            writer.write_eof()


def _archived_index_at(archive: Path, time_ms: int) -> int | None:
    files = OsFiles()
    with translate_errors(str(archive)), suppress(ArchiveError):
        plan = plan_restore(str(archive), files, to_ms=time_ms)
        index, term = (0, 0) if plan.base is None else (plan.base.index, plan.base.term)
        for entry in entries_after(files, plan.run, LogPosition(index, term), plan.cluster_id):
            if entry.stamp_ms > time_ms:
                break
            index = entry.index
        return index or None
    return None


def _spawn(channel: socket.socket) -> int:
    """Start a new interpreter that serves a replay on ``channel``, and return its process id."""
    return os.posix_spawn(
        sys.executable,
        [sys.executable, "-P", "-m", serve.__module__],
        {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
        file_actions=[(os.POSIX_SPAWN_DUP2, channel.fileno(), 0)],
    )


async def _read_frame(reader: asyncio.StreamReader) -> tuple[int, bytes]:
    try:
        index, size = FRAME.unpack(await reader.readexactly(FRAME.size))
        body = await reader.readexactly(size)
    except asyncio.IncompleteReadError:
        raise BusyError("the replay process exited, perhaps for lack of memory") from None
    if not index:
        raise BusyError(body.decode())
    return index, body

"""Serves RAFT.PAST: sends a client the earlier values of the keys that have changed since a point in the log."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import aclosing
from dataclasses import astuple
from typing import Final

from raftkv.branches.table import headers_of
from raftkv.consensus.node import RaftNode
from raftkv.errors import BusyError, CommandError
from raftkv.machine.changes import Interest
from raftkv.machine.machine import StateMachine
from raftkv.offline.backup import format_timestamp
from raftkv.offline.diff import KeySummary
from raftkv.offline.past import PastKey, shard_point
from raftkv.protocol.encoder import encode
from raftkv.protocol.replies import Push, Reply
from raftkv.serialization import encode_msgpack
from raftkv.server.client_state import Client, completed
from raftkv.server.watch.log_replayer import LogReplayer, TooOldError

STUCK_S: Final = 60.0
"""A client that reads nothing for this long is disconnected, because the replay holds a copy of the data."""


class PastReader:
    """Runs one replay at a time, because each takes as much memory as the node's data."""

    def __init__(
        self, raft: RaftNode, machine: StateMachine, replayer: LogReplayer, monotonic: Callable[[], float]
    ) -> None:
        self._raft = raft
        self._machine = machine
        self._replayer = replayer
        self._monotonic = monotonic
        self._is_busy = False

    async def send(self, client: Client, point: int, prefix: bytes, *, by_time: bool) -> Reply:
        """Push the past keys to ``client``, and return the index and time of the point. The time is nil if the point is
        the newest entry. A shard first pushes what :func:`raftkv.offline.past.check_points` needs.
        """
        if self._is_busy:
            raise BusyError("this node is already replaying its log for a rollback; wait, or use another node")
        self._is_busy = True
        try:
            now_ms = await completed(self._raft.read_barrier)
            last = self._raft.replica.core.applied
            index = await self._index_at(point, now_ms, last) if by_time else point
            if index > last:
                raise CommandError(f"entry {index} is in the future: the log ends with entry {last}")
            self._check_existed(client.db, index)
            time_ms = None
            if index < last:
                time_ms = await self._push(client, index, last, prefix)
            elif (shard := self._machine.shards.number) is not None:
                _push_points(client, encode_msgpack([shard_point(self._machine, shard, prefix)] * 2))
        finally:
            self._is_busy = False
        return {b"index": index, b"time": time_ms}

    def _check_existed(self, database: int, index: int) -> None:
        """Refuse a point before the creation of a branch, when its database was empty or held unrelated keys."""
        for header in headers_of(self._machine.keyspace):
            if header.database == database and index < header.index:
                raise TooOldError(
                    f"entry {index} is too old: {header} was created by entry {header.index}. Choose a later point, "
                    "or roll back its parent"
                )

    async def _index_at(self, time_ms: int, now_ms: int, last: int) -> int:
        if time_ms > now_ms:
            raise CommandError(f"that time is in the future: the cluster's time is {format_timestamp(now_ms)}")
        index = await self._replayer.index_at(time_ms, last)
        if index is None and self._machine.shards.number and self._raft.replica.core.log.first_index == 1:
            return 1  # this shard was founded later
        if index is None:
            raise await self._too_old(format_timestamp(time_ms))
        return index

    async def _push(self, client: Client, index: int, last: int, prefix: bytes) -> int:
        try:
            base = await self._replayer.find_base(index + 1)
        except TooOldError:
            raise await self._too_old(f"entry {index}") from None
        async with aclosing(
            self._replayer.past(base, index, last, Interest(client.db, prefix, is_prefix=True))
        ) as found:
            async for _, batch in found:
                if not await client.wait_drained(self._monotonic, STUCK_S):
                    raise BusyError("the client has stopped reading")
                if batch.points:
                    _push_points(client, batch.points)
                if batch.keys:
                    client.write(encode(Push([b"past", client.db, [*map(_row, batch.keys)]]), 3))
        return batch.time_ms

    async def _too_old(self, point: str) -> TooOldError:
        earliest = await self._replayer.earliest_index()
        reach = "cannot replay its log" if earliest is None else f"can go back only to entry {max(earliest, 1)}"
        return TooOldError(
            f"{point} is too old: this node {reach}. Use a node with its own archive_dir, HISTORY.REVERT if the keys have "
            "history, or raftkv restore with a backup"
        )


def _push_points(client: Client, points: bytes) -> None:
    client.write(encode(Push([b"points", points]), 3))


def _row(past: PastKey) -> Reply:
    found, marks = past.difference, [b"if_decided"] * past.if_decided
    return [found.key, past.payload, found.change.encode(), _summary(found.before), _summary(found.after), *marks]


def _summary(summary: KeySummary | None) -> Reply:
    return None if summary is None else [item.encode() if isinstance(item, str) else item for item in astuple(summary)]

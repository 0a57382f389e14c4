"""Reads the past of some keys from one node, or from one node of each shard."""

from __future__ import annotations

import heapq
from collections.abc import Iterator, Sequence
from itertools import groupby
from typing import Any, NamedTuple, cast

from raftkv.admin.connection import Connection, ReplyError
from raftkv.admin.resp import encode
from raftkv.offline.diff import Difference, KeySummary
from raftkv.offline.past import BATCH_BYTES, BATCH_KEYS, check_points
from raftkv.protocol.typed import ErrorText, Push


class Row(NamedTuple):
    """A key, and the DUMP payload of its past value."""

    difference: Difference
    payload: bytes | None
    has_moved: bool = False
    """Whether it is on another shard now. No node has then compared its two values."""


class Past:
    """The replies to RAFT.PAST, merged in key order."""

    def __init__(self, sources: Sequence[Connection], point: tuple[str, int], prefix: bytes) -> None:
        self._sources = sources
        self.results: list[dict[Any, Any]] = []
        """The final reply of each source, once all batches have been read."""
        for source in sources:
            source.send(encode(["RAFT.PAST", *point, prefix]))
        self._decided = check_points([_read(one)[1] for one in sources]) if point[0] == "SHARDTIME" else set()

    def batches(self) -> Iterator[list[Row]]:
        """Yield the keys that may differ. Raises RaftKVError and OSError."""
        batch, size = list[Row](), 0
        for key, rows in groupby(heapq.merge(*map(self._rows, self._sources), key=_key), _key):
            batch.append(row := _joined([*rows]))
            if (size := size + len(key) + len(row.payload or b"")) >= BATCH_BYTES or len(batch) >= BATCH_KEYS:
                yield batch
                batch, size = [], 0
        yield batch

    def _rows(self, source: Connection) -> Iterator[Row]:
        while isinstance(reply := _read(source), Push):
            database, rows = cast("list[Any]", reply[1:])
            for key, payload, change, before, after, *if_decided in rows:
                if bool(if_decided) == (key in self._decided):
                    yield Row(Difference(database, key, change.decode(), _summary(before), _summary(after)), payload)
        self.results.append(dict(reply.pairs))


def _read(source: Connection) -> Any:
    if isinstance(reply := source.read(), ErrorText):
        raise ReplyError(reply)
    return reply


def _key(row: Row) -> bytes:
    return row.difference.key


def _joined(rows: list[Row]) -> Row:
    """A key that has moved is missing now on one shard, and was missing then on another."""
    if len(rows) == 1:
        return rows[0]
    then, *_, now = sorted(rows, key=lambda row: row.payload is None)
    found = then.difference
    return Row(Difference(found.database, found.key, "changed", now.difference.before, found.after), then.payload, True)


def _summary(fields: list[Any] | None) -> KeySummary | None:
    if fields is None:
        return None
    kind, elements, size, value, expire_at_ms = fields
    return KeySummary(kind.decode(), elements, size, value.decode(), expire_at_ms)

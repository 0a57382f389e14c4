"""Writes and loads the ``K`` and ``X`` frames of a snapshot (:mod:`raftkv.store.dump_format`).

A frame's ``prefix`` holds its type and its database, and the columns follow from ``start`` on. The functions that load
raise ValueError, LookupError or struct.error for a damaged frame.
"""

from __future__ import annotations

import struct
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import islice, starmap
from typing import Any, Final, NamedTuple, TypeAlias

from raftkv.fast.plain_expiry_index import ExpiryIndex
from raftkv.fast.plain_key_table import KeyTable, key_slot
from raftkv.fast.plain_parts import split_by_lengths

FRAME_KEYS: Final = 2048
"""The most keys in a frame, so that a frame of small values also loads within a few milliseconds."""
FRAME_BYTES: Final = 256 * 1024
"""A frame ends once its keys and values reach this size."""
_KEYS_HEAD: Final = struct.Struct("<IIB")
"""The slot count, the key count, and whether a column of types follows. If not, all values are strings."""

Tables: TypeAlias = Iterable[tuple[int, KeyTable]]
"""Slots with their tables, in ascending order."""


def key_frames(
    prefix: bytes, tables: Tables, large_bytes: float, pack_other: Callable[[bytes, Any], tuple[int, bytes] | None], /
) -> Iterator[bytes | tuple[bytes, Any]]:
    """Yield the bodies of ``K`` frames, and between them each large value with its key.

    ``pack_other(key, value)`` returns the number of the value's type and its packed form, or None if it is large. It is
    not called for strings of up to ``large_bytes``, and in C not for such containers either.
    """
    rows, size = list[Any](), 0  # flat, since a forked child pays for each page that it allocates in
    for slot, table in tables:
        for key, value in table.detach().items():
            packed = (0, value) if type(value) is bytes and len(value) <= large_bytes else pack_other(key, value)
            if packed:
                rows += slot, key, packed[0], packed[1]
                size += len(key) + len(packed[1])
            if rows and (not packed or size >= FRAME_BYTES or len(rows) == 4 * FRAME_KEYS):
                yield _keys_body(prefix, rows)
                rows, size = [], 0
            if not packed:
                yield key, value
    if rows:
        yield _keys_body(prefix, rows)


def _keys_body(prefix: bytes, rows: list[Any]) -> bytes:
    slots, keys, kinds, values = (rows[column::4] for column in range(4))
    counts, has_kinds = Counter(slots), any(kinds)
    return b"".join(
        (
            prefix,
            _KEYS_HEAD.pack(len(counts), len(keys), has_kinds),
            struct.pack(f"<{len(counts)}H{len(counts)}I", *counts, *counts.values()),
            bytes(kinds) if has_kinds else b"",
            struct.pack(f"<{len(keys)}I{len(keys)}Q", *map(len, keys), *map(len, values)),
            b"".join(keys),
            *values,
        )
    )


def deadline_frames(prefix: bytes, tables: Tables, /) -> Iterator[bytes]:
    """Yield the bodies of ``X`` frames."""
    rows, size = dict[bytes, int](), 0
    for _, table in tables:
        for key, at_ms in table.deadlines().items():
            rows[key] = at_ms
            if (size := size + len(key)) >= FRAME_BYTES or len(rows) == FRAME_KEYS:
                yield _deadlines_body(prefix, rows)
                rows, size = {}, 0
    if rows:
        yield _deadlines_body(prefix, rows)


def _deadlines_body(prefix: bytes, rows: dict[bytes, int]) -> bytes:
    count = len(rows)
    return b"".join((prefix, struct.pack(f"<I{count}I{count}q", count, *map(len, rows), *rows.values()), *rows))


class KeyColumns(NamedTuple):
    """A parsed ``K`` frame."""

    slots: Sequence[int]
    counts: Sequence[int]
    kinds: bytes
    """Empty if all values are strings."""
    lengths_at: int

    @classmethod
    def parse(cls, body: bytes, start: int) -> KeyColumns:
        slots, count, has_kinds = _KEYS_HEAD.unpack_from(body, start)
        columns = struct.Struct(f"<{slots}H{slots}I{count if has_kinds else 0}s")
        *table, kinds = columns.unpack_from(body, start + _KEYS_HEAD.size)
        if sum(table[slots:]) != count:
            raise ValueError("a table of keys has a wrong size")
        return cls(table[:slots], table[slots:], kinds, start + _KEYS_HEAD.size + columns.size)

    def keys_and_sizes(self, body: bytes) -> tuple[list[bytes], Sequence[int]]:
        """Return the keys, and the sizes of the packed values, with which the body ends."""
        count = sum(self.counts)
        lengths = struct.unpack_from(f"<{count}I{count}Q", body, self.lengths_at)
        keys, at = split_by_lengths(body, lengths[:count], self.lengths_at + 12 * count)
        if at + sum(lengths[count:]) != len(body):
            raise ValueError("a table of keys has a wrong size")
        return keys, lengths[count:]


def load_keys(
    body: bytes, start: int, tables: list[KeyTable], unpackers: Mapping[int, Callable[[bytes], Any]], /
) -> int:
    """Put the keys of a ``K`` frame into the tables of a database that has no copy. Return how many are new.

    ``unpackers`` has a function for each type number. C unpacks strings and containers itself.
    """
    columns = KeyColumns.parse(body, start)
    keys, sizes = columns.keys_and_sizes(body)
    values, _ = split_by_lengths(body, sizes, len(body) - sum(sizes))
    if columns.kinds:
        values = [unpackers[kind](raw) for kind, raw in zip(columns.kinds, values, strict=True)]
    items, added = zip(keys, values, strict=True), 0
    for slot, count in zip(columns.slots, columns.counts, strict=True):
        tables[slot] = tables[slot] or KeyTable()
        added += sum(starmap(tables[slot].put, islice(items, count)))
    return added


def load_deadlines(body: bytes, start: int, tables: list[KeyTable], index: ExpiryIndex, /) -> None:
    """Give the deadlines of an ``X`` frame to their keys, and add them to the index."""
    (count,) = struct.unpack_from("<I", body, start)
    numbers = struct.unpack_from(f"<{count}I{count}q", body, start + 4)
    keys, end = split_by_lengths(body, numbers[:count], start + 4 + 12 * count)
    if end != len(body):
        raise ValueError("a table of expiries has a wrong size")
    for key, at_ms in zip(keys, numbers[count:], strict=True):
        if not at_ms or tables[key_slot(key)].set_deadline(key, at_ms):
            raise ValueError("an expiry time is zero or repeated")
        index.add(at_ms, key)

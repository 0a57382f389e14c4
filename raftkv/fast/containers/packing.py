"""The serialized forms of hashes, lists, sets and sorted sets, which keep the insertion order.

A whole container is a list of parts (:mod:`raftkv.fast.plain_parts`). In a hash, names and values alternate. The scores
of a sorted set follow the list, as little-endian doubles. A *piece* is a list with the names of some rows, and then their
values or scores. Damaged input raises ValueError or struct.error.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Any, Final

from raftkv.fast.containers.hashes import HashValue
from raftkv.fast.containers.lists import ListValue
from raftkv.fast.containers.zsets import ZSet
from raftkv.fast.plain_parts import pack_parts, pack_pieces, unpack_parts, unpack_rows

_SCORE: Final = struct.Struct("<d")


def pack_container(value: Any, /) -> bytes:
    if isinstance(value, ZSet):
        return pack_parts(value.scores) + struct.pack(f"<{len(value)}d", *value.scores.values())
    return pack_parts(chain.from_iterable(value.items()) if isinstance(value, HashValue) else value)


def unpack_container(kind: type[Any], raw: bytes, /) -> Any:
    parts, end = unpack_parts(raw)
    if kind is ZSet:
        return _checked(ZSet(_with_scores(parts, _SCORE.iter_unpack(raw[end:]))), len(parts))
    if end != len(raw):
        raise ValueError("a packed value has a wrong size")
    if kind is HashValue:
        return _checked(HashValue(zip(parts[::2], parts[1::2], strict=True)), len(parts) // 2)
    return _checked(kind(parts), len(parts))


def split_container(value: Any, /) -> Iterator[bytes]:
    """Return the pieces of a container, which must not change meanwhile."""
    if isinstance(value, ZSet):
        return pack_pieces(value.scores, map(_SCORE.pack, value.scores.values()))
    return pack_pieces(value, value.values()) if isinstance(value, HashValue) else pack_pieces(value)


class ContainerBuilder:
    """Builds a container from its pieces. It is unusable after an exception."""

    def __init__(self, kind: type[Any], /, *, may_block: bool = False) -> None:  # noqa: ARG002 -- only C uses it
        """With ``may_block``, C sorts all rows in :meth:`finish`, which is faster than inserting each into the trees."""
        self._value = kind()
        self._rows = 0

    def add(self, piece: bytes, /) -> None:
        value = self._value
        names, *seconds = unpack_rows(piece, 2 if isinstance(value, HashValue | ZSet) else 1)
        self._rows += len(names)
        if isinstance(value, ZSet):
            for member, score in _with_scores(names, map(_SCORE.unpack, seconds[0])):
                value.add(member, score)
        elif isinstance(value, ListValue):
            value.extend(names)
        else:
            value.update(dict(zip(names, seconds[0], strict=True)) if seconds else names)
        _checked(value, self._rows)

    def finish(self) -> Any:
        return self._value


def _checked(value: Any, rows: int) -> Any:
    if len(value) != rows:
        raise ValueError("a name is repeated")
    return value


def _with_scores(members: list[bytes], unpacked: Iterable[tuple[float]]) -> Iterator[tuple[bytes, float]]:
    if any(map(math.isnan, scores := [*chain.from_iterable(unpacked)])):
        raise ValueError("a score is not a number")
    return zip(members, scores, strict=True)

"""The sorted set type. Geospatial indexes are sorted sets too."""

from __future__ import annotations

import math
import struct
from array import array
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from itertools import chain, islice
from operator import itemgetter
from typing import ClassVar, Final, TypeAlias

from raftkv.fast import ZSet
from raftkv.fast.plain_rdb import SCORED
from raftkv.store.paged_containers import PagedZSet
from raftkv.store.parts import little_endian
from raftkv.store.rdb.encodings import Unpack, listpack, ziplist
from raftkv.store.rdb.primitives import ReadElements, Reader, read_elements, read_packed_pairs
from raftkv.store.value_types.base import LISTPACK_BYTES_MAX, pack_if_short
from raftkv.store.value_types.registry import register
from raftkv.store.value_types.tables import TableType

_Member: TypeAlias = tuple[bytes, float]

_SCORE: Final = struct.Struct("<d")
_LISTPACK_ENTRIES_MAX: Final = 128
_SPECIAL_SCORES: Final = {253: b"nan", 254: b"inf", 255: b"-inf"}
"""The scores that the text encoding represents by a length byte alone."""


def _score_text(score: float) -> bytes:
    """Return the shortest text that parses back to the score: ``3``, ``0.1``, ``1e+17``, ``inf``."""
    return repr(score).removesuffix(".0").encode()


def _parse_score(reader: Reader, text: bytes) -> float:
    try:
        score = float(text)
    except ValueError:
        score = math.nan
    if math.isnan(score):
        raise reader.error_here(f"{text[:40]!r} is not a valid score")
    return score


def _read_text_scores(reader: Reader) -> Iterator[_Member]:
    for _ in range(reader.length()):
        member, size = reader.string(), reader.take(1)[0]
        yield member, _parse_score(reader, _SPECIAL_SCORES.get(size) or reader.take(size))


def _read_binary_scores(reader: Reader) -> Iterator[_Member]:
    def read_one() -> _Member:
        member, (score,) = reader.string(), _SCORE.unpack(reader.take(8))
        return member, _parse_score(reader, b"nan") if math.isnan(score) else score

    return read_elements(reader, SCORED, read_one)


def _read_packed(unpack: Unpack, reader: Reader) -> Iterator[_Member]:
    return ((member, _parse_score(reader, score)) for member, score in read_packed_pairs(unpack, "zset", reader))


class SortedSetType(TableType[ZSet]):
    """A sorted set's elements are (member, score) pairs, in insertion order."""

    name = "zset"
    command_group = "sorted-set"
    value_class = ZSet
    paged_class = PagedZSet
    other_classes = (PagedZSet,)
    number = 4
    fixed_element_bytes = 136
    empty_bytes = 200
    index_bytes = 84
    rdb_type = 5
    rdb_readers: ClassVar[Mapping[int, ReadElements]] = {
        3: _read_text_scores,
        rdb_type: _read_binary_scores,
        12: partial(_read_packed, ziplist),
        17: partial(_read_packed, listpack),
    }

    def encoding(self, value: ZSet, /) -> bytes:
        small = len(value) <= _LISTPACK_ENTRIES_MAX and all(len(item) <= LISTPACK_BYTES_MAX for item in value.scores)
        return b"listpack" if small else b"skiplist"

    def digest_parts(self, value: ZSet, /) -> Iterable[bytes]:
        scores = little_endian(array("d", map(itemgetter(1), value.items())))
        return chain((scores,), map(itemgetter(0), value.items()))

    def element_hashes(self, value: ZSet, /) -> Iterable[int]:
        return (PagedZSet.element_hash(member, _SCORE.pack(score)) for member, score in value.scores.items())

    def plain_string_bytes(self, value: ZSet, /) -> int:
        return sum(map(len, value.scores))

    def objects(self, value: ZSet, count: int, /) -> Iterable[bytes | float]:
        return chain.from_iterable(islice(value.items(), count))

    def elements(self, value: ZSet, /) -> list[_Member]:
        return list(value.scores.items())

    def _pack_elements(self, elements: list[_Member], /) -> bytes | None:
        members = pack_if_short([*map(itemgetter(0), elements)])
        return members and members + little_endian(array("d", map(itemgetter(1), elements)))

    def add_commands(self, key: bytes, elements: list[_Member], /) -> list[list[bytes]]:
        return [[b"ZADD", key, *chain.from_iterable((_score_text(score), member) for member, score in elements)]]

    def format_element(self, element: _Member, text: Callable[[bytes], str], /) -> str:
        member, score = element
        return f'"{text(member)}": {_score_text(score).decode()}'

    def write_rdb(self, value: ZSet, /) -> Iterator[bytes]:
        return self._write_strings(value, chain.from_iterable(value.scores.items()))


ZSET: Final = register(SortedSetType())

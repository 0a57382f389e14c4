"""Hashes, sets and sorted sets with pages. Each has the interface of its ``plain_class``, which documents it."""

from __future__ import annotations

import struct
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from heapq import merge
from itertools import chain
from operator import eq, itemgetter
from typing import Any, Final, TypeVar

from xxhash import xxh3_64_intdigest, xxh3_128_intdigest

from raftkv.fast import HashValue, IndexedSet, ZSet
from raftkv.store.paged_rows import PagedRows
from raftkv.store.paged_table import NUMBER_BYTES, PagedTable, batched, make_row, name_in, number_in, split_row

T = TypeVar("T")

_MISSING: Final = object()
_SCORE: Final = struct.Struct("<d")
_SIGN: Final = 1 << 63
_ALL_BITS: Final = (1 << 64) - 1
_SCORE_THEN_MEMBER: Final = itemgetter(1, 0)


def _read_in_order(read: Callable[[int], T], positions: Sequence[int]) -> list[T]:
    """Return what is at the positions. They are visited in ascending order, so that each page is read once."""
    found = {position: read(position) for position in sorted({*positions})}
    return [*map(found.__getitem__, positions)]


class _PagedMapping:
    """The reads that the fields of a hash and the scores of a sorted set share."""

    __slots__ = ()

    def get(self, name: bytes, default: Any = None, /) -> Any:
        raise NotImplementedError

    def items(self) -> Iterator[tuple[bytes, Any]]:
        raise NotImplementedError

    def __getitem__(self, name: bytes) -> Any:
        if (found := self.get(name)) is None:
            raise KeyError(name)
        return found

    def values(self) -> Iterator[Any]:
        return map(itemgetter(1), self.items())


class PagedHash(PagedTable, _PagedMapping):
    """A payload is the value of a field."""

    __slots__ = ()
    plain_class = HashValue

    @staticmethod
    def element_hash(name: bytes, payload: bytes, /) -> int:
        return xxh3_128_intdigest(payload, xxh3_64_intdigest(name))

    def _pop_head(self) -> tuple[bytes, bytes]:
        field: tuple[bytes, bytes] = self.head.popitem()
        return field

    def _put_head(self, name: bytes, payload: bytes) -> None:
        self.head.update({name: payload})

    def __iter__(self) -> Iterator[bytes]:
        return self.names()

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, HashValue | PagedHash) or len(self) != len(other):
            return False
        return all(other.get(name) == value for name, value in self.items())

    __hash__ = None  # type: ignore[assignment]  # it is mutable

    def items(self) -> Iterator[tuple[bytes, bytes]]:
        return chain(self.head.items(), map(split_row, self._by_order))

    def get(self, name: bytes, default: Any = None, /) -> Any:
        if (value := self.head.get(name)) is not None:
            return value
        return default if (row := self._find(name)) is None else split_row(row)[1]

    def _item_at(self, position: int) -> tuple[bytes, bytes]:
        if (rank := position - len(self.head)) >= 0:
            return split_row(next(self._by_order.span(rank, rank + 1)))
        field: tuple[bytes, bytes] = self.head.items_at([position])[0]
        return field

    def items_at(self, positions: Sequence[int], /) -> list[tuple[bytes, bytes]]:
        return _read_in_order(self._item_at, positions)

    def names_at(self, positions: Sequence[int], /) -> list[bytes]:
        return _read_in_order(lambda position: self._item_at(position)[0], positions)

    def update(self, changes: Mapping[bytes, bytes], /) -> None:
        for name, value in changes.items():
            self._put(name, value)

    def pop(self, name: bytes, default: Any = _MISSING, /) -> Any:
        if name not in self.head and (row := self._find(name)) is not None:
            self._delete([row])
            return split_row(row)[1]
        return self.head.pop(name) if default is _MISSING else self.head.pop(name, default)


class PagedSet(PagedTable):
    """A sequence number is the position of a member, so the last member takes the number of one that is removed."""

    __slots__ = ()
    plain_class = IndexedSet
    columns = 1

    @staticmethod
    def element_hash(name: bytes, _payload: bytes, /) -> int:
        return xxh3_128_intdigest(name)

    def _pop_head(self) -> tuple[bytes, bytes]:
        return self.head.pop_at(len(self.head) - 1), b""

    def _put_head(self, name: bytes, _payload: bytes) -> None:
        self.head.add(name)

    def _next_number(self) -> int:
        return len(self)

    def __iter__(self) -> Iterator[bytes]:
        return self.names()

    def at(self, position: int, /) -> bytes:
        if position >= len(self.head):
            return name_in(self._row(position.to_bytes(NUMBER_BYTES)))
        member: bytes = self.head.at(position)
        return member

    def names_at(self, positions: Sequence[int], /) -> list[bytes]:
        return _read_in_order(self.at, positions)

    def slice(self, start: int, stop: int, /) -> list[bytes]:
        return self.names_at(range(start, stop))

    def add(self, member: bytes, /) -> bool:
        return self._put(member, b"")

    def update(self, members: Iterable[bytes], /) -> int:
        return sum(map(self.add, members))

    def discard(self, member: bytes, /) -> bool:
        if member in self.head:
            if self._by_order:  # the last member must take its place
                self.head.add(self.pop_at(len(self) - 1))
            self.head.discard(member)
        elif (row := self._find(member)) is not None:
            self.pop_at(number_in(row))
        else:
            return False
        return True

    def pop_at(self, position: int, /) -> bytes:
        return self.pop_all([position])[0]

    def pop_all(self, positions: list[int]) -> list[bytes]:
        """Call :meth:`pop_at` for each position in turn. The members there and at the end are taken out together."""
        size, head, popped = len(self), self.head, []
        early, late = positions[: len(self._by_order)], positions[len(self._by_order) :]
        members = {at: self.at(at) for at in sorted({*early, *range(size - len(early), size)})}
        self._delete([make_row(at, member, b"") for at, member in members.items() if at >= len(head)])
        for last, at in zip(range(size - 1, -1, -1), early, strict=False):
            popped.append(members[at])
            members[at] = members[last]
            del members[last]
        for at, member in members.items():
            if at < len(head):
                head.add(member)
                head.pop_at(at)
            else:
                self._insert(at, member, b"")
        return [*popped, *map(head.pop_at, late)]


def _score_key(score: float) -> bytes:
    """Return bytes that are ordered like the scores."""
    bits = int.from_bytes(_SCORE.pack(score + 0.0), "little")
    return (bits ^ (_ALL_BITS if bits & _SIGN else _SIGN)).to_bytes(_SCORE.size)


def _entry_in(row: bytes) -> tuple[bytes, float]:
    bits = int.from_bytes(row[: _SCORE.size])
    packed = (bits ^ (_SIGN if bits & _SIGN else _ALL_BITS)).to_bytes(_SCORE.size, "little")
    return row[_SCORE.size :], _SCORE.unpack(packed)[0]


def _scored(row: bytes) -> tuple[bytes, float]:
    member, payload = split_row(row)
    return member, _SCORE.unpack(payload)[0]


class PagedScores(_PagedMapping):
    """The scores of a paged sorted set by member, in insertion order."""

    __slots__ = ("_zset",)

    def __init__(self, zset: PagedZSet) -> None:
        self._zset = zset

    def __len__(self) -> int:
        return len(self._zset)

    def __contains__(self, member: object) -> bool:
        return member in self._zset

    def __iter__(self) -> Iterator[bytes]:
        return self._zset.names()

    def get(self, name: bytes, default: Any = None, /) -> Any:
        return default if (score := self._zset.score(name)) is None else score

    def items(self) -> Iterator[tuple[bytes, float]]:
        return chain(self._zset.head.scores.items(), map(_scored, self._zset._by_order))

    def names_by_crc(self, low: int, high: int, /) -> list[bytes]:
        return self._zset.names_by_crc(low, high)


class PagedZSet(PagedTable):
    """A third table holds the score and the name of each member outside the head. Queries by rank merge the two."""

    __slots__ = ()
    plain_class = ZSet
    _TABLES = 3

    @staticmethod
    def element_hash(name: bytes, payload: bytes, /) -> int:
        return xxh3_128_intdigest(payload + name)

    @property
    def _by_score(self) -> PagedRows:
        return self._tables[2]

    @property
    def paged_string_bytes(self) -> int:
        return super().paged_string_bytes - _SCORE.size * len(self._by_order)

    def _pop_head(self) -> tuple[bytes, bytes]:
        member, score = self.head.popitem()
        return member, _SCORE.pack(score)

    def _put_head(self, name: bytes, payload: bytes) -> None:
        self.head.add(name, *_SCORE.unpack(payload))

    def _head_names(self) -> Any:
        return self.head.scores

    def _add_row(self, number: int, name: bytes, payload: bytes) -> None:
        self._by_score.add(_score_key(*_SCORE.unpack(payload)) + name)
        super()._add_row(number, name, payload)

    def _remove_rows(self, rows: list[bytes]) -> None:
        self._by_score.remove([_score_key(score) + member for member, score in map(_scored, rows)])
        super()._remove_rows(rows)

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, ZSet | PagedZSet) or len(self) != len(other):
            return False
        return all(map(eq, self.items(), other.items()))

    __hash__ = None  # type: ignore[assignment]  # it is mutable

    # ---------------------------------------------------------------- by member
    @property
    def scores(self) -> PagedScores:
        return PagedScores(self)

    def score(self, member: bytes, /) -> float | None:
        score: float | None = self.head.score(member)
        return score if score is not None or (row := self._find(member)) is None else _scored(row)[1]

    def add(self, member: bytes, score: float, /) -> bool:
        return self._put(member, _SCORE.pack(score + 0.0))

    def remove(self, member: bytes, /) -> bool:
        if self.head.remove(member):
            return True
        if (row := self._find(member)) is not None:
            self._delete([row])
        return row is not None

    # ---------------------------------------------------------------- by order
    def __iter__(self) -> Iterator[bytes]:
        return map(itemgetter(0), self.items())

    def items(self) -> Iterator[tuple[bytes, float]]:
        return merge(self.head.items(), map(_entry_in, self._by_score), key=_SCORE_THEN_MEMBER)

    def rank(self, member: bytes, /) -> int | None:
        return None if (score := self.score(member)) is None else self.count_before(score, member)

    def count_before(self, score: float, member: bytes, /) -> int:
        in_head: int = self.head.count_before(score, member)
        return in_head + self._by_score.count_before(_score_key(score) + member)

    def count_up_to(self, score: float, /) -> int:
        in_head: int = self.head.count_up_to(score)
        return in_head + self._by_score.count_before((int.from_bytes(_score_key(score)) + 1).to_bytes(_SCORE.size))

    def _in_head(self, rank: int) -> int:
        """Return how many of the members below a rank are in the head."""

        def is_not_below(at: int) -> bool:
            member, score = self.head.at(at)
            return not self._by_score.has_fewer_before(_score_key(score) + member, rank - at)

        most = min(rank, len(self.head))
        return bisect_left(range(most), True, max(rank - len(self._by_score), 0), key=is_not_below)

    def slice(self, start: int, stop: int, /) -> list[tuple[bytes, float]]:
        if start >= stop:
            return []
        first, end = self._in_head(start), self._in_head(stop)
        paged = [*map(_entry_in, self._by_score.span(start - first, stop - end))]
        return sorted(paged + self.head.slice(first, end), key=_SCORE_THEN_MEMBER) if first < end else paged

    def at(self, rank: int, /) -> tuple[bytes, float]:
        return self.slice(rank, rank + 1)[0]

    def items_at(self, ranks: Sequence[int], /) -> list[tuple[bytes, float]]:
        return _read_in_order(self.at, ranks)

    def members(self, start: int, stop: int, /) -> list[bytes]:
        return [member for member, _ in self.slice(start, stop)]

    def pop_span(self, start: int, stop: int, /) -> list[tuple[bytes, float]]:
        gone = self.slice(start, stop)
        self.remove_span(start, stop)
        return gone

    def remove_span(self, start: int, stop: int, /) -> None:
        first, end = self._in_head(start), self._in_head(stop)
        if first < end:
            self.head.remove_span(first, end)
        start, stop = start - first, stop - end
        while start < stop:
            members = {row[_SCORE.size :] for row in next(batched(self._by_score.span(start, stop)))}
            self._delete(self._find_all(members))
            stop -= len(members)

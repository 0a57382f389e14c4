"""A top-k sketch: HeavyKeeper (Gong et al., 2018), with a min-heap of the most frequent items.

Each row has buckets of a fingerprint and a count. An item adds to a bucket that has its fingerprint. It decrements any
other with the probability ``decay`` to the power of the count, and takes the bucket over at zero.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache
from itertools import chain
from typing import Final, NamedTuple, Self

from raftkv.fast.plain_parts import unpack_rows
from raftkv.store.pieces import Joining, pack_rows
from raftkv.store.probabilistic.hashing import row_hashes
from raftkv.store.probabilistic.pages import OFFSET_MASK, PAGE_BITS
from raftkv.store.probabilistic.sketch import COUNTER_MAX, DEPTH_MAX, Sketch, require
from raftkv.work import WorkBudget

K_MAX: Final = 100_000
BUCKET: Final = struct.Struct("<II")
ENTRY_BYTES: Final = 200
"""The memory of a place in the heap, without its item's bytes."""
_FINGERPRINT_SEED: Final = 1919
_DECAY_STEPS: Final = 12
_HEADER: Final = struct.Struct("<IIId")
_ENTRY: Final = struct.Struct("<IIi")


class Entry(NamedTuple):
    """A place in the heap. It is free if it has no item."""

    frequency: int = 0
    fingerprint: int = 0
    item: bytes | None = None


@lru_cache(maxsize=1024)
def _power(base: float, exponent: int) -> float:
    """Raise to a power by multiplications, which are rounded alike on every machine."""
    result = 1.0
    while exponent:
        if exponent & 1:
            result *= base
        base, exponent = base * base, exponent >> 1
    return result


def _failures(chance: float, draw: float, trials: int) -> int:
    """Turn a uniform draw into the number of trials that fail before one succeeds, or all ``trials``."""
    powers = [1 - chance]
    while powers[-1] > draw and 1 << len(powers) <= trials:
        powers.append(powers[-1] * powers[-1])
    failures, probability = 0, 1.0
    for bit in range(len(powers) - 1, -1, -1):
        if probability * powers[bit] > draw:
            failures, probability = failures + (1 << bit), probability * powers[bit]
    return min(failures, trials)


class TopK(Sketch):
    """Tracks the ``k`` most frequent items of a stream."""

    __slots__ = ("_places", "decay", "depth", "heap", "width")

    def __init__(self, heap: Sequence[Entry], width: int, depth: int, decay: float) -> None:
        """Create a sketch with empty buckets and a heap of ``k`` places. Raises ValueError."""
        super().__init__()
        require(0 < len(heap) <= K_MAX and width and 0 < depth <= DEPTH_MAX, "its dimensions are invalid")
        require(0 < decay <= 1, "its decay is invalid")
        self.heap, self.width, self.depth, self.decay = list(heap), width, depth, decay
        self._places = {entry.item: place for place, entry in enumerate(heap) if entry.item is not None}
        require(len(self._places) == sum(entry.item is not None for entry in heap), "it lists an item twice")
        self._add_tables(BUCKET.size * width * depth)
        self._size += ENTRY_BYTES * len(heap) + sum(map(len, self._places))

    def header(self) -> bytes:
        return b"".join(self.header_chunks())

    def header_chunks(self) -> Iterator[bytes]:
        yield self._dimensions()
        yield from chain.from_iterable(zip(*self._columns(), strict=True))

    def split_header(self) -> Iterator[bytes]:
        yield self._dimensions()
        yield from pack_rows(*self._columns())

    def _dimensions(self) -> bytes:
        return _HEADER.pack(len(self.heap), self.width, self.depth, self.decay)

    def _columns(self) -> tuple[Iterator[bytes], Iterator[bytes]]:
        numbers = (_ENTRY.pack(count, mark, -1 if item is None else len(item)) for count, mark, item in self.heap)
        return numbers, (entry.item or b"" for entry in self.heap)

    @classmethod
    def join_header(cls) -> Joining[Self]:
        k, width, depth, decay = _HEADER.unpack((yield))
        heap = []
        while piece := (yield):
            for numbers, item in zip(*unpack_rows(piece, 2), strict=True):
                frequency, fingerprint, size = _ENTRY.unpack(numbers)
                heap.append(Entry(frequency, fingerprint, None if size < 0 else item))
        require(len(heap) == k, "its heap has the wrong size")
        return cls(heap, width, depth, decay)

    @classmethod
    def from_header(cls, header: bytes) -> Self:
        k, width, depth, decay = _HEADER.unpack_from(header)
        heap, at = [], _HEADER.size
        for _ in range(k):
            frequency, fingerprint, size = _ENTRY.unpack_from(header, at)
            start, at = at + _ENTRY.size, at + _ENTRY.size + max(size, 0)
            heap.append(Entry(frequency, fingerprint, None if size < 0 else header[start:at]))
        require(at == len(header), "wrong header size")
        return cls(heap, width, depth, decay)

    def copy(self) -> Self:
        other = super().copy()
        other.heap, other._places = self.heap.copy(), self._places.copy()
        return other

    def _restore(self, before: dict[int, Entry], /) -> None:
        for place in before:
            if (item := self.heap[place].item) is not None:
                del self._places[item]
        for place, entry in before.items():
            self.heap[place] = entry
            if entry.item is not None:
                self._places[entry.item] = place

    def is_listed(self, item: bytes) -> bool:
        """Return whether an item is in the heap."""
        return item in self._places

    def ranking(self) -> list[Entry]:
        """Return the items that have occurred, most frequent first. Ties are in the order of the heap, as in Redis."""
        listed = (entry for entry in self.heap if entry.frequency and entry.item is not None)
        return sorted(listed, key=lambda entry: -entry.frequency)

    def _buckets(self, item: bytes, work: WorkBudget) -> tuple[int, list[tuple[int, int, int]]]:
        """Return an item's fingerprint, and the position, fingerprint and count of its bucket in each row."""
        hasher, pages, width = row_hashes(self.depth, _FINGERPRINT_SEED), self.tables[0].pages, self.width
        work.spend(20 + hasher.steps(item) + 6 * self.depth + 2 * len(self.heap).bit_length())
        *hashes, fingerprint = hasher(item)
        positions = [BUCKET.size * (row * width + hashed % width) for row, hashed in enumerate(hashes)]
        return fingerprint, [(at, *BUCKET.unpack_from(pages[at >> PAGE_BITS], at & OFFSET_MASK)) for at in positions]

    def estimate(self, item: bytes, work: WorkBudget) -> int:
        """Return the highest count in the buckets that an item owns. Raises CommandError."""
        fingerprint, buckets = self._buckets(item, work)
        floor = self.heap[0].frequency if item in self._places else 0
        return max((count for _, owner, count in buckets if owner == fingerprint and count >= floor), default=0)

    def add(self, item: bytes, amount: int, random: Callable[[], float], work: WorkBudget) -> bytes | None:
        """Count an item, and return the one that it expels from the heap. Raises CommandError, with nothing changed."""
        fingerprint, buckets = self._buckets(item, work)
        updates, highest = [], 0
        for at, owner, count in buckets:
            remaining, added = (count, amount) if owner == fingerprint else self._wear(count, amount, random, work)
            if owner == fingerprint or not remaining:
                updates.append((at, fingerprint, total := min(remaining + added, COUNTER_MAX)))
                highest = max(highest, total)
            elif remaining != count:
                updates.append((at, owner, remaining))
        for at, owner, count in updates:
            BUCKET.pack_into(self.tables[0].writable(at), at & OFFSET_MASK, owner, count)
        return self._list(Entry(highest, fingerprint, item)) if highest >= self.heap[0].frequency else None

    def _wear(self, count: int, amount: int, random: Callable[[], float], work: WorkBudget) -> tuple[int, int]:
        """Decay another item's count. Return what remains of it, and of ``amount`` if the count has reached zero."""
        if not count:
            return 0, amount
        if self.decay == 1:
            return max(count - amount, 0), amount - count + 1
        if amount == 1:
            return count - (random() < _power(self.decay, count)), 1
        while count and amount:
            work.spend(_DECAY_STEPS + amount.bit_length())
            amount -= _failures(_power(self.decay, count), random(), amount)
            if amount:
                count -= 1
                amount -= count > 0  # the occurrence that empties the bucket is also the first to count in it
        return count, amount

    def _list(self, entry: Entry) -> bytes | None:
        """Update an item in the heap, or put it in the place of the least frequent one, which is returned."""
        assert entry.item is not None
        heap, places, expelled = self.heap, self._places, None
        place = places.get(entry.item)
        if place is None:
            place, expelled = 0, heap[0].item
            self._size += len(entry.item) - len(expelled or b"")
            if expelled is not None:
                del places[expelled]
        if (before := self._before) is not None:
            before.setdefault(place, heap[place])
        limit = (
            entry.frequency + 1
        )  # Redis passes an equal child at the first level only, which decides who is expelled
        while (child := 2 * place + 1) < len(heap):
            child += child + 1 < len(heap) and heap[child + 1].frequency < heap[child].frequency
            if heap[child].frequency >= limit:
                break
            if before is not None:
                before.setdefault(child, heap[child])
            heap[place] = heap[child]
            if (moved := heap[place].item) is not None:
                places[moved] = place
            place, limit = child, entry.frequency
        heap[place], places[entry.item] = entry, place
        return expelled

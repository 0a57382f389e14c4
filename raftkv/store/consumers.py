"""Stream consumer groups: each group's read position, its consumers and its pending entries list (PEL)."""

from __future__ import annotations

from collections.abc import Iterator
from struct import Struct
from typing import Final, NamedTuple

from raftkv.store.id_rows import FIRST, ID_BYTES, IdRows
from raftkv.store.parts import corrupt_snapshot, pack_parts, unpack_parts

_PENDING: Final = Struct(">QQI")
"""The fields that follow the ID in a packed pending entry: delivery time, delivery count and consumer number."""
_PENDING_BYTES: Final = ID_BYTES + _PENDING.size
_GROUP: Final = Struct(">16sQ")
"""The last id that was delivered, and how many entries were read. Commands set that count to at most 2**63 - 1 and
reads add to it, so it needs all 64 bits; UNKNOWN is stored as 2**64 - 1."""
_U64: Final = 1 << 64
_CONSUMER_NUMBERS: Final = 1 << 32
_CONSUMER: Final = Struct(">IQ")
"""A consumer's number and last-seen time."""
_GROUP_BYTES: Final = 700
_CONSUMER_BYTES: Final = 500
"""The object overhead of a consumer on a 64-bit machine, excluding its pending entries. _GROUP_BYTES is the same for a
consumer group.
"""
UNKNOWN: Final = -1
"""The value of a group's entries-read counter when it cannot be determined."""


class PendingEntry(NamedTuple):
    """An entry that was delivered and not acknowledged."""

    entry_id: bytes
    consumer: Consumer
    delivered_ms: int
    delivery_count: int


class Consumer:
    """A consumer in a consumer group."""

    __slots__ = ("name", "number", "pending", "seen_ms")

    def __init__(self, name: bytes, number: int, seen_ms: int, pending: bytes = b"") -> None:
        self.name = name
        self.number = number
        """The number that stands for this consumer in the consumer group's packed pending entries."""
        self.seen_ms = seen_ms
        self.pending = IdRows(ID_BYTES, pending)
        """The IDs of the entries that are pending for this consumer."""


class Group:
    """A consumer group, with its last delivered ID, consumers and pending entries."""

    __slots__ = ("_by_number", "_pending", "consumers", "last_id", "read")

    def __init__(self, last_id: bytes, read: int, pending: bytes = b"") -> None:
        self.last_id = last_id
        self.read = read
        """The number of stream entries up to and including ``last_id``, or UNKNOWN."""
        self.consumers: dict[bytes, Consumer] = {}
        self._by_number: dict[int, Consumer] = {}
        self._pending = IdRows(_PENDING_BYTES, pending)

    def copy(self) -> Group:
        return Group.unpack(self.pack())

    # ------------------------------------------------------------ consumers
    def consumer(self, name: bytes, now_ms: int) -> Consumer:
        """Return the named consumer, creating it if needed, and set its last-seen time to ``now_ms``."""
        found = self.consumers.get(name)
        if found is None:
            return self._add(Consumer(name, self._free_number(), now_ms))
        found.seen_ms = now_ms
        return found

    def _free_number(self) -> int:
        """Return an unused number to identify a new consumer. Numbers wrap around, because pending entries store them
        in 32 bits.
        """
        number = (next(reversed(self._by_number), -1) + 1) % _CONSUMER_NUMBERS
        while number in self._by_number:
            number = (number + 1) % _CONSUMER_NUMBERS
        return number

    def _add(self, consumer: Consumer) -> Consumer:
        self.consumers[consumer.name] = self._by_number[consumer.number] = consumer
        return consumer

    def sorted_consumers(self) -> list[Consumer]:
        """Return all consumers, sorted by name."""
        return [self.consumers[name] for name in sorted(self.consumers)]

    def drop(self, name: bytes) -> int:
        """Remove a consumer and its pending entries. Return the number of those entries."""
        gone = self.consumers.pop(name, None)
        if gone is None:
            return 0
        del self._by_number[gone.number]
        for entry_id in gone.pending.rows():
            self._pending.remove(entry_id)
        return len(gone.pending)

    # ------------------------------------------------------------ pending entries
    def __len__(self) -> int:
        return len(self._pending)

    def edges(self) -> tuple[bytes, bytes] | None:
        """Return the first and last pending IDs, or None if nothing is pending."""
        return self._pending.edges()

    def find(self, entry_id: bytes) -> PendingEntry | None:
        """Return the pending entry with this ID, or None."""
        rest = self._pending.get(entry_id)
        return None if rest is None else self._decode_row(entry_id, rest)

    def _decode_row(self, entry_id: bytes, rest: bytes) -> PendingEntry:
        delivered_ms, times, number = _PENDING.unpack(rest)
        return PendingEntry(entry_id, self._by_number[number], delivered_ms, times)

    def pending(self, start: bytes = FIRST, consumer: Consumer | None = None) -> Iterator[PendingEntry]:
        """Yield the pending entries from ID ``start`` on, optionally of one consumer. The group must not change
        meanwhile.
        """
        if consumer is None:
            for row in self._pending.rows(start):
                yield self._decode_row(row[:ID_BYTES], row[ID_BYTES:])
            return
        for entry_id in consumer.pending.rows(start):
            found = self.find(entry_id)
            assert found is not None  # the group's and the consumer's pending entries are changed together
            yield found

    def deliver(self, entry_id: bytes, consumer: Consumer, delivered_ms: int, delivery_count: int) -> None:
        """Mark an entry as pending for ``consumer``, taking it from any previous owner."""
        before = self._pending.get(entry_id)
        if before is not None:
            number = _PENDING.unpack(before)[2]
            if number != consumer.number:
                self._by_number[number].pending.remove(entry_id)
        if before is None or number != consumer.number:
            consumer.pending.put(entry_id)
        self._pending.put(entry_id, _PENDING.pack(delivered_ms, delivery_count, consumer.number))

    def acknowledge(self, entry_id: bytes) -> bool:
        """Remove an entry from the PEL. Return False if it was not pending."""
        found = self.find(entry_id)
        if found is None:
            return False
        found.consumer.pending.remove(entry_id)
        return self._pending.remove(entry_id)

    def memory(self) -> int:
        """Return the approximate size of the group in bytes."""
        consumers = sum([_CONSUMER_BYTES + len(consumer.name) for consumer in self.consumers.values()])
        return _GROUP_BYTES + consumers + (_PENDING_BYTES + ID_BYTES) * len(self)

    # ------------------------------------------------------------ snapshots
    def pack(self) -> bytes:
        """Serialize the group for a snapshot."""
        parts = [_GROUP.pack(self.last_id, self.read % _U64), self._pending.packed()]
        for consumer in self.consumers.values():
            parts += (consumer.name, _CONSUMER.pack(consumer.number, consumer.seen_ms), consumer.pending.packed())
        return pack_parts(parts)

    @classmethod
    def unpack(cls, raw: bytes) -> Group:
        """Deserialize the output of :meth:`pack`. Raises InvariantError or struct.error if the data is corrupt."""
        (head, pending, *rest), _ = unpack_parts(raw)
        last_id, read = _GROUP.unpack(head)
        group = cls(last_id, UNKNOWN if read == UNKNOWN % _U64 else read, pending)
        for name, numbers, ids in zip(rest[::3], rest[1::3], rest[2::3], strict=True):
            number, seen_ms = _CONSUMER.unpack(numbers)
            group._add(Consumer(name, number, seen_ms, ids))
        if sum(len(consumer.pending) for consumer in group.consumers.values()) != len(group):
            raise corrupt_snapshot("a consumer group has pending entries that belong to no consumer")
        return group

"""Consumer groups of a stream: how far each has read, and what its consumers have been given and did not acknowledge."""

from __future__ import annotations

from collections.abc import Iterator
from struct import Struct
from typing import Final, NamedTuple

from raftkv.store.id_rows import FIRST, ID_BYTES, IdRows
from raftkv.store.parts import damaged, pack_parts, unpack_parts

_PENDING: Final = Struct(">QQI")
"""Behind the id of a pending entry: when it was delivered, how often, the number of the consumer."""
_PENDING_BYTES: Final = ID_BYTES + _PENDING.size
_GROUP: Final = Struct(">16sQ")
"""The last id that was delivered, and how many entries were read. Commands set that count to at most 2**63 - 1 and
reads add to it, so it needs all 64 bits; UNKNOWN is stored as 2**64 - 1."""
_U64: Final = 1 << 64
_CONSUMER_NUMBERS: Final = 1 << 32
_CONSUMER: Final = Struct(">IQ")
"""Its number, and when it was seen."""
_GROUP_BYTES: Final = 700
_CONSUMER_BYTES: Final = 500
"""Objects around the rows, on a 64-bit machine."""
UNKNOWN: Final = -1
"""How many entries were read, where that cannot be told."""


class Pending(NamedTuple):
    """An entry that was delivered and not acknowledged."""

    entry_id: bytes
    consumer: Consumer
    delivered_ms: int
    times: int


class Consumer:
    """A reader in a group."""

    __slots__ = ("name", "number", "pending", "seen_ms")

    def __init__(self, name: bytes, number: int, seen_ms: int, pending: bytes = b"") -> None:
        self.name = name
        self.number = number
        """Stands for it in the group's rows."""
        self.seen_ms = seen_ms
        self.pending = IdRows(ID_BYTES, pending)
        """Ids that it was given."""


class Group:
    """A consumer group."""

    __slots__ = ("_by_number", "_pending", "consumers", "last_id", "read")

    def __init__(self, last_id: bytes, read: int, pending: bytes = b"") -> None:
        self.last_id = last_id
        self.read = read
        """How many entries of the stream come up to that one, or UNKNOWN."""
        self.consumers: dict[bytes, Consumer] = {}
        self._by_number: dict[int, Consumer] = {}
        self._pending = IdRows(_PENDING_BYTES, pending)

    def copy(self) -> Group:
        return Group.unpack(self.pack())

    # ------------------------------------------------------------ consumers
    def consumer(self, name: bytes, now_ms: int) -> Consumer:
        """The consumer of that name, which is seen now; made if there is none."""
        found = self.consumers.get(name)
        if found is None:
            return self._add(Consumer(name, self._free_number(), now_ms))
        found.seen_ms = now_ms
        return found

    def _free_number(self) -> int:
        """The number after the newest consumer's. It wraps around, because rows store it in 32 bits."""
        number = (next(reversed(self._by_number), -1) + 1) % _CONSUMER_NUMBERS
        while number in self._by_number:
            number = (number + 1) % _CONSUMER_NUMBERS
        return number

    def _add(self, consumer: Consumer) -> Consumer:
        self.consumers[consumer.name] = self._by_number[consumer.number] = consumer
        return consumer

    def in_order(self) -> list[Consumer]:
        """All consumers, by name."""
        return [self.consumers[name] for name in sorted(self.consumers)]

    def drop(self, name: bytes) -> int:
        """Remove a consumer with all that is pending for it; how much that was."""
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
        """The first and the last pending id."""
        return self._pending.edges()

    def find(self, entry_id: bytes) -> Pending | None:
        """What is known of a pending entry."""
        rest = self._pending.get(entry_id)
        return None if rest is None else self._explained(entry_id, rest)

    def _explained(self, entry_id: bytes, rest: bytes) -> Pending:
        delivered_ms, times, number = _PENDING.unpack(rest)
        return Pending(entry_id, self._by_number[number], delivered_ms, times)

    def pending(self, start: bytes = FIRST, consumer: Consumer | None = None) -> Iterator[Pending]:
        """From the id ``start`` on, of all or of one consumer. Nothing must change meanwhile."""
        if consumer is None:
            for row in self._pending.rows(start):
                yield self._explained(row[:ID_BYTES], row[ID_BYTES:])
            return
        for entry_id in consumer.pending.rows(start):
            found = self.find(entry_id)
            assert found is not None  # both sides are changed together
            yield found

    def deliver(self, entry_id: bytes, consumer: Consumer, delivered_ms: int, times: int) -> None:
        """An entry is pending for ``consumer``, and for nobody else."""
        before = self._pending.get(entry_id)
        if before is not None:
            number = _PENDING.unpack(before)[2]
            if number != consumer.number:
                self._by_number[number].pending.remove(entry_id)
        if before is None or number != consumer.number:
            consumer.pending.put(entry_id)
        self._pending.put(entry_id, _PENDING.pack(delivered_ms, times, consumer.number))

    def acknowledge(self, entry_id: bytes) -> bool:
        """The entry is done; False if it was not pending."""
        found = self.find(entry_id)
        if found is None:
            return False
        found.consumer.pending.remove(entry_id)
        return self._pending.remove(entry_id)

    def memory(self) -> int:
        """About how many bytes it takes."""
        consumers = sum([_CONSUMER_BYTES + len(one.name) for one in self.consumers.values()])
        return _GROUP_BYTES + consumers + (_PENDING_BYTES + ID_BYTES) * len(self)

    # ------------------------------------------------------------ snapshots
    def pack(self) -> bytes:
        """All of it."""
        parts = [_GROUP.pack(self.last_id, self.read % _U64), self._pending.packed()]
        for one in self.consumers.values():
            parts += (one.name, _CONSUMER.pack(one.number, one.seen_ms), one.pending.packed())
        return pack_parts(parts)

    @classmethod
    def unpack(cls, raw: bytes) -> Group:
        """Raises InvariantError or struct.error when it is damaged."""
        (head, pending, *rest), _ = unpack_parts(raw)
        last_id, read = _GROUP.unpack(head)
        made = cls(last_id, UNKNOWN if read == UNKNOWN % _U64 else read, pending)
        for name, numbers, ids in zip(rest[::3], rest[1::3], rest[2::3], strict=True):
            number, seen_ms = _CONSUMER.unpack(numbers)
            made._add(Consumer(name, number, seen_ms, ids))
        if sum(len(one.pending) for one in made.consumers.values()) != len(made):
            raise damaged("a consumer group has pending entries of nobody")
        return made

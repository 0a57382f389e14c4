"""Stream consumer groups: each group's read position, its consumers and its pending entries list (PEL)."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from itertools import takewhile
from struct import Struct
from typing import Any, Final, NamedTuple, TypeVar

from raftkv.fast import describe_pending
from raftkv.store.id_rows import FIRST, ID_BYTES, IdRows, row_prefixes
from raftkv.store.parts import corrupt_snapshot, each_part, pack_parts, unpack_parts
from raftkv.store.pieces import LARGE_BYTES, Joining, Part, joined, pack_generated
from raftkv.util.undo import Journaled

_Rows = TypeVar("_Rows")

_PENDING: Final = Struct(">QQI")
"""The fields that follow the ID in a packed pending entry: delivery time, delivery count and consumer number."""
_PENDING_ROW: Final = Struct(">16sQQI")
_PENDING_BYTES: Final = _PENDING_ROW.size
_GROUP: Final = Struct(">16sQ")
"""The last id that was delivered, and how many entries were read. Commands set that count to at most 2**63 - 1 and
reads add to it, so it needs all 64 bits; UNKNOWN is stored as 2**64 - 1."""
_U64: Final = 1 << 64
_CONSUMER_NUMBERS: Final = 1 << 32
_CONSUMER: Final = Struct(">IQ")
"""A consumer's number and last-seen time. From :data:`EXTENDED_VERSION` on, its last-active time may follow."""
_ACTIVE: Final = Struct(">q")
_RELEASES: Final = Struct(">QQ")
"""The last part of a group that has used XNACK: the next order number, and the number of released entries."""
_RELEASED: Final = 1 << 63
"""Marks the delivery time of an entry that XNACK released. The other bits then give the order of release."""
_CLAIM_KEY: Final = Struct(">Q16s")
"""A row of the claim index: the delivery time with the release mark inverted, and the ID."""
EXTENDED_VERSION: Final = 5
"""The snapshot version that a group needs once it holds last-active times or released entries."""
NEVER: Final = -1
"""The last-active time of a consumer that has not been given an entry."""
_GROUP_BYTES: Final = 700
_CONSUMER_BYTES: Final = 500
"""The object overhead of a consumer on a 64-bit machine, excluding its pending entries. _GROUP_BYTES is the same for a
consumer group.
"""
UNKNOWN: Final = -1
"""The value of a group's entries-read counter when it cannot be determined."""
_LAST: Final = b"\xff" * ID_BYTES
_ALL_CONSUMERS: Final = object()


class PendingEntry(NamedTuple):
    """An entry that was delivered and not acknowledged."""

    entry_id: bytes
    consumer: Consumer | None
    """The owner, or None if the entry was released."""
    delivered_ms: int
    """The time of the last delivery, or 0 if the entry was released."""
    delivery_count: int

    @property
    def owner(self) -> bytes:
        """The owner's name, which is empty for a released entry."""
        return b"" if self.consumer is None else self.consumer.name

    def claimable_at_ms(self, idle_ms: int) -> int:
        """Return the time from which the entry counts as idle for ``idle_ms``. A released entry always does."""
        return 0 if self.consumer is None or idle_ms <= 0 else self.delivered_ms + idle_ms


class Consumer:
    """A consumer in a consumer group."""

    __slots__ = ("active_ms", "name", "number", "pending", "seen_ms")

    def __init__(self, name: bytes, number: int, seen_ms: int, pending: bytes = b"") -> None:
        self.name = name
        self.number = number
        """The number that stands for this consumer in the consumer group's packed pending entries."""
        self.seen_ms = seen_ms
        self.active_ms: int | None = None
        """When the consumer was last given an entry, or NEVER. None if it was last used before cluster version 8."""
        self.pending = IdRows(ID_BYTES, pending)
        """The IDs of the entries that are pending for this consumer."""

    @property
    def last_active_ms(self) -> int:
        """The last-active time, or the last-seen time if none was recorded."""
        return self.seen_ms if self.active_ms is None else self.active_ms

    def packed_numbers(self) -> bytes:
        active = b"" if self.active_ms is None else _ACTIVE.pack(self.active_ms)
        return _CONSUMER.pack(self.number, self.seen_ms) + active

    @classmethod
    def unpack(cls, name: bytes, numbers: bytes, pending: bytes) -> Consumer:
        number, seen_ms = _CONSUMER.unpack_from(numbers)
        consumer = cls(name, number, seen_ms, pending)
        if len(numbers) > _CONSUMER.size:
            (consumer.active_ms,) = _ACTIVE.unpack(numbers[_CONSUMER.size :])
        return consumer


class Group(Journaled, unsaved=["_claim_index"]):
    """A consumer group, with its last delivered ID, consumers and pending entries.

    Its parts are the row of each pending ID, the times of each consumer, and the order of all consumers.
    """

    __slots__ = ("_by_number", "_claim_index", "_pending", "_release_order", "consumers", "last_id", "read")

    def __init__(self, last_id: bytes, read: int, pending: bytes = b"") -> None:
        super().__init__()
        self.last_id = last_id
        self.read = read
        """The number of stream entries up to and including ``last_id``, or UNKNOWN."""
        self.consumers: dict[bytes, Consumer] = {}
        self._by_number: dict[int, Consumer] = {}
        self._pending = IdRows(_PENDING_BYTES, pending)
        self._release_order = 0
        """The order number of the next released entry."""
        self._claim_index: IdRows | None = None
        """The pending entries in the order of :meth:`by_idle_time`. It is a cache, built on first use."""

    def copy(self) -> Group:
        return Group.unpack(self.pack())

    def _merge_parts(self, earlier: dict[Any, Any], later: dict[Any, Any], /) -> None:
        if _ALL_CONSUMERS in later:
            later[_ALL_CONSUMERS] = [one for one in later[_ALL_CONSUMERS] if earlier.get(one, ()) is not None]
        super()._merge_parts(earlier, later)
        for part in later:
            if type(part) is Consumer and self.consumers.get(part.name) is not part:
                self._forget_if_new(part)

    def _restore(self, before: dict[Any, Any], /) -> None:
        # Rows name their consumers by number, so the changed ones stay out while the consumers are put back.
        ids = sorted(part for part in before if type(part) is bytes)
        self.acknowledge_all(ids)
        for part, times in before.items():
            if type(part) is Consumer and times is None:
                self.drop(part.name)
            elif type(part) is Consumer:
                part.seen_ms, part.active_ms = times
        if _ALL_CONSUMERS in before:
            self.consumers.clear()
            self._by_number.clear()
            for consumer in before[_ALL_CONSUMERS]:
                self._add(consumer)
        for entry_id in ids:
            if (rest := before[entry_id]) is not None:
                time_field, delivery_count, _ = _PENDING.unpack(rest)
                self._put(entry_id, time_field, delivery_count, self._decode_row(entry_id, rest).consumer)

    # ------------------------------------------------------------ consumers
    def consumer(self, name: bytes, now_ms: int) -> Consumer:
        """Return the named consumer, creating it if needed, and set its last-seen time to ``now_ms``.

        Only a consumer that comes from here may be given another last-active time.
        """
        found = self.consumers.get(name)
        if found is None:
            found = self._add(Consumer(name, self._free_number(), now_ms))
            if self._before is not None:
                self._before[found] = None
        elif self._before is not None:
            self._before.setdefault(found, (found.seen_ms, found.active_ms))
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
        gone = self.consumers.get(name)
        if gone is None:
            return 0
        if (before := self._before) is not None:
            if before.setdefault(gone, (gone.seen_ms, gone.active_ms)) is None:
                del before[gone]
            elif _ALL_CONSUMERS not in before:  # a dict cannot put a key back in its place
                before[_ALL_CONSUMERS] = [one for one in self.consumers.values() if before.get(one, ()) is not None]
        del self.consumers[name], self._by_number[gone.number]
        owned, gone.pending = gone.pending, IdRows(ID_BYTES)
        for run in owned.split():
            self._remove_rows(row_prefixes(run, 0, len(run) // ID_BYTES, ID_BYTES, ID_BYTES))
        return len(owned)

    # ------------------------------------------------------------ pending entries
    def __len__(self) -> int:
        return len(self._pending)

    def __contains__(self, entry_id: bytes) -> bool:
        return entry_id in self._pending

    @property
    def released(self) -> int:
        """The number of pending entries that belong to no consumer."""
        return len(self) - sum([len(consumer.pending) for consumer in self.consumers.values()])

    def edges(self) -> tuple[bytes, bytes] | None:
        """Return the first and last pending IDs, or None if nothing is pending."""
        return self._pending.edges()

    def find(self, entry_id: bytes) -> PendingEntry | None:
        """Return the pending entry with this ID, or None."""
        rest = self._pending.get(entry_id)
        return None if rest is None else self._decode_row(entry_id, rest)

    def _decode_row(self, entry_id: bytes, rest: bytes) -> PendingEntry:
        delivered_ms, times, number = _PENDING.unpack(rest)
        if delivered_ms & _RELEASED:
            return PendingEntry(entry_id, None, 0, times)
        return tuple.__new__(PendingEntry, (entry_id, self._by_number[number], delivered_ms, times))  # saves a call

    def pending(self, start: bytes = FIRST, consumer: Consumer | None = None) -> Iterator[PendingEntry]:
        """Yield the pending entries from ID ``start`` on, optionally of one consumer. The group must not change
        meanwhile.
        """
        for run in self.runs(start, _LAST, consumer):
            for at in range(0, len(run), _PENDING_BYTES):
                yield self._decode_row(run[at : at + ID_BYTES], run[at + ID_BYTES : at + _PENDING_BYTES])

    def runs(self, low: bytes, high: bytes, consumer: Consumer | None = None) -> Iterator[bytes]:
        """Yield the packed pending entries in a range of IDs, several at a time. The group must not change meanwhile."""
        if consumer is None or len(consumer.pending) == len(self):
            return self._pending.runs(low, high)
        ids = takewhile(high.__ge__, consumer.pending.rows(low))
        return (entry_id + (self._pending.get(entry_id) or b"") for entry_id in ids)

    def describe(self, run: bytes, most: int, now_ms: int, idle_ms: int, count_max: int) -> list[Any]:
        """Apply :func:`raftkv.fast.describe_pending` to one of the :meth:`runs`."""
        return describe_pending(run, self._by_number, most, now_ms, idle_ms, count_max)

    def deliver(self, entry_id: bytes, consumer: Consumer, delivered_ms: int, delivery_count: int) -> None:
        """Mark an entry as pending for ``consumer``, taking it from any previous owner."""
        self._put(entry_id, delivered_ms, delivery_count, consumer)

    def deliver_new(self, ids: Sequence[bytes], consumer: Consumer, delivered_ms: int) -> None:
        """Like :meth:`deliver`, for the first delivery of one or more sorted IDs."""
        if self._claim_index is not None or ((edges := self.edges()) is not None and ids[0] <= edges[1]):
            for entry_id in ids:
                self._put(entry_id, delivered_ms, 1, consumer)
            return
        rest = _PENDING.pack(delivered_ms, 1, consumer.number)
        self._pending.extend(rest.join(ids) + rest)
        consumer.pending.extend(b"".join(ids))
        if self._before is not None:
            for entry_id in ids:
                self._before.setdefault(entry_id, None)

    def release(self, entry_id: bytes, delivery_count: int) -> None:
        """Mark an entry as pending for no consumer. It is claimed after the entries that were released earlier."""
        self._put(entry_id, _RELEASED | self._release_order, delivery_count, None)
        self._release_order += 1

    def _put(self, entry_id: bytes, time_field: int, delivery_count: int, owner: Consumer | None) -> None:
        old = self._pending.put(
            entry_id, _PENDING.pack(time_field, delivery_count, 0 if owner is None else owner.number)
        )
        if self._before is not None:
            self._before.setdefault(entry_id, old)
        if (previous := None if old is None else self._unindexed_owner(entry_id, old)) is not owner:
            if previous is not None:
                previous.pending.pop(entry_id)
            if owner is not None:
                owner.pending.put(entry_id)
        if self._claim_index is not None:
            self._claim_index.put(_claim_key(entry_id, time_field))

    def _unindexed_owner(self, entry_id: bytes, rest: bytes | bytearray) -> Consumer | None:
        """Remove a row that has left the PEL from the claim index, and return its owner."""
        time_field, _, number = _PENDING.unpack(rest)
        if self._claim_index is not None:
            self._claim_index.pop(_claim_key(entry_id, time_field))
        return None if time_field & _RELEASED else self._by_number[number]

    def acknowledge(self, entry_id: bytes) -> bool:
        """Remove an entry from the PEL. Return False if it was not pending."""
        if (old := self._pending.pop(entry_id)) is None:
            return False
        if self._before is not None:
            self._before.setdefault(entry_id, old)
            self._forget_if_new(entry_id)
        if (owner := self._unindexed_owner(entry_id, old)) is not None:
            owner.pending.pop(entry_id)
        return True

    def not_pending(self, ids: Sequence[bytes]) -> list[bytes]:
        """Return those of the sorted IDs that are not pending."""
        return self._pending.missing(ids)

    def acknowledge_all(self, ids: Sequence[bytes]) -> None:
        """Remove those of the sorted IDs from the PEL that are in it."""
        rows = self._remove_rows(ids)
        # Neighbours often have the same owner, and then no row needs decoding.
        first = self._by_number.get(_PENDING_ROW.unpack_from(rows)[-1]) if rows else None
        if first is not None and len(first.pending.remove_all(ids)) // ID_BYTES == len(rows) // _PENDING_BYTES:
            return
        by_owner: dict[int, list[bytes]] = {}
        for entry_id, time_field, _, number in _PENDING_ROW.iter_unpack(rows):
            if not time_field & _RELEASED:
                by_owner.setdefault(number, []).append(entry_id)
        for number, owned in by_owner.items():
            self._by_number[number].pending.remove_all(owned)

    def _remove_rows(self, ids: Sequence[bytes]) -> bytearray:
        rows = self._pending.remove_all(ids)
        if self._before is not None:
            for entry_id, *rest in _PENDING_ROW.iter_unpack(rows):
                self._before.setdefault(entry_id, _PENDING.pack(*rest))
                self._forget_if_new(entry_id)
        if self._claim_index is not None:
            for entry_id, time_field, _, _ in _PENDING_ROW.iter_unpack(rows):
                self._claim_index.pop(_claim_key(entry_id, time_field))
        return rows

    # ------------------------------------------------------------ claim index
    def by_idle_time(self, exists: Callable[[bytes], bool], last_id: bytes) -> Iterator[PendingEntry]:
        """Yield the pending entries for whose IDs ``exists`` is true: first the released ones, then the others by delivery
        time and ID. The group must not change meanwhile.

        Deleted entries up to the stream's ``last_id`` leave the index, so that they are skipped only once. Later IDs
        stay, because XADD can use them again. Call :meth:`reset_claim_index` when ``last_id`` is lowered.
        """
        if self._claim_index is None:
            keys = [_claim_key(row[:ID_BYTES], _PENDING.unpack_from(row, ID_BYTES)[0]) for row in self._pending.rows()]
            self._claim_index = IdRows(_CLAIM_KEY.size, b"".join(sorted(keys)), _CLAIM_KEY.size)
        index, key = self._claim_index, bytes(_CLAIM_KEY.size)
        while True:
            for key in index.rows(key):  # noqa: B020 -- the scan resumes at the removed row
                entry_id = key[-ID_BYTES:]
                if exists(entry_id):
                    found = self.find(entry_id)
                    assert found is not None  # acknowledged entries leave the index
                    yield found
                elif entry_id <= last_id:
                    break
            else:
                return
            index.remove(key)
            if self._before is not None:  # a rollback may bring the entry back, and then indexes its row again
                self._before.setdefault(entry_id, self._pending.get(entry_id))

    def reset_claim_index(self) -> None:
        self._claim_index = None

    def memory(self) -> int:
        """Return the approximate size of the group in bytes."""
        consumers = sum([_CONSUMER_BYTES + len(consumer.name) for consumer in self.consumers.values()])
        return _GROUP_BYTES + consumers + (_PENDING_BYTES + ID_BYTES) * len(self)

    # ------------------------------------------------------------ snapshots
    @property
    def is_extended(self) -> bool:
        """Whether the packed form needs :data:`EXTENDED_VERSION`."""
        return self._release_order > 0 or any(consumer.active_ms is not None for consumer in self.consumers.values())

    def pack(self) -> bytes:
        """Serialize the group for a snapshot."""
        return pack_parts(self._parts(IdRows.packed))

    def digest_part(self) -> Part:
        """Like :meth:`pack`, without a copy of a large group."""
        if self.memory() <= LARGE_BYTES:
            return self.pack()
        return joined(lambda: pack_generated(lambda: self._parts(lambda rows: joined(rows.split))))

    def _parts(self, pack: Callable[[IdRows], _Rows]) -> Iterator[bytes | _Rows]:
        yield from (_GROUP.pack(self.last_id, self.read % _U64), pack(self._pending))
        for consumer in self.consumers.values():
            yield from (consumer.name, consumer.packed_numbers(), pack(consumer.pending))
        if self._release_order:
            yield _RELEASES.pack(self._release_order, self.released)

    def split(self) -> Iterator[bytes]:
        """Yield the group in pieces: its counters and its rows, the same for each consumer, and an empty piece."""
        yield pack_parts(
            [_GROUP.pack(self.last_id, self.read % _U64), _RELEASES.pack(self._release_order, self.released)]
        )
        yield from self._pending.split()
        for consumer in self.consumers.values():
            yield pack_parts([consumer.name, consumer.packed_numbers()])
            yield from consumer.pending.split()
        yield b""

    @classmethod
    def unpack(cls, raw: bytes) -> Group:
        """Deserialize the output of :meth:`pack`. Raises InvariantError or struct.error if the data is corrupt."""
        (head, pending, *rest), _ = unpack_parts(raw)
        group = cls._from_head(head, pending)
        releases = rest.pop() if len(rest) % 3 == 1 else bytes(_RELEASES.size)
        for name, numbers, ids in zip(rest[::3], rest[1::3], rest[2::3], strict=True):
            group._add(Consumer.unpack(name, numbers, ids))
        group._load_releases(releases)
        return group

    @classmethod
    def join(cls) -> Joining[Group]:
        """Build a group from the output of :meth:`split`."""
        head, releases = each_part((yield))
        group = cls._from_head(head, b"")
        yield from group._pending.join()
        while piece := (yield):
            name, numbers = each_part(piece)
            yield from group._add(Consumer.unpack(name, numbers, b"")).pending.join()
        group._load_releases(releases)
        return group

    @classmethod
    def _from_head(cls, head: bytes, pending: bytes) -> Group:
        last_id, read = _GROUP.unpack(head)
        return cls(last_id, UNKNOWN if read == UNKNOWN % _U64 else read, pending)

    def _load_releases(self, packed: bytes) -> None:
        self._release_order, released = _RELEASES.unpack(packed)
        if self.released != released:
            raise corrupt_snapshot("a consumer group has pending entries that belong to no consumer")


def _claim_key(entry_id: bytes, time_field: int) -> bytes:
    return _CLAIM_KEY.pack(time_field ^ _RELEASED, entry_id)

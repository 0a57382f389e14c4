"""The idempotency cache: a transaction with an idempotency key runs once, however often and wherever it is sent.

A client session (:mod:`raftkv.machine.sessions`) also deduplicates, but its client must open it and acknowledge
replies. An HTTP client does neither, so cached results expire by age instead. Each result is guaranteed to be kept for
a time window. After that it is kept while there is space, for at most a day. If the cache is full and every result is
still within its window, new transactions are refused: evicting a result early would silently break the guarantee.

The window and the capacity are settings of the node that received the request. They are written to the log with the
transaction, so that all replicas decide alike.

A retry goes to the shard that owns the transaction's first key by then, so each result records that slot and moves with it.
"""

from __future__ import annotations

import struct
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Sequence
from hashlib import blake2b
from typing import Final, NamedTuple

import msgspec
from xxhash import xxh3_64_intdigest

from raftkv.commands.args import parse_int
from raftkv.commands.registry import Argv, Context
from raftkv.commands.request_memory import new_budget
from raftkv.commands.slots import data_command, slot_keys, slots_of
from raftkv.errors import BusyError, CommandError, InvariantError, ProtocolError, UnknownOutcomeError
from raftkv.machine.batch import TXN, Group
from raftkv.machine.components import control_group
from raftkv.machine.sessions import MEDIUM_REPLY_BYTES
from raftkv.protocol.encoder import encode, encode_command, encode_commands
from raftkv.protocol.parser import parse_commands
from raftkv.protocol.replies import Raw, Reply
from raftkv.protocol.sizes import exceeds
from raftkv.rules import versioned
from raftkv.serialization import encode_msgpack
from raftkv.store.keyspace import Keyspace

RECEIPTS: Final = b"receipts"
"""The name under which this component's state is stored (:mod:`raftkv.machine.components`)."""
AGE_MS_MAX: Final = 24 * 3600 * 1000
COLLECT_PER_ENTRY: Final = 64
"""The maximum number of records older than AGE_MS_MAX that one entry removes."""
REPLY_BYTES_MAX: Final = 64 * 1024 * 1024
"""Larger replies are neither encoded nor kept. The record is kept, with an error in their place."""
OVERHEAD_BYTES: Final = 256
"""The memory of a record, in addition to its replies."""
ERROR_BYTES_FREE: Final = 512
"""This many bytes of an error reply do not count against the cache's capacity, because the wording may differ between
the releases that replicas run.
"""
DIGEST_BYTES: Final = 16
_HEAD: Final = struct.Struct(f"!{DIGEST_BYTES}sQQIII")
_GROUP_START: Final = b"*7\r\n$%d\r\n%b\r\n" % (len(RECEIPTS), RECEIPTS)
_UNRECORDED: Final = 0
_NO_SLOT: Final = 1
_FIRST_SLOT: Final = 2


class _Head(NamedTuple):
    """The header of a transaction's cached result. The replies follow it, in RESP."""

    fingerprint: bytes
    entry: int
    stamp_ms: int
    window_ms: int
    place: int
    """_FIRST_SLOT plus the slot of the first key, or _UNRECORDED before version 7. It is _NO_SLOT without keys, and
    before version 10 also for keys in several slots.
    """
    size: int


def digests_of(user: bytes, name: bytes, fingerprint: bytes, database: int, proto: int) -> tuple[bytes, bytes]:
    """Return the name and the fingerprint of a request as the cache holds them."""
    return _digest(user, name), _digest(fingerprint, b"%d" % database, b"%d" % proto)


def idempotent_group(
    user: bytes,
    name: bytes,
    fingerprint: bytes,
    commands: Sequence[Argv],
    *,
    database: int,
    proto: int,
    window_ms: int,
    capacity: int,
) -> Group:
    """Build the log record that runs ``commands`` unless ``user`` has used the idempotency key ``name`` before.

    If ``commands`` is empty, the record only looks up the result that is cached for that key.
    """
    return control_group(
        RECEIPTS,
        *digests_of(user, name, fingerprint, database, proto),
        b"%d" % proto,
        b"%d" % window_ms,
        b"%d" % capacity,
        encode_commands(commands),
        database=database,
    )


def is_idempotent(group: Group) -> bool:
    """Return whether a control record comes from :func:`idempotent_group`."""
    return group.data[: len(_GROUP_START)] == _GROUP_START


class IdempotencyCache:
    """The results of transactions by idempotency key, oldest first. Implements :class:`raftkv.machine.components.Component`."""

    def __init__(self, transact: Callable[[Context, Group, Sequence[Argv], int], Reply]) -> None:
        """``transact`` runs a transaction, and refuses it if its replies exceed a size."""
        self._transact = transact
        self.by_name: OrderedDict[bytes, bytes] = OrderedDict()
        self.size = 0
        self.checksum = 0
        self._by_slot: dict[int, dict[bytes, None]] = {}
        self.unmovable_until_ms = 0
        """The time until which a result that has no recorded slot is guaranteed to be kept."""

    def apply(self, context: Context, args: Argv) -> Reply:
        """Run a transaction, unless its idempotency key was used before; in that case reuse the cached replies.

        Return ``[log index, 1 if the replies were cached else 0, replies]``. A request without commands only looks up
        the idempotency key, and returns None if the key is unknown.
        """
        if len(args) != 6 or {len(args[0]), len(args[1])} != {DIGEST_BYTES}:
            raise CommandError("an order for a receipt takes name, fingerprint, protocol, window, room and commands")
        name, fingerprint = args[:2]
        proto, window_ms = parse_int(args[2], low=2, high=3), parse_int(args[3], low=0, high=AGE_MS_MAX)
        if (known := self.find(name, fingerprint)) is not None:
            return [known[0], 1, Raw(known[1])]
        try:
            commands = parse_commands(args[5])
        except ProtocolError as error:
            raise CommandError(error.message) from None
        if not commands:
            return None
        now_ms = context.keyspace.now_ms
        self.make_space(parse_int(args[4], low=1), now_ms)
        memory = new_budget(context)
        room = REPLY_BYTES_MAX if memory is None else min(max(memory.spare // 2, MEDIUM_REPLY_BYTES), REPLY_BYTES_MAX)
        replies = self._transact(context, Group(TXN, context.db_index, len(commands), args[5]), commands, room)
        if isinstance(replies, CommandError):
            return replies  # refused as a whole: the next attempt may run
        encoded, size = _encoded(replies, proto)
        place = _place_of(context, commands)
        head = _HEAD.pack(fingerprint, context.index, now_ms, window_ms, place, OVERHEAD_BYTES + size)
        self._store(name, head + encoded)
        return [context.index, 0, Raw(encoded)]

    def find(self, name: bytes, fingerprint: bytes) -> tuple[int, bytes] | None:
        """Return the log index and the encoded replies of a cached result. Raises CommandError if the idempotency key
        belongs to another request.
        """
        known = self.by_name.get(name)
        if known is not None and _head(known).fingerprint != fingerprint:
            raise reused_key_error()
        return None if known is None else (_head(known).entry, known[_HEAD.size :])

    def has_key(self, user: str, name: bytes) -> bool:
        """Return whether a result is cached for a user's idempotency key."""
        return _digest(user.encode(errors="surrogateescape"), name) in self.by_name

    def add(
        self, name: bytes, fingerprint: bytes, window_ms: int, slot: int, replies: bytes, index: int, now_ms: int
    ) -> None:
        """Cache the encoded result of a transaction across slots, which will move with ``slot``."""
        if name not in self.by_name:
            place, size = _FIRST_SLOT + slot, OVERHEAD_BYTES + len(replies)
            self._store(name, _HEAD.pack(fingerprint, index, now_ms, min(window_ms, AGE_MS_MAX), place, size) + replies)

    def collect(self, now_ms: int) -> None:
        """Remove a bounded number of cached results that are more than a day old."""
        for _ in range(COLLECT_PER_ENTRY):
            if not self.by_name or self._oldest().stamp_ms + AGE_MS_MAX > now_ms:
                return
            self._evict_oldest()

    def last_retry_ms(self) -> int:
        """Return the time until which any result with a slot is guaranteed to be kept."""
        heads = map(_HEAD.unpack_from, self.by_name.values())
        return max((stamp + window for _, _, stamp, window, place, _ in heads if place >= _FIRST_SLOT), default=0)

    def records_in(self, slots: range, shift_ms: int) -> Iterator[tuple[bytes, bytes]]:
        """Yield the names and records of ``slots``, with shifted times. The cache may change between the items."""
        for name in self._names_in(slots):
            if (record := self.by_name.get(name)) is not None and (head := _head(record)).place - _FIRST_SLOT in slots:
                yield name, _HEAD.pack(*head._replace(stamp_ms=max(head.stamp_ms + shift_ms, 0))) + record[_HEAD.size :]

    def adopt(self, records: Iterable[tuple[bytes, bytes]], index: int) -> None:
        """Add records from another shard, whose log indexes mean nothing here, as results of the entry ``index``."""
        for name, record in records:
            if name not in self.by_name:  # otherwise a retry is refused with REUSED, and does not run either
                self._store(name, _HEAD.pack(*_head(record)._replace(entry=index)) + record[_HEAD.size :])

    def drop_slots(self, slots: range) -> None:
        """Remove the records that have moved to another shard."""
        for name in self._names_in(slots):
            self._remove(name)

    def _names_in(self, slots: range) -> list[bytes]:
        return [name for slot in slots for name in self._by_slot.get(slot, ())] if self._by_slot else []

    def make_space(self, capacity: int, now_ms: int) -> None:
        """Evict results until another may be added. Raises CommandError if all are still within their window."""
        while self.size >= capacity:
            oldest = self._oldest()
            if oldest.stamp_ms + oldest.window_ms > now_ms:
                raise CommandError(
                    f"the idempotency keys within idempotency_window_s fill idempotency_max_bytes ({capacity}); nothing was "
                    "done: try again later, or change one of the two",
                    code=BusyError.code,
                )
            self._evict_oldest()

    def _oldest(self) -> _Head:
        return _head(next(iter(self.by_name.values())))

    def _store(self, name: bytes, record: bytes) -> None:
        self.by_name[name] = record
        self._count(name, record, 1)
        head = _head(record)
        if head.place >= _FIRST_SLOT:
            self._by_slot.setdefault(head.place - _FIRST_SLOT, {})[name] = None
        elif head.place == _UNRECORDED:
            self.unmovable_until_ms = max(self.unmovable_until_ms, head.stamp_ms + head.window_ms)

    def _evict_oldest(self) -> None:
        self._remove(next(iter(self.by_name)))

    def _remove(self, name: bytes) -> None:
        record = self.by_name.pop(name)
        self._count(name, record, -1)
        if (slot := _head(record).place - _FIRST_SLOT) >= 0:
            del self._by_slot[slot][name]
            if not self._by_slot[slot]:
                del self._by_slot[slot]

    def _count(self, name: bytes, record: bytes, sign: int) -> None:
        self.size += sign * _HEAD.unpack_from(record)[-1]
        self.checksum ^= xxh3_64_intdigest(name + record[: _HEAD.size])

    def packed(self) -> bytes:
        return encode_msgpack(dict(self.by_name)) if self.by_name else b""

    def restore(self, packed: bytes, _keyspace: Keyspace) -> None:
        self.by_name.clear()
        self._by_slot.clear()
        self.size = self.checksum = self.unmovable_until_ms = 0
        if not packed:
            return
        try:
            for name, record in msgspec.msgpack.decode(packed, type=dict[bytes, bytes]).items():
                self._store(name, record)
        except (msgspec.DecodeError, struct.error) as error:
            raise InvariantError(f"the idempotency cache of the snapshot is damaged: {error}") from error


def reused_key_error() -> CommandError:
    """Return the error for an idempotency key that is known with another fingerprint."""
    return CommandError("this idempotency key was used for another request; take a new one", code="REUSED")


def belongs_to(record: bytes, slots: range) -> bool:
    """Return whether a record from another shard is well-formed and has one of ``slots``."""
    if len(record) <= _HEAD.size:
        return False
    head = _head(record)
    return head.place - _FIRST_SLOT in slots and head.window_ms <= AGE_MS_MAX


def _slots_of(context: Context, commands: Sequence[Argv]) -> list[int]:
    calls, slot_of = (
        [(data_command(argv, context.version), argv) for argv in commands],
        context.keyspace.placement[context.db_index],
    )
    return [slot for command, argv in calls for slot in slots_of(command, slot_keys(command, argv), slot_of)]


@versioned
def _place_of(context: Context, commands: Sequence[Argv]) -> int:
    slots = _slots_of(context, commands)
    return _FIRST_SLOT + slots[0] if slots else _NO_SLOT


def _head(record: bytes) -> _Head:
    return _Head(*_HEAD.unpack_from(record))


def _digest(*words: bytes) -> bytes:
    return blake2b(encode_command(words), digest_size=DIGEST_BYTES).digest()


def _encoded(replies: list[Reply], proto: int) -> tuple[bytes, int]:
    """Return the replies encoded in RESP, and the number of bytes to charge for them against the cache's capacity."""
    if exceeds(replies, REPLY_BYTES_MAX):
        lost = (
            f"the commands were applied, but replies above {REPLY_BYTES_MAX} bytes are not kept; ask for less at once"
        )
        return encode(UnknownOutcomeError(lost), proto), 0
    parts = [encode(reply, proto) for reply in replies]
    size = sum(max(0, len(part) - ERROR_BYTES_FREE) if part.startswith(b"-") else len(part) for part in parts)
    return b"*%d\r\n%b" % (len(parts), b"".join(parts)), size

"""The change stream behind RAFT.WATCH: records each change that commands make to subscribed keys.

The stream depends on the log alone, so every replica, and any later replay of the log, produces the same changes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Final, Generic, NamedTuple, TypeVar

from msgspec.structs import astuple

from raftkv.commands.effects import Effect
from raftkv.commands.registry import Argv, Context
from raftkv.machine.machine import StateMachine
from raftkv.machine.shards.state import Handover
from raftkv.protocol.change_merge import RULES
from raftkv.store.keyspace import EVERY_KEY, type_name

FILTERED_MAX: Final = 1024
"""The most subscriptions that get their own prefix in the key filter, which is rebuilt for each new subscriber. With
more, the filter selects all keys.
"""

T = TypeVar("T")


class Change(NamedTuple):
    """The state of a key immediately after a change."""

    database: int
    key: bytes
    cause: bytes
    """The name of the command in lower case, ``expired``, ``hexpired`` or ``evicted``."""
    kind: bytes
    """The key's type as TYPE reports it, or ``none`` if the key was removed."""
    value: bytes | None
    """The value if the key is a string, otherwise None."""
    expires_ms: int | None


class Marker(NamedTuple):
    """Slots have moved from or to this shard. Their keys get no changes of their own for that."""

    kind: bytes
    """``give``, ``take`` or ``await``; or ``known``, for what the shard knew before the stream started."""
    first: int
    last: int
    other: int
    """The shard on the other side, or the owner."""
    epoch: int
    """The slots' new epoch, which pairs a take with its give."""


def known_markers(machine: StateMachine) -> list[Marker]:
    """Return the markers with which a stream starts."""
    rules = [Marker(b"known", RULES, RULES, -1, machine.placing.revision)] if machine.placing.revision else []
    return [Marker(b"known", *astuple(item)) for item in machine.shards.map.ranges()] + rules


class Entry(NamedTuple):
    """What one log entry has done."""

    changes: list[Change]
    markers: list[Marker]

    @classmethod
    def of(cls, items: list[Change | Marker]) -> Entry:
        """Separate what a :class:`ChangeCollector` has buffered for one entry."""
        return cls(
            [item for item in items if isinstance(item, Change)], [item for item in items if isinstance(item, Marker)]
        )


class Interest(NamedTuple):
    """A subscription to one key, or to all keys with a prefix."""

    database: int
    name: bytes
    is_prefix: bool


class InterestIndex(Generic[T]):
    """Finds the subscribers of a key, where a subscription is to one key or to a key prefix.

    A lookup costs one dict access for each distinct length among the subscribed prefixes.
    """

    def __init__(self) -> None:
        self._subscribers: dict[tuple[int, bytes, bool], dict[T, None]] = {}
        self._lengths: Counter[int] = Counter()

    def add(self, subscriber: T, interests: Iterable[Interest]) -> None:
        """Subscribe ``subscriber`` to ``interests``, which must not contain duplicates."""
        for interest in interests:
            self._subscribers.setdefault(interest, {})[subscriber] = None
            self._lengths[len(interest.name)] += interest.is_prefix
        self._lengths = +self._lengths

    def remove(self, subscriber: T, interests: Iterable[Interest]) -> None:
        """Remove subscriptions that were added with :meth:`add`."""
        for interest in interests:
            del self._subscribers[interest][subscriber]
            if not self._subscribers[interest]:
                del self._subscribers[interest]
            self._lengths[len(interest.name)] -= interest.is_prefix
        self._lengths = +self._lengths

    def subscribers_of(self, database: int, key: bytes) -> dict[T, None]:
        """Return the subscribers of a key, each once."""
        found = dict(self._subscribers.get((database, key, False), ()))
        for length in self._lengths:
            found.update(self._subscribers.get((database, key[:length], True), ()))
        return found

    def __iter__(self) -> Iterator[Interest]:
        return map(Interest._make, self._subscribers)

    def covers(self, database: int) -> bool:
        """Return whether any subscription is to keys of ``database``."""
        return any(number == database for number, _, _ in self._subscribers)

    def prefixes(self) -> Mapping[int, Iterable[bytes]]:
        """Return key prefixes, by database number, that cover all subscribed keys and possibly others."""
        if len(self._subscribers) > FILTERED_MAX:
            return EVERY_KEY
        found: dict[int, list[bytes]] = {}
        for database, name, _ in self._subscribers:
            found.setdefault(database, []).append(name)
        return found


class ChangeCollector(Generic[T]):
    """An :class:`~raftkv.machine.runner.Observer` that buffers the changes to subscribed keys until they are taken."""

    def __init__(
        self,
        machine: StateMachine,
        interests: InterestIndex[T],
        on_first: Callable[[], object] = lambda: None,
        on_gap: Callable[[], None] = lambda: None,
    ) -> None:
        """``on_first`` is called when a key change is added to the empty buffer. ``on_gap`` is called when a snapshot
        is installed, because the changes of the log entries that the snapshot covers are then missed.
        """
        self._machine = machine
        self._interests = interests
        self._on_first = on_first
        self._on_gap = on_gap
        self._touched: dict[tuple[int, bytes], None] | None = None
        """The subscribed keys that the running command has changed. None between commands."""
        self._buffer: dict[int, list[Change | Marker]] = {}

    def take(self) -> dict[int, list[Change | Marker]]:
        """Return and clear the buffered changes, grouped by log index."""
        found, self._buffer = self._buffer, {}
        return found

    def prefixes(self) -> Mapping[int, Iterable[bytes]]:
        return self._interests.prefixes()

    def begin(self) -> None:
        self._touched = {}

    def changed(self, database: int, key: bytes) -> None:
        if not self._interests.subscribers_of(database, key):
            return
        if self._touched is None:
            self._record(database, key, b"hexpired" if self._machine.keyspace.removes_fields else b"expired")
        else:
            self._touched[database, key] = None

    def all_changed(self, database: int, keys: Iterable[bytes]) -> None:
        if self._interests.covers(database):
            for key in keys:
                self.changed(database, key)

    def end(self, _context: Context, argv: Argv) -> None:
        touched, self._touched = self._touched, None
        for database, key in touched or ():
            self._record(database, key, (argv.cause.name if type(argv) is Effect else argv[0]).lower())

    def handed_over(self, handover: Handover) -> None:
        """Record a marker. Call this from :attr:`ShardState.handover_listeners`."""
        kind = b"give" if handover.given else b"take"
        self._append(Marker(kind, handover.first, handover.last, handover.other, handover.epoch))

    def rules_changed(self) -> None:
        """Record markers. Call this from :attr:`PlacementState.listeners`."""
        shards, revision = self._machine.shards, self._machine.placing.revision
        self._append(Marker(b"give", RULES, RULES, shards.number or 0, revision))
        for shard in shards.directory.live_shards:
            self._append(Marker(b"await", RULES, RULES, shard.number, revision))

    def replaced(self) -> None:
        self._touched = None
        # After a failed apply, the changes of the unfinished entry must not be delivered.
        self._buffer = {index: found for index, found in self._buffer.items() if index <= self._machine.index}
        self._on_gap()

    def _record(self, number: int, key: bytes, cause: bytes) -> None:
        database = self._machine.keyspace.databases[number]
        stored = database.stored(key)
        kind = b"none" if stored is None else type_name(stored).encode()
        value = database.raw(key) if kind == b"string" else None
        self._machine.keyspace.after_commit(
            self._append, Change(number, key, cause, kind, value, database.expiries.get(key))
        )

    def _append(self, item: Change | Marker) -> None:
        if not self._buffer:
            self._on_first()
        self._buffer.setdefault(self._machine.index, []).append(item)

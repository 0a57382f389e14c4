"""Tells other nodes when a key of this shard may serve their blocked commands. It consumes nothing and logs nothing.

Each node keeps one long poll at the leader, with all that its clients wait for on this shard. The leader answers once a
condition holds. A poll is checked against the current data on arrival, so no change is missed between two polls or two
leaders. An answer is only a hint: the command itself runs through the log.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Final, TypeAlias

from msgspec import Struct

from raftkv.commands.registry import Context, lookup
from raftkv.errors import CommandError
from raftkv.machine.shards.directory import Natural
from raftkv.protocol.replies import NIL_ARRAY
from raftkv.server.shards.messages import Method
from raftkv.server.shards.replica import Replica
from raftkv.server.shards.rpc import Rpc
from raftkv.server.shards.tasks import Done
from raftkv.store.keyspace import type_name
from raftkv.store.slots import FOREIGN

POLL_S: Final = 1.0
"""How long a poll is held. The empty answer shows the caller that this leader is still alive."""
RESERVE_S: Final = 0.1
"""How long the waiters that were woken have a key to themselves, unless it changes sooner."""
EVERYONE: Final = 2**32
"""A number of waiters that stands for all."""

_Key: TypeAlias = tuple[int, bytes]


class Condition(Struct, frozen=True, array_like=True):
    """What some clients wait for: that ``argv``, a blocking command narrowed to ``key``, has something to return."""

    database: Natural
    key: bytes
    argv: tuple[bytes, ...]


class Poll(Struct, frozen=True, array_like=True):
    """Replaces the previous poll of ``node``, which gets an empty answer."""

    node: str
    conditions: list[tuple[Condition, list[Natural]]]
    """Each has the times in ms for which its oldest waiters have waited."""


POLL: Final[Method[Poll, dict[int, int]]] = Method("blocking.poll", Poll, dict[int, int], leader_only=True)
"""The answer says how many waiters to wake, by the index of their condition."""


@dataclass(slots=True, eq=False)
class _Held:
    poll: Poll
    arrived_s: float
    done: Done


class Readiness:
    """Holds the polls on a leader. For an element, it wakes only the longest waiter of all nodes."""

    def __init__(self, replica: Replica, rpc: Rpc) -> None:
        self._replica = replica
        self._held: dict[str, _Held] = {}
        self._by_key: dict[_Key, dict[_Held, list[int]]] = {}
        """The indexes of each poll's conditions on a key."""
        self._reserved: dict[_Key, object] = {}
        self._to_check: dict[_Key, None] = {}
        self._is_scheduled = False
        self._rng = Random(0)  # noqa: S311 -- a read context needs one, and no blocking command draws from it
        rpc.register(POLL, self._on_poll)

    def _on_poll(self, poll: Poll, done: Done) -> None:
        if previous := self._held.get(poll.node):
            self._answer(previous, {})
        held = self._held[poll.node] = _Held(poll, self._replica.clock.monotonic(), done)
        for at, (condition, _) in enumerate(poll.conditions):
            self._by_key.setdefault((condition.database, condition.key), {}).setdefault(held, []).append(at)
        self._check_soon(_keys_of(poll))
        self._replica.call_later(POLL_S if poll.conditions else 0, partial(self._expire, poll.node, held.arrived_s))

    def _expire(self, node: str, arrived_s: float) -> None:
        if (held := self._held.get(node)) and held.arrived_s == arrived_s:
            self._answer(held, {})

    def _answer(self, held: _Held, counts: dict[int, int]) -> None:
        del self._held[held.poll.node]
        for key in _keys_of(held.poll):
            del self._by_key[key][held]
            if not self._by_key[key]:
                del self._by_key[key]
        self._check_soon(())
        held.done(counts, None)

    def _on_write(self, database: int, key: bytes) -> None:
        """A woken waiter's pop is tried and rolled back before it commits. That must not end its reservation."""
        self._replica.machine.keyspace.after_commit(self._on_change, database, key)

    def _on_change(self, database: int, key: bytes) -> None:
        was_reserved = self._reserved.pop((database, key), None) is not None
        if was_reserved or (database, key) in self._by_key:
            self._check_soon([(database, key)])

    def _end_reservation(self, key: _Key, token: object) -> None:
        if self._reserved.get(key) is token:
            self._on_change(*key)

    def _check_soon(self, keys: Iterable[_Key]) -> None:
        """Check the keys and update the key filter, once the entry that may be in the middle of apply is complete."""
        self._to_check.update(dict.fromkeys(keys))
        if not self._is_scheduled:
            self._is_scheduled = True
            self._replica.call_later(0, self._check)

    def _check(self) -> None:
        keys, self._to_check, self._is_scheduled = self._to_check, {}, False
        machine = self._replica.machine
        context = machine.read_context(machine.stamp_ms, self._rng)
        answers: dict[_Held, Counter[int]] = {}
        for key in keys:
            for held, at, count in self._choose(context, key):
                answers.setdefault(held, Counter())[at] += count
        for held, counts in answers.items():
            self._answer(held, dict(counts))
        prefixes: dict[int, list[bytes]] = {}
        for database, name in (*self._by_key, *self._reserved):
            prefixes.setdefault(database, []).append(name)
        machine.keyspace.filter_keys(self, prefixes, self._on_write)

    def _choose(self, context: Context, key: _Key) -> list[tuple[_Held, int, int]]:
        """Return whom to wake for a key: a poll, the index of its condition, and a number of waiters."""
        chosen: list[tuple[_Held, int, int]] = []
        rivals: list[tuple[float, _Held, int]] = []
        elements = 0
        for held, indexes in self._by_key.get(key, {}).items():
            for at in indexes:
                condition, waited_ms = held.poll.conditions[at]
                served = self._serves(context, condition)
                if served == EVERYONE:
                    chosen.append((held, at, EVERYONE))
                elif served and key not in self._reserved:
                    rivals += [(held.arrived_s - ms / 1000, held, at) for ms in waited_ms]
                    elements = served
        if rivals:
            token = self._reserved[key] = object()
            self._replica.call_later(RESERVE_S, partial(self._end_reservation, key, token))
            chosen += [(held, at, 1) for _, held, at in sorted(rivals, key=lambda rival: rival[0])[:elements]]
        return chosen

    def _serves(self, context: Context, condition: Condition) -> int:
        """Return how many waiters should run their command now."""
        states = context.keyspace.slot_states
        slot = context.keyspace.placement[condition.database](condition.key)
        if not self._replica.state.is_valid or (states and states[slot] == FOREIGN):
            return 1  # the command finds the new owner
        try:
            return self._count_served(context, condition)
        except CommandError:
            return 1

    def _count_served(self, context: Context, condition: Condition) -> int:
        key, argv = condition.key, [*condition.argv]
        command, context.db_index = lookup(argv), condition.database
        blocking, value = command.blocking, context.keyspace[condition.database].stored(key)
        if blocking is None or (blocking.unblock_error and blocking.unblock_error(context, argv, key)):
            return EVERYONE
        if value is None or type_name(value) != blocking.value_type:
            return 0
        if not command.write:
            return 0 if command.function(context, argv) is NIL_ARRAY else EVERYONE
        if blocking.ready_at_ms is None:
            return len(value)
        if (stream := context.db.peek(key)) is None or (at_ms := blocking.ready_at_ms(argv, stream)) is None:
            return 0
        left_s = (at_ms - self._replica.clock.wall_ms()) / 1000
        if 0 < left_s < POLL_S:
            self._replica.call_later(left_s, partial(self._check_soon, [(condition.database, key)]))
        return int(left_s <= 0)  # one consumer may take all the new entries


def _keys_of(poll: Poll) -> Iterable[_Key]:
    return dict.fromkeys((condition.database, condition.key) for condition, _ in poll.conditions)

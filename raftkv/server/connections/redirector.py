"""Decides what a client gets when its shard has refused a command for its slot.

Ownership is checked where commands run, so redirects are resolved on the reply path, and the fast path stays on while
slots move. A refused command had no effect. It waits while a move of its slot is open on this shard. Then it is
redirected with MOVED, or runs again if this shard owns the slot. After ``request_timeout_ms`` it gets TRYAGAIN.

The wait ends when the move is closed, by which time the target has taken the slot. So ASK is never needed.

A command that a lock has refused takes the same course, and waits for its turn in the leader's lock queue.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Protocol, TypeAlias

from raftkv.commands.registry import Argv
from raftkv.config import Settings
from raftkv.errors import BusyError, RaftKVError
from raftkv.machine.machine import StateMachine
from raftkv.machine.shards.guard import SlotError
from raftkv.machine.shards.locks import Claim, claim_of_refused
from raftkv.replicator import ReadReady
from raftkv.server.client_state import slot_of_result
from raftkv.server.connections.keys import keys_of
from raftkv.server.connections.routing import MovedError, moved_to
from raftkv.server.runtime import Component
from raftkv.server.telemetry import Metrics, Where
from raftkv.store.slots import key_slot
from raftkv.versions import SHARDING

Verdicts: TypeAlias = dict[int, RaftKVError | None]
"""The reply for the commands of each slot, or None if they should run again on this shard."""
TakeTurn: TypeAlias = Callable[[Claim, Callable[[], None]], None]


class Owners(Protocol):
    """What this node knows about all shards."""

    def owner(self, slot: int) -> int: ...
    def client_address(self, shard: int) -> str: ...
    def take_turn(self, claim: Claim, run: Callable[[], None]) -> None: ...


class Redirected(Protocol):
    """The interface that the redirector needs from a client connection."""

    redirects: bool

    @property
    def database(self) -> int: ...
    def abandon(self, where: Where, error: Exception) -> None: ...


@dataclass(slots=True, eq=False)
class _Wait:
    connection: Redirected
    slots: Collection[int]
    deadline: float
    done: Callable[[Verdicts], None]
    commands: Sequence[Argv]
    watched: Sequence[bytes]
    take_turn: TakeTurn | None
    has_asked: bool = False
    """Whether a read barrier was requested."""
    is_current: bool = False
    """Whether the barrier has passed, so that this node has applied the state that caused the refusal."""
    error: RaftKVError | None = None
    """The barrier's error."""


class Redirector(Component):
    """Holds a node's refused commands until the owners of their slots are known."""

    def __init__(
        self,
        machine: StateMachine,
        owners: Owners,
        read_barrier: Callable[[ReadReady], None],
        monotonic: Callable[[], float],
        call_soon: Callable[[Callable[[], None]], object],
        metrics: Metrics,
    ) -> None:
        self._machine = machine
        self._shards = machine.shards
        self._owners = owners
        self._read_barrier = read_barrier
        self._monotonic = monotonic
        self._call_soon = call_soon
        self._metrics = metrics
        self._request_s = 0.0
        self._waits: list[_Wait] = []
        """At most one for each connection."""
        self._is_scheduled = False
        machine.shards.listeners.append(self._wake)

    def apply_settings(self, settings: Settings) -> None:
        self._request_s = settings.request_timeout_ms / 1000

    def step(self) -> None:
        self._wake()

    def refused_slot(self, result: object) -> int | None:
        """Return the slot for which a request was refused, or None. Before sharding, a result that looks like a refusal
        is the error text of a script.
        """
        return slot_of_result(result) if self._machine.cluster_version in SHARDING else None

    def deadline(self) -> float:
        """Return the time until which a command that was refused just now may wait."""
        return self._monotonic() + self._request_s

    def resolve(
        self,
        connection: Redirected,
        slots: Collection[int],
        deadline: float,
        done: Callable[[Verdicts], None],
        commands: Sequence[Argv] = (),
        watched: Sequence[bytes] = (),
        take_turn: TakeTurn | None = None,
    ) -> None:
        """Call ``done`` with the verdicts for all ``slots``, in a later event loop iteration. If a lock may have refused
        the ``commands``, that is when their keys and the ``watched`` ones are free. ``take_turn`` replaces the
        usual way to wait for that.
        """
        self._waits.append(_Wait(connection, slots, deadline, done, commands, watched, take_turn))
        self._wake()

    def for_session(
        self, connection: Redirected, slot: int, verdict: RaftKVError | None, *, stored: bool = True
    ) -> RaftKVError | None:
        """Return the reply to a session request, or None if it should run again.

        If the session has ``stored`` the refusal, the reply is MOVED, if need be to this shard, because only that tells the
        client to send the command anew. A proxy needs no such sign, and must not wait for a second time. Otherwise it is
        never MOVED: if the slot has left, the next attempt stores a refusal.
        """
        if not stored:
            return None if isinstance(verdict, MovedError) else verdict
        if isinstance(verdict, BusyError) and not connection.redirects:
            return verdict
        return verdict if isinstance(verdict, MovedError | SlotError) else self.moved(connection, slot)

    def moved(self, connection: Redirected, slot: int, commands: Sequence[Argv] = ()) -> RaftKVError:
        """Return the redirect to the owner of a slot, which may be this shard."""
        shard, placement = self._owners.owner(slot), self._machine.keyspace.placement
        if self._shards.is_left_on_shard_0(connection.database, slot):
            shard = 0
        if connection.redirects and slot in placement.slots:  # a cluster client looks up the key's own hash slot again
            keys = (key for argv in commands for key in keys_of(argv) if placement[connection.database](key) == slot)
            slot = next(map(key_slot, keys), slot)
        self._metrics.commands_moved += 1
        return moved_to(slot, self._owners.client_address(shard) or "?:0", None if connection.redirects else shard)

    def _wake(self) -> None:
        if self._waits and not self._is_scheduled:
            self._is_scheduled = True
            self._call_soon(self._release)

    def _release(self) -> None:
        self._is_scheduled = False
        waits, self._waits, now = self._waits, [], self._monotonic()
        for wait in waits:
            try:
                self._ask_if_stale(wait)
                if now >= wait.deadline or all(self._is_settled(wait, slot) for slot in wait.slots):
                    wait.done({slot: self._verdict(wait, slot, now) for slot in wait.slots})
                else:
                    self._waits.append(wait)
            except Exception as error:  # noqa: BLE001 -- the other clients get their replies
                wait.connection.abandon("reply", error)

    def _is_moving(self, wait: _Wait, slot: int) -> bool:
        return self._shards.is_moving(slot, wait.connection.database)

    def _seems_owned(self, wait: _Wait, slot: int) -> bool:
        if self._shards.is_left_on_shard_0(wait.connection.database, slot):
            return not self._shards.number
        return self._shards.number is None or self._shards.map.owner(slot) == self._shards.number

    def _ask_if_stale(self, wait: _Wait) -> None:
        """Catch up before a slot counts as this shard's: the leader's refusal can arrive before its cause is applied."""
        if not wait.has_asked and any(
            self._seems_owned(wait, at) and not self._is_moving(wait, at) for at in wait.slots
        ):
            wait.has_asked = True
            self._read_barrier(partial(self._caught_up, wait))

    def _caught_up(self, wait: _Wait, _now_ms: int, error: RaftKVError | None) -> None:
        wait.is_current, wait.error = error is None, error
        machine = self._machine
        if wait.is_current and machine.transactions.locks.are_in_use and (wait.commands or wait.watched):
            wait.is_current = False
            claim = claim_of_refused(
                machine.keyspace, wait.connection.database, wait.commands, wait.slots, wait.watched
            )
            (wait.take_turn or self._owners.take_turn)(claim, partial(self._has_turn, wait))
        else:
            self._call_soon(self._wake)

    def _has_turn(self, wait: _Wait) -> None:
        wait.is_current = True
        self._wake()

    def _is_settled(self, wait: _Wait, slot: int) -> bool:
        if self._is_moving(wait, slot):
            return False
        if self._seems_owned(wait, slot):
            return wait.is_current or wait.error is not None
        return not wait.connection.redirects or bool(self._owners.client_address(self._owners.owner(slot)))

    def _verdict(self, wait: _Wait, slot: int, now: float) -> RaftKVError | None:
        if self._is_settled(wait, slot) and not self._seems_owned(wait, slot):
            return self.moved(wait.connection, slot, wait.commands)
        if self._shards.directory_number is None and wait.is_current:
            return SlotError(slot)  # a script's reply, which a session stored before version 7
        if now >= wait.deadline:
            return BusyError(
                f"slot {slot} is moving or locked, or its shard is unknown, and request_timeout_ms has passed; nothing "
                "was done, try again. RAFT.SHARDS STATUS shows the open moves and the transactions in doubt"
            )
        return wait.error

"""Checks the invariants of two-phase commit after every order, and those of locks after every step."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import combinations
from typing import Any

import msgspec

from chaos.fuzz.contents import Contents, differences
from chaos.fuzz.transactions import locked_contents
from chaos.sim.checkers.invariants import Violation
from chaos.sim.cluster.node import Node
from chaos.sim.cluster.sim_cluster import Timeline
from raftkv.commands.registry import Argv, Context
from raftkv.machine.machine import StateMachine
from raftkv.machine.shards import transaction_orders as orders
from raftkv.machine.shards.transaction_orders import Outcome, TransactionId, TransactionOrder
from raftkv.store.slots import LOCKED, OWNED


@dataclass(slots=True)
class _Shard:
    """One shard, after the newest entry that any of its replicas has applied."""

    index: int = 0
    order_index: int = 0
    held: dict[TransactionId, orders.Prepare] = field(default_factory=dict)
    values: dict[TransactionId, Contents] = field(default_factory=dict)
    """The locked keys, as they were first seen."""
    ended: set[TransactionId] = field(default_factory=set)
    unconfirmed: dict[TransactionId, orders.Decide] = field(default_factory=dict)


class Atomicity:
    """Follows each transaction through the logs of all shards.

    A transaction is decided at most once, while all its other parts are prepared, and not after it has ended there. A
    part commits if and only if it was decided, and the decision outlives all parts. Locks are first taken in shard order and
    exclude each other, and their keys neither change nor move.
    """

    def __init__(self, timeline: Timeline) -> None:
        self._timeline = timeline
        self._shards: defaultdict[int, _Shard] = defaultdict(_Shard)
        self._decided: set[TransactionId] = set()
        self.locked_s: dict[TransactionId, float] = {}
        """When each transaction first took locks."""
        self.released_s: dict[TransactionId, float] = {}
        """When each transaction last released locks."""
        self.counts: Counter[str] = Counter()
        self.on_order: Callable[[Node, TransactionOrder], None] = lambda _member, _order: None
        """Called when an order has been applied for the first time."""

    def attach(self, member: Node) -> None:
        """Observe the orders that a new state machine applies."""
        machine = member.machine
        apply, hand_over = machine.transactions.apply, machine.transactions.hand_over

        def observed(context: Context, args: Argv) -> Any:
            number, result = machine.shards.directory_number, None
            if number is None or context.index <= self._shards[number].order_index:
                return apply(context, args)
            self._shards[number].order_index = context.index
            self._defer(self._compare_state, number, machine)
            try:
                result = apply(context, args)
                return result
            finally:
                order = orders.decode_order(args[0])
                outcome = msgspec.msgpack.decode(result, type=Outcome) if isinstance(result, bytes) else None
                self._defer(self._follow, number, machine, order, outcome)
                self.on_order(member, order)

        def handed_over(context: Context, lock: bytes) -> bool:
            number, was_held = machine.shards.number or 0, hand_over(context, lock)
            for transaction in [item for item in self._shards[number].held if was_held and str(item).encode() == lock]:
                self._defer(self._follow_pop, number, machine, transaction)
            return was_held

        machine.transactions.apply = observed  # type: ignore[method-assign]  # only apply sees each order's outcome
        machine.transactions.hand_over = handed_over  # type: ignore[method-assign]  # no order ends these locks
        if machine.runner.guard is not None:  # it was made when a snapshot was loaded
            machine.runner.guard.hand_over = handed_over

    def _follow_pop(self, number: int, machine: StateMachine, transaction: TransactionId) -> None:
        if released := [at for at, shard in self._shards.items() if transaction in shard.ended]:
            raise Violation("not atomic", f"shards {released} have released {transaction} before its pop")
        self.counts["handed_over"] += 1
        self._follow(number, machine, orders.Abort(transaction), None)

    def _defer(self, check: Callable[..., None], *args: object) -> None:
        """Run a check inside apply, where its violation would count as a failed entry."""
        try:
            check(*args)
        except Violation as violation:
            self._timeline.scheduler.after(0.0, _raise, violation)

    # -- two-phase commit
    def _compare_state(self, number: int, machine: StateMachine) -> None:
        shard, state = self._shards[number], machine.transactions
        if lost := (shard.held.keys() ^ state.prepared.keys()) | (shard.unconfirmed.keys() - state.decisions.keys()):
            raise Violation("not atomic", f"shard {number} has changed {sorted(map(str, lost))} without an order")

    def _follow(self, number: int, machine: StateMachine, order: TransactionOrder, outcome: Outcome | None) -> None:
        shard, state = self._shards[number], machine.transactions
        if isinstance(order, orders.Confirm | orders.Forget):
            for transaction in [item for item in shard.unconfirmed if item not in state.decisions]:
                others = shard.unconfirmed.pop(transaction).others
                if waiting := [other for other in others if transaction in self._shards[other].held]:
                    raise Violation("not atomic", f"{transaction} is confirmed before shards {waiting} have committed")
            return
        transaction, name = order.id, type(order).__name__
        self._timeline.trace.note(
            self._timeline.scheduler.now, name, f"shard {number}", f"{transaction} {outcome and outcome.state}"
        )
        has_run = outcome is not None and outcome.state == "committed" and outcome.index == machine.index
        if has_run and isinstance(order, orders.Decide):
            self._decide(number, order)
        if (prepared := state.prepared.get(transaction)) is not None:
            if transaction in shard.ended:
                raise Violation("prepared again", f"{transaction} has ended on shard {number}, but locks keys there")
            highest = max((at for at, other in self._shards.items() if transaction in other.held), default=number)
            if isinstance(order, orders.Prepare) and order.round == orders.OPEN and order.at_ms:
                self.counts["open_rounds_with_trials" if order.part.commands else "open_rounds"] += 1
                shard.values.pop(transaction, None)  # it may have locked more keys
            elif transaction not in shard.held and highest > number:
                raise Violation("lock order", f"{transaction} locks shard {number} after shard {highest}")
            shard.held[transaction] = prepared.order
            self.locked_s.setdefault(transaction, self._timeline.scheduler.now)
            return
        if not isinstance(order, orders.Prepare):
            shard.ended.add(transaction)
        if shard.held.pop(transaction, None) is not None:
            shard.values.pop(transaction, None)
            self.released_s[transaction] = self._timeline.scheduler.now
            self.counts["parts_committed" if has_run else "parts_aborted"] += 1
            if has_run != (transaction in self._decided):
                problem = "commits the undecided" if has_run else "aborts the decided"
                raise Violation("not atomic", f"shard {number} {problem} transaction {transaction}")

    def _decide(self, number: int, order: orders.Decide) -> None:
        shard, transaction = self._shards[number], order.id
        if transaction in shard.ended:
            raise Violation("not atomic", f"{transaction} has ended on shard {number}, which now decides it")
        for other in order.others:
            held = self._shards[other].held.get(transaction)
            if held is None or held.at_ms != order.at_ms or held.round == orders.OPEN:
                raise Violation("not atomic", f"{transaction} is decided, but is not prepared on shard {other}")
        self._decided.add(transaction)
        self.counts["decided_alone" if not order.others else f"decided_in_round_{1 + bool(order.at_ms)}"] += 1
        if order.others:
            shard.unconfirmed[transaction] = order

    # -- locks
    def observe(self, member: Node) -> None:
        """Check the state of ``member``, if it is the first of its shard to have applied this far."""
        machine = member.machine
        number, states, state = machine.shards.number, machine.keyspace.slot_states, machine.transactions
        if number is None or states is None or machine.index <= self._shards[number].index:
            return
        shard = self._shards[number]
        shard.index = machine.index
        for decision in state.decisions.values():
            if any(states[slot] not in {OWNED, LOCKED} for slot in decision.slots):
                raise Violation("moved too early", f"a slot of the unconfirmed {decision.id} leaves shard {number}")
        for one, other in combinations(state.prepared.values(), 2):
            if (one.writes or other.writes) and {*(one.keys or ())} & {*(other.keys or ())}:
                raise Violation("locked twice", f"{one.order.id} and {other.order.id} conflict on shard {number}")
        for transaction, prepared in state.prepared.items():
            if any(states[slot] != LOCKED for slot in prepared.slots or ()):
                raise Violation("moved too early", f"shard {number} does not hold all slots of {transaction}")
        for transaction, values in (
            locked_contents(machine, machine.transactions.prepared).items() if machine.tier is None else ()
        ):  # or it would load
            if changed := differences(shard.values.setdefault(transaction, values), values):
                raise Violation("locked key changed", f"{changed}, under the lock of {transaction}")


def _raise(violation: Violation) -> None:
    raise violation


def unfinished_transactions(machines: Mapping[str, StateMachine]) -> Iterator[str]:
    """Describe each lock and decision that remains in ``machines``, which are keyed by node id."""
    for node_id, machine in machines.items():
        state = machine.transactions
        yield from (f"{node_id} holds the locks of {transaction}" for transaction in state.prepared)
        yield from (f"{node_id} keeps the decision on {transaction}" for transaction in state.decisions)
        if state.locks.by_slot and not state.prepared:
            yield f"{node_id} has locks without a holder"

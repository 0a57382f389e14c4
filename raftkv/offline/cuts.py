"""Checks that the states of several shards form a consistent cut, and finds the latest one before given points.

A cut is consistent if no shard shows the effect of a step that another has yet to take. For transactions, each shard
counts those that it has decided, by participant, and those that it has committed, by decider. In a consistent cut, the
decided ones of each pair are those committed plus those that a restore can commit. Two errors cannot cancel out: one
would put the decider's point after the participant's in real time, and the other before it. Losses can, if the
disks of both shards went back in time, so the sums of the transactions' IDs must agree too.

The states of all shards at one instant are consistent. So lowering a cut loses no more than the shards' clocks differ.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import permutations
from typing import NamedTuple

from raftkv.machine.machine import StateMachine
from raftkv.machine.shards.placing import Adopt
from raftkv.machine.shards.state import Move
from raftkv.machine.shards.transaction_orders import TransactionId
from raftkv.machine.shards.transaction_sums import EMPTY_SUM, IdSum


class Progress(NamedTuple):
    """How far a shard has come in its transactions and moves. The mappings are by the number of the other shard."""

    decided: Mapping[int, int]
    committed: Mapping[int, int]
    decided_sums: Mapping[int, IdSum]
    committed_sums: Mapping[int, IdSum]
    decisions: Mapping[TransactionId, tuple[int, int] | None]
    """The transactions that are known here to have committed, with their commit times if there is history."""
    prepared: Mapping[TransactionId, int]
    """The decider of each prepared part that is ready to commit."""
    last_move: int
    outgoing: Move | None
    incoming: Mapping[int, tuple[int, int]]
    """The newest move from each source, and the number of its staged parts."""
    given: Mapping[int, Move]
    """The newest committed move to each target, as far as a replay has seen."""
    placed: Adopt = Adopt(0, ())
    """The placement rules, and their revision."""
    spread_steps: int = 0
    """Rises whenever an eventual database begins or ends to be spread."""


def progress_of(machine: StateMachine, given: Mapping[int, Move] | None = None) -> Progress:
    """Return a shard's progress. ``given`` is that of the previous entry."""
    transactions, shards, move = machine.transactions, machine.shards, machine.shards.outgoing
    if given is not None and move is not None and move.phase == "given":
        given = {**given, move.target: move}
    return Progress(
        dict(transactions.decided),
        dict(transactions.committed),
        dict(transactions.decided_sums),
        dict(transactions.committed_sums),
        {name: item.commit_time for name, item in transactions.decisions.items()},
        {name: item.order.decider for name, item in transactions.prepared.items() if item.is_final},
        shards.last_move,
        move,
        {source: (item.move, len(item.parts)) for source, item in shards.incoming.items()},
        given or {},
        Adopt(machine.placing.revision, machine.keyspace.placement.rules),
        len(shards.directory.by_slot) + len(shards.directory.spread or ()),
    )


class Conflict(NamedTuple):
    """The shard ``ahead`` shows the effect of a step that ``behind`` has yet to take."""

    ahead: int
    behind: int
    transactions: int = 0
    """The least number of transactions that are on one side only, or 0 if the step belongs to a move or a placement rule."""

    def __str__(self) -> str:
        if self.transactions:
            return (
                f"shard {self.ahead} holds at least {self.transactions:,} transaction(s) that shard {self.behind} lacks"
            )
        return f"slots moved between shards {self.ahead} and {self.behind}, or placement rules or eventual databases changed, after the point of shard {self.behind}"


def parts_to_commit(cut: Mapping[int, Progress], number: int) -> dict[TransactionId, tuple[int, int] | None]:
    """Return the prepared parts of a shard that the cut shows as decided, with their commit times."""
    decisions = {name: cut[decider].decisions for name, decider in cut[number].prepared.items() if decider in cut}
    return {name: known[name] for name, known in decisions.items() if name in known}


def conflicts(cut: Mapping[int, Progress]) -> Iterator[Conflict]:
    """Yield what makes a cut inconsistent."""
    to_commit = {number: parts_to_commit(cut, number) for number in cut}
    for (one, ours), (other, theirs) in permutations(sorted(cut.items()), 2):
        pending = [name for name in to_commit[other] if theirs.prepared[name] == one]
        if missing := ours.decided.get(other, 0) - theirs.committed.get(one, 0) - len(pending):
            yield Conflict(one, other, missing) if missing > 0 else Conflict(other, one, -missing)
        elif (decided_sum := ours.decided_sums.get(other)) is not None:
            committed_sum = theirs.committed_sums.get(one, EMPTY_SUM).plus(*pending)
            if committed_sum.contradicts(decided_sum):  # no earlier point of the decider has what it lacks
                yield Conflict(other, one, 1)
        if ours.placed.rules != theirs.placed.rules and ours.placed.revision >= theirs.placed.revision:
            yield Conflict(one, other)
        if ours.spread_steps > theirs.spread_steps:
            yield Conflict(one, other)
        # Slots that were still in use at the source's point bring the effects of its later transactions with them.
        received, staged = theirs.incoming.get(one, (0, 0))
        if received > ours.last_move:
            yield Conflict(other, one)
        if (move := ours.given.get(other)) is not None and (
            received < move.id or (received == move.id and staged and (ours.outgoing, staged) != (move, move.parts))
        ):
            yield Conflict(one, other)


class Stretch(NamedTuple):
    """Entries of a shard during which its progress did not change. The other fields describe the last of them."""

    progress: Progress
    position: int
    """The log index."""
    stamp_ms: int
    next_ms: int = 0
    """The time of the following entry, or 0 for the last stretch."""


class Trace:
    """The recent progress of one shard, which a replay reports after every entry."""

    def __init__(self) -> None:
        self.stretches: list[Stretch] = []

    def observe(self, machine: StateMachine, index: int, since_ms: int) -> None:
        """Add the state after entry ``index``. Of the states before ``since_ms``, only the last is kept."""
        stretches = self.stretches
        if stretches and index < stretches[-1].position:  # the replay has started again
            stretches.clear()
        progress = progress_of(machine, stretches[-1].progress.given if stretches else {})
        if stretches and (machine.stamp_ms < since_ms or progress == stretches[-1].progress):
            stretches.pop()
        elif stretches:
            stretches[-1] = stretches[-1]._replace(next_ms=machine.stamp_ms)
        stretches.append(Stretch(progress, index, machine.stamp_ms))


def latest_consistent(traces: Mapping[int, Trace]) -> dict[int, Stretch] | None:
    """Return the latest consistent cut within the traces, or None if there is none.

    Only an earlier point of the shard that is ahead can resolve a conflict, so no step goes back too far.
    """
    left = {number: [*trace.stretches] for number, trace in traces.items()}
    while conflict := next(conflicts({number: items[-1].progress for number, items in left.items()}), None):
        left[conflict.ahead].pop()
        if not left[conflict.ahead]:
            return None
    return {number: items[-1] for number, items in left.items()}

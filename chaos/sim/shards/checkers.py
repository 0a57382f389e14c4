"""Checks the ownership of slots after every step of a sharded simulation, and the placement of keys at its end."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final

from msgspec import UNSET

from chaos.sim.checkers.invariants import Violation
from chaos.sim.cluster.node import Node
from raftkv.machine.machine import StateMachine
from raftkv.machine.shards.directory import Directory
from raftkv.machine.shards.state import Move
from raftkv.store.slots import FOREIGN, OWNED, SLOTS

_DIGITS: Final = bytes(b"01"[state != FOREIGN] for state in range(256))
ALL_SLOTS: Final = (1 << SLOTS) - 1


@dataclass(slots=True)
class ShardProgress:
    """The state of one shard after the newest entry that any of its replicas has applied."""

    index: int = 0
    number: int | None = None
    states: bytes = b""
    owned: int = 0
    """One bit for each slot that the shard serves, frozen or not."""
    move: Move | None = None
    staged: dict[int, tuple[int, int]] = field(default_factory=dict)
    """For each source with staged keys, the move and its number of parts."""


class Ownership:
    """Checks that no slot ever has two owners, and that a slot has none only while its move is committed but open. Keys
    must be staged only for an open move, and completely before it commits.
    """

    def __init__(self, note: Callable[[str, str, str], None], tracked_slots: tuple[int, ...]) -> None:
        self._note = note
        self._tracked_slots = tracked_slots
        self.shards: dict[str, ShardProgress] = {}
        """By cluster id."""
        self.directory = Directory()
        """Shard 0's newest."""
        self.allows_cancelling = False
        """Whether a plan may end before it has been carried out."""
        self.handovers: Counter[int] = Counter()
        """How often each of the tracked slots has been given or taken."""
        self.moves: Counter[str] = Counter()
        """The number of moves that were seen in each phase."""

    def observe(self, cluster_id: str, member: Node) -> None:
        """Check the state of ``member``, if it is the first of its shard to have applied this far."""
        machine = member.machine
        shard = self.shards.get(cluster_id) or self.shards.setdefault(cluster_id, ShardProgress())
        states, number = machine.keyspace.slot_states, machine.shards.directory_number
        if number != machine.shards.number:  # it is unsharded again
            states = bytearray([OWNED]) * SLOTS
        if machine.index <= shard.index or states is None:
            return
        shard.index, shard.number, move = machine.index, number, machine.shards.outgoing
        if shard.number == 0:
            self._adopt(machine.shards.directory)
        incoming = machine.shards.incoming
        shard.staged = {source: (item.move, len(item.parts)) for source, item in incoming.items() if item.parts}
        self._check_staged(shard)
        if move == shard.move and states == shard.states:
            return
        if move is not None and move != shard.move:
            self.moves[move.phase] += 1
            self._note(move.phase, member.id, f"move {move.id} of {move.first}-{move.last} to shard {move.target}")
            if move.phase == "given" and self._shard(move.target).staged.get(shard.number or 0) != (
                move.id,
                move.parts,
            ):
                raise Violation(
                    "given too early", f"shard {shard.number} commits {move}, which its target has not staged"
                )
        before, shard.move, shard.states = shard.owned, move, bytes(states)
        shard.owned = int(shard.states.translate(_DIGITS)[::-1], 2)
        if gained := shard.owned & ~before:
            self._note("owns", member.id, _describe(gained))
        self.handovers.update(slot for slot in self._tracked_slots if (before ^ shard.owned) >> slot & 1)
        self._check(shard)

    def _shard(self, number: int) -> ShardProgress:
        return next((shard for shard in self.shards.values() if shard.number == number), ShardProgress())

    def _check_staged(self, target: ShardProgress) -> None:
        for source, (move, _) in target.staged.items():
            if (current := self._shard(source).move) is None or current.id != move:
                raise Violation("leftover", f"shard {target.number} holds keys of shard {source}'s closed move {move}")

    def _adopt(self, directory: Directory) -> None:
        if not (directory.plan or self.allows_cancelling):
            for step in self.directory.plan:
                if missing := _slots(step.first, step.last) & ~self._shard(step.target).owned:
                    raise Violation(
                        "plan dropped", f"the plan has ended, but shard {step.target} lacks {_describe(missing)}"
                    )
        self.directory = directory

    def _check(self, changed: ShardProgress) -> None:
        covered = 0
        for shard in self.shards.values():
            if shard is not changed and (both := shard.owned & changed.owned):
                raise Violation("two owners", f"shards {shard.number} and {changed.number} own {_describe(both)}")
            covered |= shard.owned
            if shard.move is not None and shard.move.phase == "given":
                covered |= _slots(shard.move.first, shard.move.last)
        if covered != ALL_SLOTS and any(shard.number == 0 for shard in self.shards.values()):
            raise Violation("no owner", f"no shard owns or is handing over {_describe(ALL_SLOTS & ~covered)}")

    def owner(self, slot: int) -> str | None:
        """Return the cluster id of the shard that owns ``slot``, if any does."""
        return next((cluster_id for cluster_id, shard in self.shards.items() if shard.owned >> slot & 1), None)


def _slots(first: int, last: int) -> int:
    return (2 << last) - (1 << first)


def _describe(slots: int) -> str:
    return f"{slots.bit_count()} slots from {(slots & -slots).bit_length() - 1} to {slots.bit_length() - 1}"


def unfinished_work(machines: Mapping[str, StateMachine]) -> Iterator[str]:
    """Describe each plan, open move and staged part that remains in ``machines``, which are keyed by node id."""
    for node_id, machine in machines.items():
        state = machine.shards
        if state.outgoing is not None:
            yield f"{node_id} has the open move {state.outgoing}"
        for source, incoming in state.incoming.items():
            if incoming.parts:
                yield f"{node_id} holds staged keys of move {incoming.move} of shard {source}"
        if state.directory.placing is not UNSET:
            yield f"{node_id} is changing the placement rules, at revision {state.directory.revision}"
        if state.rebalancing:
            yield f"{node_id} is rebalancing, at revision {state.directory.revision}"


def check_placement(machines: Mapping[str, StateMachine]) -> None:
    """Check that each key is in a slot that its shard owns, and that no slot is frozen."""
    for node_id, machine in machines.items():
        states = machine.keyspace.slot_states or bytes(SLOTS)
        if states.count(OWNED) + states.count(FOREIGN) != SLOTS:
            raise Violation("leftover", f"{node_id} has frozen slots")
        for database in machine.keyspace.databases:
            for slot in range(SLOTS if database.size else 0):
                if keys := [key for key in database.bucket(slot) if states[database.slot_of(key)] != OWNED]:
                    raise Violation("leftover", f"{node_id} holds {keys}, whose slot it does not own")

"""Decides whether the survivor of a shard can take that shard's place while the other shards keep their state. No I/O.

It can if it has lost nothing that another shard took part in: no move, no transaction and, on shard 0, no change of the
catalog. Its log may also end with entries that a later leader had replaced, so being ahead is checked too.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from msgspec import UNSET, Struct
from xxhash import xxh3_64_intdigest

from raftkv.machine.machine import StateMachine
from raftkv.machine.shards.directory import Directory, ShardNumber
from raftkv.machine.shards.slot_map import SlotMap, SlotRange
from raftkv.offline.cuts import Progress, conflicts, progress_of
from raftkv.serialization import encode_msgpack


class ShardSummary(Struct, frozen=True):
    """The part of a shard's state that must agree with the other shards."""

    number: ShardNumber
    cluster_version: int
    directory: Directory
    ranges: list[SlotRange]
    progress: Progress
    catalog: tuple[int, int]
    """Its revision and checksum."""


class Survivor(Struct, frozen=True):
    """A stopped member of a shard, and the IDs of the group that it is to found."""

    summary: ShardSummary
    node_id: str
    cluster_id: str
    incarnation: str


class Approval(Struct, frozen=True):
    """The directory that lists a survivor's new group, and what the operator should know."""

    directory: Directory
    warnings: list[str]


def summarize(machine: StateMachine) -> ShardSummary:
    state, content = machine.shards, machine.catalog.content()
    # Scripts and branches reach the shards ahead of their revision. Shards order the rest differently.
    items: list[object] = [(number, item) for number, indexes in enumerate(content.indexes) for item in indexes]
    for table in content.users, dict(content.functions), content.extensions, content.settings, content.plugins:
        items += table.items()
    catalog = content.revision, xxh3_64_intdigest(b"".join(sorted(map(encode_msgpack, items))))
    return ShardSummary(
        state.number or 0, machine.cluster_version, state.directory, state.map.ranges(), progress_of(machine), catalog
    )


def disagreements(own: ShardSummary, others: Sequence[ShardSummary], directory: Directory) -> Iterator[str]:
    """Yield why a survivor does not fit the other shards, whose newest directory is ``directory``."""
    if any(item.placing is not UNSET or item.spreading is not UNSET for item in (own.directory, directory)):
        yield "a change of placement rules or of an eventual database is unfinished"
    for other in others:
        yield from _lost_moves(own, other)
        yield from map(str, conflicts({item.number: item.progress for item in (own, other)}))
    states = {shard.number: shard.state for shard in own.directory.shards}
    owners = {item.shard for item in own.ranges}
    for shard in directory.shards:  # a retired shard cannot be asked what it has shared with this one
        known = states.get(shard.number)
        is_drained = known == "draining" and not own.directory.plan and shard.number not in owners
        if shard.state == "retired" and known != "retired" and not is_drained:
            yield f"it has missed the removal of shard {shard.number}"
    if own.number == 0 and own.catalog != (newest := max(other.catalog for other in others)):
        yield (
            f"its users, scripts or definitions (revision {own.catalog[0]}) differ from those of the other shards "
            f"(revision {newest[0]})"
        )


def _lost_moves(own: ShardSummary, other: ShardSummary) -> Iterator[str]:
    ours, theirs = SlotMap(own.ranges), SlotMap(other.ranges)
    for source, target, slots in (own, other, theirs), (other, own, ours):
        move = source.progress.outgoing
        if move is not None and (move.phase, move.target) == ("given", target.number):
            if target.progress.incoming.get(source.number) == (move.id, move.parts):  # the source will repeat Take
                slots.assign(SlotRange(move.first, move.last, move.target, move.epoch))
            elif slots.epochs[move.first] < move.epoch:
                yield f"shard {move.target} lacks the keys of slot {move.first}, which shard {source.number} has given to it"
    for slot, owner in enumerate(theirs.owners):
        if ours.epochs[slot] < theirs.epochs[slot] and own.number in (ours.owners[slot], owner):
            yield f"it has missed the move of slot {slot} to shard {owner}"
            return

"""Runs a case on two shards while its slots move between them.

* :class:`_Cluster` gives every entry to both shards, each a set of replicas that must agree, and adds the next order of
  a move, and orders about transactions. So most commands meet owned, locked, frozen and foreign slots.
* :func:`_compare_with_one_shard` sends each command to the owner of its keys, and expects the replies and data of a
  cluster in which nothing moves. The shards spill every value after every entry, and that cluster spills none.

A case that creates branches has two from the start, which must have the same differences however their slots move.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from random import Random
from typing import Final

from chaos.fuzz import fixtures
from chaos.fuzz.cases import Step, group_of
from chaos.fuzz.checks import CheckError, check_equal
from chaos.fuzz.contents import live_contents
from chaos.fuzz.replicated import Replicas
from chaos.fuzz.spilling import EagerTier
from chaos.fuzz.transactions import check_locks_held, locked_contents, transaction_groups
from raftkv.access.scripts import unwrap_script
from raftkv.branches.changes import Change, Comparison
from raftkv.branches.table import Branches
from raftkv.commands.cluster_wide import cluster_wide_handler
from raftkv.commands.registry import Argv
from raftkv.commands.slots import data_command, slot_keys
from raftkv.machine import batch, memory
from raftkv.machine.batch import Group, commands_in
from raftkv.machine.catalog import Run, catalog_group
from raftkv.machine.idempotency import RECEIPTS
from raftkv.machine.machine import StateMachine
from raftkv.machine.shards import orders
from raftkv.machine.shards.directory import Directory, Shard
from raftkv.machine.shards.guard import SlotError
from raftkv.machine.shards.transfer import pack_slots
from raftkv.protocol.encoder import encode, encode_commands
from raftkv.protocol.parser import parse_commands
from raftkv.store.slots import FOREIGN, key_slot
from raftkv.versions import LATEST

_TAGS: Final = (b"{a}", b"{b}")
_SLOTS: Final = tuple(map(key_slot, _TAGS))
_DIRECTORY: Final = Directory(1, (Shard(0, "c0"), Shard(1, "c1")))
_DEFINITIONS: Final = group_of(batch.PLAIN, 0, fixtures.DEFINITIONS)
"""Scripts, functions and indexes, which each shard gets before it is enlisted."""
_BRANCHES: Final = [group_of(batch.PLAIN, database, commands) for database, commands in fixtures.BRANCHES[-2:]]
"""Shard 0 creates them before it is enlisted, because afterwards that takes a coordinator."""
_STRAY_SHARE: Final = 0.02
"""The share of keys that do not get the hash tag of their request."""


# ------------------------------------------------------------------ generation
def with_hash_tags(steps: Sequence[Step], rng: Random) -> list[Step]:
    """Return the case with its keys in two slots, nearly always one for each request."""

    def tagged(commands: Sequence[Argv], tag: bytes) -> list[Argv]:
        found = []
        for argv in commands:
            script = unwrap_script(argv)
            keys = slot_keys(data_command(script), script)
            names = {key: _in_slot(key, rng.choice(_TAGS) if rng.random() < _STRAY_SHARE else tag) for key in keys}
            found.append([argv[0], *(names.get(word, word) for word in argv[1:])])
        return found

    def request(group: Group, tag: bytes) -> Group:
        commands = commands_in(group)
        if group.kind in {batch.PLAIN, batch.TXN}:
            commands = tagged(commands, tag)
        elif group.kind == batch.WAITING:
            commands[1:] = tagged(commands[1:], tag)
        elif group.kind == batch.WATCH:
            commands = [[_in_slot(key, tag) for key in commands[0]]]
        elif group.kind == batch.ORDER and commands[0][0] == RECEIPTS:
            commands[0][-1] = encode_commands(tagged(parse_commands(commands[0][-1]), tag))
        elif group.kind == batch.ORDER and commands[0][1] == b"EVICT":
            commands[0][4:] = [_in_slot(key, tag) for key in commands[0][4:]]
        watches = tuple(replace(watched, key=_in_slot(watched.key, tag)) for watched in group.watches)
        return group._replace(data=encode_commands(commands), watches=watches)

    opening, keys = steps[0].groups
    return [
        steps[0]._replace(groups=[opening, _DEFINITIONS, *(request(keys, tag) for tag in _TAGS)]),
        *(
            step._replace(
                groups=[request(group, rng.choice(_TAGS)) for group in step.groups],
                reads=tagged(step.reads, rng.choice(_TAGS)),
            )
            for step in steps[1:]
        ),
    ]


def _in_slot(key: bytes, tag: bytes) -> bytes:
    return key.replace(b"{", b"(") + tag  # at the end, so that the prefixes of JSON indexes still match


def _next_orders(machines: Sequence[StateMachine], rng: Random) -> Iterator[tuple[int, orders.Order]]:
    """Yield the orders that advance, abort or begin each shard's move, with the shard that must apply them."""
    for number, machine in enumerate(machines):
        move, other = machine.shards.outgoing, 1 - number
        if move is None:
            slot = rng.choice(_SLOTS)
            if rng.random() < 0.3:  # refused unless this shard owns the slot
                yield number, orders.Freeze(slot, slot, other)
            continue
        known = machines[other].shards.incoming.get(number)
        staged = known.parts if known is not None and known.move == move.id else None
        if move.phase != "frozen" and staged == []:
            yield number, orders.Done(move.id)
        elif move.phase == "given":
            yield (other, orders.Take(number, move.id, move.first, move.last, move.epoch, move.stamp_ms, move.parts))
        elif move.phase == "aborted":
            yield other, orders.Discard(number, move.id)
        elif rng.random() < 0.1:
            yield number, orders.Abort(move.id)
        else:
            parts = [*pack_slots(machine, move.first, move.last)]
            if staged is not None and len(staged) >= len(parts):
                yield number, orders.Give(move.id, len(staged))
            else:
                for at, part in enumerate(parts):
                    yield other, orders.Stage(number, move.id, move.first, move.last, at, part)


# ------------------------------------------------------------------ replicas of two shards
class _Cluster:
    def __init__(self, before_sharding: list[Group]) -> None:
        self.shards, self._before_sharding = [Replicas(), Replicas()], before_sharding

    def apply(self, step: Step) -> None:
        rng = Random(step.position)  # noqa: S311 -- seeded on purpose
        machines = [shard.leader for shard in self.shards]
        pending, shared = [*_next_orders(machines, rng)], _catalog_groups(machines, step)
        for number, (shard, machine) in enumerate(zip(self.shards, machines, strict=True)):
            mine = [order for applier, order in pending if applier == number]
            at = rng.randrange(len(step.groups)) if step.groups else 0  # never last, where an alarm must be
            if machine.shards.number is None:  # after the definitions and the session, which both shards then share
                mine, at = [orders.Enlist(number, _DIRECTORY)], 2
            held = {**machine.transactions.prepared}
            parts, locked = transaction_groups(machine, step, number), locked_contents(machine, held)
            groups = [*step.groups[:at], *map(orders.order_group, mine), *shared[number], *parts, *step.groups[at:]]
            if machine.shards.number is None and not number:
                groups[at:at] = self._before_sharding
            move, frozen = machine.shards.outgoing, machine.keyspace.frozen_slots
            now_ms = max([machine.stamp_ms, step.timestamp_ms, *(other.stamp_ms for other in machines)])
            before = live_contents(machine.keyspace, now_ms, frozen)
            if pinned := [*before, *(location for contents in locked.values() for location in contents)]:
                database, key = rng.choice(pinned)
                groups.insert(0, memory.evict_group(database, [key], 0, expiring=False))
            shard.apply(step._replace(groups=groups))
            if machine.shards.outgoing == move:
                check_equal("a frozen slot has changed", before, live_contents(machine.keyspace, now_ms, frozen))
            check_locks_held(locked, machine, held)
            _check_no_foreign_keys(machine)
        for slot in _SLOTS:
            if all(machine.shards.map.owner(slot) == machine.shards.number for machine in machines):
                raise CheckError("a slot has two owners", str(slot))


def _catalog_groups(machines: Sequence[StateMachine], step: Step) -> list[list[Group]]:
    """Return the step's cluster-wide commands as orders for shard 0, and a copy of its earlier ones for shard 1."""
    runs = [
        Run(group.database, argv)
        for group in step.groups
        for argv in (commands_in(group) if group.kind == batch.PLAIN else ())
        if (command := data_command(argv)) is not None and cluster_wide_handler(command)
    ]
    home, other = (machine.catalog for machine in machines)
    copies = home.content().orders_after(None) if other.revision < home.revision else ()
    return [[*map(catalog_group, runs)], [*map(catalog_group, copies)]]


def _check_no_foreign_keys(machine: StateMachine) -> None:
    states = machine.keyspace.slot_states
    for database in machine.keyspace.databases:
        if states is not None and database.size and any(states[slot] == FOREIGN for slot in database.used_slots()):
            raise CheckError("a shard holds keys of another")


# ------------------------------------------------------------------ moving changes nothing
class _Log:
    """Applies entries to several machines with one counter, so that a command can have the same index on two."""

    def __init__(self) -> None:
        self.index = self.now_ms = 0

    def apply(self, machine: StateMachine, group: Group, *, advance: bool = True) -> object:
        self.index += advance
        (result,) = machine.apply(self.index, batch.header(self.now_ms, LATEST) + batch.encode_group(group))
        if isinstance(machine.tier, EagerTier):
            machine.tier.spill(machine.keyspace)
        return result

    def step_moves(self, machines: Sequence[StateMachine], rng: Random) -> None:
        for number, order in [*_next_orders(machines, rng)]:
            self.apply(machines[number], orders.order_group(order))


def _compare_with_one_shard(steps: Sequence[Step], before_sharding: list[Group]) -> None:
    log, unmoved, machines = _Log(), StateMachine(), [StateMachine(), StateMachine()]
    for machine in machines:
        machine.tier = EagerTier(page_bytes=1)
    for machine in (unmoved, *machines):
        log.apply(machine, _DEFINITIONS)
    for group in before_sharding:
        log.apply(unmoved, group)
        log.apply(machines[0], group, advance=False)
    for number, machine in ((0, unmoved), *enumerate(machines)):
        log.apply(machine, orders.order_group(orders.Enlist(number, _DIRECTORY)))
    for order in machines[0].catalog.content().orders_after(None) if before_sharding else ():
        log.apply(machines[1], catalog_group(order))
    for step in steps:
        rng = Random(step.position)  # noqa: S311 -- seeded on purpose
        log.now_ms = max(log.now_ms, step.timestamp_ms)
        for database, argv in _keyed_commands(step):
            if rng.random() < 0.1:
                log.step_moves(machines, rng)
            group = group_of(batch.PLAIN, database, [argv])
            while (found := _run_on_owner(log, machines, group)) is None:
                log.step_moves(machines, rng)
            check_equal("a move changed a reply", encode(log.apply(unmoved, group, advance=False), 3), found)
    while any(machine.shards.outgoing and machine.shards.outgoing.phase == "given" for machine in machines):
        log.step_moves(machines, Random(log.index))  # noqa: S311 -- seeded on purpose
    moved = live_contents(machines[0].keyspace, log.now_ms, _SLOTS) | live_contents(
        machines[1].keyspace, log.now_ms, _SLOTS
    )
    check_equal(
        "a move changed the data",
        sorted(live_contents(unmoved.keyspace, log.now_ms, _SLOTS).items()),
        sorted(moved.items()),
    )
    check_equal("a move changed what a merge would do", _differences(log, [unmoved]), _differences(log, machines))


def _differences(log: _Log, machines: Sequence[StateMachine]) -> list[tuple[bytes, bytes, Change]]:
    found = []
    for machine in machines:
        log.apply(machine, group_of(batch.PLAIN, 0, [[b"DBSIZE"]]))  # advances its time
        for header, base in table.by_name.values() if (table := Branches.find(machine.keyspace)) else ():
            sides = Comparison(machine.keyspace, header)
            changes = ((key, sides.change(key, kept)) for _, rows in base.by_slot() for key, kept in rows)
            found += [(header.name, key, change) for key, change in changes if change is not None]
    return sorted(found)


def _run_on_owner(log: _Log, machines: Sequence[StateMachine], group: Group) -> bytes | None:
    for machine in machines:
        replies = log.apply(machine, group)
        assert isinstance(replies, list)
        if not isinstance(replies[0], SlotError):
            return encode(replies, 3)
    return None


def _keyed_commands(step: Step) -> Iterator[tuple[int, Argv]]:
    """Yield the commands whose effect depends on their keys alone, with their database. Whether keys may be in several
    slots also depends on the progress of the first move.
    """
    for group in step.groups:
        for argv in commands_in(group) if group.kind in {batch.PLAIN, batch.TXN} else ():
            command = data_command(argv)
            if (
                command is not None
                and command.group != "scripting"
                and command.name != "BRANCH.RESTORE"  # depends on all keys that its shard has of the branch
                and len({*map(key_slot, command.keys_of(argv))}) == 1
            ):
                yield group.database, argv


def run(steps: Sequence[Step]) -> None:
    """Run the steps on two shards. Raises CheckError if a check fails."""
    has_branches = any(b"BRANCH.CREATE" in bytes(group.data) for step in steps for group in step.groups)
    keys = [group for step in steps[:1] for group in step.groups[2:]]
    cluster = _Cluster(before_sharding := [*keys, *_BRANCHES] if has_branches else [])
    for step in steps:
        cluster.apply(step)
    for shard in cluster.shards:
        shard.check_round_trips(shard.leader)
    _compare_with_one_shard(steps, before_sharding)

"""Fuzzes an eventually consistent database: runs command pipelines on three members while links fail and members
restart, then checks that the members converge.
"""

from __future__ import annotations

from collections.abc import Sequence
from random import Random
from typing import Final

from chaos.fuzz.cases import Step
from chaos.fuzz.checks import CheckError, check_equal, check_redis_formats, check_replies
from chaos.sim.variants.eventual import DATABASE, EventualSimulation, Member, Node
from raftkv.commands.registry import Context
from raftkv.eventual import disk_format
from raftkv.eventual.store import Store
from raftkv.eventual.stripes import STRIPES
from raftkv.machine.batch import Group, commands_in
from raftkv.protocol.encoder import encode_many

_SETTLE_STEP_S: Final = 0.1
_SETTLE_STEPS_MAX: Final = 300


def _write(member: Member, step: Step, group: Group, rng: Random) -> None:
    keyspace = member.store.keyspace
    keyspace.now_ms = member.store.clock.now_ms
    context, proto = Context(keyspace, DATABASE, 0, rng, member.runner), 2 + step.position % 2
    if rng.random() < 0.5:
        replies = member.runner.run_encoded(context, group.data, group.commands, proto, 1 << 30).replies
    elif rng.random() < 0.5:
        replies = encode_many(member.runner.run(context, commands_in(group)), proto)
    else:
        replies = encode_many([member.runner.run_transaction(context, commands_in(group))], proto)
    member.runner.finish(DATABASE)
    check_replies(replies)


def _fault(world: EventualSimulation, rng: Random) -> None:
    name, other = rng.sample(world.names, 2)
    draw = rng.random()
    if draw < 0.04:
        world.crash(name, (0,))
    elif draw < 0.5:
        world.heal(name, other)
    else:
        for peer in world.names:
            if peer != name:
                world.sever(name, peer)


def _digests(store: Store) -> dict[int, bytes | None]:
    return {stripe: store.digest(stripe) for stripe in range(STRIPES) if store.seen[stripe]}


def _settle(world: EventualSimulation) -> None:
    """Heal all links, and wait until every member has received every operation."""
    world.settle(0)
    first, *others = world.members.values()
    for _ in range(_SETTLE_STEPS_MAX):
        world.step(_SETTLE_STEP_S)
        for member in world.members.values():
            while member.exchange.next_step_in_s(world.now) == 0:  # as a node does; `seen` runs ahead of a merge
                member.exchange.step(world.now)
        if all(member.store.seen == first.store.seen for member in others):
            return
    raise CheckError("members do not receive all operations")


def run(steps: Sequence[Step]) -> None:
    """Run the steps. Raise CheckError, or any exception of the code under test, on a failure."""
    Node.incarnations = 0
    world = EventualSimulation("fuzz")
    for step in steps:
        rng = Random(step.position)  # noqa: S311 -- seeded on purpose
        member = rng.choice(world.names)
        if step.fault:
            _fault(world, Random(-step.timestamp_ms))  # noqa: S311 -- seeded on purpose
        if (
            step.timestamp_ms - world.wall.ms > 100
        ):  # until then, members write without receiving each other's operations
            world.step((step.timestamp_ms - world.wall.ms) / 1000)
        for group in step.groups:
            _write(world.members[member], step, group, rng)
    _settle(world)
    first, *others = world.members.values()
    for other in others:
        check_equal("members do not converge", sorted(first.content().items()), sorted(other.content().items()))
        check_equal("members have different digests", _digests(first.store), _digests(other.store))
    check_equal("a stripe had to be repaired", 0, sum(member.exchange.counters.repaired for member in (first, *others)))
    restored = Store(b"\xff" * len(first.store.clock.replica), lambda: world.wall.ms)
    disk_format.load(restored, disk_format.dump(first.store))
    check_equal("snapshot round trip differs", _digests(first.store), _digests(restored))
    check_redis_formats(first.store.keyspace)

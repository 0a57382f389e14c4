"""Changes the users, scripts, functions and index definitions of a simulated sharded cluster."""

from __future__ import annotations

from collections.abc import Callable
from itertools import count
from random import Random
from typing import Any, Final

from chaos.sim.checkers.invariants import Violation
from chaos.sim.shards.agreement import CatalogAgreement
from chaos.sim.shards.group import ShardNode
from chaos.sim.shards.workloads import World
from raftkv.access.users import User
from raftkv.commands.registry import Argv
from raftkv.errors import RaftKVError
from raftkv.server.shards import Steps, Task

PAUSE_S: Final = 0.4
"""The longest pause between two changes. The next one does not wait for the reply."""
DATABASE: Final = 3
"""The database that gets indexes."""


class CatalogClient:
    """Sends changes to random nodes of any shard, and checks that every shard has a change when it is acknowledged."""

    def __init__(self, world: World, agreement: CatalogAgreement, nodes: Callable[[], list[ShardNode]]) -> None:
        self._world = world
        self._agreement = agreement
        self._nodes = nodes
        self._rng = Random(f"{world.label}/catalog")  # noqa: S311 -- seeded on purpose
        self._serials = count(1)
        self.acknowledged = 0

    def poll(self) -> None:
        """Keep sending changes until the clients stop."""
        world = self._world
        if world.draining:
            return
        world.scheduler.after(self._rng.uniform(0, PAUSE_S), self.poll)
        node = self._rng.choice(self._nodes())
        if not node.is_serving or node.machine.shards.number is None:
            return
        before = self._agreement.revisions.get(0, 0)
        listed = [shard.number for shard in world.ownership.directory.shards]

        def done(changed: Any, error: RaftKVError | None) -> None:
            if error is None and changed:
                self.acknowledged += 1
                self._check_published(listed, before)

        node.call(Task, node.later, self._change(node), done)

    def _check_published(self, shards: list[int], before: int) -> None:
        for number in shards:
            shard = self._world.ownership.directory.shard(number)
            if shard is not None and shard.state != "retired" and self._agreement.revisions.get(number, 0) <= before:
                raise Violation(
                    "catalog", f"a change after revision {before} is acknowledged, but shard {number} lacks it"
                )

    def _change(self, node: ShardNode) -> Steps[bool]:
        """Return the steps of a random change. Their result says whether it must have raised the revision."""
        rng, serial = self._rng, next(self._serials)
        name = b"n%d" % rng.randrange(3)
        library = b"#!lua name=%b\nredis.register_function('%b', function() return %d end)" % (name, name, serial)
        commands: list[Argv] = [
            *[[b"SCRIPT", b"LOAD", b"return %d" % serial]] * 3,
            [b"SCRIPT", b"FLUSH"],
            [b"FUNCTION", b"LOAD", b"REPLACE", library],
            [b"FUNCTION", b"FLUSH"],
            [b"JSON.INDEX", b"ADD", name, b"$.field%d" % rng.randrange(2)],
            [b"JSON.INDEX", b"DEL", name],
        ]
        if rng.random() < 0.3:
            return _toggle_user(node, name.decode(), serial)
        return _run(node, rng.choice(commands))


async def _run(node: ShardNode, argv: Argv) -> bool:
    return bool(await node.catalog.run(DATABASE, argv))


async def _toggle_user(node: ShardNode, name: str, serial: int) -> bool:
    seen = await node.catalog.read_users()
    users = dict(seen.users)
    if users.pop(name, None) is None:
        users[name] = User(enabled=True, secret=b"%d" % serial)
    if not await node.catalog.change_users(seen, "sim", users):
        return False
    await node.catalog.publish(users=True)
    return True

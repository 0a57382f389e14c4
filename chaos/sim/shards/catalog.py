"""Changes the users, scripts, functions and index definitions of a simulated cluster, and checks that its shards agree."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from itertools import count
from random import Random
from typing import TYPE_CHECKING, Any, Final

from chaos.sim.checkers.invariants import Violation
from chaos.sim.cluster.node import Node
from raftkv.access.users import User
from raftkv.commands.registry import Argv
from raftkv.errors import RaftKVError
from raftkv.machine.catalog import Content
from raftkv.machine.machine import StateMachine
from raftkv.server.shards import Steps, Task

if TYPE_CHECKING:
    from chaos.sim.shards.group import ShardNode
    from chaos.sim.shards.workloads import World

PAUSE_S: Final = 0.4
"""The longest pause between two changes. The next one does not wait for the reply."""
DATABASE: Final = 3
"""The database that gets indexes."""


class CatalogAgreement:
    """Checks after every step that a shard with a revision of the catalog holds what shard 0 held at that revision.

    Revisions never decrease, and a shard gets keys only once its revision has reached that of their source.
    """

    def __init__(self) -> None:
        self.revisions: dict[int, int] = {}
        """The revision of each shard, after the newest entry that any of its replicas has applied."""
        self._indexes: dict[int, int] = {}
        self._contents: dict[int, Content] = {}
        """Shard 0's, by revision."""
        self._seen: dict[str, int] = {}
        """The revision of each node when it was last compared."""
        self._moves: dict[int, tuple[int, int]] = {}
        """For each shard, its last move and its revision then. It prepares the next move with at least that one."""

    def observe(self, member: Node) -> None:
        machine = member.machine
        number = machine.shards.number
        if number is None:
            return
        revision = machine.catalog.revision
        if revision and self._seen.get(member.id) != revision:
            self._seen[member.id] = revision
            self._compare(member.id, machine)
        if machine.index > self._indexes.get(number, 0):
            if revision < self.revisions.get(number, 0):
                raise Violation(
                    "catalog", f"shard {number} returns from revision {self.revisions[number]} to {revision}"
                )
            self._indexes[number], self.revisions[number] = machine.index, revision
            self._check_move(number, machine)

    def _compare(self, node_id: str, machine: StateMachine) -> None:
        found = machine.catalog.content()
        if machine.shards.number == 0:
            self._contents.setdefault(found.revision, found)
        expected = self._contents.get(found.revision)
        if expected is None:
            raise Violation("catalog", f"{node_id} has revision {found.revision}, which shard 0 never had")
        # Scripts travel ahead of their revision, so a later SCRIPT FLUSH may have arrived already.
        is_flushed = machine.shards.number and machine.catalog.generation > expected.generation
        differing = _differences(found, expected)
        if not (is_flushed or expected.scripts.keys() <= found.scripts.keys()):
            differing.append("scripts")
        if differing:
            raise Violation("catalog", f"{node_id} has other {differing} than shard 0 had at revision {found.revision}")

    def _check_move(self, source: int, machine: StateMachine) -> None:
        move = machine.shards.outgoing
        last, needed = self._moves.get(source, (None, 1))
        if move is None or move.id == last:
            return
        self._moves[source] = move.id, self.revisions[source]
        if (held := self.revisions.get(move.target, 0)) < needed:
            raise Violation(
                "catalog", f"shard {move.target} gets keys at revision {held}, but their source had {needed}"
            )


def _differences(found: Content, expected: Content) -> list[str]:
    same = {
        "users": found.users == expected.users,
        "functions": dict(found.functions) == dict(expected.functions),
        "indexes": [*map(set, found.indexes)] == [*map(set, expected.indexes)],
    }
    return [name for name, is_same in same.items() if not is_same]


def stale_catalogs(machines: Mapping[str, StateMachine]) -> Iterator[str]:
    """Describe each node whose catalog is not exactly the newest. That of a retired shard may lag."""
    shards = {node_id: machine for node_id, machine in machines.items() if machine.shards.number is not None}
    home = max((item for item in shards.values() if not item.shards.number), key=lambda item: item.index, default=None)
    if home is None:
        return
    expected = home.catalog.content()
    in_use = {shard.number for shard in home.shards.directory.shards if shard.state != "retired"}
    for node_id, machine in shards.items():
        found = machine.catalog.content()
        if machine.shards.number in in_use and (
            (found.revision, found.scripts) != (expected.revision, expected.scripts) or _differences(found, expected)
        ):
            yield f"the catalog of {node_id} at revision {found.revision} is not shard 0's at {expected.revision}"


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
        """Keep sending changes until the faults end."""
        world = self._world
        if not world.storming:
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

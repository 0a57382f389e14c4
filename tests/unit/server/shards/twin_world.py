"""Runs transactions through the real coordinator on three shards in memory, and compares them with one machine."""

from raftkv.access.scripts import as_unrestricted
from raftkv.hooks.table import HookTable
from raftkv.machine.batch import PLAIN, TXN, Group, encode_group, header
from raftkv.machine.machine import StateMachine
from raftkv.protocol.decoder import ReplyParser
from raftkv.protocol.encoder import encode, encode_commands
from raftkv.server.shards import Transaction
from raftkv.server.shards.messages import ShardStatus
from raftkv.server.shards.tasks import Task
from raftkv.store.slots import key_slot
from raftkv.store.value_types.registry import value_type_of
from raftkv.versions import LATEST, V10
from tests.unit.server.shards.harness import World


def encoded(argv):
    return [word if isinstance(word, bytes) else str(word).encode() for word in argv]


def owner(world, key):
    return world[world[0].state.map.owner(key_slot(encoded([key])[0]))]


def direct(world, *argv):
    return owner(world, argv[1]).run(argv)[0]


def key_on(world, shard, prefix="key"):
    return next(key for number in range(999) if owner(world, key := f"{prefix}{number}") is world[shard])


def hear_without_version(world, shard, version=0):
    """Give the coordinator the status that a restarted hub passes on."""
    group = world[shard]
    world.node(0).view.learn_status(ShardStatus(shard, group.term, group.leader, group.members(), version))


def hear_of_replay(world, shard):
    """Give the coordinator the status of a node that replays the entries from before its upgrade."""
    hear_without_version(world, shard, V10)


def miss_upgrade(world, shard):
    """Leave the coordinator as just after the shard's version has risen."""
    forget_version(world, shard)
    hear_of_replay(world, shard)


def forget_version(world, shard):
    """Leave the coordinator as after its restart, when it can learn a shard's leader before its version."""
    hear_without_version(world, shard)
    del world.node(0).view._versions[shard]


def start(world, *commands, via=0, **fields):
    """Start a transaction, and return the list that will hold its reply."""
    outcome, control = [], world.node(via).control
    transaction = Transaction(0, [*map(encoded, commands)], is_multi=len(commands) > 1, script_limit_s=60, **fields)

    def done(reply, error):
        outcome.append(error or ReplyParser().feed(reply)[0])

    Task(control.replica.call_later, control.transactions.run(transaction), done)
    return outcome


def finish(world, outcomes):
    world.until(lambda: all(outcomes), within_s=120)
    return [reply for (reply,) in outcomes]


def run(world, *commands, **fields):
    return finish(world, [start(world, *commands, **fields)])[0]


def contents(*machines):
    return {
        (number, key): (
            [bytes(b"".join(part.chunks()) if hasattr(part, "chunks") else part) for part in parts],
            database.expire_at(key),
        )
        for machine in machines
        for number, database in enumerate(machine.keyspace.databases)
        for key, value in database.items()
        for parts in [value_type_of(value).digest_parts(value)]
    }


class TwinWorld(World):
    def __init__(self, size=1):
        super().__init__(shards=3, size=size)
        self.twin = StateMachine()
        self.wait(2)

    def on_twin(self, *commands):
        group = Group(TXN if len(commands) > 1 else PLAIN, 0, len(commands), encode_commands(map(encoded, commands)))
        entry = header(self[0].wall_ms(), LATEST) + encode_group(group)
        (result,) = self.twin.apply(self.twin.index + 1, entry)
        return ReplyParser().feed(encode(result if len(commands) > 1 else result[0], 2))[0]

    def load(self, *commands):
        """Run commands with one key directly."""
        for argv in commands:
            key = argv[2] if argv[0] == "XGROUP" else argv[-2] if argv[0] == "XREADGROUP" else argv[1]
            assert not isinstance(reply := owner(self, key).run(argv)[0], Exception), reply
            self.on_twin(argv)

    def define(self, *commands, shards=(0, 1, 2)):
        """Give the machines the same functions or hooks."""
        for argv in map(as_unrestricted, map(encoded, commands)):
            assert not isinstance(reply := self.on_twin(argv), Exception), reply
        for keyspace in (self[shard].machine.keyspace for shard in shards):
            keyspace.library.functions.update(self.twin.keyspace.library.functions)
            if (table := HookTable.find(self.twin.keyspace)) is not None:
                HookTable.attach(keyspace).set_hooks(table.hooks)

    def compare(self, *commands, **fields):
        """Return the reply, which must be that of the twin, as must all data afterwards."""
        reply, expected = run(self, *commands, **fields), self.on_twin(*commands)
        assert repr(reply) == repr(expected), (reply, expected)
        assert contents(*(group.machine for group in self.groups)) == contents(self.twin)
        return reply

    def assert_idle(self):
        self.wait(0.5)
        assert not any(
            group.machine.transactions.prepared or group.machine.transactions.staged.all for group in self.groups
        )

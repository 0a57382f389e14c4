"""Three state machines on which a plan runs directly, without two-phase commit."""

from raftkv.access.scripts import unwrap_script
from raftkv.commands.slots import data_command, slot_keys
from raftkv.errors import CommandError
from raftkv.machine.batch import TXN, Group, encode_group, header
from raftkv.machine.machine import StateMachine
from raftkv.machine.transactions import ALL_OR_NOTHING
from raftkv.protocol.encoder import encode, encode_commands
from raftkv.server.shards.transactions.plan import TransactionPlan
from raftkv.server.shards.transactions.replies import assemble
from raftkv.server.shards.transactions.request import Transaction
from raftkv.server.shards.transactions.values import read_values
from raftkv.store.database.savepoint import Savepoint
from raftkv.store.slots import SLOTS, key_slot
from raftkv.versions import LATEST
from tests.unit.machine.shard_machines import words

SHARDS = (0, 1, 2)


def by_thirds(slot):
    """The keys ``b``, ``c`` and ``a`` are on the shards 0, 1 and 2."""
    return slot * len(SHARDS) // SLOTS


def execute(machine, now_ms, database, commands):
    group = Group(TXN, database, len(commands), encode_commands(commands))
    return machine.apply(machine.index + 1, header(now_ms, LATEST) + encode_group(group))[0]


def keys_in(part):
    commands = [*map(unwrap_script, part.commands)]
    return {key for argv in commands for key in slot_keys(data_command(argv), argv)}


def writes(part):
    return any((command := data_command(argv)) is not None and command.write for argv in part.commands)


class PlannedCluster:
    def __init__(self, owner=by_thirds, now_ms=1000):
        self.owner, self.now_ms = owner, now_ms
        self.machines = [StateMachine(digest_interval=0) for _ in SHARDS]
        self.plan = None
        self.fetched_bytes = 0

    def on_all(self, *commands):
        for machine in self.machines:
            execute(machine, self.now_ms, 0, commands)

    def transact(self, transaction, delay_ms=0):
        """``delay_ms`` passes between the two rounds."""
        plan = self.plan = TransactionPlan(transaction, self.owner, SHARDS, 0, self.machines[0])
        values = {shard: read_values(self.machines[shard], query, self.now_ms) for shard, query in plan.queries.items()}
        self.fetched_bytes = sum(map(len, values.values()))
        self.now_ms += delay_ms
        if plan.queries:
            locked = plan.parts
            plan.complete(values, self.now_ms)
            assert plan.parts.keys() == locked.keys()
            for shard, part in plan.parts.items():
                assert keys_in(part) <= {*locked[shard].keys, *keys_in(locked[shard])}
                assert not writes(part) or locked[shard].writes or writes(locked[shard])
        replies, savepoints = {}, [Savepoint(machine.keyspace) for machine in self.machines]
        for shard, part in plan.parts.items():
            assert {self.owner(key_slot(key)) for key in keys_in(part)} <= {shard}
            commands = [*part.commands, [ALL_OR_NOTHING]] if part.all_or_nothing else part.commands
            results = execute(self.machines[shard], self.now_ms, part.database, commands) if commands else []
            if isinstance(results, CommandError):
                for savepoint in savepoints:
                    savepoint.roll_back()
                raise results
            replies[shard] = [encode(result, transaction.proto) for result in results]
        for savepoint in savepoints:
            savepoint.commit()
        return assemble(plan.layout(), replies)

    def run(self, *lines, delay_ms=0, **fields):
        """Run one command, or several as MULTI. Each is a line of text or a list of arguments."""
        commands = [words(line) if isinstance(line, str) else line for line in lines]
        return self.transact(Transaction(0, commands, is_multi=len(lines) > 1, **fields), delay_ms)

    def parts(self):
        """Return the commands of the last transaction by shard, as text."""
        return {
            shard: [b" ".join(argv).decode("latin-1") for argv in part.commands]
            for shard, part in self.plan.parts.items()
        }

"""Three state machines on which a plan runs directly, without two-phase commit."""

from unittest import mock

from raftkv.access.scripts import unwrap_script
from raftkv.commands.slots import data_command, slot_keys
from raftkv.commands.unlocked_reads import pack_reply
from raftkv.errors import CommandError
from raftkv.machine.batch import TXN, Group, encode_group, header
from raftkv.machine.machine import StateMachine
from raftkv.machine.shards.transaction_orders import HOOKS_RAN, Outcome, Prepare, Stage, TransactionId
from raftkv.machine.transactions import ALL_OR_NOTHING
from raftkv.protocol.encoder import encode, encode_commands
from raftkv.server.shards.transactions.exploration import Findings
from raftkv.server.shards.transactions.messages import Answer, Fetch
from raftkv.server.shards.transactions.plan import TransactionPlan
from raftkv.server.shards.transactions.replies import assemble
from raftkv.server.shards.transactions.request import Transaction
from raftkv.server.shards.transactions.streaming import Pieces, Readers, Stored
from raftkv.server.shards.transactions.values import read_values
from raftkv.store.database.savepoint import Savepoint
from raftkv.store.slots import SLOTS, key_slot
from raftkv.versions import LATEST
from tests.unit.machine.shard_machines import words

SHARDS = (0, 1, 2)
ID = TransactionId(b"test", 1, 0)


def by_thirds(slot):
    """The keys ``b``, ``c`` and ``a`` are on the shards 0, 1 and 2."""
    return slot * len(SHARDS) // SLOTS


def execute(machine, now_ms, database, commands):
    group = Group(TXN, database, len(commands), encode_commands(commands))
    with mock.patch("raftkv.machine.machine.commands_in", return_value=commands):  # they may be effects
        return machine.apply(machine.index + 1, header(now_ms, LATEST) + encode_group(group))[0]


def keys_in(part):
    commands = [*map(unwrap_script, part.commands)]
    return {key for argv in commands for key in slot_keys(data_command(argv), argv)}


def writes(part):
    return any((command := data_command(argv)) is not None and command.write for argv in part.commands)


class PlannedCluster:
    def __init__(self, owner=by_thirds, now_ms=1000, *, is_old=False):
        """``is_old`` stands for a cluster with a shard below cluster version 11."""
        self.owner, self.now_ms, self.is_old = owner, now_ms, is_old
        self.rounds = self.seed = 0
        self.machines = [StateMachine(digest_interval=0) for _ in SHARDS]
        self.plan = None
        self.fetched_bytes = 0

    def on_all(self, *commands):
        for machine in self.machines:
            execute(machine, self.now_ms, 0, commands)

    def transact(self, transaction, delay_ms=0, *, has_left_slots=False):
        """``delay_ms`` passes in each round that locks keys."""
        findings = None if self.is_old else Findings(has_left_slots)
        self.seed += 1
        while True:
            self.plan = TransactionPlan(transaction, self.owner, SHARDS, 0, self.machines[0], findings, self.seed)
            if self.prepare(self.plan, findings, delay_ms):
                return self.commit(self.plan, transaction)

    def prepare(self, plan, findings, delay_ms):
        """Run the rounds before the final one. Return False if that takes another attempt."""
        locked, writers = {}, set()
        self.rounds = self.fetched_bytes = 0
        for machine in self.machines:
            machine.transactions.staged.drop(ID)
        while not plan.is_final:
            self.rounds += 1
            assert self.rounds < 200
            for shard, part in plan.parts.items():
                locked.setdefault(shard, set()).update(part.keys, keys_in(part))
                writers |= {shard} if part.writes or writes(part) else set()
            try:
                answers = {shard: self.answer(plan, shard, part, delay_ms) for shard, part in plan.parts.items()}
            except CommandError as error:
                if not plan.at_ms or not findings.note_refusal(error):
                    raise
                return False
            self.fetched_bytes += sum(len(answer.values) for answer in answers.values())
            self.now_ms = max([self.now_ms, *(answer.outcome.time_ms for answer in answers.values())])
            plan.complete(answers)
            if plan.must_restart:
                return False
            self.carry_values(plan)
        if self.rounds:
            assert plan.parts.keys() == locked.keys()
            for shard, part in plan.parts.items():
                assert keys_in(part) <= locked[shard]
                assert not writes(part) or shard in writers
        return True

    def pieces_of(self, source):
        if isinstance(source, Pieces):
            return source
        database, key = source.key_ref
        readers = Readers(self.machines[self.owner(key_slot(key))])
        batches = [*readers._begin(Fetch(ID, database, key, source.is_copy, 0))]
        return Pieces(batches[0].type_number, [piece for batch in batches for piece in batch.pieces])

    def carry_values(self, plan):
        for key_ref in plan.to_fetch:
            plan.add_fetched(key_ref, self.pieces_of(Stored(key_ref)))
        for shard, name, size, source in plan.shipments:
            type_number, pieces = self.pieces_of(source)
            self.machines[shard].transactions.staged.add(Stage(ID, name, type_number, size, 0, pieces))

    def answer(self, plan, shard, part, delay_ms):
        machine, replies, values = self.machines[shard], None, b""
        time_ms = self.now_ms + delay_ms if part.keys or not plan.at_ms else plan.at_ms
        if plan.at_ms and part.commands:
            savepoint = Savepoint(machine.keyspace)
            results = self.execute_part(shard, part, time_ms)
            savepoint.roll_back()
            if isinstance(results, CommandError):
                raise results
            replies = [*map(pack_reply, results)]
        if shard in plan.queries:
            values = read_values(machine, plan.queries[shard], plan.at_ms or self.now_ms)
        return Answer(Outcome("prepared", replies, time_ms), values)

    def execute_part(self, shard, part, time_ms):
        assert {self.owner(key_slot(key)) for key in keys_in(part)} <= {shard}
        if not part.commands:
            return []
        effects = self.machines[shard].transactions._commands_of(Prepare(ID, 0, part, 2, 0, 0))
        commands = [*effects, [ALL_OR_NOTHING]] if part.all_or_nothing else effects
        results = execute(self.machines[shard], time_ms, part.database, commands)
        if part.commands[-1][0] == HOOKS_RAN and isinstance(results, list):
            results[-1] = [effect.changed for effect in effects]
        return results

    def commit(self, plan, transaction):
        replies, savepoints = {}, [Savepoint(machine.keyspace) for machine in self.machines]
        for shard, part in plan.parts.items():
            results = self.execute_part(shard, part, plan.at_ms or self.now_ms)
            if isinstance(results, CommandError):
                for savepoint in savepoints:
                    savepoint.roll_back()
                raise results
            replies[shard] = [encode(result, transaction.proto) for result in results]
        for savepoint in savepoints:
            savepoint.commit()
        return assemble(plan.layout(), replies)

    def run(self, *lines, delay_ms=0, has_left_slots=False, **fields):
        """Run one command, or several as MULTI. Each is a line of text or a list of arguments."""
        commands = [words(line) if isinstance(line, str) else line for line in lines]
        return self.transact(
            Transaction(0, commands, is_multi=len(lines) > 1, **fields), delay_ms, has_left_slots=has_left_slots
        )

    def parts(self):
        """Return the commands of the last transaction by shard, as text."""
        return {
            shard: [b" ".join(argv).decode("latin-1") for argv in part.commands]
            for shard, part in self.plan.parts.items()
        }

"""Random transactions give the same replies and the same data on three shards as on one unsharded machine."""

from collections import Counter
from random import Random

import pytest

from chaos.fuzz import fixtures
from chaos.fuzz.arguments import START_MS
from chaos.fuzz.calls import Generator, data_commands
from chaos.fuzz.contents import differences, live_contents
from raftkv.commands.slots import data_command
from raftkv.errors import CommandError
from raftkv.machine.machine import StateMachine
from raftkv.protocol.encoder import encode
from raftkv.server.shards.transactions.request import Transaction
from raftkv.store.slots import key_slot
from tests.repetition import scaled, soak_after
from tests.unit.server.shards.planned_cluster import SHARDS, PlannedCluster, execute

pytestmark = pytest.mark.extended

DATA = [*(argv for commands in fixtures.SMALL for argv in commands), *fixtures.PROBABILISTIC]
DATA = [argv for argv in DATA if argv[0] != b"TOPK.ADD"]
DATA += [line.split() for line in (b"TS.ADD {t}series 5 1", b"RPUSH {t}list x y", b"SADD {t}set b c")]
DATA += [line.split() for line in (b"XADD {t}stream * f v", b"XGROUP CREATE {t}stream g 0")]
RANDOM = {"SPOP", "SRANDMEMBER", "HRANDFIELD", "ZRANDMEMBER", "VRANDMEMBER", "TOPK.ADD", "TOPK.INCRBY"}
NOT_COMPARABLE = {*RANDOM, "OBJECT", "MEMORY", "XINFO", "TDIGEST.INFO"}
"""The others describe how a value is stored, or what DUMP leaves out."""
INEXACT_DUMPS = {"stream", "TDIS-TYPE"}
REFUSED = {"TS.CREATERULE", "TS.DELETERULE", "HISTORY.AT", "HISTORY.REVERT"}
WITH_KEYS = [
    command
    for command in data_commands()
    if (command.keys[0] or command.key_finder)
    and command.group not in {"scripting", "history"}
    and "internal" not in command.flags  # no client can send it, and the proxy sends it for one slot
    and (command.parent or command.name) not in NOT_COMPARABLE | REFUSED
]
MULTI_KEY = [
    command
    for command in WITH_KEYS
    if (command.key_finder or command.keys[0] != command.keys[1]) and command.name != "SORT_RO"
]
REFUSED_BESIDE_INDEXES = {b"BLMPOP", b"BZMPOP"}
"""A script may call these only in a database without search indexes, which that of a coordinator is."""
INDEX = b"FT.CREATE idx SCHEMA a NUMERIC".split()
CALL_ALL = b"""
local replies, at = {}, 1
while at <= #ARGV do
    local last = at + ARGV[at]
    replies[#replies + 1] = redis.pcall(unpack(ARGV, at + 1, last)) or false
    at = last + 1
end
return replies
"""
REFUSALS = ("needs more than the values of its keys", "cannot name a stream twice", "only its declared keys")


class Comparison:
    def __init__(self, seed):
        self.rng = Random(seed)
        self.generator = Generator(self.rng, extended=False)
        self.cluster = PlannedCluster(lambda slot: hash((slot, seed)) % len(SHARDS), START_MS)
        self.single = StateMachine(digest_interval=0)
        self.cluster.on_all(INDEX)
        execute(self.single, START_MS, 0, [INDEX])
        self.slots = set()
        self.spanning = Counter()

    def fill(self):
        for argv in DATA:
            self.check([argv])

    def call(self, command=None):
        command = command or self.rng.choice(self.rng.choice((WITH_KEYS, MULTI_KEY)))
        while True:
            argv = self.generator.call(command)
            if data_command(argv) is command and len(b"".join(argv)) < 5000:
                return argv

    def script(self):
        calls = [self.call() for _ in range(self.rng.randint(1, 4))]
        calls = [argv for argv in calls if argv[0].upper() not in REFUSED_BESIDE_INDEXES]
        keys = [key for argv in calls for key in data_command(argv).keys_of(argv)] + [b"list", b"set"]
        arguments = [word for argv in calls for word in (b"%d" % len(argv), *argv)]
        return [b"EVAL", CALL_ALL, b"%d" % len(keys), *keys, *arguments]

    def any_command(self):
        draw = self.rng.random()
        if draw < 0.04:
            return [b"SELECT", self.rng.choice((b"0", b"0", b"1", b"99", b"x"))]
        return self.script() if draw < 0.15 else self.call()

    def check(self, commands, *, is_multi=False):
        proto, delay_ms = self.rng.choice((2, 3)), self.rng.choice((0, 0, 0, 1, 20))
        try:
            reply = self.cluster.transact(Transaction(0, commands, proto, is_multi), delay_ms)
        except CommandError as error:
            if error.code == "EXECABORT":
                assert execute(self.single, self.cluster.now_ms, 0, commands).code == "EXECABORT", commands
            elif not any(text in str(error) for text in REFUSALS):
                raise
            return
        expected = execute(self.single, self.cluster.now_ms, 0, commands)
        assert reply == encode(expected if is_multi else expected[0], proto), commands
        used = {key_slot(word) for argv in commands for word in argv}
        self.slots |= used
        self.check_data(used, commands)
        if len(self.cluster.plan.parts) > 1 and not reply.startswith(b"-"):
            self.spanning[commands[0][0].upper().decode()] += 1

    def check_data(self, slots, commands=()):
        now_ms, sharded = self.cluster.now_ms, {}
        for machine in self.cluster.machines:
            sharded |= live_contents(machine.keyspace, now_ms, slots)
        expected = live_contents(self.single.keyspace, now_ms, slots)
        for database, key in differences(sharded, expected):
            assert (database, key) in expected, (key, commands)
            assert expected[database, key].type_name in INEXACT_DUMPS, (key, commands)
            shard = self.cluster.machines[self.cluster.owner(key_slot(key))]
            assert self.dump_and_restore(shard, database, key) == self.dump_and_restore(self.single, database, key)

    def dump_and_restore(self, machine, database, key):
        now_ms = self.cluster.now_ms
        payload, at_ms = execute(machine, now_ms, database, [[b"DUMP", key], [b"PEXPIRETIME", key]])
        execute(machine, now_ms, database, [[b"RESTORE", key, b"%d" % max(at_ms, 0), payload, b"REPLACE", b"ABSTTL"]])
        return live_contents(machine.keyspace, now_ms, [key_slot(key)])[database, key]


@pytest.mark.parametrize("command", MULTI_KEY, ids=lambda command: command.name)
def test_every_command_with_several_keys_works_across_shards(command):
    succeeded = 0
    for seed in range(200):
        comparison = Comparison(seed)
        comparison.fill()
        comparison.spanning.clear()
        for _ in range(30):
            comparison.check([comparison.call(command)])
        succeeded += comparison.spanning[command.name]
        if succeeded >= 3:
            return
    pytest.fail("too few calls with keys on several shards have succeeded")


@pytest.mark.parametrize("seed", soak_after(3, range(scaled(100))))
def test_random_transactions(seed):
    comparison = Comparison(seed)
    for _ in range(4):
        comparison.fill()
        for _ in range(40):
            commands = [comparison.any_command() for _ in range(comparison.rng.choice((1, 2, 3, 6)))]
            comparison.check(commands, is_multi=len(commands) > 1 or commands[0][0] == b"SELECT")
    comparison.check_data(comparison.slots)
    assert comparison.spanning.total() > 40

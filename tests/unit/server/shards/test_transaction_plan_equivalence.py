"""Random transactions give the same replies and the same data on three shards as on one unsharded machine."""

from collections import Counter
from random import Random

import pytest

from chaos.fuzz import fixtures
from chaos.fuzz.arguments import START_MS
from chaos.fuzz.calls import Generator, data_commands
from chaos.fuzz.contents import differences, live_contents
from raftkv.access.scripts import as_unrestricted
from raftkv.commands.slots import data_command
from raftkv.errors import CommandError
from raftkv.machine.machine import StateMachine
from raftkv.protocol.encoder import encode
from raftkv.server.shards.transactions import exploration, values
from raftkv.server.shards.transactions.request import Transaction
from raftkv.store.slots import key_slot
from tests.repetition import scaled, soak_after
from tests.unit.server.shards.planned_cluster import SHARDS, PlannedCluster, execute, keys_in

pytestmark = pytest.mark.extended

DATA = [*(argv for commands in fixtures.SMALL for argv in commands), *fixtures.PROBABILISTIC]
DATA = [argv for argv in DATA if argv[0] != b"TOPK.ADD"]
DATA += [line.split() for line in (b"TS.ADD {t}series 5 1", b"RPUSH {t}list x y", b"SADD {t}set b c")]
DATA += [line.split() for line in (b"XADD {t}stream * f v", b"XGROUP CREATE {t}stream g 0")]
RANDOM = {"SPOP", "SRANDMEMBER", "HRANDFIELD", "ZRANDMEMBER", "VRANDMEMBER", "TOPK.ADD", "TOPK.INCRBY"}
NOT_COMPARABLE = {
    *RANDOM,
    "OBJECT",
    "MEMORY",
}
"""The others describe how a value is stored."""
REFUSED = {"FT.DEL", "TS.CREATERULE", "TS.DELETERULE", "HISTORY.AT", "HISTORY.REVERT"}
WITH_KEYS = [
    command
    for command in data_commands()
    if (command.keys[0] or command.key_finder)
    and command.group not in {"scripting", "history"}
    and "internal" not in command.flags  # no client can send it, and the proxy sends it for one slot
    and (command.parent or command.name) not in NOT_COMPARABLE | REFUSED
]
MULTI_KEY = [command for command in WITH_KEYS if (command.key_finder or command.keys[0] != command.keys[1])]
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
FOLLOW = b"""
local key, seen = ARGV[1], {}
for step = 2, #ARGV do
    local found = redis.pcall(ARGV[step], key)
    seen[step - 1], key = found, type(found) == 'string' and found or key .. step
    redis.pcall('RPUSH', key, ARGV[1], 'list')
    redis.pcall('LMOVE', 'list', key, 'LEFT', 'RIGHT')
end
return seen
"""
"""Each key depends on the reply for the one before."""
LIBRARY = b"""#!lua name=hooks
redis.register_function('audit', function(keys, args)
    if keys[1]:sub(1, 1) ~= '#' then
        redis.call('SET', '#' .. keys[1], redis.call('RPUSH', '#log', table.concat(args, ' '):sub(1, 99)))
    end
end)
redis.register_function('sometimes', function(keys, args)
    if redis.call('LLEN', '#log') % 50 == 7 and #args % 2 == 1 then return redis.error_reply('not now') end
end)
"""
HOOKS = [
    [b"FUNCTION", b"LOAD", LIBRARY],
    as_unrestricted(b"HOOK.ADD audit * AFTER audit".split()),
    as_unrestricted(b"HOOK.ADD sometimes *s* BEFORE sometimes".split()),
]


class Comparison:
    def __init__(self, seed, *, has_hooks=False):
        self.rng = Random(seed)
        self.generator = Generator(self.rng, extended=False)
        self.cluster = PlannedCluster(lambda slot: hash((slot, seed)) % len(SHARDS), START_MS)
        self.single = StateMachine(digest_interval=0)
        for argv in [INDEX, *HOOKS * has_hooks]:
            self.cluster.on_all(argv)
            assert not isinstance(execute(self.single, START_MS, 0, [argv])[0], CommandError)
        self.slots, self.has_hooks = set(), has_hooks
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
        if self.rng.random() < 0.1:
            calls.insert(self.rng.randint(0, len(calls)), self.rng.choice(([b"KEYS", b"*s*"], [b"KEYS", b"*"])))
        if self.rng.random() < 0.2:
            steps = self.rng.choices((b"LPOP", b"RPOP", b"GET", b"TYPE", b"LLEN"), k=5)
            return [b"EVAL", FOLLOW, b"0", self.rng.choice((b"list", b"{t}list", b"string")), *steps]
        keys = [key for argv in calls for key in data_command(argv).keys_of(argv)] + [b"list", b"set"]
        keys = self.rng.sample(keys, self.rng.choice((0, 1, len(keys))))
        arguments = [word for argv in calls for word in (b"%d" % len(argv), *argv)]
        return [b"EVAL", CALL_ALL, b"%d" % len(keys), *keys, *arguments]

    def any_command(self):
        draw = self.rng.random()
        if draw < 0.04:
            return [b"SELECT", self.rng.choice((b"0", b"0", b"1", b"99", b"x"))]
        return self.script() if draw < 0.3 else self.call()

    def check(self, commands, *, is_multi=False):
        proto, delay_ms = self.rng.choice((2, 3)), self.rng.choice((0, 0, 0, 1, 20))
        try:
            leaves_slots = self.has_hooks or any(argv[0] == b"EVAL" for argv in commands)
            reply = self.cluster.transact(
                Transaction(0, commands, proto, is_multi), delay_ms, has_left_slots=leaves_slots
            )
        except CommandError as error:
            if error.code != "EXECABORT":
                raise
            assert execute(self.single, self.cluster.now_ms, 0, commands).code == "EXECABORT", commands
            return
        expected = execute(self.single, self.cluster.now_ms, 0, commands)
        assert reply == encode(expected if is_multi else expected[0], proto), commands
        used = {key_slot(word) for argv in commands for word in argv}
        used |= {key_slot(key) for part in self.cluster.plan.parts.values() for key in keys_in(part)}
        self.slots |= used
        self.check_data(used, commands)
        if len(self.cluster.plan.parts) > 1 and not reply.startswith(b"-"):
            self.spanning[commands[0][0].upper().decode()] += 1

    def check_data(self, slots, commands=()):
        now_ms, sharded = self.cluster.now_ms, {}
        for machine in self.cluster.machines:
            sharded |= live_contents(machine.keyspace, now_ms, slots)
        expected = live_contents(self.single.keyspace, now_ms, slots)
        assert not [*differences(sharded, expected)], commands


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


@pytest.fixture(params=["copied", "some large", "never copied"])
def sizes(request, monkeypatch):
    """Makes the test's values count as large, so that their shards run the commands of scripts."""
    if request.param == "some large":
        monkeypatch.setattr(values, "SMALL_ELEMENTS_MAX", 2)
    elif request.param == "never copied":
        monkeypatch.setattr(values, "SMALL_BYTES_MAX", -1)
        monkeypatch.setattr(exploration, "WAITS_MAX", 1000)


@pytest.mark.parametrize("seed", soak_after(3, range(scaled(100))))
@pytest.mark.usefixtures("sizes")
def test_random_transactions(seed):
    comparison = Comparison(seed, has_hooks=seed % 3 == 2)
    for _ in range(4):
        comparison.fill()
        for _ in range(40):
            commands = [comparison.any_command() for _ in range(comparison.rng.choice((1, 2, 3, 6)))]
            comparison.check(commands, is_multi=len(commands) > 1 or commands[0][0] == b"SELECT")
    comparison.check_data(comparison.slots)
    assert comparison.spanning.total() > 40


@pytest.mark.usefixtures("sizes")
def test_a_script_catches_the_refusal_of_an_unsupported_option():
    comparison = Comparison(0)
    comparison.fill()
    comparison.check([[b"EVAL", CALL_ALL, *b"0 3 TS.INFO {t}series DEBUG 3 RPUSH list a".split()]])

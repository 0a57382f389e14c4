"""Commands read from the disk tier only the values that they need, and walks over many values leave them cold.

``raftkv fuzz --mode tiered`` checks that the results are those of a node without tiering.
"""

from __future__ import annotations

from random import Random

import pytest

from chaos.fuzz.calls import data_commands
from chaos.fuzz.spilling import EagerTier
from raftkv.commands.registry import lookup
from raftkv.commands.traits import never
from raftkv.errors import CommandError
from raftkv.fast import ColdValue, MemoryAccounting
from raftkv.machine import batch, blocked_clients, memory
from raftkv.machine.changes import ChangeCollector, Interest, InterestIndex
from raftkv.machine.events import KeyspaceNotifier
from raftkv.machine.machine import StateMachine
from raftkv.protocol.encoder import encode_commands
from raftkv.store.cold import BATCH_BYTES
from raftkv.versions import LATEST
from tests.unit.work_budgets import metered

VALUES = [
    "SET k:string text",
    "RPUSH k:list a b",
    "HSET k:hash f v",
    "SADD k:set a",
    "ZADD k:zset 1 a",
    "XADD k:stream 1-1 f v",
    'JSON.SET k:json $ {"n":1}',
]
KEYS = [line.split()[1] for line in VALUES]
IGNORING = """
    DEL @; UNLINK @; MDEL @; DELETE @; EXISTS @; TOUCH @; TYPE @; TTL @; PTTL @; EXPIRETIME @; PEXPIRETIME @; PERSIST @;
    EXPIRE @ 9; EXPIRE @ 9 LT; EXPIRE @ -1; PEXPIRE @ 9; EXPIREAT @ 9; PEXPIREAT @ 9000; SET @ v; SET @ v NX; SET @ v XX;
    SET @ v KEEPTTL; SET @ v EXAT 9; SETNX @ v; SETEX @ 9 v; PSETEX @ 9 v; MSET @ v; MSETNX @ v; OBJECT REFCOUNT @;
    OBJECT IDLETIME @; OBJECT FREQ @; TS.CREATE @; MSETEX 1 @ v XX KEEPTTL; MSETEX 1 @ v EX 9;
    HISTORY.LIST @; HISTORY.AT INDEX 1 DUMP @; FT.DEL i @
"""
KEYLESS = "SCAN 0 COUNT 99 TYPE hash; KEYS *; KEYS @; RANDOMKEY; DBSIZE; SWAPDB 0 1; FLUSHDB; FLUSHALL"
CALLS = [call.strip() for call in f"{IGNORING};{KEYLESS}".split(";")]


def words(line):
    return line.encode().split()


class Node:
    """A state machine whose values are all spilled before each entry and read, unless ``tiered`` is false."""

    def __init__(self, *lines, tiered=True):
        self.machine, self.tier, self.now_ms = StateMachine(), EagerTier(), 1000
        self.tiered = tiered
        self.run(*lines)

    @property
    def db(self):
        return self.machine.keyspace.databases[0]

    def spill(self):
        if self.tiered:
            self.tier.spill(self.machine.keyspace)

    def apply(self, group):
        self.spill()
        entry = batch.header(self.now_ms, LATEST) + batch.encode_group(group)
        return self.machine.apply(self.machine.index + 1, entry)[0]

    def run(self, *lines):
        commands = [words(line) if isinstance(line, str) else line for line in lines]
        return self.apply(batch.Group(batch.PLAIN, 0, len(commands), encode_commands(commands)))

    def read(self, line):
        self.spill()
        return self.machine.read(0, [words(line)], self.now_ms, Random(1))[0]

    def hot_keys(self):
        return [key for key in self.db.keys() if type(self.db.stored(key)) is not ColdValue]  # noqa: SIM118 -- no dict

    def count_batches(self):
        """Return a list that receives the sizes of the records of each read from now on."""
        batches, read = [], self.tier.engine.read

        def counting(ids):
            records = read(ids)
            batches.append([*map(len, records)])
            return records

        self.tier.engine.read = counting
        return batches


# ------------------------------------------------------------------ commands that need no value
def in_python(node, argv):
    node.run(argv)


def on_the_fast_path(node, argv):
    node.spill()
    node.db.run(encode_commands([argv]), 0, 1, 2, writes=True)


def in_a_script(node, argv):
    node.run([b"EVAL", b"return redis.pcall(unpack(ARGV))", b"0", *argv])


def with_notifications(node, argv):
    node.machine.observe(KeyspaceNotifier(lambda: node.machine.keyspace, lambda *_: None), wanted=True)
    node.run(argv)


def in_a_script_under_a_ceiling(node, argv):
    node.apply(memory.ceiling_group(0, 0, memory.NONE))
    in_a_script(node, argv)


@pytest.mark.extended
@pytest.mark.parametrize(
    "run",
    [in_python, on_the_fast_path, in_a_script, with_notifications, in_a_script_under_a_ceiling],
)
def test_commands_that_ignore_values_read_nothing(run):
    node = Node("JSON.INDEX ADD k $.n")
    node.db.ledger = MemoryAccounting(1)
    for call in CALLS:
        for key in KEYS if "@" in call else KEYS[:1]:
            node.apply(memory.ceiling_group(0, None))
            node.run(" ".join(["DEL", *KEYS]), *VALUES, [b"SET", b"", b"empty name"], f"EXPIRE {key} 99")
            argv = words(call.replace("@", key))
            assert lookup(argv).values_read(argv) == []
            run(node, argv)
            assert node.tier.keys_read() == set(), argv


def test_every_command_that_ignores_values_is_tested():
    declared = {command.full_name for command in data_commands() if command.ignores_values is not never}
    assert declared == {lookup(words(call)).full_name for call in IGNORING.split(";")} | {"MEMORY USAGE"}


def test_memory_usage_reads_a_cold_value_only_in_the_log():
    lines = [*VALUES, [b"SET", b"long", bytes(5000)]]
    node, resident = Node(*lines), Node(*lines, tiered=False)
    assert node.read("MEMORY USAGE long") == resident.read("MEMORY USAGE long") > 5000
    assert all(node.read(f"MEMORY USAGE {key}") > 0 for key in KEYS)
    assert node.tier.store.reads == 0
    calls = [f"MEMORY USAGE {key}" for key in KEYS]
    assert node.run(*calls) == resident.run(*calls)


def test_set_with_get_reads_the_old_value():
    argv = words("SET k v get")
    assert lookup(argv).values_read(argv) == [b"k"]
    assert Node("SET k old").run(argv) == [b"old"]


def test_expiry_and_watch_read_nothing():
    node = Node("JSON.INDEX ADD k $.n", *VALUES, *(f"PEXPIRE {key} 5" for key in KEYS))
    node.machine.observe(KeyspaceNotifier(lambda: node.machine.keyspace, lambda *_: None), wanted=True)
    node.apply(batch.Group(batch.WATCH, 0, 1, encode_commands([words(" ".join(KEYS))])))
    node.now_ms += 5
    assert node.run("DBSIZE", "JSON.FIND k @.n==1 COUNT") == [0, 0]
    assert node.tier.store.reads == 0


def test_a_client_that_waits_for_another_type_causes_no_read():
    node = Node()
    node.apply(blocked_clients.block_group(b"n1/a", 1, 1, 0, 0, words("BLPOP k 0")))
    node.run("HSET k f v")
    assert node.run("EXPIRE k 9") == [1]
    assert node.machine.blocked.by_origin
    assert node.tier.store.reads == 0


@pytest.mark.parametrize("call", ["XREADGROUP GROUP g c STREAMS k:stream >", "COPY k:json k:hash REPLACE"])
def test_growth_is_counted_as_without_tiering(call):
    totals = set()
    for tiered in (False, True):
        node = Node(*VALUES, "XGROUP CREATE k:stream g 0", tiered=tiered)
        node.apply(memory.ceiling_group(0, 1 << 20, memory.NONE))
        node.run(call)
        totals.add(node.machine.runner.growth.grown)
    assert len(totals) == 1
    assert totals != {0}


def test_a_change_stream_reads_only_the_strings_that_it_delivers():
    node, interests = Node(*VALUES), InterestIndex()
    interests.add("subscriber", [Interest(0, b"k:", is_prefix=True)])
    collector = ChangeCollector(node.machine, interests)
    node.machine.observe(collector, wanted=True)
    node.run("EXPIRE k:string 9", "EXPIRE k:hash 9")
    (changes,) = collector.take().values()
    assert [(change.kind, change.value) for change in changes] == [(b"string", b"text"), (b"hash", None)]
    assert node.tier.keys_read() == {b"k:string"}


def test_mget_on_the_fast_path_returns_a_cold_string():
    node = Node(*VALUES)
    node.spill()
    raw = encode_commands([words("MGET k:string k:hash none")])
    context = node.machine.read_context(node.now_ms, Random(1))
    replies = node.machine.runner.run_encoded(context, raw, 1, 2, 1000, writes=False).replies
    assert replies == b"*3\r\n$4\r\ntext\r\n$-1\r\n$-1\r\n"


def test_a_cold_key_is_as_idle_as_the_idlest_hot_key_and_has_no_frequency():
    node = Node("SET cold v")
    node.spill()
    node.tiered, node.db.ledger = False, MemoryAccounting(1)
    node.run("SET old v")
    node.db.ledger.now_ms = 7000
    node.run("SET new v")
    assert [node.read(f"OBJECT IDLETIME {key}") for key in ("cold", "old", "new")] == [7, 7, 0]
    node.db.ledger.by_frequency = True
    assert [node.read(f"OBJECT FREQ {key}") for key in ("cold", "new")] == [0, 5]


# ------------------------------------------------------------------ walks over many values
DOCUMENTS = [f'JSON.SET doc:{number:03} $ {{"n":{number % 7},"m":{number}}}' for number in range(300)]


def test_an_index_build_reads_only_the_documents_under_its_prefix():
    node = Node(*DOCUMENTS, "SET doc:string v", "HSET doc:hash f v", 'JSON.SET other $ {"n":1}')
    batches = node.count_batches()
    assert node.run("JSON.INDEX ADD doc $.n", "JSON.INDEX LIST")[0] == 1  # the second command finishes the build
    assert node.tier.keys_read() == {words(line)[1] for line in DOCUMENTS}
    assert (len(batches), node.hot_keys()) == (1, [])
    assert node.read("JSON.FIND doc @.n==3 COUNT") == 43


@pytest.mark.parametrize("query", ["@.m>=0", "@.n>0 RETURN $.m", "@.n==3 AFTER doc:100", "@.n<6&&@.m>5 EXPLAIN"])
def test_a_query_reads_in_batches_and_is_charged_as_without_tiering(query):
    results = []
    for tiered in (False, True):
        node = Node("JSON.INDEX ADD doc $.n", *DOCUMENTS, "PEXPIRE doc:150 5", tiered=tiered)
        node.now_ms += 5
        batches = node.count_batches()
        with metered() as budgets:
            reply = node.read(f"JSON.FIND doc {query}")
        results.append((reply, [budget.spent for budget in budgets]))
    assert not isinstance(reply, CommandError)
    assert results[0] == results[1]
    assert 0 < len(batches) <= 8
    assert node.hot_keys() == []


def test_a_query_with_a_limit_reads_little():
    node = Node("JSON.INDEX ADD doc $.n", *DOCUMENTS)
    assert node.read("JSON.FIND doc @.m>=0 LIMIT 1 NOCONTENT") == [b"doc:000"]
    assert len(node.tier.keys_read()) <= 4


def test_sort_reads_each_value_once_in_batches():
    lines = [f"SET weight:{number} {number * 37 % 101}" for number in range(100)]
    lines += [f"HSET user:{number} name n{number}" for number in range(99)]
    lines += ["RPUSH user:99 wrong-type", " ".join(["RPUSH ids", *map(str, [*range(101)] * 3)])]
    call = "SORT_RO ids BY weight:* GET user:*->name GET #"
    node = Node(*lines)
    batches = node.count_batches()
    assert node.read(call) == Node(*lines, tiered=False).read(call)
    assert sum(map(len, batches)) == 1 + 100 + 99
    assert len(batches) <= 13
    assert node.hot_keys() == [b"ids"]


def test_a_finished_walk_keeps_no_stub_alive():
    node = Node("RPUSH ids 0 1 2 3 4 5", "MSET v:0 0 v:1 1 v:2 2 v:3 3 v:4 4 v:5 5", "SET other v")
    node.run("SORT_RO ids BY v:1* LIMIT 0 4 GET v:*", "FLUSHALL")
    assert node.tier.store.count == 0


def test_a_batch_of_large_values_is_bounded():
    size = BATCH_BYTES // 2
    node = Node("RPUSH ids 0 1 2 3 4 5", *([b"SET", b"v:%d" % number, bytes(size)] for number in range(6)))
    batches = node.count_batches()
    assert node.read("SORT_RO ids GET v:*") == [bytes(size)] * 6
    assert batches[1:] == [[size, size]] * 3

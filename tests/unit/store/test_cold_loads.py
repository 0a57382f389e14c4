"""A request that visits many cold values holds only a few at a time, and loses no change to them."""

from __future__ import annotations

import pytest

from chaos.fuzz.indexes import advance_builds
from chaos.tier import MemoryEngine
from raftkv.commands import held_values
from raftkv.errors import CommandError
from raftkv.machine.batch import TXN
from raftkv.machine.memory import ceiling_group, full_group, jobs_group
from raftkv.store.cold import ColdStore, is_cold
from raftkv.store.database.loads import LOADS_PER_KEY_MAX
from raftkv.store.index_builds import all_indexes, limit_builds
from raftkv.store.jobs import JobLimits
from raftkv.versions import LATEST, V10
from tests.unit.history.command_node import error_of
from tests.unit.hooks.hook_node import Node

KEYS = [b"k%d" % number for number in range(60)]
VALUE = b"x" * 1000
HASHES = [["HSET", key, "f", VALUE] for key in KEYS]
DOCUMENTS = [["JSON.SET", key, "$", b'{"f":"%b%b"}' % (key, VALUE)] for key in KEYS]
SETS = [["SADD", key, VALUE] for key in KEYS]


def spilled(*commands, **bodies):
    node, store = Node(*commands, **bodies), ColdStore(MemoryEngine())
    assert node.machine.keyspace.databases[0].spill(store, KEYS) == len(KEYS)
    node.machine.keyspace.loads.allowance = 5000
    return node, store


def hot_keys(node):
    database = node.machine.keyspace.databases[0]
    return sum(not is_cold(database.stored(key)) for key in database.keys())  # noqa: SIM118 -- not a dict


def for_each_key(call):
    return f"for i = 0, {len(KEYS) - 1} do redis.call({call}) end"


@pytest.mark.parametrize(
    "command",
    [
        ["EVAL", for_each_key("'HLEN', 'k' .. i"), 0],
        ["EVAL", for_each_key("'HSET', 'k' .. i, 'g', i"), 0],
        ["EVAL", for_each_key("'RENAME', 'k' .. i, 'new' .. i"), 0],
        "SORT ids BY k*->absent STORE sorted",
        "SET trigger 1",
    ],
)
def test_one_command_keeps_few_of_the_values_that_it_loads(command):
    setup = [*HASHES, ["RPUSH", "ids", *range(len(KEYS))], "HOOK.ADD h trigger AFTER visit"]
    visit = for_each_key("'HINCRBY', 'k' .. i, 'n', 1")
    (node, store), resident = spilled(*setup, visit=visit), Node(*setup, visit=visit)
    reply = node.write(command)
    assert not isinstance(reply, CommandError)
    assert reply == resident.write(command)
    assert store.reads == len(KEYS)
    assert hot_keys(node) < 10
    assert node.machine.digest() == resident.machine.digest()


def test_values_that_a_command_still_holds_are_not_spilled():
    setup = [command for key in KEYS for command in (["XADD", key, 1, "f", VALUE], ["XGROUP", "CREATE", key, "g", 0])]
    node, _ = spilled(*setup)
    node.write(["XREADGROUP", "GROUP", "g", "c", "STREAMS", *KEYS, *[">"] * len(KEYS)])
    assert [node.read(["XPENDING", key, "g"])[0] for key in KEYS] == [1] * len(KEYS)


@pytest.mark.parametrize(
    "command",
    [
        ["EVAL", "return redis.call('BITOP', 'OR', 'out', unpack(ARGV))", 0, *KEYS],
        ["EVAL", "return #redis.call('MGET', unpack(ARGV))", 0, *KEYS],
        "SORT ids GET k* STORE out",
    ],
)
def test_replicas_refuse_alike_what_exceeds_the_limit_of_version_10(command):
    setup = [*(["SET", key, VALUE] for key in KEYS), ["RPUSH", "ids", *range(len(KEYS))]]
    for node in (spilled(*setup)[0], Node(*setup)):
        node.apply_group(jobs_group(JobLimits(False, (), 0, 59_999)))
        assert error_of(node.write(command, version=V10)).startswith("OOM this command needs more than 59999 bytes")
        node.apply_group(jobs_group(JobLimits(False, (), 0, 60_000)))
        assert node.write(command, version=V10) > 0


@pytest.mark.parametrize(
    "command",
    [
        ["BITOP", "OR", "out", *KEYS],
        ["EVAL", "return redis.call('BITOP', 'OR', 'out', unpack(ARGV))", 0, *KEYS],
        ["EVAL", "return #redis.call('MGET', unpack(ARGV))", 0, *KEYS],
        "SORT ids GET k* STORE out",
    ],
)
def test_replicas_refuse_alike_the_values_that_exceed_the_budget(command):
    setup = [*(["SET", key, 2 * VALUE] for key in KEYS), ["RPUSH", "ids", *range(len(KEYS))]]
    for node in (spilled(*setup)[0], Node(*setup)):
        node.apply_group(jobs_group(JobLimits(False, (), 0, 1, 119_999)))
        assert error_of(node.write(command)).startswith("OOM this request needs more than 119999 bytes")
        node.apply_group(jobs_group(JobLimits(False, (), 0, 1, 120_000)))
        assert node.write(command) > 0


def test_a_script_returns_values_with_editable_parts_between_its_commands():
    node, _ = spilled(*SETS)
    node.write(["EVAL", for_each_key("'SADD', 'k' .. i, i"), 0])
    assert hot_keys(node) < 10
    assert [node.read(["SCARD", key]) for key in KEYS] == [2] * len(KEYS)


def test_a_loop_does_not_read_the_disk_without_end():
    node, store = spilled(*HASHES)
    node.write(["EVAL", "for round = 1, 50 do " + for_each_key("'HLEN', 'k' .. i") + " end", 0])
    assert len(KEYS) < store.reads <= LOADS_PER_KEY_MAX * len(KEYS)


def test_the_trial_of_a_transaction_reads_no_value_that_it_deletes():
    node, store = spilled(*HASHES, "SCHEMA.SET s k* {}")
    assert node.apply(*[["DEL", key] for key in KEYS], kind=TXN) == [1] * len(KEYS)
    assert (store.reads, store.count) == (0, 0)


def test_only_a_read_outside_the_log_is_refused_for_holding_too_much():
    node, store = spilled(*SETS)
    store.request_bytes_max = 20_000
    assert error_of(node.read(["SINTER", *KEYS])).startswith("OOM this command needs more than 20000 bytes")
    assert node.read(["EVAL_RO", for_each_key("'SCARD', 'k' .. i") + " return 1", 0]) == 1
    assert node.write(["SINTERSTORE", "out", *KEYS]) == 1


@pytest.mark.parametrize("last_path", ["$.n", "$.absent.n"])
def test_the_trial_edits_of_json_mset_do_not_reach_the_disk(last_path):
    setup = [["JSON.SET", key, "$", b'{"n":0,"list":[1],"text":"%b"}' % (VALUE * 20)] for key in KEYS]
    (node, _), resident = spilled(*setup), Node(*setup)
    others = [word for key in KEYS[1:] for word in (key, "$.n", 1)]
    command = ["JSON.MSET", "k0", "$.list[?(@==1)]", 2, *others, "k0", last_path, 1]
    assert str(node.write(command)) == str(resident.write(command))
    assert node.read("JSON.GET k0 $.list") == resident.read("JSON.GET k0 $.list")


def test_a_loop_keeps_no_more_than_a_command_may_hold():
    loop = f"for round = 0, {LOADS_PER_KEY_MAX} do " + for_each_key("'HLEN', 'k' .. i") + " end return 1"
    node, store = spilled(*HASHES)
    store.request_bytes_max = 15_000
    assert node.write(["EVAL", loop, 0]) == 1
    assert hot_keys(node) < 20
    assert error_of(node.read(["EVAL_RO", loop, 0])).startswith("OOM")


@pytest.mark.parametrize(
    "call",
    [
        "'COPY', 'k' .. i, 'new' .. i",
        "'SET', 'new' .. i, redis.call('HGET', 'k' .. i, 'f')",
        "'MSET', 'new' .. i, redis.call('HGET', 'k' .. i, 'f'), 'last', i",
    ],
)
def test_a_script_spills_its_copies_of_cold_values(call):
    (node, _), resident = spilled(*HASHES), Node(*HASHES)
    for replica in (node, resident):
        replica.apply_group(ceiling_group(0, 1 << 30))
        assert replica.write(["EVAL", for_each_key(call), 0]) is None
    assert hot_keys(node) < 20
    assert node.machine.digest() == resident.machine.digest()


@pytest.mark.parametrize(
    "command", ["HEXPIRE {} 9 FIELDS 1 f", "HGETEX {} EX 9 FIELDS 1 f", "HSETEX {} EX 9 FIELDS 1 g 1"]
)
def test_an_entry_pins_no_more_hashes_than_fit(monkeypatch, command):
    monkeypatch.setattr(held_values, "_PINNED_BYTES_MIN", 0)
    nodes = spilled(*HASHES)[0], Node(*HASHES)
    for node in nodes:
        node.apply_group(jobs_group(JobLimits(False, (), 20_000, 1 << 30)))
        replies = node.apply(*[command.format(key.decode()) for key in KEYS])
        assert [isinstance(reply, CommandError) for reply in replies] == [False] * 9 + [True] * 51
        assert error_of(replies[-1]).startswith("OOM a hash with field TTLs")
        assert node.apply("HLEN k59", "HTTL k59 FIELDS 1 f") == [1, [-1]]
    assert nodes[0].machine.digest() == nodes[1].machine.digest()


@pytest.mark.parametrize(("held_bytes", "is_refused"), [(1 << 30, True), (0, False)], ids=["tier", "noeviction"])
def test_a_full_node_refuses_only_the_first_field_ttl_of_a_hash_that_could_be_spilled(held_bytes, is_refused):
    node = Node(*HASHES, "HSET small f 1", "HEXPIRE k0 9 FIELDS 1 f")
    node.apply_group(jobs_group(JobLimits(True, (), 0, held_bytes)))
    node.apply_group(full_group(full=True))
    allowed = (
        "HEXPIRE k0 8 FIELDS 1 f",
        "HEXPIRE small 9 FIELDS 1 f",
        "HEXPIRE k1 0 FIELDS 1 f",
        "HEXPIRE k2 9 FIELDS 1 g",
    )
    assert node.apply(*allowed) == [[1], [1], [2], [-2]]
    assert isinstance(node.write("HEXPIRE k3 9 FIELDS 1 f"), CommandError) == is_refused


def limited(*commands, paused=False, free=0, held=1 << 30, **bodies):
    node = Node(*commands, **bodies)
    advance_builds(node.machine, 1000)
    admitted = tuple((0, index.fingerprint) for _, index in all_indexes(node.machine.keyspace))
    node.apply_group(ceiling_group(0, 1 << 30))
    node.apply_group(jobs_group(JobLimits(paused, admitted, free, held, held)))
    return node


def test_an_entry_counts_a_hash_once_however_often_it_is_pinned(monkeypatch):
    monkeypatch.setattr(held_values, "_PINNED_BYTES_MIN", 0)
    node = limited(*HASHES, free=10_000)
    assert node.apply(*["HEXPIRE k0 9 FIELDS 1 f", "HPERSIST k0 FIELDS 1 f"] * 30) == [[1]] * 60


def test_renames_through_one_key_are_all_counted(monkeypatch):
    monkeypatch.setattr(held_values, "_PINNED_BYTES_MIN", 0)
    node = limited(*HASHES, "FT.CREATE i PREFIX 1 new SCHEMA f TAG", free=20_000)
    replies = node.apply(*[step for key in KEYS for step in (["RENAME", key, "t"], ["RENAME", "t", b"new" + key])])
    assert replies[1] == "OK"
    assert error_of(replies[-1]).startswith("OOM the new key would be indexed")


def test_scripts_and_hooks_pin_nothing_on_a_full_node():
    pin = "redis.call('HEXPIRE', 'k0', 9, 'FIELDS', 1, 'f')"
    node = limited(*HASHES, "HOOK.ADD h k1 AFTER pin", paused=True, pin=pin)
    node.apply_group(full_group(full=True))
    assert error_of(node.write(["EVAL", pin, 0])).startswith("OOM a hash with field TTLs")
    node.write("EXPIRE k1 99")
    assert node.read("HTTL k0 FIELDS 1 f") == [-1]


@pytest.mark.parametrize(("held", "is_refused"), [(1 << 30, True), (0, False)], ids=["tier", "noeviction"])
def test_a_full_tiered_node_refuses_only_the_renames_that_pin_memory(held, is_refused):
    setup = [*HASHES, ["SET", "s", VALUE], ["SET", "t", VALUE], "FT.CREATE i PREFIX 1 k5 SCHEMA f TAG"]
    node = limited(*setup, paused=True, held=held)
    assert node.apply("RENAME k50 k5a", "RENAME k51 out", "RENAME k1 other", "RENAME s k5s") == ["OK"] * 4
    replies = node.apply("RENAME k2 k5b", ["RENAME", "t", b"k" * 4001])
    assert [isinstance(reply, CommandError) for reply in replies] == [is_refused] * 2
    assert node.read("EXISTS k2 t") == 2 * is_refused
    ((_, index),) = all_indexes(node.machine.keyspace)
    assert index.build is None


def test_the_index_limit_applies_to_each_script_and_transaction_alone():
    node = limited(*HASHES, "FT.CREATE i PREFIX 1 new SCHEMA f TAG", held=20_000)
    script = "redis.call('DEL', 'job') return redis.call('COPY', KEYS[1], KEYS[2])"
    assert node.apply(*[["EVAL", script, 2, key, b"new" + key] for key in KEYS]) == [1] * len(KEYS)
    copies = [["COPY", key, b"newer" + key] for key in KEYS]
    assert "needs more than 20000 bytes" in error_of(node.apply(*copies, kind=TXN))
    assert node.read("KEYS newer*") == []
    replies = node.apply(*copies, kind=TXN, version=V10)
    assert replies[0] == 1
    assert "more than 10000 bytes to indexes" in error_of(replies[-1])
    assert node.write("COPY k59 newest") == 1
    assert node.apply(*[["EVAL", script, 2, key, b"new10" + key] for key in KEYS], version=V10) == [1] * len(KEYS)


@pytest.mark.parametrize(
    ("data", "index", "call"),
    [
        (HASHES, "FT.CREATE i PREFIX 1 new SCHEMA f TAG", "'COPY', 'k' .. i, 'new' .. i"),
        (HASHES, "FT.CREATE i PREFIX 1 new SCHEMA f TAG", "'HSET', 'new' .. i, 'f', redis.call('HGET', 'k' .. i, 'f')"),
        (DOCUMENTS, "JSON.INDEX ADD i $.f PREFIX new", "'COPY', 'k' .. i, 'new' .. i"),
    ],
)
@pytest.mark.parametrize(("version", "error"), [(V10, "10000 bytes to indexes"), (LATEST, "more than 30000 bytes")])
def test_a_script_cannot_copy_all_cold_values_into_an_index(data, index, call, version, error):
    nodes = spilled(*data, index)[0], Node(*data, index)
    advance_builds(nodes[1].machine, 1000)
    for node in nodes:
        node.apply_group(ceiling_group(0, 1 << 30))
        node.apply_group(jobs_group(JobLimits(False, (), 0, 20_000, 30_000)))
        assert node.write(["EVAL", for_each_key(call.replace("new", "unindexed")), 0], version=version) is None
        assert error in error_of(node.write(["EVAL", for_each_key(call), 0], version=version))
        assert node.write(["EVAL", "return redis.call('COPY', 'k59', 'new59')", 0]) == 1
    assert nodes[0].machine.digest() == nodes[1].machine.digest()


EDIT_ALL = for_each_key("'HSET', 'k' .. i, 'n', 1")


@pytest.mark.parametrize("is_paused", [False, True])
@pytest.mark.parametrize(
    ("writes", "edited"),
    [
        ([["HSET", key, "n", 1] for key in KEYS], len(KEYS)),
        ([["EVAL", EDIT_ALL, 0]], len(KEYS)),
        ([["EVAL", EDIT_ALL + " redis.call('INFO')", 0]], 0),
    ],
    ids=["commands", "script", "refused script"],
)
def test_writes_do_not_fill_an_index_that_has_no_room(writes, edited, is_paused):
    node = Node(*HASHES)
    node.apply_group(ceiling_group(0, 1 << 30))
    node.apply_group(jobs_group(JobLimits(False, (), is_paused << 30, 0, 1 << 30)))
    node.write("FT.CREATE i SCHEMA f TAG n NUMERIC")
    ((_, index),) = all_indexes(node.machine.keyspace)
    if is_paused:
        index.build.is_paused = True
        limit_builds(node.machine.keyspace)
    for write in writes * 2:
        node.write(write)
    assert (len(index.keys), len(index.build.keys) + len(index.build.deferred)) == (0, len(KEYS))
    node.apply_group(jobs_group(None))
    advance_builds(node.machine, 1000)
    assert (sorted(index.keys), node.read("FT.SEARCH i @n:[1,1] LIMIT 0 0").resp2) == (sorted(KEYS), [edited])

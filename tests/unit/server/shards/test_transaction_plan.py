"""What a plan sends to the shards, and what it refuses. The keys b, c and a are on the shards 0, 1 and 2."""

import json

import pytest

from chaos.fuzz.spilling import EagerTier
from raftkv.errors import CommandError
from raftkv.server.shards.transactions import replacements, values
from raftkv.server.shards.transactions.plan import TransactionPlan
from raftkv.server.shards.transactions.replacements import RESULT_BYTES_MAX
from raftkv.server.shards.transactions.replies import assemble, constant_layout
from raftkv.server.shards.transactions.request import Transaction
from raftkv.server.shards.transactions.values import VALUE_BYTES_MAX, VALUE_ELEMENTS_MAX, read_values
from raftkv.store.value_types.lists import LIST
from tests.unit.commands.test_json_memory import peak_of
from tests.unit.machine.shard_machines import words
from tests.unit.server.shards.planned_cluster import SHARDS, PlannedCluster, by_thirds

OK = b"+OK\r\n"


@pytest.fixture
def cluster():
    return PlannedCluster()


@pytest.fixture
def old():
    """Below cluster version 11, values cannot be sent in pieces."""
    return PlannedCluster(is_old=True)


def plan_of(cluster, *lines):
    transaction = Transaction(0, [*map(words, lines)], is_multi=len(lines) > 1)
    return TransactionPlan(transaction, by_thirds, SHARDS, 1, cluster.machines[1])


def script(text, *keys, name=b"EVAL"):
    return [name, text.encode(), b"%d" % len(keys), *(key.encode() for key in keys)]


def refusal(cluster, *lines):
    before = [machine.digest() for machine in cluster.machines]
    with pytest.raises(CommandError) as caught:
        cluster.run(*lines)
    assert [machine.digest() for machine in cluster.machines] == before
    assert "nothing was done" in str(caught.value)
    return str(caught.value)


# ------------------------------------------------------------------ one round
def test_keys_of_one_shard_go_there_whole(cluster):
    cluster.run("SET a 1")
    assert cluster.run("RENAME a d") == OK
    assert (cluster.parts(), cluster.plan.queries) == ({2: ["RENAME a d"]}, {})


def test_a_split_write_is_all_or_nothing_and_needs_one_round(cluster):
    assert cluster.run("MSET a 1 b 2 d 3") == OK
    assert (cluster.parts(), cluster.plan.queries) == ({0: ["MSET b 2"], 2: ["MSET a 1 d 3"]}, {})
    assert all(part.all_or_nothing for part in cluster.plan.parts.values())
    assert cluster.run("MGET d b c a") == b"*4\r\n$1\r\n3\r\n$1\r\n2\r\n$-1\r\n$1\r\n1\r\n"
    assert not any(part.all_or_nothing for part in cluster.plan.parts.values())


def test_a_malformed_command_fails_on_all_shards(cluster):
    assert cluster.run("MSET a 1 b") == b"-ERR wrong number of arguments for 'mset' command\r\n"
    assert cluster.run("EXISTS a b") == b":0\r\n"


def test_each_part_selects_only_the_databases_that_it_uses(cluster):
    reply = cluster.run("SET b 0", "SELECT 1", "SELECT 2", "SET a 2", "SELECT 99", "SET b 2")
    assert reply == b"*6\r\n" + OK * 4 + b"-ERR DB index is out of range\r\n" + OK
    assert cluster.parts() == {0: ["SET b 0", "SELECT 2", "SET b 2"], 2: ["SELECT 2", "SET a 2"]}


def test_messages_add_a_part_only_for_a_shard_channel(cluster):
    assert cluster.run("PUBLISH a 1", "GET c", "SPUBLISH b 2") == b"*3\r\n:0\r\n$-1\r\n:0\r\n"
    assert cluster.parts() == {0: ["SPUBLISH b 2"], 1: ["PUBLISH a 1", "GET c"]}
    assert [*plan_of(cluster, "PUBLISH a 1", "FT._LIST").parts] == [1]


def test_a_flush_goes_to_every_shard(cluster):
    cluster.run("MSET a 1 b 2 c 3")
    assert cluster.run("FLUSHDB", "SET a 4", "EXISTS a b c") == b"*3\r\n" + OK * 2 + b":1\r\n"


def test_a_read_of_the_past_is_split_like_its_command(cluster):
    parts = plan_of(cluster, "HISTORY.AT TIME 5 MGET a b").parts
    assert {shard: part.commands for shard, part in parts.items()} == {
        0: [words("HISTORY.AT TIME 5 MGET b")],
        2: [words("HISTORY.AT TIME 5 MGET a")],
    }


def test_a_write_that_failed_on_one_shard_is_not_reported_as_done_or_as_refused(cluster):
    layout, failed = plan_of(cluster, "MSET a 1 b 2").layout(), b"-ERR no\r\n"
    assert assemble(layout, {0: [failed], 2: [failed]}) == failed
    reply = assemble(layout, {0: [failed], 2: [OK]})
    assert reply.startswith(b"-PARTIAL ")
    assert b"shard 0 replied: ERR no" in reply


def test_a_computed_reply_does_not_hide_a_failed_effect(cluster):
    cluster.run("RPUSH a x")
    assert cluster.run("RPOPLPUSH a b") == b"$1\r\nx\r\n"
    assert assemble(cluster.plan.layout(), {0: [b"-ERR no\r\n"], 2: [b"$1\r\nx\r\n"]}).startswith(b"-PARTIAL ")


def test_a_constant_layout_needs_no_replies():
    assert assemble(constant_layout(b"*-1\r\n"), {}) == b"*-1\r\n"


# ------------------------------------------------------------------ two rounds
MANY = [b"%d" % number for number in range(2000)]


@pytest.mark.parametrize(
    ("fill", "line", "parts"),
    [
        ("RPUSH", "LMOVE a b LEFT RIGHT", {0: ["RPUSH b 0"], 2: ["LPOP a"]}),
        ("RPUSH", "BRPOPLPUSH a b 0", {0: ["LPUSH b 1999"], 2: ["RPOP a"]}),
        ("RPUSH", "BLPOP c a b 0", {0: [], 1: [], 2: ["BLPOP a 0"]}),
        ("RPUSH", "LMPOP 2 b a RIGHT COUNT 5", {0: ["LMPOP 1 b RIGHT COUNT 5"], 2: []}),
        ("SADD", "SMOVE a b 7", {0: ["SADD b 7"], 2: ["SREM a 7"]}),
        ("SADD", "SMOVE a b x", {0: [], 2: []}),
        ("SADD", "MSETNX a 1 c 2", {1: [], 2: []}),
        ("SADD", "MSETEX 2 a 1 b 2 XX", {0: ["MSETEX 1 b 2 XX"], 2: ["MSETEX 1 a 1 XX"]}),
        ("SADD", "SINTERSTORE a c b{c}", {1: [], 2: ["DEL a"]}),
        ("SADD", "BITOP NOT b c", {0: ["DEL b"], 1: []}),
    ],
)
def test_containers_that_need_not_be_copied_stay_where_they_are(cluster, fill, line, parts):
    cluster.run([fill.encode(), b"a", *MANY], [fill.encode(), b"b", *MANY])
    assert not cluster.run(line).startswith(b"-")
    assert cluster.parts() == parts
    assert cluster.fetched_bytes < 100


def test_a_read_locks_for_reading_and_has_no_effects(cluster):
    parts = plan_of(cluster, "SUNIONSTORE a b c").parts
    assert {shard: (part.keys, part.writes) for shard, part in parts.items()} == {
        0: ([b"b"], False),
        1: ([b"c"], False),
        2: ([b"a"], True),
    }
    cluster.run("SADD a 1", "SADD b 1 2")
    assert cluster.run("SDIFF b a") == b"*1\r\n$1\r\n2\r\n"
    assert cluster.parts() == {0: [], 2: []}


def test_only_the_writes_on_which_a_command_depends_are_computed(cluster):
    cluster.run([b"RPUSH", b"c", *MANY])
    reply = cluster.run("RPUSH c x", "SET a 1 PX 50", "RENAME a b", "INCR b")
    assert reply == b"*4\r\n:2001\r\n" + OK * 2 + b":2\r\n"
    assert cluster.parts() == {0: ["SET b 1 PXAT 1050", "INCR b"], 1: ["RPUSH c x"], 2: ["SET a 1 PX 50", "DEL a"]}
    assert cluster.fetched_bytes < 100


def test_a_key_that_expires_between_the_rounds_is_missing(cluster):
    cluster.run("RPUSH a x", "PEXPIRE a 10")
    assert cluster.run("LMOVE a b LEFT LEFT", delay_ms=10) == b"$-1\r\n"
    assert cluster.run("EXISTS a b") == b":0\r\n"


def test_values_are_read_as_of_the_time_of_the_lock(cluster):
    cluster.run("SET a 1 PX 10")
    machine, query = cluster.machines[2], plan_of(cluster, "RENAME a b").queries[2]
    alive = read_values(machine, query, 1009)
    assert read_values(machine, query, 1010) != alive
    machine.stamp_ms = 2000
    assert read_values(machine, query, 1009) == alive


def test_cold_values_are_read(cluster):
    cluster.run("RPUSH a x y", "SADD c 1 2")
    tier = EagerTier()
    tier.spill(cluster.machines[2].keyspace)
    assert cluster.run("RPOPLPUSH a b") == b"$1\r\ny\r\n"
    tier.spill(cluster.machines[2].keyspace)
    assert cluster.run("RENAME a c", "LRANGE c 0 -1") == b"*2\r\n" + OK + b"*1\r\n$1\r\nx\r\n"
    assert tier.store.reads >= 2


# ------------------------------------------------------------------ scripts
def test_the_effects_of_a_script_are_its_own_writes_and_messages(cluster):
    cluster.run("RPUSH a x y", "SET c 1")
    text = """
        redis.call('SET', KEYS[3], 2, 'NX') redis.pcall('INCR', KEYS[1]) redis.call('GET', KEYS[3])
        redis.call('PUBLISH', 'news', redis.call('RPOPLPUSH', KEYS[1], KEYS[2]))
        return redis.call('EXPIRE', KEYS[2], 5)
    """
    assert cluster.run(script(text, "a", "b", "c")) == b":1\r\n"
    assert cluster.parts() == {0: ["LPUSH b y", "EXPIRE b 5"], 1: [], 2: ["RPOP a", "PUBLISH news y"]}


def test_a_script_that_fails_keeps_its_earlier_writes(cluster):
    reply = cluster.run(script("redis.call('MSET', KEYS[1], 1, KEYS[2], 2) error('late')", "a", "b"))
    assert reply.startswith(b"-ERR ")
    assert cluster.run("EXISTS a b") == b":2\r\n"


def test_a_script_cannot_forge_a_redirect(cluster):
    assert cluster.run(script("return redis.error_reply('MOVED 1 x:1')", "a", "b")) == b"-ERR MOVED 1 x:1\r\n"


def test_a_random_write_is_not_drawn_again_on_the_shard(cluster):
    cluster.run([b"SADD", b"a", *MANY[:100]])
    move = script("return redis.call('SADD', KEYS[2], unpack(redis.call('SPOP', KEYS[1], 10)))", "a", "b")
    assert [cluster.run(move) for _ in range(5)] == [b":10\r\n"] * 5
    assert cluster.run("SINTERCARD 2 a b", "SUNIONSTORE c a b") == b"*2\r\n:0\r\n:100\r\n"


def test_a_script_changes_nothing_on_the_coordinator(cluster):
    cluster.on_all([b"FUNCTION", b"LOAD", b"#!lua name=l\nredis.register_function('f', function(k) return #k end)"])
    home = cluster.machines[0]
    before = home.digest(), home.keyspace.library.time_us
    assert cluster.run(script("return redis.call('TIME')[1]", "a", "c")) == b"$1\r\n1\r\n"
    assert cluster.run("FCALL f 2 a c") == b":2\r\n"
    assert (home.digest(), home.keyspace.library.time_us) == before


def test_a_function_leaves_no_state_in_the_interpreter_that_applies_the_log(cluster):
    code = b"#!lua name=l\nlocal calls = 0 redis.register_function('f', function() calls = calls + 1 return calls end)"
    cluster.on_all([b"FUNCTION", b"LOAD", code])
    cluster.run("FCALL f 2 a c")
    assert cluster.run("FCALL f 1 b") == cluster.run("FCALL f 1 c")


def test_a_script_has_the_permissions_of_its_caller(cluster):
    text = "redis.call('SET', KEYS[1], 1) return redis.call('SET', KEYS[2], 2)"
    reply = cluster.run([b"RAFT.AS", b"+@all ~a %R~b", b"alice", *script(text, "a", "b")])
    assert b"can't access at least one of the keys" in reply
    assert cluster.parts() == {0: [], 2: ["SET a 1"]}


def test_a_read_only_script_cannot_write(cluster):
    reply = cluster.run(script("return redis.call('SET', KEYS[1], 1)", "a", "b", name=b"EVAL_RO"))
    assert b"not allowed from read-only scripts" in reply


@pytest.mark.parametrize(
    ("code", "remedy"),
    [
        ("redis.pcall('GET', 'c')", "Pass every key in KEYS"),
        ("redis.pcall('GET', '{a}x')", "Pass every key in KEYS"),
        ("redis.call('SELECT', 1) redis.pcall('GET', 'a')", "not 'a' in database 1"),
        ("redis.pcall('MOVE', 'a', 1)", "not 'a' in database 1"),
        ("redis.pcall('DBSIZE')", "on its own"),
        ("redis.pcall('SORT', 'a', 'BY', '{a}*')", "hash tag"),
        ("redis.pcall('SPUBLISH', 'c', 1)", "Use PUBLISH"),
    ],
)
def test_beside_an_old_shard_a_script_that_reaches_beyond_its_keys_does_nothing(code, remedy):
    call = script(f"redis.call('SET', KEYS[2], 1) {code} return 1", "a", "b")
    assert remedy in refusal(PlannedCluster(is_old=True), call)
    assert PlannedCluster().run(call) == b":1\r\n"


@pytest.mark.parametrize("name", ["FLUSHDB", "FLUSHALL"])
def test_a_script_may_flush_unless_a_shard_is_old(cluster, old, name):
    call = script(f"redis.call('SET', KEYS[2], 1) redis.pcall('{name}') return redis.call('INCR', KEYS[2])", "a", "b")
    assert "on its own" in refusal(old, call)
    cluster.run("SET c 1")
    assert cluster.run(call, "DBSIZE") == b"*2\r\n:1\r\n:1\r\n"


@pytest.mark.parametrize(
    "lines", [["GET a", "TS.QUERYINDEX a=b"], ["FLUSHDB", "RENAME a b"], ["FLUSHDB", "EVAL return 2 a b"]]
)
def test_only_an_old_shard_refuses_commands_for_all_keys(cluster, old, lines):
    assert "on its own" in refusal(old, *lines)
    assert cluster.run(*lines).startswith(b"*2\r\n")


# ------------------------------------------------------------------ refusals and limits
@pytest.mark.parametrize(
    ("lines", "remedy"),
    [
        (["GET a", "SCRIPT FLUSH"], "on its own"),
        (["GET a", "HISTORY.REVERT TIME 1 PREFIX a"], "on its own"),
        (["SWAPDB 0 1", "RENAME a b"], "on its own"),
        (["HISTORY.AT TIME 1 SUNION a b"], "hash tag"),
        (["TS.CREATERULE a d AGGREGATION avg 10"], "hash tag"),
        (["SWAPDB 0 1", "EVAL return 2 a b"], "on its own"),
    ],
)
def test_what_cannot_be_supported_is_refused_with_a_remedy(cluster, lines, remedy):
    assert remedy in refusal(cluster, *lines)


@pytest.mark.parametrize(("read", "after"), [("XREAD", "0"), ("XREADGROUP GROUP g c", ">")])
def test_a_stream_may_be_named_twice(cluster, read, after):
    single, lines = PlannedCluster(lambda _slot: 0), ["XADD a 1 f v", "XADD a 2 f v", "XADD b 1 f v"]
    for line in *lines, "XGROUP CREATE a g 0", "XGROUP CREATE b g 0":
        assert cluster.run(line) == single.run(line)
    line = f"{read} COUNT 1 STREAMS a b a {after} {after} {after}"
    assert (reply := cluster.run(line)) == single.run(line)
    assert reply.startswith(b"*3\r\n")


def test_a_transaction_counts_all_keys_unless_a_shard_is_old():
    lines = "MSET a 1 b 1 c 1", "DBSIZE", "DEL a", "DBSIZE"
    assert PlannedCluster().run(*lines) == b"*4\r\n+OK\r\n:3\r\n:1\r\n:2\r\n"
    assert "on its own" in refusal(PlannedCluster(is_old=True), *lines)


def test_a_series_with_a_compaction_rule_stays_on_its_shard(cluster):
    cluster.run("TS.CREATE a", "TS.CREATE {a}avg", "TS.CREATERULE a {a}avg AGGREGATION avg 10")
    assert "compaction rule" in refusal(cluster, "RENAME {a}avg b")


def test_the_size_limit_covers_all_shards_and_does_not_count_overwritten_keys(old):
    half = bytes(VALUE_BYTES_MAX // 2 + 1)
    old.run([b"MSET", b"a", half, b"d", half, b"b", half])
    assert "hash tag" in refusal(old, "BITOP OR b a d")
    assert "hash tag" in refusal(old, "BITOP OR d a b")
    assert old.run("BITOP OR d b c") == b":%d\r\n" % len(half)


def repeated_names(size):
    return json.dumps([{"n" * 50_000: 1}] * (size // 50_000 + 1)).encode()


def test_a_document_counts_with_the_names_that_its_text_repeats(old):
    old.run([b"JSON.SET", b"a", b"$", repeated_names(5 * VALUE_BYTES_MAX)])
    caught, peak = peak_of(pytest.raises, CommandError, old.run, "RENAME a b")
    assert "values to bring together" in str(caught.value)
    assert peak < VALUE_BYTES_MAX
    for key in b"a", b"b":
        old.run([b"JSON.SET", key, b"$", repeated_names(VALUE_BYTES_MAX // 2)])
    assert "values to bring together" in refusal(old, script("redis.call('SUNION', unpack(KEYS))", "a", "b"))
    assert old.run("RENAME a b") == OK


def test_a_computed_document_that_repeats_names_is_refused_unwritten(old, monkeypatch):
    old.run([b"JSON.SET", b"a", b"$", json.dumps([[0] * 20] * 5).encode()])
    monkeypatch.setattr(replacements, "payload", None)
    edits = [[b"JSON.SET", b"a", b"$[%d][*]" % at, b'{"%b":1}' % (b"n" * 100_000)] for at in range(5)]
    assert f"exceed {RESULT_BYTES_MAX} bytes" in refusal(old, *edits, "RENAME a b")


def test_a_value_with_too_many_elements_is_refused_unread(old, monkeypatch):
    old.run([b"RPUSH", b"a", *[b""] * (VALUE_ELEMENTS_MAX + 1)])
    monkeypatch.setattr(values, "total_bytes", None)
    monkeypatch.setattr(type(LIST), "pack", None)
    with pytest.raises(CommandError, match=r"50000 elements.*hash tag"):
        old.run("RENAME a b")
    assert old.run("RPOPLPUSH a b") == b"$0\r\n\r\n"


@pytest.mark.parametrize(
    "code",
    [
        f"redis.call('SETRANGE', KEYS[1], {RESULT_BYTES_MAX}, 'x') redis.call('RENAME', KEYS[1], KEYS[2])",
        f"redis.call('SETRANGE', KEYS[1], {RESULT_BYTES_MAX}, 'x') return redis.call('GET', KEYS[1])",
        "local text = string.rep('x', 2^20) for i = 1, 9 do redis.pcall('SET', KEYS[1], text) end",
    ],
)
def test_what_a_script_adds_to_the_log_is_limited(old, code):
    assert f"exceed {RESULT_BYTES_MAX} bytes" in refusal(old, script(code, "a", "b"))


def test_a_script_may_return_more_than_it_may_add_to_the_log(cluster):
    code = f"redis.call('SETRANGE', KEYS[1], {RESULT_BYTES_MAX}, 'x') return redis.call('GET', KEYS[1])"
    assert len(cluster.run(script(code, "a", "b"))) > RESULT_BYTES_MAX
    code = "local text = string.rep('x', 2^20) for i = 1, 9 do redis.pcall('SET', KEYS[1], text) end"
    assert f"exceed {RESULT_BYTES_MAX} bytes" in refusal(cluster, script(code, "b", "c"))


def test_a_damaged_query_is_an_error(cluster):
    with pytest.raises(CommandError, match="cannot be read"):
        read_values(cluster.machines[0], b"\x91\x01", 1000)

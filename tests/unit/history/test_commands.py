"""The HISTORY commands: replies, refusals, limits, ACLs, and what a revert means for other clients."""

from __future__ import annotations

from random import Random

import pytest

from raftkv.access.permissions import Rights
from raftkv.access.rules import extend_selector
from raftkv.access.scripts import wrap_script
from raftkv.access.users import Selector
from raftkv.commands.registry import lookup
from raftkv.history import limits
from raftkv.machine.batch import TXN
from raftkv.machine.events import KeyspaceNotifier
from raftkv.machine.memory import NONE, ceiling_group
from raftkv.store.slots import OWNED, SLOTS
from raftkv.versions import V8, V9
from raftkv.work import HISTORY_REVERT
from tests.unit.commands.json_nodes import to_argv
from tests.unit.history.command_node import Node, error_of
from tests.unit.machine.test_blocked_clients import BlockingHarness

KEEP = "HISTORY.KEEP h:"
CALL = "return redis.call(unpack(ARGV))"
EVERY_COMMAND = [
    KEEP,
    "HISTORY.DROP h:",
    "HISTORY.INFO",
    "HISTORY.LIST h:a",
    "HISTORY.AT INDEX 1 GET h:a",
    "HISTORY.REVERT INDEX 1 PREFIX h:",
]


def in_script(command):
    return to_argv(["EVAL", CALL, 0, *to_argv(command)])


def counts(restored, deleted):
    return {b"restored": restored, b"deleted": deleted}


# ------------------------------------------------------------------ rules and versions
def test_keep_again_changes_only_the_given_limits():
    node = Node(f"{KEEP} AGE 60", "SET h:a 1", f"{KEEP} BYTES 100000")
    (rule,) = node.read("HISTORY.INFO")
    assert 0 < rule.pop(b"bytes") < 1000
    assert rule == {
        b"prefix": b"h:",
        b"age": 60,
        b"max_bytes": 100_000,
        b"versions": 1,
        b"state": b"recording",
        b"oldest_index": 1,
        b"oldest_time": 1010,
    }
    assert node.read("HISTORY.INFO", database=1) == []
    assert node.apply("HISTORY.DROP h", "HISTORY.DROP h:", "HISTORY.DROP h:", "HISTORY.INFO") == [0, 1, 0, []]


def test_list_pages_from_the_newest_version():
    node = Node(KEEP, "SET h:a one PXAT 5000", "DEL h:a", "RPUSH h:a x")
    assert [version[b"type"] for version in node.read("HISTORY.LIST h:a")] == [b"list", b"none", b"string"]
    assert [version[b"index"] for version in node.read("HISTORY.LIST h:a count 1 before 4")] == [3]
    assert node.read("HISTORY.LIST h:a BEFORE 3") == [
        {b"index": 2, b"time": 1020, b"cause": b"set", b"type": b"string", b"bytes": 3, b"expires_at": 5000, b"gap": 0}
    ]
    assert node.read("HISTORY.LIST h:never") == []


@pytest.mark.parametrize(
    ("command", "error"),
    [
        (f"{KEEP} AGE 0", "ERR AGE must be between 1 and 315360000"),
        (f"{KEEP} AGE", "ERR syntax error"),
        (f"{KEEP} AGE 1 AGE 2", "ERR syntax error"),
        ("HISTORY.LIST h:a COUNT 10001", "ERR COUNT must be between 1 and 10000"),
        ("HISTORY.LIST other", "NOHISTORY no rule of database 0 covers 'other'"),
        ("HISTORY.AT INDEX 2 MGET h:a other", "NOHISTORY"),
        ("HISTORY.AT INDEX 1 GET h:a", "TOOOLD"),
        ("HISTORY.AT TIME 1019 GET h:never", "TOOOLD"),
        ("HISTORY.AT INDEX 4 GET h:a", "ERR index 4 is in the future: the last applied entry is 3"),
        ("HISTORY.AT TIME 1040 GET h:a", "ERR time 1040 is not in the past: the cluster's time is 1040"),
        ("HISTORY.AT TIME yesterday GET h:a", "ERR TIME requires a Unix time in milliseconds"),
        ("HISTORY.AT 2 GET h:a x", "ERR syntax error: a point is"),
        ("HISTORY.AT INDEX 2 GET", "ERR wrong number of arguments for 'get'"),
        ("HISTORY.AT INDEX 2 LLEN h:a", "WRONGTYPE"),
        ("HISTORY.AT INDEX 2 NOPE h:a", "ERR HISTORY.AT cannot run 'NOPE': it is not a command that reads keys"),
        ("HISTORY.AT INDEX 2 CONFIG", "ERR HISTORY.AT cannot run 'CONFIG': it is not a command that reads keys"),
        ("HISTORY.AT INDEX 2 DEL h:a", "ERR HISTORY.AT cannot run DEL: it writes"),
        ("HISTORY.AT INDEX 2 KEYS h:*", "ERR HISTORY.AT cannot run KEYS: it names no key"),
        ("HISTORY.AT INDEX 2 SORT_RO h:a GET h:*", "ERR HISTORY.AT cannot run SORT_RO: it may read more"),
        ("HISTORY.AT INDEX 2 EVAL_RO x 1 h:a", "ERR HISTORY.AT cannot run EVAL_RO: it may read more"),
        ("HISTORY.AT INDEX 2 " * 2000 + "GET h:a", "ERR HISTORY.AT cannot run HISTORY.AT"),
        ("HISTORY.AT INDEX 2 XREAD BLOCK 0 STREAMS h:s 0", "ERR HISTORY.AT cannot run XREAD: it blocks"),
        ("HISTORY.AT INDEX 2 OBJECT IDLETIME h:a", "ERR HISTORY.AT cannot run OBJECT IDLETIME: accesses are not"),
        ("HISTORY.REVERT INDEX 1 PREFIX h:none", "TOOOLD"),
        ("HISTORY.REVERT INDEX 2 PREFIX h", "NOHISTORY"),
        ("HISTORY.REVERT INDEX 2 KEYS h:a", "ERR syntax error: HISTORY.REVERT"),
        ("HISTORY.REVERT INDEX 2 KEY h:a DRY", "ERR syntax error: HISTORY.REVERT"),
    ],
    ids=lambda text: text[:50],
)
def test_errors_name_their_cause_and_change_nothing(command, error):
    node = Node("SET h:a 1", KEEP, "SET h:a 2")
    assert rights("~* +@all -debug").refusal(lookup(to_argv(command)), to_argv(command)) is None
    assert error_of(node.write(command)).startswith(error)
    assert node.read("GET h:a") == b"2"


@pytest.mark.parametrize("command", EVERY_COMMAND)
def test_older_entries_refuse_every_command_and_so_do_those_of_a_shard_at_version_9(command):
    node = Node()
    assert "unknown command" in error_of(node.write(command, version=V8))
    node.machine.keyspace.slot_states = bytearray([OWNED]) * SLOTS
    assert "a sharded cluster keeps no history" in error_of(node.write(command, version=V9))


# ------------------------------------------------------------------ reading
def test_several_keys_of_several_rules_are_read_together():
    node = Node(KEEP, "HISTORY.KEEP s:", "SADD h:a 1 2", "SADD s:b 2 3", "FLUSHDB")
    assert [*node.read("HISTORY.AT INDEX 4 SINTER h:a s:b")] == [b"2"]
    assert node.read("HISTORY.AT INDEX 3 EXISTS h:a s:b h:a") == 2
    assert node.read("HISTORY.AT TIME 1049 OBJECT ENCODING s:b") == b"intset"


def test_a_time_that_the_log_has_not_reached_makes_the_read_wait():
    node = Node(KEEP, "SET h:a 1")
    keyspace = node.machine.keyspace
    node.read("HISTORY.AT TIME 1019 GET h:a", ahead_ms=50)
    assert keyspace.observed_expiry_ms <= node.machine.stamp_ms
    node.read("HISTORY.AT TIME 1020 GET h:a", ahead_ms=50)  # another entry may still get this timestamp
    assert keyspace.observed_expiry_ms > node.machine.stamp_ms
    codes = [node.read(f"HISTORY.AT TIME {time_ms} GET h:a").code for time_ms in (1020, 2019, 2020)]
    assert codes == ["TRYAGAIN", "TRYAGAIN", "ERR"]


def test_the_oldest_listed_version_can_be_read_and_restored_after_trimming():
    node = Node(f"{KEEP} AGE 1", "SET h:a old EX 100", "SET h:b 1")
    node.write("SET h:a new", after_ms=5000)
    assert node.read("HISTORY.LIST h:a")[-1][b"index"] == 2 < node.read("HISTORY.INFO")[0][b"oldest_index"]
    assert node.read("HISTORY.AT INDEX 2 PTTL h:a") == 100_000
    assert error_of(node.read("HISTORY.AT INDEX 2 GET h:b")).startswith("TOOOLD")
    assert error_of(node.write("HISTORY.REVERT INDEX 2 PREFIX h:a")).startswith("TOOOLD")
    assert node.write("HISTORY.REVERT INDEX 2 KEY h:a") == counts(1, 0)
    assert node.read("GET h:a") == b"old"


def test_a_time_series_is_read_with_the_other_end_of_its_rule():
    lines = ["TS.CREATE h:raw", "TS.CREATE h:sum", "TS.CREATERULE h:raw h:sum AGGREGATION sum 100", "TS.ADD h:raw 5 7"]
    node = Node(KEEP, *lines)
    reads = ["TS.GET h:sum LATEST", "TS.GET h:sum", "TS.RANGE h:sum - + LATEST"]
    expected = [*map(node.read, reads)]
    assert expected[0] != expected[1]
    node.apply("TS.CREATE other", "TS.CREATERULE h:raw other AGGREGATION max 100")
    node.write("FLUSHDB")
    assert [node.read(f"HISTORY.AT INDEX 5 {read}") for read in reads] == expected
    assert error_of(node.read("HISTORY.AT INDEX 6 TS.INFO h:raw")).startswith("NOHISTORY")


def test_a_script_pays_for_the_values_that_it_loads_and_for_the_inner_command():
    node = Node(KEEP, "SET h:small 1", "SETRANGE h:large 60000 x", f"JSON.SET h:json $ [{'1,' * 999}1]")

    def steps(command):
        context, argv = node.machine.read_context(0, Random(0)), to_argv(f"HISTORY.AT INDEX 4 {command}")
        context.in_script, context.work = True, []
        lookup(argv).function(context, argv)
        return sum(work.spent * work.limit.unit_steps for work in context.work)

    assert steps("STRLEN h:small") + 60_000 < steps("STRLEN h:large") < steps("BITCOUNT h:large")
    assert steps("JSON.TYPE h:json") + 100_000 < steps("JSON.TYPE h:json $..*")


# ------------------------------------------------------------------ reverting
def test_revert_counts_and_reports_only_real_changes():
    node = Node(KEEP, "MSET h:same 1 h:changed 1 h:gone 1", "MSET h:same 1 h:changed 2 h:new 2 other 2", "DEL h:gone")
    events = []
    notifier = KeyspaceNotifier(lambda: node.machine.keyspace, lambda _, name, _db, key: events.append((name, key)))
    node.machine.observe(notifier, wanted=True)
    assert node.write("HISTORY.REVERT INDEX 2 PREFIX h: DRYRUN") == counts(2, 1)
    assert events == []
    assert node.write("HISTORY.REVERT TIME 1025 PREFIX h:") == counts(2, 1)
    assert sorted(events) == [(b"del", b"h:new"), (b"restore", b"h:changed"), (b"restore", b"h:gone")]
    assert node.read("MGET h:changed h:gone h:new other") == [b"1", b"1", None, b"2"]
    assert node.read("HISTORY.LIST h:new")[0][b"cause"] == b"history.revert"


def test_what_has_expired_since_stays_gone():
    node = Node(KEEP)
    node.apply("SET h:lock me PX 15", "HSET h:hash a 1 b 2", "HPEXPIRE h:hash 15 FIELDS 1 a")
    node.apply("SET h:lock you", "DEL h:hash")
    assert node.write("HISTORY.REVERT INDEX 2 PREFIX h:") == counts(1, 1)
    assert (node.read("GET h:lock"), node.read("HKEYS h:hash")) == (None, [b"b"])


def test_one_unknown_value_stops_the_whole_revert():
    node = Node(KEEP, "MSET h:a 1 h:z 1", "SETRANGE h:large 100000 x", "MSET h:a 2 h:large 2 h:z 2")
    assert error_of(node.write("HISTORY.REVERT INDEX 3 PREFIX h:")).startswith("TOOOLD")
    assert error_of(node.read("HISTORY.AT INDEX 3 GET h:large")).startswith("TOOOLD")
    assert node.read("MGET h:a h:z") == [b"2", b"2"]
    assert [version[b"gap"] for version in node.read("HISTORY.LIST h:large")] == [0, 1]


def test_the_work_of_one_command_is_bounded(monkeypatch):
    monkeypatch.setattr(limits, "HISTORY_KEYS_MAX", 2)
    monkeypatch.setattr(HISTORY_REVERT, "units", 1 << 20)
    node = Node(KEEP, "MSET h:a 1 h:b1 1 h:b2 1", "SETRANGE h:b1 2000000 x")
    assert "Read fewer keys" in error_of(node.read("HISTORY.AT INDEX 2 MGET h:a h:b1 h:b2"))
    assert "Revert longer prefixes" in error_of(node.write("HISTORY.REVERT INDEX 1 PREFIX h:b"))
    assert node.write("HISTORY.REVERT INDEX 2 KEY h:b1") == counts(1, 0)
    assert "Revert longer prefixes" in error_of(node.write("HISTORY.REVERT INDEX 1 PREFIX h:"))
    assert node.write("HISTORY.REVERT INDEX 1 PREFIX h:b") == counts(0, 2)


def test_revert_sees_the_earlier_writes_of_its_transaction():
    node = Node(KEEP, "SET h:a 1")
    replies = node.apply("MSET h:a 2 h:b 2", "HISTORY.REVERT INDEX 2 PREFIX h:", "MGET h:a h:b", kind=TXN)
    assert replies[1:] == [counts(1, 1), [b"1", None]]


def test_revert_serves_blocked_clients():
    stage = BlockingHarness(V9)
    stage.do(f"{KEEP} ; RPUSH h:jobs a")
    stage.do("DEL h:jobs")
    stage.block(1, "BLPOP h:jobs 0")
    stage.do("HISTORY.REVERT INDEX 1 PREFIX h:")
    assert stage.take() == {1: [b"h:jobs", b"a"]}


@pytest.mark.parametrize("wrap", [to_argv, in_script])
def test_reverts_count_toward_maxmemory(wrap):
    node = Node(KEEP, ["MSET", *(word for n in range(5) for word in (f"h:{n}", "x" * 40_000))], "FLUSHDB")
    node.apply_group(ceiling_group(0, 100_000, NONE))
    replies = node.apply(*(wrap(f"HISTORY.REVERT INDEX 2 PREFIX h:{n}") for n in range(5)))
    assert [error_of(reply).startswith("OOM") for reply in replies] == [False, False, False, True, True]


# ------------------------------------------------------------------ ACLs
def rights(rules):
    return Rights((extend_selector(Selector(), rules.encode().split()),))


@pytest.mark.parametrize(
    ("command", "allowed", "denied"),
    [
        ("HISTORY.LIST h:a", "%R~h:a +@read", ["%W~h:a +@all", "~h:b +@all"]),
        ("HISTORY.INFO", "%R~* +@read", ["~h:* +@all"]),
        (
            "HISTORY.AT INDEX 2 MGET h:a h:b",
            "%R~h:* +@read",
            ["~h:a +@all", "%W~* +@all", "~* +@all -mget", "~* +mget"],
        ),
        ("HISTORY.REVERT INDEX 2 KEY h:a", "~h:a +@write", ["%R~* +@all", "%W~* +@all", "~h:b +@all", "~* +@read"]),
        (
            "HISTORY.REVERT INDEX 2 prefix h:a",
            "~h:* +@write",
            ["~h:a +@all", "~h:ab* +@all", "~h:? +@all", "%R~* +@all"],
        ),
    ],
)
def test_acls_apply_directly_and_in_scripts(command, allowed, denied):
    node, argv = Node(KEEP, "SET h:a 1"), to_argv(command)

    def outcomes(rules):
        in_lua = error_of(node.write(wrap_script(in_script(command), rights(rules), b"user")))
        assert in_lua.startswith(("no error", "ERR The user executing the script can't"))
        return rights(rules).refusal(lookup(argv), argv) is None, in_lua.startswith("no error")

    assert outcomes(allowed) == (True, True)
    assert [outcomes(rules) for rules in denied] == [(False, False)] * len(denied)


@pytest.mark.parametrize("command", [KEEP, "HISTORY.DROP h:"])
def test_only_administrators_change_rules(command):
    argv = to_argv(command)
    found = [
        rights(rules).refusal(lookup(argv), argv) is None
        for rules in ("~h:* +@admin", "~x:* +@admin", "~* +@read +@write +@history")
    ]
    assert found == [True, False, False]
    assert "not allowed from script" in error_of(Node().write(in_script(command)))

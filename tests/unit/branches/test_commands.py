"""The BRANCH commands: replies, refusals, limits, ACLs, and what they mean for other clients."""

from __future__ import annotations

import pytest

from raftkv.branches import merge
from raftkv.branches.commands import diff as diff_command
from raftkv.branches.table import Branches
from raftkv.commands.registry import Context, lookup
from raftkv.errors import CommandError
from raftkv.machine.batch import TXN, WATCH, WatchedKey
from raftkv.machine.blocked_clients import block_group
from raftkv.machine.changes import ChangeCollector, Interest, InterestIndex
from raftkv.machine.events import KeyspaceNotifier
from raftkv.machine.memory import NONE, ceiling_group
from raftkv.machine.modes import modes_group
from raftkv.machine.rdb_export import export_rdb
from raftkv.protocol.replies import NIL_ARRAY
from raftkv.store.extensions import sharding_veto
from raftkv.store.rdb.writer import payload
from raftkv.store.slots import OWNED, SLOTS
from raftkv.versions import V8, V9, V10
from tests.unit.cold_values import LINES, spill
from tests.unit.commands.json_nodes import to_argv
from tests.unit.history.command_node import Node, error_of
from tests.unit.history.test_commands import in_script, rights
from tests.unit.machine.test_blocked_clients import BlockingHarness

CREATE, DIFF, MERGE, DROP = (f"BRANCH.{name} b" for name in ("CREATE", "DIFF", "MERGE", "DROP"))
EVERY_COMMAND = [CREATE, "BRANCH.LIST", DIFF, MERGE, DROP]


def branched(before=(), in_branch=(), in_parent=()):
    node = Node(*before, CREATE)
    for database, commands in ((15, in_branch), (0, in_parent)):
        for command in commands:
            assert not isinstance(reply := node.write(command, database=database), CommandError), reply
    return node


def changes(node, options="", **read):
    _, rows = node.read(f"{DIFF} {options}", **read)
    return {row[b"key"].decode(): row[b"change"].decode() + "!" * row[b"conflict"] for row in rows}


def counts(added=0, changed=0, deleted=0, conflicts=0, remaining=0):
    return {b"added": added, b"changed": changed, b"deleted": deleted, b"conflicts": conflicts, b"remaining": remaining}


def mset(count, value="v"):
    return ["MSET", *(word for number in range(count) for word in (f"k{number}", value))]


# ------------------------------------------------------------------ the table
def test_branches_are_listed_oldest_first_and_leave_nothing_behind():
    node = Node("SET k 1", CREATE)
    assert node.write("BRANCH.CREATE a DB 3", database=15) == 3
    assert node.read("BRANCH.LIST", database=7) == [
        {b"name": b"b", b"db": 15, b"parent": 0, b"index": 2, b"time": 1020},
        {b"name": b"a", b"db": 3, b"parent": 15, b"index": 3, b"time": 1030},
    ]
    assert error_of(node.write(DROP)) == "ERR branch 'b' is the parent of branch 'a'; drop that first"
    assert node.apply("BRANCH.DROP a", DROP, DROP, "BRANCH.LIST") == [1, 1, 0, []]
    assert node.machine.keyspace.extensions == {}
    assert node.machine.digest()[0] == Node("SET k 1").machine.digest()[0]


@pytest.mark.parametrize(
    ("command", "reason"),
    [
        ("SET k 1", "it holds keys"),
        ("JSON.INDEX ADD docs $.n", "it has indexes"),
        ("HISTORY.KEEP k", "it keeps history"),
        ("BRANCH.CREATE other DB 1", "it is the parent of branch 'other'"),
    ],
)
def test_a_database_in_use_does_not_become_a_branch(command, reason):
    node = Node()
    node.write(command, database=15)
    assert error_of(node.write(f"{CREATE} DB 15")).startswith(f"ERR database 15 cannot become a branch: {reason}")
    assert node.write(CREATE) == 14


def test_a_database_with_blocked_clients_does_not_become_a_branch():
    stage = BlockingHarness(V9)
    stage.block(1, "BLPOP jobs 0")
    node = Node()
    node.machine = stage.machine
    assert "clients are blocked" in error_of(node.write(f"{CREATE} DB 0", database=1))


def test_an_emptied_database_that_had_a_branch_can_become_one():
    node = branched(["SET k 1"])
    node.apply(DROP, "DEL k")
    assert node.apply("SET k 2", f"{CREATE} DB 0", database=1) == ["OK", 0]
    assert node.read("GET k") == b"2"


def test_database_0_is_not_chosen():
    node = Node()
    replies = node.apply(*(f"BRANCH.CREATE {number}" for number in range(15)), database=1)
    assert replies[:14] == [*range(15, 1, -1)]
    assert error_of(replies[14]).startswith("ERR no database is free")


@pytest.mark.parametrize(
    ("command", "error"),
    [
        (CREATE, "branch 'b' already exists"),
        ("BRANCH.CREATE ''", "the name of a branch must have 1 to 128 bytes"),
        (f"BRANCH.CREATE {'x' * 129}", "the name of a branch must have 1 to 128 bytes"),
        ("BRANCH.CREATE c DB 0", "database 0 cannot become a branch: it is the selected database"),
        ("BRANCH.CREATE c DB 15", "database 15 cannot become a branch: it is branch 'b'"),
        ("BRANCH.CREATE c DB 16", "DB index is out of range"),
        ("BRANCH.CREATE c DB", "syntax error"),
        ("BRANCH.DIFF c", "no such branch 'c'"),
        (f"{DIFF} COUNT 0", "COUNT must be a positive integer"),
        (f"{DIFF} CURSOR x", "invalid cursor"),
        (f"{DIFF} MATCH", "syntax error"),
        (f"{DIFF} MATCH a* MATCH *", "syntax error"),
        ("BRANCH.MERGE c", "no such branch 'c'"),
        (f"{MERGE} OURS THEIRS", "syntax error"),
        ("SWAPDB 1 15", "database 15 cannot be swapped: it is branch 'b'"),
        ("SWAPDB 0 1", "database 0 cannot be swapped: it is the parent of branch 'b'"),
    ],
)
def test_errors_change_nothing(command, error):
    node = branched(["SET k 1"], ["SET k 2"])
    before = node.machine.digest()[0]
    assert error_of(node.write(command)).startswith(f"ERR {error}")
    assert node.machine.digest()[0] == before


def test_flushes():
    node = branched(["SET k 1"], ["BRANCH.CREATE child"])
    assert error_of(node.write("FLUSHDB", database=15)).startswith("ERR database 15 cannot be flushed")
    assert node.write("FLUSHDB") == "OK"
    assert (node.read("GET k", database=15), changes(node)) == (b"1", {})
    assert node.apply("FLUSHALL", "DBSIZE", "BRANCH.LIST", database=15) == ["OK", 0, []]


def test_moves_and_copies_are_changes():
    node = branched(["SET out 1"], ["MOVE out 1"], ["SET in 1", "COPY in copied DB 15", "MOVE in 15"])
    assert changes(node) == {"out": "deleted", "in": "added", "copied": "added"}


def test_eventual_databases_and_branches_exclude_each_other():
    node = Node()
    node.apply_group(modes_group([15]))
    assert "it is eventual" in error_of(node.write(f"{CREATE} DB 15"))
    assert node.write(CREATE) == 14
    for number in (0, 14):
        assert "cannot become eventual" in error_of(node.apply_group(modes_group([number])))


def test_an_added_shard_has_no_branches_and_one_shard_alone_changes_none():
    assert "BRANCH.DROP" in sharding_veto(branched().machine.keyspace)
    node = Node()
    node.machine.keyspace.slot_states = bytearray([OWNED]) * SLOTS
    assert all(
        "changes every shard" in error_of(reply) for reply in node.apply(CREATE, "BRANCH.MERGE b", "BRANCH.DROP b")
    )


def test_entries_of_older_versions_do_not_know_the_commands():
    assert all("unknown command" in error_of(reply) for reply in Node().apply(*EVERY_COMMAND, version=V8))


def test_indexes_are_copied_unless_declined_and_go_with_the_branch():
    node = branched(["FT.CREATE i SCHEMA t TEXT", "HSET a t word"], ["HSET b t word"])
    search = "FT.SEARCH i word LIMIT 0 0"
    before = node.write(search)
    in_branch = node.write(search, database=15)
    assert node.write("BRANCH.CREATE bare NOINDEXES") == 14
    assert node.read("FT._LIST", database=14) == Node().read("FT._LIST")
    node.apply(MERGE, DROP)
    assert node.write(search) == in_branch != before
    assert node.write("BRANCH.CREATE again NOINDEXES") == 15


def test_creation_reaches_watchers_of_the_new_database():
    node, interests = Node("MSET k 1 other 2"), InterestIndex()
    interests.add("me", [Interest(15, b"k", is_prefix=True)])
    collector = ChangeCollector(node.machine, interests)
    node.machine.observe(collector, wanted=True)
    index = node.apply("k missing", kind=WATCH, database=15)
    node.write(CREATE)
    assert [change[:3] for change in collector.take()[3]] == [(15, b"k", b"branch.create")]
    for key, expected in ((b"k", NIL_ARRAY), (b"missing", [2])):
        assert node.apply("DBSIZE", kind=TXN, database=15, watches=(WatchedKey(15, key, index),)) == expected


# ------------------------------------------------------------------ the base
@pytest.mark.parametrize("rule", ["HISTORY.KEEP k", "SCHEMA.SET s k* {}"])
def test_dropping_a_branch_removes_its_rules_and_frees_its_number(rule):
    node = branched(["SET k 1"], [rule])
    assert node.apply(DROP, CREATE) == [1, 15]
    assert list(node.machine.keyspace.extensions) == [Branches.name]


def test_dropping_a_branch_fails_its_watches_without_visiting_its_keys(monkeypatch):
    node = branched([mset(100)])
    node.apply("k1", kind=WATCH, database=15)
    watched, visited = WatchedKey(15, b"k1", node.index), []
    monkeypatch.setattr(node.machine.watches, "changed", lambda *key: visited.append(key))
    node.write(DROP)
    assert not visited
    assert not node.machine.watches.unchanged(watched)


def test_an_rdb_file_has_a_branch_as_a_full_database():
    node = branched(["MSET kept 1 gone 1", "RPUSH list a", "PEXPIREAT kept 9999"], ["DEL gone", "RPUSH list b"])
    plain = Node("MSET kept 1 gone 1", "RPUSH list a", "PEXPIREAT kept 9999")
    plain.apply("SET kept 1 PXAT 9999", "RPUSH list a b", database=15)
    assert b"".join(export_rdb(node.machine, {})) == b"".join(export_rdb(plain.machine, {}))


def test_short_lived_keys_leave_no_trace():
    node = branched(["SET old 1 PX 50"], ["SET gone 1", "SET soon 1 PX 15", "DEL gone"])
    node.write("DBSIZE", after_ms=100)
    assert Branches.find(node.machine.keyspace).memory_bytes == 0


def test_a_key_added_before_a_restart_is_still_new_when_it_is_added_again():
    node = branched(in_branch=["SET k 1"])
    node.restart()
    node.apply("DEL k", "PEXPIRE k 1", "SETBIT k 0 1", database=15)
    assert changes(node) == {"k": "added"}


def test_expired_fields_are_no_change_on_either_side():
    node = branched(["HSET h a 1", "HSETEX h PX 500 FIELDS 1 b 1"], ["HSET h c 1"])
    assert changes(node, ahead_ms=1000) == {"h": "changed"}
    assert node.machine.keyspace.observed_expiry_ms == 1520  # so the read waits for the log to reach that time
    assert node.write(MERGE, after_ms=1000) == counts(changed=1)
    assert node.read("HKEYS h") == [b"a", b"c"]


@pytest.mark.parametrize(
    "record", [b"\x90", b"\x91\x95\xc4\x01b\x01\x01\x00\x00", b"\x91\x95\xc4\x01b\x10\x00\x00\x00"]
)
def test_a_damaged_table_is_refused(record):
    with pytest.raises(ValueError, match=r"empty|does not fit|does not exist|Expected"):
        Branches(Node().machine.keyspace).load_record(record)


# ------------------------------------------------------------------ diff
def test_pages_hold_each_change_once():
    node, cursor, pages = branched(in_branch=[mset(95)]), b"0", []
    while not pages or cursor != b"0":
        cursor, rows = node.read([*to_argv(DIFF), "CURSOR", cursor, "COUNT", 10])
        pages.append([row[b"key"] for row in rows])
    assert max(map(len, pages)) <= 11
    assert sorted(key for page in pages for key in page) == sorted(b"k%d" % number for number in range(95))
    assert changes(node, "MATCH k?4").keys() == {f"k{tens}4" for tens in range(1, 10)}


def test_diff_reads_no_cold_value():
    node = branched(LINES, ["RPUSH {a}list 3", "SET k1 new"], ["SET k1 other"])
    store = spill(node.machine.keyspace)
    assert changes(node) == {"{a}list": "changed", "k1": "changed!"}
    assert store.reads == 0


# ------------------------------------------------------------------ merge
def test_a_conflict_names_keys_and_merges_nothing():
    node = branched(in_branch=[mset(12), "SET clean 1"], in_parent=[mset(12, "other")])
    error = error_of(node.write(MERGE))
    assert error.startswith("CONFLICT branch 'b' and its parent have both changed 'k")
    assert "and 2 more" in error
    assert (node.read("EXISTS clean"), len(changes(node))) == (0, 13)


def test_a_merge_that_a_check_refuses_keeps_the_base(monkeypatch):
    def refuse(*_args):
        raise CommandError("refused")

    node = branched(in_branch=["SET k 1"])
    monkeypatch.setattr(merge, "write_all", refuse)
    assert (error_of(node.write(MERGE)), changes(node)) == ("ERR refused", {"k": "added"})


@pytest.mark.parametrize(
    ("limit", "value", "commands"),
    [
        ("WORK_MAX", 4, [mset(10)]),
        ("WORK_MAX", 20, [["RPUSH", f"k{number}", *range(128)] for number in range(10)]),
        ("BYTES_MAX", 45_000, [mset(10, "x" * 10_000)]),
    ],
)
def test_a_large_merge_is_refused_unless_it_may_be_partial(monkeypatch, limit, value, commands):
    monkeypatch.setattr(merge, limit, value)
    node = branched(in_branch=commands)
    assert "too many changes for one atomic merge" in error_of(node.write(MERGE))
    assert node.read("DBSIZE") == 0
    replies = node.apply(*[f"{MERGE} PARTIAL"] * 3)
    assert replies == [counts(4, remaining=6), counts(4, remaining=2), counts(2)]
    assert (node.read("DBSIZE"), changes(node)) == (10, {})


def test_one_key_can_be_merged_however_large(monkeypatch):
    monkeypatch.setattr(merge, "WORK_MAX", 2)
    monkeypatch.setattr(merge, "BYTES_MAX", 2)
    assert branched(in_branch=[["RPUSH", "k", *range(500)]]).write(MERGE) == counts(added=1)


def test_a_merge_keeps_compaction_rules_and_labels():
    node = branched(["TS.CREATE raw LABELS a 1", "TS.CREATE sums"], ["TS.CREATERULE raw sums AGGREGATION sum 10"])
    node.write("TS.ALTER raw LABELS a 2", database=15)
    node.apply(MERGE, "TS.ADD raw 1 5", "TS.ADD raw 11 1")
    assert [len(node.read("TS.RANGE sums - +", database=database)) for database in (0, 15)] == [1, 0]
    assert [*node.read("TS.QUERYINDEX a=2")] == [b"raw"]


def test_a_merge_reaches_watches_history_and_keyspace_events():
    node, events = branched(["HISTORY.KEEP ''", "MSET {x}a 1 {x}b 1"], ["SET {x}a 2", "DEL {x}b"]), []
    notifier = KeyspaceNotifier(lambda: node.machine.keyspace, lambda _, *event: events.append(event))
    node.machine.observe(notifier, wanted=True)
    index = node.apply("{x}a", kind=WATCH)
    assert node.write(MERGE, database=15) == counts(changed=1, deleted=1)
    assert events == [(b"restore", 0, b"{x}a"), (b"del", 0, b"{x}b")]
    assert node.apply("DBSIZE", kind=TXN, watches=(WatchedKey(0, b"{x}a", index),)) == NIL_ARRAY
    assert node.read("HISTORY.LIST {x}a")[0][b"cause"] == b"branch.merge"


@pytest.mark.parametrize("drop", [DROP, "FLUSHALL"])
def test_the_clients_that_are_blocked_in_a_dropped_branch_get_an_error(drop):
    stage = BlockingHarness(V9)
    stage.do(CREATE)
    stage.block(1, "BLPOP jobs 0")
    stage.apply(block_group(b"n1/a", 2, 1, 0, 15, to_argv("BLPOP jobs more 0"), None))
    stage.do(drop)
    assert stage.take() == {2: b"-UNBLOCKED the branch was dropped\r\n"}
    assert stage.do(CREATE) == [15]


def test_a_merge_serves_blocked_clients():
    stage = BlockingHarness(V9)
    stage.do(f"{CREATE} ; RPUSH jobs a ; MOVE jobs 15")
    stage.block(1, "BLPOP jobs 0")
    stage.do(MERGE)
    assert stage.take() == {1: [b"jobs", b"a"]}


def test_merges_count_toward_maxmemory():
    node = branched(in_branch=[mset(3, "x" * 40_000)])
    node.apply_group(ceiling_group(0, 100_000, NONE))
    merged, again = node.apply(to_argv(MERGE), to_argv(MERGE))
    assert (error_of(merged)[:8], error_of(again)[:3]) == ("no error", "OOM")
    assert node.write(DROP) == 1


# ------------------------------------------------------------------ ACLs and scripts
@pytest.mark.parametrize(
    ("command", "allowed", "denied"),
    [
        (CREATE, "%R~* +@write", ["~a* +@all", "%W~* +@all", "~* +@all -@dangerous"]),
        (DIFF, "%R~* +@read", ["~a* +@all", "%W~* +@all"]),
        (f"{DIFF} MATCH a:*", "%R~a* +@read", ["~b* +@all", "~a:x* +@all"]),
        (f"{DIFF} MATCH [ab]:*", "%R~* +@read", ["~a* +@all", "~[ab]:* +@all"]),
        (MERGE, "~* +@write", ["~a* +@all", "%R~* +@all", "%W~* +@all", "~* +@read"]),
        (DROP, "%W~* +@write", ["~a* +@all", "%R~* +@all", "~* +@all -@dangerous"]),
    ],
)
def test_a_user_needs_access_to_every_key_that_a_command_may_use(command, allowed, denied):
    argv = to_argv(command)
    found = [rights(rules).refusal(lookup(argv), argv) is None for rules in (allowed, *denied)]
    assert found == [True] + [False] * len(denied)


def test_scripts_can_only_list_branches():
    node = branched(in_branch=["SET secret 1"])
    assert len(node.write(in_script("BRANCH.LIST"))) == 1
    for command in (CREATE, DIFF, MERGE, DROP):
        assert "not allowed from script" in error_of(node.write(in_script(command)))


def test_a_script_cannot_flush_its_own_branch_away():
    node, script = Node("SET k 1", "BRANCH.CREATE b"), ["EVAL", "redis.pcall('FLUSHALL') redis.call('SET', 'x', 1)", 0]
    assert "outside the script" in str(node.write(script, database=15))
    assert node.read("KEYS *", database=15) == [b"k"]
    assert node.write(script, database=15, version=V10) is None
    assert node.read("KEYS *", database=15) == [b"x"]


def test_the_diff_of_a_large_slot_may_leave_the_process():
    node, announced = Node("BRANCH.CREATE b"), []
    node.apply(*(f"SET {{tag}}{n} v" for n in range(5000)), database=15)
    context = Context(node.machine.keyspace, give_way=lambda _context, steps: announced.append(steps))
    assert len(diff_command(context, [b"BRANCH.DIFF", b"b"])[1]) == 5000
    assert announced


RESTORE = ["BRANCH.RESTORE", "k", 0, payload(b"old"), "REPLACE"]


@pytest.mark.parametrize("writes", [["SET j 1"], [RESTORE, "SET k 1"], [RESTORE, "DEL k"], [RESTORE, "EXPIRE k 99"]])
def test_onlyrestored_refuses_a_branch_that_another_command_has_written(writes):
    node = branched(in_branch=writes)
    for command in (f"{MERGE} ONLYRESTORED", f"{DROP} ONLYRESTORED", RESTORE):
        assert "has written the key" in error_of(node.write(command, database=15))
    assert (node.read("DBSIZE"), node.write(DROP)) == (0, 1)


def test_onlyrestored_accepts_restores_from_cluster_version_11():
    node = branched(in_branch=[RESTORE, RESTORE])
    for command in (MERGE, DROP):
        assert error_of(node.write(f"{command} ONLYRESTORED", version=V10)) == "ERR syntax error"
    assert node.write(f"{MERGE} ONLYRESTORED")[b"added"] == 1
    assert (node.write(f"{DROP} ONLYRESTORED"), node.read("GET k")) == (1, b"old")

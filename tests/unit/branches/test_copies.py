"""Writes and expiry are charged for what they copy in branches, whatever each replica really shares."""

from __future__ import annotations

import re
from dataclasses import replace
from itertools import product
from random import Random

import pytest

from chaos.fuzz.spilling import EagerTier
from raftkv.branches.copies import CopyMeter
from raftkv.branches.table import Branches
from raftkv.commands.request_memory import RequestMemory
from raftkv.errors import CommandError
from raftkv.machine.batch import PLAIN, TXN
from raftkv.machine.expiry import Expiry
from raftkv.machine.machine import StateMachine
from raftkv.machine.memory import ceiling_group, full_group, jobs_group
from raftkv.store.database.sharing import SharingTables
from raftkv.store.jobs import JobLimits
from raftkv.store.slots import SLOTS, key_slot
from raftkv.store.value_types.registry import value_type_of
from raftkv.versions import V10
from tests.repetition import scaled, soak_after
from tests.unit.history.command_node import error_of
from tests.unit.hooks.hook_node import ROUTES, Node
from tests.unit.machine.test_added_data import go_far_above
from tests.unit.machine.test_refusals import script
from tests.unit.rollback import cases, twins
from tests.unit.server import test_memory
from tests.unit.server.test_memory import commands

PART, BUDGET = "x" * 10_000, 1_000_000
SET = ["SADD", "k", *(f"{number}{PART}" for number in range(30))]
VALUES = {
    "set": (SET, "SADD k a"),
    "set with a TTL": (SET, "EXPIRE k 99"),
    "list": (["RPUSH", "k", *[PART] * 30], "RPOP k"),
    "unchanged hash": (["HSET", "k", "f", PART * 30], "HDEL k missing"),
    "string": (["SET", "k", PART * 30], "APPEND k a"),
    "document": (["JSON.SET", "k", "$", f'["{PART * 30}"]'], "JSON.ARRAPPEND k $ 1"),
    "slot": (["MSET", *(word for number in range(6000) for word in (f"{{k}}{number}", "v"))], "SET k v"),
}
"""Data of which three copies fit into the budget, and a write that copies it."""
FLUSHES = re.compile(b"FLUSH|CLEAR", re.IGNORECASE)
NO_ROOM = "OOM this write must first copy data that a branch shares"


def limit(node, budget=BUDGET, *, is_reserved=True):
    node.apply_group(ceiling_group(0, node.machine.runner.growth.grown + budget))
    node.apply_group(jobs_group(JobLimits(False, (), 0, 0, budget // 20, branch_index=node.index * is_reserved)))
    return node


def with_branches(*fill, budget=BUDGET):
    return limit(Node(*fill, *(f"BRANCH.CREATE b{number} DB {number}" for number in range(1, 6))), budget)


def in_script(node, lines, **entry):
    return node.write(["EVAL", " ".join(f"redis.call{(*line.split(),)}" for line in lines), 1, "k"], **entry)


def in_transaction(node, lines, **entry):
    return node.apply(*lines, kind=TXN, **entry)


def in_databases(count, edit):
    return [line for number in range(count) for line in (f"SELECT {number}", edit, edit)]


def state(node):
    keyspace = node.machine.keyspace
    values = [database.stored(b"k") for database in keyspace.databases]
    return Branches.find(keyspace).checksum, [value and value_type_of(value).pack(value) for value in values]


REQUESTS = pytest.mark.parametrize("run", [in_script, in_transaction])


@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize("name", VALUES)
def test_entries_in_flight_copy_only_as_much_as_fits(route, name):
    fill, edit = VALUES[name]
    node = with_branches(fill)
    for number in 0, 1, 1, 2, 2, 3, 3, 0:
        node.send(route, edit, database=number)
    before = state(node)
    if route != "idempotent request":  # which must not be discarded
        node.send(route, edit, database=4)
    assert error_of(node.write(edit, database=4)).startswith(NO_ROOM)
    assert state(node) == before
    node.restart()
    refused = [isinstance(node.write(edit, database=number), CommandError) for number in range(6)]
    assert refused == [False] * 4 + [True] * 2
    assert not isinstance(node.write(edit, database=4, version=V10), CommandError)


@REQUESTS
@pytest.mark.parametrize("name", VALUES)
def test_a_request_that_copies_too_much_is_rolled_back(run, name):
    fill, edit = VALUES[name]
    node = with_branches(fill)
    before = state(node)
    assert "OOM" in error_of(run(node, in_databases(5, edit)))
    assert state(node) == before
    assert not isinstance(run(limit(node), in_databases(4, edit)), CommandError)


@pytest.mark.parametrize("name", VALUES)
def test_a_rollback_leaves_no_copy_uncharged(name):
    fill, edit = VALUES[name]
    node = with_branches(fill)
    keyspace, refused = (
        node.machine.keyspace,
        script(f"redis.call{(*edit.split(),)} redis.call('SETRANGE', 'long', 9000000, 'x')"),
    )

    def copied():
        parts = [
            database.bucket(key_slot(b"k")) if name == "slot" else database.stored(b"k")
            for database in keyspace.databases
        ]
        return sum([part is not parts[0] for part in parts[1:6]])

    for number in range(1, 6):
        assert isinstance(node.write(refused, database=number), CommandError)
    assert copied() == (3 if name == "slot" else 0)
    for number in range(1, 6):
        node.apply(refused, edit, database=number)
    assert copied() == 3


@REQUESTS
def test_the_parent_and_deletions_copy_no_value(run):
    node = with_branches(SET, budget=BUDGET // 10)
    for lines in in_databases(1, "SADD k a"), in_databases(6, "SCARD k"), in_databases(6, "DEL k"):
        assert not isinstance(run(node, lines), CommandError)


def test_absent_keys_can_be_polled_without_room():
    node = with_branches(VALUES["slot"][0], budget=BUDGET // 10)
    assert node.apply("LPOP {k}queue", "DEL {k}lock", database=1) == [None, 0]


def test_a_parent_edits_its_values_however_full_the_node_is():
    node = with_branches(SET)
    go_far_above(node)
    node.apply_group(jobs_group(JobLimits(False, (), 0, 0, BUDGET, branch_index=node.index)))
    assert error_of(node.write("SREM k a", database=1)).startswith(NO_ROOM)
    assert node.write(f"SREM k 0{PART}") == 1


@pytest.mark.parametrize("kind", [PLAIN, TXN])
def test_a_parent_is_charged_until_the_leader_has_seen_its_branch(kind):
    node = limit(Node(SET), is_reserved=False)
    lines = [line for number in range(4) for line in (f"BRANCH.CREATE c{number}", f"SADD k {number}", "SADD k a")]
    replies = node.apply(*lines, kind=kind)
    assert NO_ROOM in error_of(replies if kind == TXN else replies[-1])
    assert node.read("SCARD k") == (30 if kind == TXN else 34)
    assert limit(node, BUDGET // 10).write("SADD k b") == 1


def test_a_merge_in_a_transaction_shares_the_written_keys_again(monkeypatch):
    monkeypatch.setattr("raftkv.branches.merge.WORK_MAX", 1)
    node = with_branches(SET)
    first = sorted(map(str, range(20)), key=lambda key: key_slot(key.encode()))[:5]
    node.apply("SADD k a", *(f"SET {key} v" for key in first), database=1)
    lines = [line for number in range(4) for line in ("BRANCH.MERGE b1 PARTIAL", f"SADD k {number}")]
    monkeypatch.setattr("raftkv.branches.merge.SLOT_LISTS_BYTES", 0)
    assert NO_ROOM in error_of(in_transaction(limit(node), lines, database=1))
    assert not isinstance(in_transaction(limit(node), lines[:6], database=1), CommandError)


def test_a_branch_reserves_most_of_the_budget_for_copies():
    node, grow = limit(Node(["SADD", "k", "a"]), 50_000), script("return redis.call('SETRANGE', 'long', 40000000, 'x')")
    node.apply_group(jobs_group(JobLimits(False, (), 0, 0, 128 << 20)))
    replies = node.apply(script("return 1"), "BRANCH.CREATE b", grow, "BRANCH.DROP b", grow)
    assert error_of(replies[2]).startswith("OOM this request needs more than 25")
    assert replies[4] == 40_000_001


def test_reads_get_little_once_copies_have_taken_the_spare_ram():
    assert [RequestMemory(128 << 20, -above << 20, False).limit >> 20 for above in (0, 70, 120)] == [128, 64, 12]


def test_a_copy_of_a_shared_value_must_fit_beside_the_copy_that_unshares_it():
    node = with_branches(SET, budget=BUDGET // 10)
    assert error_of(node.write("COPY k other")).startswith("OOM this request")
    assert node.apply(*(f"BRANCH.DROP b{number}" for number in range(1, 6)), "COPY k other")[-1] == 1


@pytest.fixture
def copies(monkeypatch):
    """The databases and keys whose values are really copied."""
    found, own_copy = [], SharingTables._own_copy
    monkeypatch.setattr(SharingTables, "_own_copy", lambda *args: found.append(args[:2]) or own_copy(*args))
    return found


@pytest.mark.parametrize("group", cases.GROUPS)
def test_every_write_is_charged_before_it_copies(group, copies, monkeypatch):
    node = twins.Node(twins.Profile(has_branch=True, has_listeners=False, has_search=True))
    node.prepare(twins.commands("BRANCH.DROP b; BRANCH.CREATE b DB 9"), database=0)
    node.apply(ceiling_group(0, 1 << 30))
    node.apply(jobs_group(JobLimits(False, (), 0, 0, 1 << 30, branch_index=1 << 30)))
    snapshot = [*node.machine.dump()]
    monkeypatch.setattr(CopyMeter, "_room", lambda *_: 0)
    for name, calls in cases.requests_of(group).items():
        node.machine.load(snapshot)
        branch = node.machine.keyspace[9]
        tables = [*map(branch.bucket, range(SLOTS))]
        copies.clear()
        node.send(PLAIN, calls, database=9)
        assert not copies, name
        assert name == "FLUSHALL" or all(branch.bucket(slot) is table for slot, table in enumerate(tables) if table), (
            name
        )


@pytest.mark.parametrize("steps", [Node.restart, lambda node: node.apply("BRANCH.CREATE c", "BRANCH.DROP c")])
def test_a_parent_does_not_copy_again_what_no_branch_has(steps, copies):
    node = with_branches(SET, "SADD {k}other a")
    node.write("SADD k a")
    steps(node)
    assert node.apply("SADD k b", "SADD {k}other b") == [1, 1]
    assert [key for _, key in copies] == [b"k", b"{k}other"]
    assert node.apply("SCARD k", "SCARD {k}other", database=1) == [30, 1]


EXPIRING = {
    "fields": (
        ["HSET", "k", *(word for number in range(400) for word in (f"f{number}", "v"))],
        "HPEXPIRE k 500 FIELDS 1 f0",
    ),
    "keys": (VALUES["slot"][0], "PEXPIRE {k}0 500"),
}


@pytest.mark.parametrize("name", EXPIRING)
def test_expiry_waits_in_branches_until_there_is_room(name):
    node = with_branches(*EXPIRING[name], budget=BUDGET // 10)
    keyspace = node.machine.keyspace
    node.write("SET own v PX 600", database=1)
    node.write("PING", after_ms=1000)
    assert keyspace.overdue() == keyspace.databases[1:6]
    assert keyspace[1].stored(b"own") is None
    assert node.apply("HEXISTS k f0", "EXISTS {k}0", database=1) == [0, 0]
    assert node.machine.next_expiry_ms > node.machine.stamp_ms
    node.apply_group(ceiling_group(0, BUDGET))
    node.write("PING")
    assert keyspace.overdue() == keyspace.databases[4:6]
    node.write("PING")
    assert not keyspace.overdue()


@pytest.mark.parametrize(("ttl_ms", "branches", "is_allowed"), [(500, 5, False), (500, 1, True), (9000, 5, True)])
def test_one_entry_is_in_flight_while_expiry_may_copy_too_much(ttl_ms, branches, is_allowed):
    leader = test_memory.Node(maxmemory=BUDGET)
    leader.budget.peer_spare_bytes = BUDGET
    lines = f"SET k {PART * 50} PX {ttl_ms}", *(f"BRANCH.CREATE b{number}" for number in range(branches))
    leader.lead(commands(*lines))
    assert (leader.budget.allows(0), leader.budget.allows(100)) == (True, is_allowed)


@pytest.mark.parametrize("command", ["SUNIONSTORE new k", "SINTERSTORE new k", "SORT k BY nosort LIMIT 0 1 STORE new"])
def test_a_source_is_neither_copied_nor_charged(command, copies):
    node = with_branches(SET, budget=BUDGET // 10)
    assert node.write(command.replace(" k", " k absent", "INTER" in command), database=1) in {0, 1, 30}
    assert not copies


def test_a_write_that_changed_nothing_does_not_keep_a_branch():
    node = with_branches(SET)
    assert node.write(f"SADD k 0{PART}", database=1) == 0
    assert error_of(node.write("BRANCH.DROP b1 IFUNCHANGED", version=V10)).startswith("CONFLICT")
    assert node.write("BRANCH.DROP b1 IFUNCHANGED") == 1


@pytest.mark.parametrize("name", ["set", "string", "slot"])
def test_a_snapshot_does_not_share_again_what_has_been_paid_for(name):
    node = with_branches(VALUES[name][0], "SET {k}lock v")
    key = "{k}lock" if name == "slot" else "k"
    node.apply(f"EXPIRE {key} 99", f"PERSIST {key}", database=1)
    node.restart()
    parent, branch = node.machine.keyspace.databases[:2]
    assert branch.bucket(key_slot(b"k")) is not parent.bucket(key_slot(b"k"))
    assert name == "slot" or branch.stored(b"k") is not parent.stored(b"k")


def test_the_leader_counts_copies_at_once_and_reserves_room_only_while_there_is_some():
    leader, follower = (test_memory.Node(quick=quick, maxmemory=BUDGET) for quick in (False, True))
    leader.budget.peer_spare_bytes = BUDGET
    leader.lead(commands("SADD k " + " ".join(f"member{number}" for number in range(8000))), followers=[follower])
    size = leader.budget.used
    for number in range(15):
        leader.lead(commands(f"BRANCH.CREATE b{number}"), followers=[follower])
        leader.lead(commands("SPOP k"), followers=[follower])
    versions = {id(database.stored(b"k")) for database in leader.machine.keyspace.databases if database.size}
    assert size < len(versions) * size < leader.budget.used * 1.1 < 2.5 * BUDGET
    assert leader.machine.digest() == follower.machine.digest()


def test_a_restarted_leader_grants_no_room_before_it_has_measured_the_branches():
    old, new = (test_memory.Node(quick=False, maxmemory=BUDGET) for _ in range(2))
    old.lead(commands(f"SET {{a}}k {PART * 60}", "BRANCH.CREATE b", f"SET {{a}}k {PART * 61}"))
    while not old.machine.memory.full:
        old.lead(commands("PING"))
    new.machine.load(old.machine.dump())
    for _ in range(60):
        assert error_of(*new.lead(commands("SET more v"))[0]).startswith("OOM")
        assert new.machine.memory.headroom < BUDGET // 2
    assert new.budget.used > BUDGET
    assert new.lead(commands("BRANCH.DROP b")) + new.lead(commands("SET more v")) == [[1], ["OK"]]


@pytest.mark.parametrize("seed", soak_after(4, range(scaled(200))))
def test_replicas_refuse_alike_whatever_they_share(seed):
    rng, generator = Random(seed), cases.generator_of(seed)
    profile = twins.Profile(has_branch=True, has_listeners=False, is_large=seed % 2 == 0)
    nodes = steady, restarted = twins.Node(profile), twins.Node(replace(profile, is_tiered=seed % 3 == 0))
    for node in nodes:
        node.machine._expiry = Expiry(node.machine.runner.report_removed, node.machine.runner.growth)
    refusals = 0
    for step in range(120):
        if step % 8 == 0:
            room, seen = rng.choice([0, 2000, 20_000, 1 << 20]), steady.machine.index - rng.choice([0, 30])
            limits = JobLimits(False, (), 1 << 30, 0, room + 500, branch_index=seen)
            groups = (
                ceiling_group(0, steady.machine.runner.growth.grown + room),
                full_group(full=False),
                jobs_group(limits),
            )
            for node, group in product(nodes, groups):
                node.apply(group)
        if rng.random() < 0.1:
            restarted.machine = StateMachine(collect_replies=False)
            restarted.machine.tier = EagerTier(accounts=True) if restarted.profile.is_tiered else None
            restarted.machine.load(steady.machine.dump())
        calls = [argv for argv in map(generator.call, rng.choices(cases.WRITES, k=4)) if not FLUSHES.match(argv[0])]
        if rng.random() < 0.3:
            line = rng.choice(["BRANCH.CREATE c DB 9", "BRANCH.DROP c", "BRANCH.MERGE b THEIRS", "BRANCH.MERGE c OURS"])
            calls.insert(rng.randrange(len(calls) + 1), line.encode().split())
        kind, database = rng.choice([PLAIN, PLAIN, TXN]), rng.choice([0, twins.BRANCH, twins.BRANCH, 9])
        calls = [twins.script(calls)] if rng.random() < 0.2 else calls or [twins.NOTHING]
        refusals += NO_ROOM in repr(steady.send(kind, calls, database=database))
        restarted.send(kind, calls, database=database)
        assert restarted.machine.memory.headroom == steady.machine.memory.headroom, calls
        assert restarted.machine.digest() == steady.machine.digest(), calls
    assert refusals or seed >= 4  # the seeds of every run must reach the limit

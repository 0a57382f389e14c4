"""Branches and plugins on the state machines of shards."""

import pytest

from raftkv.branches.shards import shared_headers
from raftkv.branches.table import branch_id
from raftkv.errors import RaftKVError
from raftkv.machine.catalog import catalog_group
from raftkv.machine.database_use import claim_group
from raftkv.machine.plugins import load_group
from raftkv.machine.shards import orders
from raftkv.machine.shards.transaction_orders import Commit, Decide, Part, Prepare, TransactionId, transaction_group
from raftkv.offline.past import PastState, check_points, shard_point
from raftkv.serialization import encode_msgpack
from raftkv.store.rdb.writer import payload
from raftkv.store.slots import key_slot
from raftkv.versions import V10
from tests.golden.write import plain_group
from tests.unit.machine.shard_machines import DIRECTORY, SLOT, ShardMachine, words
from tests.unit.server.shards.harness import World
from tests.unit.server.shards.twin_world import key_on, run

ID = TransactionId(b"origin", 1, 1000)


@pytest.fixture
def source():
    shard = ShardMachine()
    shard.run("RPUSH {a}same x", "RPUSH {a}changed x", "SET {a}gone x", "BRANCH.CREATE b")
    shard.run("RPUSH {a}changed y", "DEL {a}gone", database=15)
    shard.order(orders.Enlist(0, DIRECTORY))
    return shard


def changes(shard):
    return {row[b"key"]: (row[b"change"], row[b"conflict"]) for row in shard.read("BRANCH.DIFF b SHARD")[1]}


def prepare(shard, line):
    return shard.apply(transaction_group(Prepare(ID, 0, Part(0, [words(line)]), 2, 1, 1000, revision=1)))


@pytest.mark.parametrize("restarts", [False, True])
def test_a_move_carries_the_base_and_shares_the_values_again(source, restarts):
    target, before = ShardMachine(1), changes(source)
    source.move(target)
    assert (changes(source), changes(target)) == ({}, before)
    assert not any(source.machine.keyspace[0].held_buckets(SLOT))
    if restarts:
        target.restart()
    assert target.machine.keyspace[0].stored(b"{a}same") is target.machine.keyspace[15].stored(b"{a}same")
    assert target.run("RPUSH {a}same y", database=15) == [2]
    assert changes(target)[b"{a}same"] == (b"changed", 0)
    assert target.run("RPUSH {a}same z") == [2]
    assert changes(target)[b"{a}same"] == (b"changed", 1)


def test_only_a_shard_without_slots_takes_its_branches_from_the_catalog(source):
    owner, idle, content = ShardMachine(1), ShardMachine(2), source.machine.catalog.content()
    source.move(owner)
    for copied in (content, content._replace(revision=9, branches=[])):
        for order in copied.orders_after(None):
            owner.apply(catalog_group(order))
            idle.apply(catalog_group(order))
        assert shared_headers(owner.machine.keyspace) == content.branches
        assert shared_headers(idle.machine.keyspace) == copied.branches


def test_a_prepared_creation_commits_although_a_client_has_selected_its_database():
    shard = ShardMachine(0)
    prepare(shard, "BRANCH.CREATE b 15 77")
    shard.apply(claim_group(b"n1", [15]))
    shard.restart()
    shard.apply(transaction_group(Commit(ID)))
    assert branch_id(shard.machine.keyspace, 15) == 77


def test_shards_refuse_a_transaction_for_a_branch_that_is_gone():
    world = World(shards=2, size=1)
    world.wait(2)
    for command in (["MSET", key_on(world, 0), 1, key_on(world, 1), 1], ["GET", key_on(world, 1)]):
        assert "the branch was dropped" in str(run(world, command, branch=77))
    assert not any(group.machine.keyspace[0].size for group in world.groups)


def test_version_10_and_added_groups_keep_their_refusals():
    for number, version in ((0, V10), (1, V10 + 1)):
        branched, extended = ShardMachine(), ShardMachine()
        branched.version = extended.version = version
        branched.run("BRANCH.CREATE b")
        extended.apply(load_group(b"p", b"module", [b"f"], replace=False))
        assert "BRANCH.DROP" in str(branched.order(orders.Enlist(number, DIRECTORY)))
        assert "PLUGIN.DELETE" in str(extended.order(orders.Enlist(number, DIRECTORY)))
    old = ShardMachine()
    old.version = V10
    old.order(orders.Enlist(0, DIRECTORY))
    for line in ("BRANCH.CREATE b", "BRANCH.LIST", "BRANCH.DIFF b", "BRANCH.MERGE b", "BRANCH.DROP b"):
        assert "a sharded cluster has no branches" in old.error(line)
    assert "do not work" in str(old.apply(load_group(b"p", b"module", [b"f"], replace=False)))


def test_a_rollback_refuses_half_a_transaction_and_missing_slots():
    shards = first, second = ShardMachine(0), ShardMachine(1)

    def check(prefix, count=2):
        check_points([encode_msgpack([shard_point(shards[at].machine, at, prefix)] * 2) for at in range(count)])

    first.move(second)
    with pytest.raises(RaftKVError, match="slots"):
        check(b"", 1)
    prepare(first, "SET b 1")
    check(b"")
    second.apply(transaction_group(Decide(ID, 0, Part(0, [words("SET a 1")]), 2, (0,), b"")))
    check(b"other")
    with pytest.raises(RaftKVError, match="only some of its shards"):
        check(b"")
    first.apply(transaction_group(Commit(ID)))
    check(b"")


@pytest.mark.parametrize("is_decided", [False, True])
@pytest.mark.parametrize(("line", "prefix"), [("SET b 1", b""), ("SET b 1", b"other"), ("SORT b STORE b", b"other")])
def test_a_rollback_includes_a_prepared_part_if_it_was_decided(is_decided, line, prefix):
    first, second = ShardMachine(0), ShardMachine(1)
    decide = transaction_group(Decide(ID, 0, Part(0, [words("SET a 1")]), 2, (0,), b""))
    first.move(second)
    first.run("RPUSH b 0")
    prepare(first, line)
    if is_decided:
        second.apply(decide)
    points = [shard_point(shard.machine, number, prefix) for number, shard in enumerate((first, second))]
    past = PastState(first.machine, 0, prefix, points[0])
    first.run("SET {b}later 1")
    first.apply(transaction_group(Commit(ID)))
    first.run("SET b 2")
    decided = check_points([encode_msgpack([point] * 2) for point in points])
    found = {
        key.difference.key: key.difference.after and key.difference.after.kind
        for batch in past.differences()
        for key in batch
        if key.if_decided == (key.difference.key in decided)
    }
    assert found == ({} if prefix else {b"b": "string" if is_decided else "list", b"{b}later": None})


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(
    ("on_source", "on_target", "other"),
    [
        ("RESTORE", "", None),
        ("", "RESTORE", None),
        ("RESTORE", "RESTORE", None),
        ("RESTORE DEL", "", "{a}k"),
        ("SET", "RESTORE", "{a}k"),
        ("RESTORE", "SET", "{b}k"),
    ],
)
def test_a_move_carries_what_other_commands_have_written(on_source, on_target, other, restarts):
    source, target = ShardMachine(), ShardMachine(1)
    source.run("BRANCH.CREATE b")
    source.order(orders.Enlist(0, DIRECTORY))
    source.move(target, key_slot(b"b"))
    for shard, key, steps in ((source, b"{a}k", on_source), (target, b"{b}k", on_target)):
        calls = {
            "RESTORE": [b"BRANCH.RESTORE", key, b"0", payload(b"old")],
            "SET": [b"SET", key, b"1"],
            "DEL": [b"DEL", key],
        }
        for step in steps.split():
            shard.apply(plain_group(calls[step])._replace(database=15))
    source.move(target)
    if restarts:
        target.restart()
    outcome = str(prepare(target, "BRANCH.MERGE b ONLYRESTORED"))
    assert f"written the key '{other}'" in outcome.replace("\\", "") if other else "written the key" not in outcome

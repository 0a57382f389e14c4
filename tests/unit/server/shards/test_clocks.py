"""Slots move between shards whose times differ, because the clocks of one were ahead earlier."""

import pytest

from raftkv.branches.changes import Comparison
from raftkv.branches.table import Branches, headers_of
from raftkv.errors import RaftKVError
from raftkv.history.state import History
from raftkv.machine.batch import PLAIN, Group
from raftkv.machine.shards import orders
from raftkv.protocol.encoder import encode_commands
from raftkv.server.shards import MoveSlots
from raftkv.store.expiring_hash import DEADLINE_MAX_MS
from raftkv.store.slots import key_slot
from raftkv.versions import LATEST, V10
from tests.unit.server.shards.harness import World
from tests.unit.server.shards.test_control import once_after

HOUR_MS = 3_600_000
SLOT = key_slot(b"b")  # on shard 0
either_shard = pytest.mark.parametrize("ahead", [0, 1])


def sharded(*commands):
    world = World(spares=1)
    for argv in commands:
        assert not isinstance(world[0].run(argv)[0], RaftKVError)
    world.add(1)
    world.finish()
    return world


def move(world, target=1):
    world.change(MoveSlots(SLOT, SLOT, target))
    world.finish()


@either_shard
@pytest.mark.parametrize("fails_over", [False, True])
def test_keys_and_fields_keep_their_remaining_lifetimes(ahead, fails_over):
    world = World(shards=2, size=3)
    world[ahead].ahead_ms = HOUR_MS
    world[0].run(["SET", "b", 1, "EX", 60], ["HSETEX", "{b}h", "EX", 60, "FIELDS", 1, "f", 1])
    world[1].run(["SET", "a", 1, "EX", 60])
    due_ms = world[0].host_ms() + 60_000
    if fails_over:
        once_after(world[0], orders.Give, world[0].kill_leader)
    for target in 1, 0:
        move(world, target)
        left_ms = due_ms - world[0].host_ms()
        key_ms, (field_ms,) = world[target].run(["PTTL", "b"], ["HPTTL", "{b}h", "FIELDS", 1, "f"])
        assert left_ms <= key_ms == field_ms <= left_ms + 10
        assert world[1].run(["PTTL", "a"]) == [left_ms]


@either_shard
def test_what_expires_during_the_move_does_not_return(ahead):
    world = sharded()
    world[ahead].ahead_ms = HOUR_MS
    world[0].run(["SET", "b", 1, "EX", 5], ["HSETEX", "{b}h", "EX", 5, "FIELDS", 1, "f", 1], ["HSET", "{b}h", "g", 1])
    once_after(world[1], orders.Stage, lambda: setattr(world[0], "skew_ms", 5000))
    move(world)
    assert world[1].run(["GET", "b"], ["HKEYS", "{b}h"]) == [None, [b"g"]]


def test_the_latest_possible_deadlines_move():
    latest = (1 << 63) - 1
    world = sharded(["SET", "b", 1, "PXAT", latest], ["HSETEX", "{b}h", "PXAT", DEADLINE_MAX_MS, "FIELDS", 1, "f", 1])
    world[1].ahead_ms = HOUR_MS
    move(world)
    assert world[1].run(["PEXPIRETIME", "b"], ["HPEXPIRETIME", "{b}h", "FIELDS", 1, "f"]) == [latest, [DEADLINE_MAX_MS]]


def test_stream_ids_keep_rising():
    world = sharded()
    world[0].ahead_ms = HOUR_MS
    (first,) = world[0].run(["XADD", "b", "*", "f", 1])
    move(world)
    assert world[1].run(["XADD", "b", "*", "f", 1]) == [first.replace(b"-0", b"-1")]


@either_shard
def test_an_idempotency_key_keeps_its_window(ahead):
    world = sharded()
    world[ahead].ahead_ms = HOUR_MS
    world[0].machine.idempotency.add(b"n" * 16, b"f" * 16, 60_000, SLOT, b"+OK\r\n", 1, world[0].wall_ms())
    due_ms = world[1].wall_ms() + 60_000
    move(world)
    assert due_ms <= world[1].machine.idempotency.last_retry_ms() <= due_ms + 10


@either_shard
def test_history_answers_for_the_times_before_the_jump_and_after_the_move(ahead):
    def passed(shard):
        world.wait(0.1)
        return world[shard].wall_ms() - 1

    world = World(shards=2)
    for group, key in (world[0], "b"), (world[1], "a"):
        group.skew_ms = 10**12  # so that indexes follow the time
        History.keep(group.machine.keyspace, 0, b"", 24 * HOUR_MS, 1 << 20)
        group.run(["SET", key, "old"])
    before = passed(0)
    world[ahead].ahead_ms = HOUR_MS
    world[0].run(["SET", "b", "replaced"])
    world[0].run(["SET", "b", "moved", "EX", 60])
    move(world)
    after = passed(1)
    (deadline,) = world[1].run(["PEXPIRETIME", "b"])
    world[1].run(["SET", "b", "new"])
    reads = [(before, "GET", "a"), (before, "GET", "b"), (after, "GET", "b"), (after, "PEXPIRETIME", "b")]
    replies = world[1].run(*[["HISTORY.AT", "TIME", *read] for read in [*reads, (passed(1), "GET", "b")]])
    assert replies == [b"old", b"old", b"moved", deadline, b"new"]
    versions = History.find(world[1].machine.keyspace).rule_for(0, b"b").versions_of(b"b")
    assert [item.value() for item in versions] == [b"old", b"replaced", b"moved", b"moved", b"new"]
    assert versions[-1].index == 1000 * versions[-1].time_ms


@either_shard
def test_a_shift_is_no_conflict_for_a_branch(ahead):
    world = sharded(
        ["SET", "b", 1, "EX", 9000], ["HSETEX", "{b}h", "EX", 9000, "FIELDS", 1, "f", 1], ["BRANCH.CREATE", "draft"]
    )

    def conflicts(shard):
        keyspace = world[shard].machine.keyspace
        header, base = Branches.find(keyspace).by_name[b"draft"]
        return [
            Comparison(keyspace, header).change(*row).is_conflict for row in base.moving_with(range(SLOT, SLOT + 1))
        ]

    (header,) = headers_of(world[0].machine.keyspace)
    world[0].apply(Group(PLAIN, header.database, 1, encode_commands([[b"DEL", b"b", b"{b}h"]])))
    assert conflicts(0) == [False, False]
    world[ahead].ahead_ms = HOUR_MS
    move(world)
    assert conflicts(1) == [False, False]


def test_a_new_shard_adopts_the_time_of_shard_0():
    world = World(spares=1)
    world[0].ahead_ms = HOUR_MS
    world.add(1, dry_run=True)
    assert world[1].machine.stamp_ms < HOUR_MS
    world.add(1)
    assert world[1].machine.stamp_ms == pytest.approx(world[0].wall_ms(), abs=500)


def test_a_group_whose_time_is_ahead_is_not_added():
    world = World(spares=1)
    world[1].ahead_ms = HOUR_MS
    with pytest.raises(RaftKVError, match="start it again with empty directories"):
        world.add(1)


@pytest.mark.parametrize("versions", [(V10, LATEST), (LATEST, V10)])
def test_both_shards_need_cluster_version_11(versions):
    world = World(shards=0)
    for version in versions:
        world.start(version=version)
    world.add(1)
    world.finish()
    world[0].ahead_ms = HOUR_MS
    world.change(MoveSlots(SLOT, SLOT, 1))
    world.wait(2)
    assert "upgrade all members to cluster version 11" in world.status()["last_error"]

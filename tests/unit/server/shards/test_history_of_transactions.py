"""Each shard commits its part of a transaction at another time, but no point in the past shows only some of them."""

import pytest

from raftkv.errors import RaftKVError
from raftkv.history.state import History
from raftkv.history.versions import SHARD_INDEX_MIN
from raftkv.machine.full_digest import full_digest
from raftkv.machine.machine import StateMachine
from raftkv.machine.shards.transaction_orders import Decide, Part, Prepare, TransactionId, transaction_group
from raftkv.machine.shards.transaction_sums import marked
from raftkv.offline.manifest import assemble, candidate, decode_manifest, encode_manifest
from raftkv.offline.restore_shard import finish_transactions
from raftkv.server.shards import MoveSlots
from raftkv.server.shards.transactions.replies import encode_layout
from raftkv.store.slots import key_slot
from tests.unit.server.shards.harness import World
from tests.unit.server.shards.twin_world import direct, key_on, run

OLD, NEW = [b"old"] * 2, [b"new"] * 2


def recording(skew_ms=0):
    """Shard 1 is the decider, and its clock is ahead by ``skew_ms``."""
    world = World(shards=2)
    for group in world.groups:
        group.skew_ms = SHARD_INDEX_MIN  # a realistic date, from which indexes are derived
    world.wait(2)
    keys = [key_on(world, shard) for shard in (0, 1)]
    for group, key in zip(world.groups, keys, strict=True):
        History.keep(group.machine.keyspace, 0, b"", 3_600_000, 1 << 20)
        group.run(["SET", key, "old"])
    world.wait(1)
    world[1].skew_ms += skew_ms
    world.wait(1)
    return world, *keys


def newest(world, key):
    return direct(world, "HISTORY.LIST", key)[0]


def at(world, kind, point, *keys):
    return run(world, ["HISTORY.AT", kind, point, "MGET", *keys])


@pytest.mark.parametrize("skew_ms", [0, 50, -50])
@pytest.mark.parametrize("script", [False, True])
def test_all_parts_appear_when_the_transaction_is_decided(skew_ms, script):
    world, a, b = recording(skew_ms)
    write = ["MSET", a, "new", b, "new"]
    run(world, ["EVAL", "return redis.call(unpack(ARGV))", 2, a, b, *write] if script else write)
    world.wait(1)
    index, time_ms = newest(world, b)[b"index"], newest(world, b)[b"time"]
    for offset in (-51, -40, -1, 0, 1, 40, 60):
        expected = OLD if offset < 0 else NEW
        assert at(world, "TIME", time_ms + offset, a, b) == expected
        assert at(world, "INDEX", index + 1000 * offset, a, b) == expected
        assert [*at(world, "TIME", time_ms + offset, a), *at(world, "TIME", time_ms + offset, b)] == expected
    own = newest(world, a)
    assert own[b"time"] == time_ms
    assert [at(world, "INDEX", own[b"index"] - back, a) for back in (0, 1)] == [[b"new"], [b"old"]]


@pytest.mark.parametrize("skew_ms", [0, 50, -50])
@pytest.mark.parametrize("kind", ["TIME", "INDEX"])
@pytest.mark.parametrize(("back", "expected"), [(0, NEW), (1, OLD)])
def test_a_revert_undoes_all_parts_or_none(skew_ms, kind, back, expected):
    world, a, b = recording(skew_ms)
    run(world, ["MSET", a, "new", b, "new"])
    world.wait(1)
    run(world, ["HISTORY.REVERT", kind, newest(world, b)[kind.lower().encode()] - back, "PREFIX", ""])
    assert run(world, ["MGET", a, b]) == expected


def test_a_point_at_which_the_clocks_reverse_two_writes_is_refused():
    world, a, b = recording(50)
    run(world, ["MSET", a, "new", b, "new"])
    direct(world, "SET", a, "later")
    world.wait(1)
    time_ms = newest(world, b)[b"time"]
    for reply in (
        at(world, "TIME", time_ms - 1, a, b),
        run(world, ["HISTORY.REVERT", "TIME", time_ms - 1, "PREFIX", ""]),
    ):
        assert isinstance(reply, RaftKVError)
        assert "part of a transaction" in reply.message
    assert run(world, ["MGET", a, b]) == at(world, "TIME", time_ms, a, b) == [b"later", b"new"]


def decide_without_commit(world, a, b):
    name = marked(TransactionId(b"a origin", 1, world[0].wall_ms()))
    parts = [Part(0, [[b"SET", key.encode(), b"new"]]) for key in (a, b)]
    world[0].apply(transaction_group(Prepare(name, 0, parts[0], 2, 1, 1200)))
    world[1].apply(transaction_group(Decide(name, 0, parts[1], 2, (0,), encode_layout([b"+OK\r\n"], is_multi=False))))


def test_a_part_that_outlives_its_coordinator_appears_at_the_decision():
    world, a, b = recording()
    decide_without_commit(world, a, b)
    time_ms, state = world[1].wall_ms(), world[1].machine.transactions
    state.restore(state.packed(), world[1].machine.keyspace)
    world.wait(3)
    assert [at(world, "TIME", time_ms - back, a, b) for back in (0, 1)] == [NEW, OLD]


def test_the_time_of_the_decision_is_in_snapshots_and_moves_with_its_slot():
    world, a, b = recording(-50)
    run(world, ["MSET", a, "new", b, "new"])
    time_ms, slot = newest(world, b)[b"time"], key_slot(a.encode())
    world.wait(1)
    (restarted := StateMachine()).load([*world[0].machine.dump()])
    assert full_digest(restarted) == full_digest(world[0].machine)
    assert History.find(restarted.keyspace).checksum == History.find(world[0].machine.keyspace).checksum
    world.change(MoveSlots(slot, slot, 1))
    world.finish()
    assert [at(world, "TIME", time_ms - back, a, b) for back in (0, 1)] == [NEW, OLD]


@pytest.mark.parametrize("skew_ms", [50, -50])
def test_a_part_that_a_restore_commits_appears_at_the_decision(skew_ms):
    world, a, b = recording(skew_ms)
    decide_without_commit(world, a, b)
    time_ms = world[1].wall_ms()
    manifest, _ = assemble([candidate("source", "c", 9, 1, group.machine) for group in world.groups])
    for group, part in zip(world.groups, decode_manifest(encode_manifest(manifest), "manifest").shards, strict=True):
        finish_transactions(group.machine, part)
    world.wait(1)
    assert [at(world, "TIME", time_ms - back, a, b) for back in (0, 1)] == [NEW, OLD]


def trim(group):
    History.find(group.machine.keyspace).reclaim(1 << 20)


def is_too_old(reply):
    return isinstance(reply, RaftKVError) and reply.code == "TOOOLD"


@pytest.mark.parametrize("kind", ["TIME", "INDEX"])
@pytest.mark.parametrize("then", ["stays", "restarts", "moves"])
@pytest.mark.parametrize(
    "steps",
    ["MSET a new b new; trim", "DEL a b; trim", "MSET a new b new; APPEND a er; trim", "DEL a b; trim; INCR a; trim"],
)
def test_a_point_between_a_trimmed_part_and_its_decision_is_refused(kind, then, steps):
    world, a, b = recording(50)
    for step in steps.split("; "):
        if step == "trim":
            trim(world[0])
        else:
            run(world, [{"a": a, "b": b}.get(word, word) for word in step.split()])
    world.wait(1)
    decided, present = newest(world, b)[kind.lower().encode()], run(world, ["MGET", a, b])
    if then == "restarts":
        history = History.find(world[0].machine.keyspace)
        records = [*history.records()]
        history.release()
        for record in records:
            history.load_record(record)
    elif then == "moves":
        world.change(MoveSlots(key_slot(a.encode()), key_slot(a.encode()), 1))
        world.finish()
    assert is_too_old(at(world, kind, decided - 1, a, b))
    assert is_too_old(run(world, ["HISTORY.REVERT", kind, decided - 1, "PREFIX", ""]))
    assert at(world, kind, decided, a, b) == run(world, ["MGET", a, b]) == present


def test_a_trimmed_write_with_a_later_time_does_not_show_early():
    world, a, b = recording(-50)
    direct(world, "SET", a, "early")
    time_ms = newest(world, a)[b"time"]
    run(world, ["EVAL", "for _, key in ipairs(KEYS) do redis.call('APPEND', key, '!') end", 2, a, b])
    world.wait(1)
    trim(world[0])
    assert is_too_old(at(world, "TIME", time_ms - 1, a, b))
    assert at(world, "TIME", time_ms, a, b) == [b"early!", b"old!"]


@pytest.mark.parametrize("steps", ["write overflow", "overflow write"])
def test_a_part_that_an_overflowed_rule_has_dropped_does_not_show_before_its_decision(steps):
    world, a, b = recording(3000)
    other = f"{{{a}}}other"
    for step in steps.split():
        if step == "overflow":
            History.keep(world[0].machine.keyspace, 0, b"", 3_600_000, 4096)
            world[0].run(["MSET", *(word for number in range(100) for word in (f"{other}{number}", "x"))])
        else:
            run(world, ["MSET", a, "new", b, "new"])
    decided = newest(world, b)[b"time"]
    History.keep(world[0].machine.keyspace, 0, b"", 3_600_000, 1 << 20)
    world[0].run(["SET", other, "ends the baseline"])
    assert world[0].wall_ms() < decided
    world.wait(4)
    assert is_too_old(at(world, "TIME", decided - 1, a, b))
    assert at(world, "TIME", decided, a, b) == NEW


@pytest.mark.parametrize("ahead", [0, 1])
@pytest.mark.parametrize("source", [0, 1])
@pytest.mark.parametrize("is_trimmed", [False, True])
def test_a_move_after_a_clock_jump_keeps_the_parts_together(ahead, source, is_trimmed):
    world, *keys = recording()
    world[ahead].ahead_ms, points = 1_800_000, []
    for step in ("write", "move", "wait"):
        if step == "write":
            run(world, ["MSET", keys[0], "new", keys[1], "new"])
        elif step == "move":
            if is_trimmed:
                trim(world[source])
            world.change(MoveSlots(slot := key_slot(keys[source].encode()), slot, 1 - source))
            world.finish()
        world.wait(1)
        points += [group.machine.stamp_ms for group in world.groups] + [world[1 - ahead].wall_ms() - 1]
    for point in points:
        replies = [run(world, ["HISTORY.AT", "TIME", point, "GET", key]) for key in keys]
        assert replies in (OLD, NEW) or any(isinstance(reply, RaftKVError) for reply in replies), (point, replies)
    assert at(world, "TIME", points[2], *keys) in (OLD, NEW) or is_trimmed

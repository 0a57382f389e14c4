"""Transactions that wait on one node share their rounds, and each gets the reply that it would have had alone."""

from __future__ import annotations

from random import Random

import pytest

from raftkv.errors import RaftKVError
from raftkv.machine.batch import PLAIN, TXN, Group, encode_group, header
from raftkv.machine.machine import StateMachine
from raftkv.machine.shards.transaction_orders import Part, Prepare, TransactionId, transaction_group
from raftkv.machine.transactions import discarded
from raftkv.protocol.decoder import ReplyParser
from raftkv.protocol.encoder import encode, encode_commands
from raftkv.scripting.engine import ScriptStoppedError
from raftkv.server.shards import MoveSlots, Transaction, optimistic_reads
from raftkv.server.shards.transactions.evaluation import Evaluation
from raftkv.server.shards.transactions.group_queues import UNPACKED_FIRST
from raftkv.server.shards.transactions.reads import PACKED_BYTES_MAX
from raftkv.store.slots import key_slot
from raftkv.versions import LATEST
from tests.unit.server.shards import harness
from tests.unit.server.shards.harness import World
from tests.unit.server.shards.twin_world import contents, direct, encoded, key_on, owner

COUNT = "redis.call('INCR', KEYS[1]) return redis.call('INCR', KEYS[2])"


@pytest.fixture
def world():
    world = World(3)
    world.wait(2)  # every node learns the shards' versions
    return world


@pytest.fixture
def keys(world):
    return [key_on(world, shard) for shard in range(3)]


def submit(world, *commands, via=0, **fields):
    outcome = []
    transaction = Transaction(0, [*map(encoded, commands)], is_multi=len(commands) > 1, **fields)
    world.node(via).control.groups.submit(transaction, lambda reply, error: outcome.append(error or reply))
    return outcome


def replies(world, outcomes):
    world.until(lambda: all(outcomes))
    return [item if isinstance(item, RaftKVError) else ReplyParser().feed(item)[0] for (item,) in outcomes]


def run(world, *commands, **fields):
    return replies(world, [submit(world, *commands, **fields)])[0]


def entries(world):
    return sum(group.machine.index for group in world.groups)


def random_command(rng):
    keys = [f"k{rng.randrange(12)}" for _ in range(rng.randint(1, 4))]
    return rng.choice(
        [
            ["MSET", *(word for key in keys for word in (key, rng.choice(("1", "*1\r\n", ""))))],
            [rng.choice(("mget", "DEL", "EXISTS", "UNLINK", "TOUCH")), *keys],
            ["MGET", *keys],
            ["INCR", keys[0]],
            ["RPUSH", keys[0], "x"],
        ]
    )


@pytest.mark.parametrize("seed", range(10))
def test_a_group_has_the_replies_and_effects_of_its_members_in_turn(world, keys, seed):
    rng, single, proto = Random(seed), StateMachine(), 2 + seed % 2
    for _ in range(5):
        members = [[["DEL", "k0", keys[2]], *(random_command(rng) for _ in range(rng.randint(1, 3)))] for _ in range(8)]
        members += [[["MSET", "k2", 1, keys[2], 2]], [["del", "k2", "k2", keys[2]]]]
        for turn in members, [[[rng.choice(("MGET", "EXISTS")), "k1", f"k{at}", "k5"]] for at in range(12)]:
            outcomes = [submit(world, *commands, proto=proto) for commands in turn]
            world.until(lambda outcomes=outcomes: all(outcomes))
            for commands, (reply,) in zip(turn, outcomes, strict=True):
                group = Group(TXN if commands[1:] else PLAIN, 0, len(commands), encode_commands(map(encoded, commands)))
                (result,) = single.apply(single.index + 1, header(1, LATEST) + encode_group(group))
                assert reply == encode(result if commands[1:] else result[0], proto)
    assert contents(*(group.machine for group in world.groups)) == contents(single)


@pytest.mark.parametrize("is_script", [False, True])
def test_writes_to_hot_keys_share_their_entries(world, keys, is_script):
    commands = [["EVAL", COUNT, 2, *keys[:2]]] if is_script else [["INCR", key] for key in keys[:2]]
    before = entries(world)
    found = replies(world, [submit(world, *commands) for _ in range(30)])
    assert found == [count if is_script else [count, count] for count in range(1, 31)]
    assert entries(world) - before < 10


def test_a_member_that_is_refused_does_not_fail_the_others(world, keys):
    endless = "redis.call('INCR', KEYS[1]) while true do end"
    found = replies(world, [submit(world, ["EVAL", text, 2, *keys[:2]]) for text in (COUNT, COUNT, endless, COUNT)])
    assert isinstance(found.pop(2), RaftKVError)
    assert sorted(found) == [1, 2, 3]
    assert direct(world, "GET", keys[0]) == b"3"


@pytest.mark.parametrize("known_for_s", [0, 10])
def test_a_shard_that_is_down_fails_only_the_members_that_need_it(world, keys, known_for_s):
    world[2].kill_leader()
    world.wait(known_for_s)
    for name, values in (("MSET", [1]), ("MGET", [])):
        pairs = [keys[:2], keys[1:]] * 3
        found = replies(world, [submit(world, [name, one, *values, other, *values]) for one, other in pairs])
        assert [getattr(reply, "code", "") for reply in found] == ["", "CLUSTERDOWN"] * 3


def test_a_decider_that_fails_leaves_no_key_locked_of_those_that_do_not_need_it(world, keys):
    bystander = key_on(world, 0, "bystander")
    outcomes = [submit(world, ["MSET", bystander, 1, keys[1], 1]), submit(world, ["MSET", keys[0], 1, keys[2], 1])]
    world.until(lambda: world[0].machine.transactions.prepared)
    world[2].nodes[0].up = False  # it takes the next order, and never answers
    assert replies(world, outcomes[:1]) == [b"OK"]
    assert direct(world, "GET", bystander) == b"1"


def test_a_runaway_script_runs_once_and_does_not_use_up_the_time_of_the_others(world, keys, monkeypatch):
    run_call = Evaluation.run

    def slowly(evaluation, call):
        if call.argv[-1] != b"runaway":
            return run_call(evaluation, call)
        world.stall(6)
        raise discarded(ScriptStoppedError("at the time limit", "0").without_writes(LATEST))

    monkeypatch.setattr(Evaluation, "run", slowly)
    began, words = world.now, ("a", "runaway", *["b"] * UNPACKED_FIRST)  # the last two wait for the next group
    found = replies(world, [submit(world, ["EVAL", COUNT, 2, *keys[:2], word], script_limit_s=60) for word in words])
    assert found.pop(1).message.startswith("the script was stopped at the time limit")
    assert sorted(found) == [*range(1, UNPACKED_FIRST + 2)]
    assert world.now - began < 12


def test_a_key_that_stays_locked_holds_up_only_the_members_that_need_it(world, keys):
    stuck, part = key_on(world, 0, "stuck"), lambda key: Part(0, [encoded(["SET", key, 1])])
    holder = TransactionId(b"slow", 1, world[0].wall_ms())
    world[0].apply(transaction_group(Prepare(holder, 0, part(stuck), 2, 1, 60_000, revision=1)))
    began, outcomes = world.now, [submit(world, ["MSET", key, 1, keys[1], 1]) for key in (stuck, *[keys[0]] * 7)]
    assert replies(world, outcomes[1:]) == [b"OK"] * 7
    assert world.now - began < 2
    assert replies(world, outcomes[:1])[0].code == "TRYAGAIN"


def test_a_group_is_not_halved_while_it_waits_in_a_queue_that_moves(world, keys, monkeypatch):
    monkeypatch.setattr(harness, "DELAY_S", 0.05)
    before = entries(world)
    outcomes = [submit(world, ["MSET", keys[0], 1, keys[1], 1], via=via) for via in range(3) for _ in range(20)]
    assert replies(world, outcomes) == [b"OK"] * 60
    assert entries(world) - before <= 3 * 4


def test_a_member_that_has_waited_too_long_is_refused(world, keys):
    first = submit(world, ["MSET", keys[0], 1, keys[1], 1])
    world.until(lambda: world[0].machine.transactions.prepared)
    late = submit(world, ["MSET", keys[0], 2, keys[1], 2], timeout_s=0.001)
    assert replies(world, [first, late])[1].code == "TRYAGAIN"
    assert run(world, ["MGET", *keys[:2]]) == [b"1", b"1"]


# ---------------------------------------------------------------- reads
@pytest.fixture
def rounds(world, keys, monkeypatch):
    """The number of rounds of reading, once the node has marks."""
    for key in keys:
        direct(world, "SET", key, 1)
    run(world, ["MGET", *keys])
    read, seen = optimistic_reads.OptimisticReader.read, []
    monkeypatch.setattr(optimistic_reads.OptimisticReader, "read", lambda *args: seen.append(1) or read(*args))
    return seen


def test_reads_of_unchanged_keys_take_one_round_and_no_entry(world, keys, rounds):
    direct(world, "SET", "other", 1)
    before = entries(world)
    assert replies(world, [submit(world, ["MGET", *keys]) for _ in range(20)]) == [[b"1"] * 3] * 20
    assert (len(rounds), entries(world)) == (1, before)


@pytest.mark.parametrize("change", ["SET @ 2", "APPEND @ 2", "DEL @", "PEXPIRE @ 9999", "FLUSHDB", "SWAPDB 0 1"])
def test_a_changed_key_is_read_again(world, keys, rounds, change):
    owner(world, keys[1]).run([keys[1] if word == "@" else word for word in change.split()])
    assert run(world, ["MGET", *keys]) == [b"1", direct(world, "GET", keys[1]), b"1"]
    assert len(rounds) == 2


def test_a_digest_does_not_hide_a_change(world, keys, rounds):
    direct(world, "SET", keys[1], 2)
    world[1].machine.digest()
    run(world, ["MGET", *keys])
    assert len(rounds) == 2


def test_a_read_does_not_hide_a_change_from_the_digest(world, keys, rounds):
    before = world[1].machine.digest()[0]
    direct(world, "SET", keys[1], 2)
    run(world, ["MGET", *keys])
    changed = world[1].machine.digest()[0]
    direct(world, "SET", keys[1], 1)
    run(world, ["MGET", *keys])
    assert before == world[1].machine.digest()[0] != changed


def test_a_mark_ends_when_a_slot_arrives(world, keys, rounds):
    """The target has no trace of a key that was deleted before its slot moved."""
    missing = key_on(world, 2, "missing")
    world.change(MoveSlots(key_slot(encoded([missing])[0]), key_slot(encoded([missing])[0]), 1))
    world.finish()
    assert run(world, ["MGET", missing, keys[1]]) == [None, b"1"]
    assert len(rounds) == 2


def test_an_expiry_is_revealed_only_once_the_log_implies_it(world, keys, rounds):
    direct(world, "PEXPIRE", keys[1], 50)
    run(world, ["MGET", *keys])
    world.wait(0.1)
    assert run(world, ["MGET", *keys]) == [b"1", None, b"1"]
    assert not world[1].keys()


def test_a_key_that_keeps_changing_is_locked(world, keys, rounds):
    outcome = submit(world, ["MGET", *keys])
    while not outcome:
        direct(world, "INCR", keys[1])
        world.wait(0.001)
    assert len(rounds) == 3
    assert replies(world, [outcome])[0][::2] == [b"1", b"1"]


def test_replies_that_are_too_large_together_are_read_in_smaller_groups(world, keys, rounds):
    direct(world, "SET", keys[1], value := bytes(PACKED_BYTES_MAX // 3))
    before = entries(world)
    assert replies(world, [submit(world, ["MGET", *keys]) for _ in range(8)]) == [[b"1", value, b"1"]] * 8
    assert entries(world) == before
    direct(world, "SET", keys[1], value * 4)
    assert run(world, ["MGET", *keys]) == [b"1", value * 4, b"1"]


def test_a_read_that_meets_a_silent_shard_keeps_no_lock(world, keys, monkeypatch):
    world.node(0).control.transactions.allowances.memory.window = 2**24
    monkeypatch.setattr(world.node(2).control.rpc, "serve", lambda _data, _reply: None)
    read = submit(world, ["MGET", keys[0], keys[2]])
    world.until(lambda: world[0].machine.transactions.prepared)
    assert run(world, ["MSET", keys[0], 1, keys[1], 1], timeout_s=2) == b"OK"
    (error,) = replies(world, [read])
    assert (error.code, error.definite) == ("CLUSTERDOWN", True)
    assert not world[0].machine.transactions.prepared


def test_amplifying_writes_run_alone_under_a_limit_that_is_not_in_the_log_yet(world, keys):
    def decisions():
        before = world[1].machine.transactions.decided[0]
        replies(world, [submit(world, ["SETRANGE", keys[0], "100", "x"], ["INCR", keys[1]]) for _ in range(5)])
        return world[1].machine.transactions.decided[0] - before

    assert decisions() == 1
    world.node(0).control.participant.has_maxmemory = lambda: True
    assert decisions() == 5

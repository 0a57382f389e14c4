"""A probe says that keys are empty only if all of them were at one instant."""

from __future__ import annotations

from itertools import count

import pytest

from raftkv.errors import NoLeaderError, RaftKVError
from raftkv.machine.shards.locks import Claim
from raftkv.server.shards import Caller, Task, gather
from raftkv.server.shards.transactions.probes import MARK_S, SEEN_MS, Finding
from raftkv.store.slots import FOREIGN, FROZEN, key_slot
from tests.unit.server.shards.harness import World

EMPTY, UNSURE, MUST_RUN = Finding(is_empty=True), Finding(), Finding(must_run=True)


@pytest.fixture
def world():
    return World(shards=2)


def key_in(world, shard):
    return next(key for number in count() if world.node(0).view.owner(key_slot(key := b"k%d" % number)) == shard)


def words(world, line):
    return [key_in(world, "AB".index(word)) if word in {"A", "B"} else word.encode() for word in line.split()]


def probe(world, line="BLPOP A B 0", database=0, caller=None):
    steps = world.node(0).control.prober.probe(database, words(world, line), caller)
    return world.call(lambda done: Task(world.later, steps, done))


def between_rounds(world, action):
    """Run ``action`` once shard 1 has answered the first round."""
    leader = world.node(1).control.empty_keys
    answer = leader._answer

    def answer_and_act(*args):
        del leader._answer
        world.later(0, action)
        return answer(*args)

    leader._answer = answer_and_act


@pytest.mark.parametrize(
    "line",
    ["BRPOP A B A 1", "BZMPOP 1 2 A B MIN", "BLMOVE B A LEFT LEFT 1", "XREAD BLOCK 1 STREAMS A B 0 0"],
)
def test_empty_keys_need_no_entry(world, line):
    before = [group.machine.index for group in world.groups]
    assert probe(world, line) == EMPTY
    assert [group.machine.index for group in world.groups] == before


def test_elements_are_counted_on_all_shards(world):
    world[0].run(words(world, "RPUSH A x"))
    world[1].run(words(world, "RPUSH B y z"))
    assert probe(world) == Finding(elements=3, filled=(*words(world, "A B"),))


@pytest.mark.parametrize(
    ("write", "line"),
    [
        ("SET B text", "BLPOP A B 0"),
        ("SET B text", "XREAD BLOCK 1 STREAMS A B 0 0"),
        ("XADD B 1-1 f v", "XREAD BLOCK 1 STREAMS A B 0 0"),
        ("DEL B", "XREAD BLOCK 1 STREAMS A B B 0 0 0"),
        ("DEL B", "BLMOVE A B UP DOWN 0"),
        ("XGROUP CREATE B g $ MKSTREAM", "XREADGROUP GROUP g me BLOCK 1 STREAMS B >"),
    ],
)
def test_a_command_with_an_error_a_result_or_an_effect_must_run(world, write, line):
    world[1].run(words(world, write))
    assert probe(world, line) == MUST_RUN


def test_a_known_consumer_polls_without_an_entry_until_it_would_seem_idle(world):
    line = "XREADGROUP GROUP g me BLOCK 1 CLAIM 5000 STREAMS A B > >"
    for shard, key in enumerate("AB"):
        world[shard].run(
            words(world, f"XGROUP CREATE {key} g $ MKSTREAM"), words(world, f"XGROUP CREATECONSUMER {key} g me")
        )
    assert probe(world, line) == EMPTY
    assert probe(world, "XREADGROUP GROUP g me BLOCK 1 STREAMS A B > 0") == MUST_RUN
    world[1].run(words(world, "XADD B 1-1 f v"))
    assert probe(world, line) == MUST_RUN
    world[1].run(words(world, "XREADGROUP GROUP g me STREAMS B >"))
    assert probe(world, line) == EMPTY
    world.wait(5)
    assert (probe(world, line), probe(world, line.replace("CLAIM 5000", ""))) == (MUST_RUN, EMPTY)
    world.wait(SEEN_MS / 1000)
    assert probe(world, line.replace("CLAIM 5000", "")) == MUST_RUN


def test_a_missing_database_and_a_changed_user_are_left_to_the_transaction(world):
    def refuse(_caller):
        raise RaftKVError("changed", code="NOPERM")

    assert probe(world, database=10_000) == MUST_RUN
    world.node(1).control.participant.check_caller = refuse
    assert probe(world, caller=Caller("worker", b"old")) == MUST_RUN


def test_an_element_that_comes_and_goes_between_the_rounds_is_noticed(world):
    between_rounds(world, lambda: world[1].run(words(world, "RPUSH B x"), words(world, "LPOP B")))
    assert probe(world) == UNSURE
    assert probe(world) == EMPTY


def test_a_snapshot_between_the_rounds_may_hide_an_element(world):
    state = world[1].state
    between_rounds(world, lambda: state.restore(state.packed(), world[1].machine.keyspace))
    assert probe(world) == UNSURE


def test_writes_to_other_keys_do_not_matter(world):
    between_rounds(world, lambda: world[1].run(["RPUSH", b"{%b}other" % key_in(world, 1), "x"]))
    assert probe(world) == EMPTY


@pytest.mark.parametrize(("writes", "expected"), [(True, UNSURE), (False, EMPTY)])
def test_a_transaction_may_already_have_filled_a_locked_key(world, writes, expected):
    machine, key = world[1].machine, key_in(world, 1)
    claim = Claim(frozenset({key_slot(key)}), frozenset({key}), writes)
    machine.transactions.locks.acquire(machine.keyspace, "holder", claim)
    assert probe(world) == expected


def test_a_slot_that_is_leaving_or_has_left_is_not_empty(world):
    states, slot = world[1].machine.keyspace.slot_states, key_slot(key_in(world, 1))
    states[slot] = FROZEN
    with pytest.raises(RaftKVError, match="moving"):
        probe(world)
    states[slot] = FOREIGN
    assert probe(world) == MUST_RUN


def test_an_unreachable_shard_is_a_definite_error(world):
    world.unreachable.add(world[1].cluster_id)
    with pytest.raises(NoLeaderError):
        probe(world)
    world.unreachable.clear()
    assert probe(world) == EMPTY


def test_many_clients_share_calls_and_leave_nothing_behind(world):
    prober, sent, key = world.node(0).control.prober, world.messages, key_in(world, 1)
    probes = [prober.probe(0, [b"BLPOP", b"own%d" % number, key, b"1"], None) for number in range(200)]
    assert world.call(lambda done: Task(world.later, gather(world.later, probes), done)) == [EMPTY] * 200
    assert world.messages - sent < 10
    world.wait(2 * MARK_S)
    assert [group.machine.keyspace.databases[0].key_filter for group in world.groups] == [None, None]

"""A write is refused, and changes nothing, if replicating it would exceed the memory budget."""

import pytest

from chaos.sim.variants.eventual import encoded
from raftkv.errors import CommandError
from raftkv.protocol.encoder import encode_commands
from raftkv.store.jobs import JobLimits
from tests.unit.eventual.eventual_nodes import DATABASE, Node, WallClock

BUDGET, LONG = 1_000_000, "x" * 300_000
FILL_HASH = "for at = 1, 30 do redis.call('HSET', 'k', at, string.rep('x', 10000)) %s end"
WRITES = {
    "SETRANGE": (["SET", "k", LONG], ["SETRANGE", "k", 0, "y"]),
    "SETBIT": (["SET", "k", "x"], ["SETBIT", "k", 8 * len(LONG), 1]),
    "APPEND": (["SET", "k", LONG], ["append", "k", "y"]),
    "RENAME": (["SADD", "k", *range(3000)], ["RENAME", "k", "other"]),
    "COPY": (["RPUSH", "k", LONG], ["COPY", "k", "other"]),
    "new hash": (["SET", "unrelated", 1], ["EVAL", FILL_HASH % "", 0]),
    "edited hash": (["HSET", "k", "f", 1], ["EVAL", FILL_HASH % "", 0]),
    "increments": (["HSET", "k", "f", 1], ["EVAL", FILL_HASH % "redis.call('HINCRBY', 'k', 'f', 1)", 0]),
}


def limited(*commands, budget=BUDGET):
    node = Node(WallClock(), 1)
    node.transaction(commands)
    node.store.keyspace.job_limits = JobLimits(False, (), 0, 0, budget)
    return node


def state_of(node):
    return node.run("DUMP", "k"), node.run("DBSIZE"), len(node.log), node.store.views[DATABASE].digests.tolist()


def in_a_pipeline(node, command):
    raw = encode_commands(encoded([command]))
    reply = node.runner.run_encoded(node.context(), raw, 1, 2, 1 << 20)[0]
    node.runner.finish(DATABASE)
    return reply


@pytest.mark.parametrize("run", [in_a_pipeline, lambda node, command: node.multi([["DEL", "unrelated"], command])])
@pytest.mark.parametrize("name", WRITES)
def test_a_write_whose_operation_does_not_fit_is_rolled_back(name, run):
    fill, write = WRITES[name]
    before = state_of(node := limited(fill))
    assert "OOM this request needs more than" in str(run(node, write))
    assert state_of(node) == before
    assert "OOM" not in str(run(node := limited(fill, budget=10 * BUDGET), write))
    assert state_of(node) != before


def test_a_batch_pays_once_for_each_string_and_more_for_each_peer():
    node = limited(*(["SET", number, "x" * 100_000] for number in range(3)))
    edits = [["SETRANGE", number, 0, "y"] for number in (0, 0, 0, 1, 2)]
    assert [isinstance(reply, CommandError) for reply in node.transaction(edits)] == [False] * 4 + [True]
    node.runner.batch.peers = 2
    assert [isinstance(reply, CommandError) for reply in node.transaction(edits)] == [False] * 3 + [True] * 2


def test_editing_a_large_collection_costs_only_the_change():
    node = limited(["HSET", "k", "long", LONG * 10])
    assert node.run("EVAL", "return redis.call('HSET', 'k', 'f', 1)", 0) == 1

"""The client's pipelines from cluster version 11, in the cases that real shards cannot be made to produce on demand."""

from __future__ import annotations

import pytest

from raftkv.client import ResponseError, UnknownOutcomeError
from raftkv.client.effects import Exchanges, Outcome
from raftkv.client.requests import Session
from raftkv.errors import NEEDS_OTHER_SLOTS, BusyError
from tests.unit.client.policy_driver import PolicyDriver, commands_of, read, write
from tests.unit.client.test_router import MAP, MOVED_TO_SELF, in_whole_keyspace


@pytest.fixture
def driver():
    driver = PolicyDriver("a:1")
    topology = driver.policy.topology
    topology.sharded = True
    topology.load("a:1", MAP | {b"orders_pipelines": 1})
    for shard in topology.shards.values():
        shard.session = Session(b"s%d" % shard.number, shard.number)
    return driver


def test_a_command_whose_hook_needs_other_slots_runs_again_across_shards(driver):
    refusal = ResponseError(f"ERR a hook has left its slot. {NEEDS_OTHER_SLOTS}")
    assert driver.run([write("INCR", "b")], [refusal], in_whole_keyspace(1)) == [1]
    assert driver.sent[1][1][:2] == ["RAFT.KEYSPACE ALL", "RAFT.SESSION RUN s0 2 1 INCR b"]


def test_the_reads_behind_a_redirected_one_run_again(driver):
    requests = [read("GET", "b"), read("GET", "c")]
    assert driver.run(requests, [MOVED_TO_SELF, b"old"], [b"set", b"new"]) == [b"set", b"new"]


def test_an_interrupted_pipeline_is_repeated_as_the_same_request(driver):
    requests = [write("INCR", "b"), write("INCR", "c")]
    flow = driver.policy.run(requests)
    first = commands_of(next(flow))
    flow.close()
    assert driver.run(requests, in_whole_keyspace([1, 1])) == [1, 1]
    assert driver.sent[0][1][1].split()[:4] == first[1].split()[:4] == ["RAFT.SESSION", "RUN", "s0", "1"]


def test_a_pipeline_in_doubt_is_not_divided(driver):
    requests = [write("INCR", "b"), write("INCR", "c")]
    lost = in_whole_keyspace(ResponseError("UNKNOWN lost"))
    errors = driver.run(requests, lost, in_whole_keyspace(ResponseError("SESSIONEXPIRED gone")))
    assert all(isinstance(error, UnknownOutcomeError) for error in errors)


def test_the_shards_work_concurrently_beside_one_of_an_earlier_release(driver):
    flow = driver.policy.run([write("INCR", "b"), write("INCR", "c"), write("INCR", "a")])
    next(flow)
    effect = flow.send(Outcome(in_whole_keyspace(ResponseError("ERR unknown command 'RAFT.PIPELINE', with args"))))
    assert isinstance(effect, Exchanges)


def test_a_bulk_load_of_an_eventual_database_is_retried(driver):
    driver.policy.topology.eventual = True
    busy, requests = ResponseError("TRYAGAIN busy"), [write("SET", key, "v") for key in "bc"]
    assert driver.run(requests, [busy, b"OK"], [b"OK"]) == [b"OK", b"OK"]


def test_a_command_that_was_overtaken_during_the_first_add_fails_and_later_reads_run_again(driver):
    """Only a node that lags behind the whole start of the add lets such a pipeline in."""
    topology, requests = driver.policy.topology, [write("INCR", "b"), write("INCR", "c"), write("INCR", "b"), read()]
    topology.sharded = False
    flow = driver.policy.run(requests)
    assert next(flow).assumes_unsharded
    topology.sharded = True
    flow.send(Outcome([MOVED_TO_SELF, 1, MOVED_TO_SELF, b"old"], is_ordered=True))
    flow.close()
    assert [request.done for request in requests] == [True, True, False, False]
    assert isinstance(requests[0].reply, BusyError)

"""A write takes effect once although replies are lost and its slot moves. Breaking any session rule repeats it."""

from __future__ import annotations

import os
import random
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from chaos.patches import Patch
from raftkv.client import RaftKV, ResponseError, policy
from raftkv.client.effects import Outcome
from raftkv.client.router import Router
from tests.injected import bugs
from tests.integration.client.lost_replies import LOST, intercept


def lose_reply_then_move(cluster, client, key, target):
    def step(exchange, perform):
        outcome = perform(exchange)
        assert outcome.error is None
        cluster.move_key(key, target)
        client.exists(key)  # as another thread would, this teaches the client the new owner
        return LOST

    return step


def count_after_lost_reply(cluster, key, *more_steps):
    with RaftKV(cluster[0].addresses) as client:
        client.set(key, 0)
        intercept(client, lose_reply_then_move(cluster, client, key, 1), *more_steps)
        return client.incr(key), int(client.get(key))


def count_after_delayed_request(cluster, key):
    """The first attempt is delayed until the slot has moved away, the write has run there, and the slot is back."""
    delayed = []

    def delay(exchange, _perform):
        delayed.append(exchange)
        cluster.move_key(key, 1)
        return LOST

    with RaftKV(cluster[0].addresses) as client:
        client.set(key, 0)
        intercept(client, delay)
        result = client.incr(key)
        cluster.move_key(key, 0)
        assert client._pool.perform(delayed[0]).error is None
        return result, int(client.get(key))


def refuse_unstored(_exchange, _perform):
    return Outcome([ResponseError("TRYAGAIN too many requests are pending")])


@pytest.mark.quick
def test_a_lost_reply_is_fetched_from_the_shard_that_the_slot_has_left(sharded):
    assert count_after_lost_reply(sharded, sharded.key_in(0, "lost"), refuse_unstored) == (1, 1)


def test_a_delayed_attempt_does_not_run_when_the_slot_returns(sharded):
    assert count_after_delayed_request(sharded, sharded.key_in(0, "delayed")) == (1, 1)


def test_a_transaction_and_a_blocking_pop_survive_a_lost_reply_and_a_move(sharded):
    key = sharded.key_in(0, "list")
    with RaftKV(sharded[0].addresses, decode_responses=True) as client:
        client.delete(key)
        intercept(client, lose_reply_then_move(sharded, client, key, 1))
        assert client.pipeline(transaction=True).rpush(key, "a").rpush(key, "b").execute() == [1, 2]
        intercept(client, lose_reply_then_move(sharded, client, key, 2))
        assert list(client.blpop([key], 5)) == [key, "a"]
        assert client.lrange(key, 0, -1) == ["b"]


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_has_its_own_sessions(sharded):
    keys = [sharded.key_in(shard, "forked") for shard in range(3)]
    with RaftKV(sharded[0].addresses) as client:
        assert [client.incr(key) for key in keys] == [1, 1, 1]
        if (child := os.fork()) == 0:
            try:
                os._exit([client.incrby(key, 10) for key in keys] != [11, 11, 11])
            finally:
                os._exit(2)
        assert os.waitpid(child, 0)[1] == 0
        assert [client.incr(key) for key in keys] == [12, 12, 12]


def test_a_session_is_unknown_on_other_shards(sharded):
    with sharded.connect(1) as one, sharded.connect(2) as other:
        identity, own = one.request("RAFT.SESSION", "OPEN"), other.request("RAFT.SESSION", "OPEN")
        assert identity[-8:] != own[-8:], "ids differ even if they are opened at the same index and time"
        assert other.call("RAFT.SESSION", "RUN", identity, 1, 0, "INCR", sharded.key_in(2)).startswith("SESSIONEXPIRED")


def test_retrying_at_the_new_owner_repeats_the_write(sharded, monkeypatch):
    destination = Router._destination

    def follow_the_map(self, request):
        request.in_doubt = False
        return destination(self, request)

    monkeypatch.setattr(Router, "_destination", follow_the_map)
    assert count_after_lost_reply(sharded, sharded.key_in(0, "rule1")) == (2, 2)


def test_starting_anew_after_any_refusal_repeats_the_write(sharded, monkeypatch):
    monkeypatch.setattr(policy, "is_stored_refusal", lambda _reply: True)
    assert count_after_lost_reply(sharded, sharded.key_in(0, "rule3"), refuse_unstored) == (2, 2)


@pytest.mark.parametrize(
    ("bug", "scenario", "expected"),
    [
        (bugs.check_ownership_before_session, count_after_lost_reply, (2, 2)),
        (bugs.forget_wrong_shard_replies, count_after_delayed_request, (1, 2)),
    ],
    ids=["ownership before the session", "refusal not stored"],
)
def test_a_server_that_breaks_a_session_rule_repeats_the_write(make_sharded, bug, scenario, expected):
    cluster = make_sharded(0, fsync="no")
    cluster.prepare().patches[0] = Patch.of(bug)
    cluster.start(2)
    assert scenario(cluster, cluster.key_in(0)) == expected


def test_a_write_in_doubt_survives_the_cluster_becoming_sharded(make_sharded):
    cluster = make_sharded(1, spares=1, fsync="no")

    def grow(exchange, perform):
        perform(exchange)
        cluster.add(1)
        return LOST

    with RaftKV(cluster[0].addresses) as client:
        keys = [f"n{number}" for number in range(50)]
        intercept(client, grow)
        pipeline = client.pipeline()
        for key in keys:
            pipeline.incr(key)
        assert pipeline.execute() == [1] * 50
        assert [client.incr(key) for key in keys] == [2] * 50
        assert client.sharded


@pytest.mark.parametrize("nodes", [1, pytest.param(3, marks=pytest.mark.soak)])
def test_appends_are_neither_lost_nor_repeated_while_the_cluster_grows_and_shrinks(make_sharded, nodes):
    """A tenth of the replies are lost. With three nodes per shard, leaders are killed as well."""
    cluster = make_sharded(1, nodes, spares=2, fsync="no")
    stop, rng = threading.Event(), random.Random(1)

    def append(worker):
        keys, count = [f"w{worker}:{number}" for number in range(8)], 0
        while not stop.is_set():
            count += 1
            pipeline = client.pipeline()
            for key in keys:
                pipeline.rpush(key, count)
            assert pipeline.execute() == [count] * len(keys)
        return keys, count

    def fail_over(shard):
        if nodes > 1:
            cluster[shard].kill(cluster[shard].leader())
            cluster.wait_idle()
            cluster.heal()
        cluster.wait_idle()

    with RaftKV(cluster[0].addresses, deadline_s=60) as client, ThreadPoolExecutor(3) as pool:
        perform, perform_all = client._pool.perform, client._pool.perform_all
        client._pool.perform = lambda exchange: rng.choice([perform(exchange)] * 9 + [LOST])
        client._pool.perform_all = lambda several: [rng.choice([one] * 9 + [LOST]) for one in perform_all(several)]
        workers = [pool.submit(append, worker) for worker in range(3)]
        try:
            cluster.add(1, wait=False)
            fail_over(0)
            cluster.add(2, wait=False)
            fail_over(2)
            cluster.remove(1, wait=False)
            fail_over(1)
        finally:
            stop.set()
        for worker in workers:
            keys, count = worker.result()
            for key in keys:
                assert [int(item) for item in client.lrange(key, 0, -1)] == list(range(1, count + 1))

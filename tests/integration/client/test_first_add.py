"""The pipelines of a client that connected before the cluster was sharded take effect in order."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import cache
from threading import Event

import pytest

from chaos.cluster import wait_until
from chaos.patches import Patch, inject
from raftkv.client import AsyncRaftKV, RaftKV
from raftkv.server.group import raft_setup


class Counters:
    """Keys in many slots that a client increments in turn. After each exchange, none may be ahead of an earlier one."""

    def __init__(self, client, observer, name):
        self.client, self.observer, self.rounds = client, observer, 0
        self.keys = [f"{name}{number}" for number in range(20)]
        perform = client._pool.perform

        async def perform_async(exchange):
            return self.check(await perform(exchange))

        is_async = isinstance(client, AsyncRaftKV)
        client._pool.perform = perform_async if is_async else lambda exchange: self.check(perform(exchange))

    def check(self, outcome):
        counts = [int(count or 0) for count in self.observer.mget(self.keys)]
        assert counts == sorted(counts, reverse=True)
        return outcome

    def increment(self):
        pipeline, self.rounds = self.client.pipeline(), self.rounds + 1
        for key in self.keys:
            pipeline.incr(key)
        return pipeline.execute()

    def increment_until(self, event):
        while not event.is_set():
            assert {*self.increment()} == {self.rounds}


def test_pipelines_keep_their_order_during_and_after_an_add(make_sharded):
    sharded = make_sharded(1, spares=2, fsync="no", session_ttl_s=1)  # a shard retires with its last session
    addresses, is_added = sharded[0].addresses, Event()

    async def run(stack):
        observer, *clients = (stack.enter_context(RaftKV(addresses)) for _ in range(4))
        idle, *busy = (Counters(client, observer, f"c{number}:") for number, client in enumerate(clients))
        async with AsyncRaftKV(addresses) as client:
            other = Counters(client, observer, "async:")
            idle.increment()
            await other.increment()
            with idle.client.watch("b") as transaction, ThreadPoolExecutor() as pool:
                idle.increment()  # on a second connection
                workers = [pool.submit(item.increment_until, is_added) for item in busy]
                try:
                    sharded.add(1)
                finally:
                    is_added.set()
                assert (sharded.owner("b"), transaction.get("b")) == (0, None)
                assert [worker.result() for worker in workers] == [None] * 2
            assert {*idle.increment()} == {3}
            assert {*await other.increment()} == {2}
        with idle.client.watch("b"), idle.client.watch("b") as transaction:  # on both connections
            assert transaction.multi().incr("b").execute() == [1]

    with ExitStack() as stack:
        asyncio.run(run(stack))
    sharded.remove(1)
    wait_until(lambda: not sharded.status()["enabled"], "the cluster is unsharded again")
    with RaftKV(addresses) as client, RaftKV(addresses) as observer:
        again = Counters(client, observer, "again:")
        again.increment()
        sharded.add(2)
        assert {*again.increment()} == {2}


DBSIZE = "return redis.call('DBSIZE')"


def commit_no_incarnation():
    inject(raft_setup, "INCARNATIONS", range(0))


def test_a_script_sees_all_shards_before_the_directory_has_their_incarnations(make_sharded):
    sharded = make_sharded(0, fsync="no")
    for _ in range(2):
        sharded.prepare().patches[0] = Patch.of(commit_no_incarnation)
    sharded.start(2)
    for shard in sharded.shards:
        with RaftKV(shard.addresses) as client:
            client.mset({f"key:{number}": 1 for number in range(20)})
            assert client.eval(DBSIZE, 0) == 20


def test_the_concurrent_first_calls_of_a_new_client_are_routed(make_sharded):
    sharded = make_sharded(2, fsync="no")
    job, queue = sharded.key_in(1, "job"), sharded.key_in(0, "queue")

    async def enqueue(client):
        return await client.pipeline().set(job, 1).lpush(queue, job).execute()

    async def together(call):
        async with AsyncRaftKV(sharded[0].addresses) as client:
            return await asyncio.gather(*(call(client) for _ in range(10)))

    assert sorted(asyncio.run(together(enqueue))) == [[True, length] for length in range(1, 11)]
    assert asyncio.run(together(lambda client: client.eval(DBSIZE, 0))) == [2] * 10


@pytest.mark.parametrize("command", ["EVAL", "EVAL_RO"])
@pytest.mark.parametrize("reads", [0, 2], ids=["alone", "in a batch"])
def test_a_script_sees_all_shards_although_its_client_has_not_noticed_them(make_sharded, monkeypatch, command, reads):
    monkeypatch.setattr("raftkv.client.nodes.LEADER_CHECK_S", 3600)
    sharded = make_sharded(1, spares=1, fsync="no")

    async def scenario():
        async with AsyncRaftKV(sharded[0].addresses) as client:
            await client.mset({f"key:{number}": 1 for number in range(20)})
            await asyncio.gather(*(client.ping() for _ in range(4)))  # a later handshake would show the shards
            sharded.add(1)
            others = [client.get(sharded.key_in(0)) for _ in range(reads)]
            return await asyncio.gather(*others, client.execute(command, DBSIZE, 0))

    assert asyncio.run(scenario())[-1] == 20


@pytest.mark.parametrize("is_watching", [False, True], ids=["before WATCH", "after WATCH"])
def test_so_does_a_script_in_a_watched_transaction(make_sharded, monkeypatch, is_watching):
    monkeypatch.setattr("raftkv.client.nodes.LEADER_CHECK_S", 3600)
    sharded = make_sharded(1, spares=1, fsync="no")
    add = cache(lambda: sharded.add(1))

    def count(transaction):
        add()
        return transaction.multi().incr("{b}runs").eval(DBSIZE, 0).execute()

    with RaftKV(sharded[0].addresses, deadline_s=60) as client:
        client.mset({f"key:{number}": 1 for number in range(20)})
        if not is_watching:
            add()
        assert (client.transaction(count, "b"), sharded.owner("b")) == ([1, 21], 0)


def test_transactions_with_commands_for_any_key_are_whole_after_an_unnoticed_add(make_sharded, monkeypatch):
    monkeypatch.setattr("raftkv.client.nodes.LEADER_CHECK_S", 3600)
    sharded = make_sharded(1, spares=1, fsync="no")
    add = cache(lambda: sharded.add(1))

    def sort(transaction):
        add()
        return transaction.multi().incr("b").add("SORT", "{b}ids", "GET", "key:*").execute()

    with ExitStack() as stack:
        sorter, counter, flusher = (stack.enter_context(RaftKV(sharded[0].addresses, deadline_s=60)) for _ in range(3))
        counter.mset({f"key:{number}": 1 for number in range(20)})
        flusher.rpush("{b}ids", *range(20))
        assert sorter.transaction(sort, "b") == [1, [b"1"] * 20]
        assert counter.pipeline(transaction=True).incr("b").dbsize().execute() == [2, 22]
        flusher.pipeline(transaction=True).flushdb().set("b", 1).execute()
        assert counter.keys() == [b"b"]


def test_clients_that_miss_the_last_removal_and_the_next_add(make_sharded, monkeypatch):
    monkeypatch.setattr("raftkv.client.nodes.LEADER_CHECK_S", 3600)
    monkeypatch.setattr("raftkv.client.topology.REFRESH_S", 0)
    sharded = make_sharded(2, spares=1, fsync="no", session_ttl_s=2)
    sharded._change(("PLACE", 1, "PREFIX", "placed:"), True)
    with RaftKV(sharded[0].addresses) as client, sharded.connect(0) as node:
        client.mset({f"key:{number}": 1 for number in range(20)})
        client.get("placed:1")
        sharded.remove(1)
        wait_until(lambda: node.call("EXISTS", "a", "b") == 0, "the cluster is unsharded", 60)
        assert client.mset({"placed:1": 1, "b": 1})
        client._policy.topology.doubt(client._policy.topology.first)
        assert (client.get("b"), client._policy.topology.is_unsharded_again) == (b"1", True)
        sharded.add(2)
        assert client.eval(DBSIZE, 0) == 22

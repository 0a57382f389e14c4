"""Concurrent calls share exchanges, and stay independent of each other."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import Future, ThreadPoolExecutor

import pytest

from raftkv.client import AsyncRaftKV, ClosedError, ConnectionLostError, RaftKV, ResponseError, batching, sockets
from raftkv.client.base import single_request
from raftkv.client.effects import Exchange, Outcome
from raftkv.client.errors import NoAnswerError
from raftkv.client.requests import Session
from raftkv.errors import NoLeaderError, UnknownOutcomeError
from tests.unit.client.policy_driver import SESSION, PolicyDriver, commands_of
from tests.unit.client.test_network import DROP, cluster

__all__ = ["cluster"]


@pytest.fixture(autouse=True)
def _never_late(monkeypatch):
    monkeypatch.setattr(batching, "LATE_S", 600.0)
    monkeypatch.setattr(batching, "WAIT_SLACK_S", 600.0)


def record(client):
    """Return a list that gets the commands of each exchange, without their session's words."""
    sent, prepare = [], client._policy.with_assumption

    def recorded(effect, connection):
        sent.append([words.split(" ", 5)[5] if " RUN " in words else words for words in commands_of(effect)])
        return prepare(effect, connection)

    client._policy.with_assumption = recorded
    return sent


def run(cluster, scenario, **options):
    """Run ``scenario(client, sent)`` with a session open. In a burst of calls, the first one is sent alone."""

    async def main():
        async with AsyncRaftKV(cluster.addresses, **options) as client:
            await client.set("k", "v")
            await scenario(client, record(client))

    asyncio.run(asyncio.wait_for(main(), 20))


def test_tasks_share_one_exchange_for_reads_and_one_for_writes(cluster):
    cluster.nodes[0].hook = lambda argv: ResponseError("WRONGTYPE no") if argv[-1] == b"bad" else None

    async def scenario(client, sent):
        calls = (
            client.get("k"),
            client.incr("a"),
            client.get("k"),
            client.incr("bad"),
            client.get("x"),
            client.incr("a"),
        )
        replies = await asyncio.gather(*calls, return_exceptions=True)
        assert replies.pop(3).code == "WRONGTYPE"
        assert replies == [b"v", 1, b"v", None, 2]
        assert sorted(sent) == [["GET k"], ["GET k", "GET x"], ["INCR a", "INCR bad", "INCR a"]]

    run(cluster, scenario)


@pytest.mark.parametrize(("size", "expected"), [(1, [1, 71, 128]), (10_000, [1, 1, *[6] * 33]), (20_000, [1] * 200)])
def test_batches_are_bounded(cluster, size, expected):
    async def scenario(client, sent):
        assert all(await asyncio.gather(*(client.set("k", "x" * size) for _ in range(200))))
        assert sorted(map(len, sent)) == expected

    run(cluster, scenario)


def test_busy_tasks_form_two_batches_that_overlap(cluster):
    async def scenario(client, sent):
        async def twice(key):
            return [await client.incr(key), await client.incr(key)]

        cluster.nodes[0].hook = lambda argv: asyncio.Event().wait() if argv[0] == b"GET" else None
        first = asyncio.create_task(client.get("k"))
        assert await asyncio.gather(*map(twice, range(39))) == [[1, 2]] * 39
        first.cancel()
        assert [len(commands) for commands in sent if commands != ["GET k"]] == [39, 20, 19]

    run(cluster, scenario)


def test_a_lost_batch_is_retried_call_by_call_and_runs_once(cluster):
    def lose(argv):
        if argv[-1] != b"c":
            return None
        cluster.nodes[0].hook = None
        cluster.nodes[0].execute(argv, {"queue": None, "watches": {}})
        return DROP

    async def scenario(client, sent):
        cluster.nodes[0].hook = lose
        assert await asyncio.gather(*map(client.incr, "abcd")) == [1] * 4
        assert sorted(sent) == [["INCR a"], ["INCR b", "INCR c", "INCR d"], ["INCR c"], ["INCR d"]]

    run(cluster, scenario)
    assert len(cluster.store.applied) == 5


def test_a_cancelled_call_is_left_out_or_ignored(cluster):
    async def scenario(client, sent):
        loop, may_reply = asyncio.get_running_loop(), asyncio.Event()

        async def cancel_then_reply():
            loop.call_soon_threadsafe(tasks[2].cancel)
            await may_reply.wait()
            return 7

        cluster.nodes[0].hook = lambda argv: cancel_then_reply() if argv[-1] == b"c" else None
        tasks = [asyncio.create_task(client.incr(key)) for key in "abcd"]
        loop.call_soon(tasks[1].cancel)  # it has begun the batch, which has not been sent
        await asyncio.wait(tasks[1:3])
        cluster.loop.call_soon_threadsafe(may_reply.set)
        assert [await tasks[0], await tasks[3]] == [1, 1]
        assert sorted(sent) == [["INCR a"], ["INCR c", "INCR d"]]

    run(cluster, scenario)


def test_a_slow_read_does_not_hold_up_its_batch_or_the_next_calls(cluster, monkeypatch):
    monkeypatch.setattr(batching, "LATE_S", 0.01)
    monkeypatch.setattr(batching, "PAUSE_S", 600.0)
    cluster.nodes[0].hook = lambda argv: asyncio.Event().wait() if argv[-1] == b"slow" else None

    async def scenario(client, sent):
        first, slow, last = (asyncio.create_task(client.get(key)) for key in ("k", "slow", "k"))
        assert await first == await last == b"v"
        assert ["GET slow", "GET k"] in sent
        assert client._policy.nodes.leader == cluster.nodes[0].address
        assert await asyncio.gather(client.get("k"), client.get("k")) == [b"v"] * 2
        assert sum(len(commands) > 1 for commands in sent) == 1
        slow.cancel()

    run(cluster, scenario, attempt_timeout_s=600, deadline_s=600)


def test_calls_share_a_batch_if_they_have_about_as_much_time_left(monkeypatch):
    monkeypatch.setattr(batching, "WAIT_SLACK_S", 0.01)
    batcher = batching.Batcher(float)
    calls = [Exchange("a:1", b"x", 1, 3, left_s) for left_s in (10, 9.995, 4, 4.005, 10)]
    assert [batcher.join(call, Future())[1] for call in calls] == [True, False, True, False, True]


def test_the_batches_of_a_slow_node_get_more_time():
    now, timeouts = [0.0], []
    batcher = batching.Batcher(lambda: now[0])
    for took_s, error in ((100, None), (200, None), (1, None), (720, NoAnswerError("late")), (1, None)):
        call = Exchange("a:1", b"x", 1, 10_000, 10_000)
        call.batch_key, call.may_abandon = ("a:1", False), True
        for _ in range(2):
            batch, _ = batcher.join(call, Future())
        batch.exchange.on_connected()
        timeouts.append(batch.exchange.timeout_s)
        now[0] += took_s
        assert len([*batch.finish(Outcome([] if error else [1, 1], error))]) == 2
        now[0] += batching.PAUSE_S
    assert timeouts == [600, 600, 800, 720, 2880]


def test_each_call_of_an_unanswered_batch_gets_its_own_error_at_the_deadline(cluster):
    async def scenario(client, _):
        cluster.nodes[0].hook = lambda argv: asyncio.Event().wait() if b"RUN" in argv else None
        errors = await asyncio.gather(*map(client.incr, "aaa"), return_exceptions=True)
        assert [type(error) for error in set(errors)] == [UnknownOutcomeError] * 3

    run(cluster, scenario, deadline_s=0.5)


def test_closing_the_client_ends_the_calls_of_a_batch(cluster):
    async def scenario(client, _):
        async with client.watch("k"):  # which holds the only connection
            calls = asyncio.gather(*map(client.incr, "abc"), return_exceptions=True)
            await asyncio.sleep(0)
            await client.close()
            assert [type(error) for error in await calls] == [ClosedError] * 3

    run(cluster, scenario, max_connections=1)


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_threads_share_an_exchange_and_survive_an_interrupt_of_its_sender(cluster, is_interrupted):
    count, alone = 12, sockets.THREADS_ALONE
    with RaftKV(cluster.addresses, max_connections=1) as client, ThreadPoolExecutor(count) as pool:
        client.set("k", "v")
        joined, join, exchange = threading.Semaphore(0), client._pool._batcher.join, client._pool._exchange

        def counted(*arguments):
            found = join(*arguments)
            joined.release()
            return found

        def interrupted(connection, effect, until):
            outcome = exchange(connection, effect, until)
            if is_interrupted and effect.batch_key and effect.replies > 1:
                raise KeyboardInterrupt
            return outcome

        client._pool._batcher.join, client._pool._exchange = counted, interrupted
        with client.watch("k"):  # the batch stays open while it waits for this connection
            sent = record(client)
            futures = [pool.submit(client.get, "k") for _ in range(count)]
            assert all(joined.acquire(timeout=20) for _ in range(count - alone))
        assert [future.result() for future in futures if not future.exception()] == [b"v"] * (count - is_interrupted)
    assert max(map(len, sent)) == count - alone


def test_a_thread_keeps_its_deadline_and_gives_up_a_batch_that_nobody_sends(cluster, monkeypatch):
    monkeypatch.setattr(sockets, "THREADS_ALONE", 0)
    with RaftKV(cluster.addresses, deadline_s=1) as client:
        client.set("k", "v")
        with monkeypatch.context() as patched:
            patched.setattr(client._pool, "_send", lambda _batch: None)
            with pytest.raises(NoLeaderError):
                client.get("k")
            assert client.incr("n") == 1  # a write is not batched
        assert client.get("k") == b"v"


def start(driver, *words):
    driver.policy.topology.first.session = Session(SESSION)
    flow = driver.policy.run([single_request(words)])
    return flow, next(flow)


@pytest.mark.parametrize("words", [("BLPOP", "k", 1), ("PING",), ("KEYS", "*"), ("FLUSHALL",), ("PUBLISH", "c", "m")])
def test_commands_that_would_make_others_wait_are_sent_alone(words):
    assert start(PolicyDriver(), *words)[1].batch_key is None


def test_only_a_first_attempt_is_batched_and_an_unsharded_write_is_never_abandoned():
    flow, first = start(PolicyDriver(), "INCR", "n")
    assert (first.batch_key, first.may_abandon) == (("a:1", True), False)
    assert flow.send(Outcome((), ConnectionLostError("lost"))).batch_key is None

"""What pipelines, transactions and locks leave behind when a call fails or is cancelled."""

from __future__ import annotations

import asyncio

import pytest

from raftkv.client import AsyncRaftKV, RaftKV, ResponseError, WatchError


def replying(*replies):
    """Return a client whose requests get ``replies`` in order, and the list of the commands that it sends."""
    client, sent, left = RaftKV(decode_responses=True), [], list(replies)

    def run(requests):
        for request in requests:
            sent.extend(request.commands)
            request.finish(left.pop(0))

    client._run = run
    return client, sent


def test_a_failed_transaction_can_be_retried_or_reset():
    client, sent = replying(ResponseError("ERR refused"), ResponseError("ERR refused"), [1])
    pipeline = client.pipeline(transaction=True).lpop("first")
    for _ in range(2):
        with pytest.raises(ResponseError):
            pipeline.execute()
    pipeline.reset()
    assert pipeline.llen("second").execute() == [1]
    assert sent == [[b"LPOP", b"first"], [b"LPOP", b"first"], [b"LLEN", b"second"]]


def test_an_interrupted_pipeline_does_not_repeat_the_commands_that_were_answered():
    client, _ = replying(1)
    pipeline = client.pipeline().incr("a").incr("b")
    with pytest.raises(IndexError):  # there is no second reply
        pipeline.execute()
    client, sent = replying(2)
    pipeline._run = client._run
    assert pipeline.execute() == [1, 2]
    assert [argv[1] for argv in sent] == [b"b"]


def test_a_transaction_cannot_commit_after_a_watch_error():
    transaction, attempts = RaftKV().watch("k"), []

    def conflict(request):
        attempts.append(request)
        request.finish(WatchError())

    transaction._run_pinned = conflict
    for _ in range(2):
        with pytest.raises(WatchError):
            transaction.multi().set("k", "stale").execute()
    assert len(attempts) == 1  # EXEC drops the watches, so a second attempt would succeed


def test_an_asyncio_transaction_cannot_commit_after_a_watch_error():
    transaction, attempts = AsyncRaftKV().watch("k"), []

    async def conflict(request):
        attempts.append(request)
        request.finish(WatchError())

    transaction._run_pinned = conflict
    for _ in range(2):
        with pytest.raises(WatchError):
            asyncio.run(transaction.multi().set("k", "stale").execute())
    assert len(attempts) == 1


@pytest.mark.parametrize(("reply", "releases"), [(7, 1), (None, 0), (ResponseError("ERR refused"), 0)])
def test_a_cancelled_acquire_releases_the_lock_if_it_was_granted(reply, releases):
    async def scenario():
        client, may_reply, sent = AsyncRaftKV(), asyncio.Event(), []

        async def run(requests):
            sent.append(requests[0].commands[0])
            await may_reply.wait()
            requests[0].finish(reply)

        client._run = run
        lock = client.lock("job")
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(lock.acquire(token="me"), 0.01)
        may_reply.set()
        await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()}, return_exceptions=True)
        assert sent[1:] == [[b"EVALSHA", lock._release.sha.encode(), b"1", b"job", b"me"]] * releases

    asyncio.run(scenario())

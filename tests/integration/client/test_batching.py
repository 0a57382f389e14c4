"""Batched calls on real nodes: each write runs once, and a key that is held back delays only its own caller."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

from chaos.cluster import wait_until
from chaos.patches import Patch
from raftkv.client import AsyncRaftKV, batching
from raftkv.client.batching import Batch
from tests.injected import faults
from tests.integration.client.lost_replies import LOST

CALLERS = 16


def count_until(addresses, keys, stop):
    """Let tasks increment their own keys until ``stop`` is set, and check every reply."""

    async def count(client, key):
        value = 0
        while not stop.is_set():
            assert await client.incr(key) == (value := value + 1)
        assert int(await client.get(key)) == value

    async def in_tasks():
        async with AsyncRaftKV(addresses, deadline_s=60) as client:
            await asyncio.gather(*(count(client, key) for key in keys))

    asyncio.run(in_tasks())


def lose_a_batch(monkeypatch, fault):
    """Call ``fault`` once several writes have run in a batch, and drop their replies. Return an event that is set when a
    later batch has succeeded.
    """
    finish, first, has_struck, recovered = Batch.finish, threading.Lock(), threading.Event(), threading.Event()

    def intercepted(batch, outcome):
        if outcome and len(outcome.replies) > 2 and all(type(reply) is int for reply in outcome.replies):
            if first.acquire(blocking=False):
                try:
                    fault(batch)
                finally:
                    has_struck.set()
                outcome = LOST
            elif has_struck.is_set():
                recovered.set()
        return finish(batch, outcome)

    monkeypatch.setattr(Batch, "finish", intercepted)
    monkeypatch.setattr(batching, "PAUSE_S", 0.0)
    return recovered


def run_until(recovered, count_until, addresses, keys):
    with ThreadPoolExecutor(1) as pool:
        counting = pool.submit(count_until, addresses, keys, recovered)
        try:
            counting.result(timeout=90)
        finally:
            recovered.set()


def test_batched_writes_run_once_although_the_leader_is_killed(make_cluster, monkeypatch):
    cluster = make_cluster(fsync="no")
    recovered = lose_a_batch(monkeypatch, lambda _: cluster.kill(cluster.leader()))
    run_until(recovered, count_until, cluster.addresses, [f"n{number}" for number in range(CALLERS)])


def test_batched_writes_run_once_although_their_slot_moves(sharded, monkeypatch):
    """The slot holds half of the keys. Their callers must fetch the lost replies from the shard that it has left."""
    tag = sharded.key_in(0, "tasks")
    keys = [f"{{{tag}}}{at}" if at % 2 else sharded.key_in(0, f"{tag}:{at}:") for at in range(CALLERS)]
    recovered = lose_a_batch(monkeypatch, lambda _: sharded.move_key(tag, 1))
    run_until(recovered, count_until, sharded[0].addresses, keys)
    assert sharded.owner(tag) == 1


def test_a_frozen_slot_and_a_frozen_shard_hold_up_only_their_own_callers(make_sharded, tmp_path):
    cluster, hold = make_sharded(0, fsync="no", request_timeout_ms=600_000), tmp_path / "hold"
    for _ in range(2):
        cluster.prepare().patches[0] = Patch.of(faults.hold_moves, str(hold))
    cluster.start(2)
    moving, elsewhere = cluster.key_in(0, "moving"), cluster.key_in(1)
    free = [cluster.key_in(0, f"free{at}:") for at in range(CALLERS)]

    async def scenario():
        async with AsyncRaftKV(cluster[0].addresses, deadline_s=600, attempt_timeout_s=600) as client:
            for key in (moving, elsewhere):
                await client.set(key, 0)
            hold.touch()
            cluster.move_key(moving, 1, wait=False)
            wait_until(lambda: cluster.status()["moves"], "the move is open")
            cluster[1].pause(0)
            held = [asyncio.create_task(client.incr(key)) for key in (elsewhere, elsewhere, moving)]
            assert await asyncio.gather(*map(client.incr, free)) == [1] * CALLERS
            assert not any(task.done() for task in held)
            cluster[1].resume(0)
            hold.unlink()
            assert sorted(await asyncio.gather(*held)) == [1, 1, 2]

    asyncio.run(asyncio.wait_for(scenario(), 60))

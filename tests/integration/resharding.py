"""Grows a cluster of an earlier release to three shards and shrinks it to two, while cluster clients use it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import count
from threading import Event
from typing import Final

import redis
from redis.cluster import RedisCluster

from chaos.cluster import wait_until
from chaos.shards import ShardedCluster
from tests.integration.conftest import wait_for_version
from tests.integration.releases import SECOND, Releases

OLD_TTL_S: Final = 10_000


def upgraded(sharded: ShardedCluster, releases: Releases, keys: int) -> None:
    """Give an empty ``sharded`` a first cluster, whose files the release SECOND has written, and two spares."""
    cluster = releases.found(sharded.prepare(), SECOND)
    with redis.Redis(port=cluster.ports[cluster.leader()]) as db:
        for first, last in ((0, keys // 2), (keys // 2, keys)):
            with db.pipeline(transaction=False) as pipeline:
                for number in range(first, last):
                    pipeline.set(f"old:{number}", number, ex=OLD_TTL_S).hset(f"old:hash:{number}", "field", number)
                pipeline.execute()
            if not first:
                db.save()  # half of the keys are in the snapshot, and half in the log
    for node in cluster.running:
        assert cluster.stop(node) == 0
    sharded.start(1, spares=2)
    wait_for_version(cluster)


def grow_and_shrink(sharded: ShardedCluster, wait_for_progress: Callable[[], None]) -> None:
    """Add two shards and remove the first of them. The clients must make progress before and after each step."""
    wait_for_progress()
    for change, shard in ((sharded.add, 1), (sharded.add, 2), (sharded.remove, 1)):
        change(shard)
        wait_for_progress()
    assert {*sharded.assert_one_owner_per_slot()} == {0, 2}


def assert_old_keys(db: RedisCluster, keys: int) -> None:
    with db.pipeline() as pipeline:
        for number in range(keys):
            pipeline.get(f"old:{number}").hget(f"old:hash:{number}", "field").ttl(f"old:{number}")
        replies = pipeline.execute()
    assert replies[0::3] == replies[1::3] == [b"%d" % number for number in range(keys)]
    assert all(0 < ttl <= OLD_TTL_S for ttl in replies[2::3])
    assert sorted(db.scan_iter("old:*", count=1000)) == sorted(
        b"old:%b%d" % (kind, number) for kind in (b"", b"hash:") for number in range(keys)
    )


def _plain(db: RedisCluster, name: str, turn: int) -> None:
    assert db.incr(name) == turn
    assert db.get(name) == b"%d" % turn


def _pipelined(db: RedisCluster, name: str, turn: int) -> None:
    with db.pipeline() as pipeline:
        pipeline.rpush(name, "first").incr(f"{name}:count").rpush(name, turn).lindex(name, -1)
        assert pipeline.execute() == [2 * turn - 1, turn, 2 * turn, b"%d" % turn]


def _atomic(db: RedisCluster, name: str, turn: int) -> None:
    with db.pipeline(transaction=True) as transaction:
        transaction.incr(f"{{{name}}}:count").rpush(f"{{{name}}}:queue", turn)
        assert transaction.execute() == [turn, 1]
    assert db.blpop([f"{{{name}}}:queue"], 5)[1] == b"%d" % turn
    assert db.eval("return redis.call('INCR', KEYS[1])", 1, name) == turn


@contextmanager
def redis_py_load(port: int, names: int = 20) -> Iterator[Callable[[], None]]:
    """Run workers that check every reply, so that an error or a lost, repeated or reordered command fails the test.

    Yields a function that waits until each worker has used each of its ``names`` once more.
    """
    over, steps = Event(), {_plain: 0, _pipelined: 0, _atomic: 0}

    def work(step: Callable[[RedisCluster, str, int], None]) -> None:
        with RedisCluster("127.0.0.1", port, protocol=2 if step is _plain else 3) as db:
            for number in count():
                if over.is_set():
                    return
                step(db, f"{step.__name__}:{number % names}", number // names + 1)
                steps[step] += 1

    def wait_for_progress() -> None:
        wanted = {step: done + names for step, done in steps.items()}
        wait_until(
            lambda: any(worker.done() for worker in workers) or all(steps[step] >= wanted[step] for step in steps),
            "the workers make progress",
            120,
        )
        for worker in workers:
            if worker.done():
                worker.result()

    with ThreadPoolExecutor(len(steps)) as threads:
        workers = [threads.submit(work, step) for step in steps]
        try:
            yield wait_for_progress
        finally:
            over.set()
    for worker in workers:
        worker.result()

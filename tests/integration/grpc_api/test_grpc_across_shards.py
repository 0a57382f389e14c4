"""A transaction with an idempotency key is applied once, although the cluster grows and its coordinator is killed."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import count, cycle

from chaos.cluster import wait_until
from tests.integration.grpc_api.calls import connect, grpc, with_grpc


def test_retries_at_another_node_keep_counters_exact(make_sharded):
    cluster = make_sharded(0, fsync="no")
    addresses = [with_grpc(cluster.prepare())[0] for _ in range(2)]
    cluster.start(1, spares=1)
    stop, done = threading.Event(), []

    def transfer(db, name):  # "a" will be on shard 1, and "b" on shard 0
        response = db.execute("INCR a", "INCR b", atomic=True, idempotency_key=name)
        first, second = (reply.integer for reply in response.replies)
        assert first == second
        return first

    def work(worker):
        with connect(addresses[0]) as one, connect(addresses[1]) as other:
            for number in count():
                if stop.is_set():
                    return
                nodes = cycle((one, other) if worker % 2 else (other, one))

                def attempt(nodes=nodes, number=number):
                    with suppress(grpc.RpcError):
                        return transfer(next(nodes), f"{worker}-{number}")

                done.append(wait_until(attempt, "a node answers", 60))

    def progress(workers):
        before = len(done)
        wait_until(lambda: len(done) > before + 20 or any(item.done() for item in workers), "progress", 60)

    with connect(addresses[0]) as db:
        done.append(transfer(db, "unsharded"))
    cluster.add(1)
    assert (cluster.owner("a"), cluster.owner("b")) == (1, 0)
    with ThreadPoolExecutor(4) as pool:
        workers = [pool.submit(work, worker) for worker in range(4)]
        try:
            for shard in (0, 1):
                progress(workers)
                cluster[shard].kill(0)
                cluster.heal()
            progress(workers)
        finally:
            stop.set()
        for worker in workers:
            worker.result()
    with connect(addresses[1]) as db:
        assert transfer(db, "unsharded") == 1
        assert [*sorted(done), transfer(db, "last")] == [*range(1, len(done) + 2)]

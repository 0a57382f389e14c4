"""Task queues survive killing the leader while their workers are idle, running jobs, or at an arbitrary point."""

from __future__ import annotations

from contextlib import closing

import pytest
import redis

from tests.integration.frameworks.driving import AppHost
from tests.integration.frameworks.installing import environment
from tests.integration.frameworks.queues import FRAMEWORKS, RQ_LOCKS, WORKERS, Queue

pytestmark = pytest.mark.soak


@pytest.fixture(params=["rq", "celery", "huey", "arq"])
def name(request):
    environment(FRAMEWORKS[request.param].major)
    return request.param


@pytest.fixture(params=["follower", "sentinel"])
def queue(request, name, make_cluster, tmp_path):
    with closing(AppHost(make_cluster(), request.param, tmp_path)) as site:
        made = Queue(site, name)
        try:
            made.assert_all_works(tour=1)
            assert (made.producer.errors, made.restarts) == ([], 0)
            yield made
            if site.mode == "follower":
                assert (made.producer.errors, made.restarts) == ([], 0), "the failover was noticed"
        finally:
            made.hold.unlink(missing_ok=True)  # RQ runs a job in a process group of its own


def _blocked_clients(cluster) -> int:
    total = 0
    for port in cluster.ports:
        with redis.Redis("127.0.0.1", port) as client:
            total += client.info("clients")["blocked_clients"]
    return total


def test_while_workers_wait(queue, name):
    if name != "arq":  # which polls
        queue.wait(lambda: _blocked_clients(queue.site.cluster) >= WORKERS, "every worker waits for a job")
    queue.site.fail_over()
    queue.assert_all_works(tour=2)
    queue.wait_for_results(queue.producer.acknowledged)


def test_while_jobs_run_and_more_are_submitted(queue):
    queue.occupy_workers()
    with queue.producer.putting() as wait_for_batch:
        wait_for_batch()
        queue.site.fail_over()
        wait_for_batch()
    queue.hold.unlink()
    queue.wait_for_results(queue.producer.acknowledged)


def test_while_jobs_are_taken_and_results_stored(queue):
    with queue.producer.putting() as wait_for_batch:
        wait_for_batch()
        queue.site.fail_over()
        wait_for_batch()
    with queue.site.cluster.connect(queue.site.cluster.leader()) as connection:
        for lock in RQ_LOCKS:
            connection.request("EXPIRE", lock, 5)
    drops = 0 if queue.site.mode == "follower" else queue.framework.drops
    queue.wait_for_results(queue.producer.acknowledged, but=drops * WORKERS)
    queue.assert_all_works(tour=2)
    missing = queue.producer.missing(queue.producer.acknowledged)
    print(f"jobs without a result: {missing}, of which never ran: {sorted(set(missing) - queue.markers('done'))}")


@pytest.mark.parametrize("name", ["celery"], indirect=True)
def test_celery_beat_continues(queue):
    queue.start_clock()
    queue.wait(lambda: queue.markers("tick"), "a periodic job has run")
    queue.site.fail_over()
    wanted = len(queue.markers("tick")) + 20  # more than can have been waiting
    queue.wait(lambda: len(queue.markers("tick")) >= wanted, "periodic jobs run again")

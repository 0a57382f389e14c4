"""Task queues survive killing the leader while their workers are idle, running jobs, or at an arbitrary point."""

from __future__ import annotations

from contextlib import closing
from typing import NamedTuple

import pytest
import redis

from chaos.cluster import wait_until
from tests.integration.frameworks.driving import AppHost, Program
from tests.integration.frameworks.installing import command, environment

pytestmark = pytest.mark.soak

WORKERS = 2
"""Number of workers. Each runs one job at a time."""
RESULTS_WITHIN_S = 240
"""Timeout for results. RQ takes more than two minutes to requeue a dead worker's job."""


class Framework(NamedTuple):
    major: int
    """The major version of redis-py."""
    worker: str
    drops: int = 0
    """Number of jobs or results that a worker loses when a command fails, because it holds the only copy.

    This happens only when the worker's own node dies.
    """
    clock: str = ""
    """The command of the process that submits periodic jobs."""


RQ_SOONER = "--maintenance-interval 5 --worker-ttl 20 --job-monitoring-interval 10"
RQ_LOCKS = ("rq:clean_registries:default", "rq:clean_started_registry:default")
"""Locks that a worker leaves if it dies during cleanup. They block requeueing for up to 15 minutes."""
FRAMEWORKS = {
    "rq": Framework(8, f"rq worker --config with_rq --with-scheduler {RQ_SOONER}"),
    "celery": Framework(
        6, "celery -A with_celery worker --concurrency 1 -n worker{}@test", drops=1, clock="celery -A with_celery beat"
    ),
    "huey": Framework(8, "huey_consumer with_huey.huey", drops=1),
    "arq": Framework(5, "arq with_arq.WorkerSettings"),
}


class Queue:
    """A producer, and workers that are restarted when they exit, as a service manager would restart them."""

    def __init__(self, site: AppHost, name: str) -> None:
        self.site, self.framework = site, FRAMEWORKS[name]
        self.hold = site.directory / "hold"
        """A file that blocks all jobs from finishing while it exists."""
        self.restarts = 0
        self.producer = Program(site, *command(f"with_{name}.py", self.framework.major))
        self._workers = [self._start(self.framework.worker.format(number)) for number in range(WORKERS)]

    def _start(self, line: str):
        program, *words = line.split()
        return self.site.start(environment(self.framework.major) / program, *words)

    def start_clock(self) -> None:
        self._start(self.framework.clock)

    def markers(self, what: str) -> set[int]:
        """Return the numbers of the marker files of kind ``what``, which jobs write independently of the store."""
        return {int(path.suffix[1:]) for path in self.site.directory.glob(f"{what}.*")}

    def wait(self, condition, what: str) -> None:
        def supervised() -> bool:
            for place, worker in enumerate(self._workers):
                if worker.poll() is not None:
                    self.restarts += 1
                    print(f"worker {place} ended, and is started again")
                    assert self.restarts <= 2 * WORKERS, "the workers keep ending"
                    self._workers[place] = self.site.start(*worker.args)
            return condition()

        wait_until(supervised, what, RESULTS_WITHIN_S)

    def occupy_workers(self) -> None:
        """Submit jobs until every worker is busy and more jobs are queued."""
        self.hold.touch()
        self.producer.put_batch()
        self.wait(lambda: len(self.markers("begun") - self.markers("done")) >= WORKERS, "every worker has a job")

    def wait_for_results(self, jobs: list[int], but: int = 0) -> None:
        missing = list(jobs)

        def found() -> bool:
            missing[:] = self.producer.missing(missing)
            return len(missing) <= but

        self.wait(lambda: len(set(jobs) - self.markers("done")) <= but, "the acknowledged jobs have run")
        self.wait(found, "their results are there")

    def assert_all_works(self, tour: int) -> None:
        """Check that every worker takes jobs, that each job gets a result, and that the other features work."""
        first = len(self.producer.acknowledged)
        self.occupy_workers()
        self.hold.unlink()
        self.wait_for_results(self.producer.acknowledged[first:])
        assert self.producer.ask("tour", tour) == "ok"


@pytest.fixture(params=list(FRAMEWORKS))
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

"""The task queues under test, and how to run their producers and workers."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

from chaos.cluster import wait_until
from tests.integration.frameworks.driving import AppHost, Program
from tests.integration.frameworks.installing import command, environment

WORKERS = 2
"""Number of workers. Each runs one job at a time."""
RESULTS_WITHIN_S = 240
"""Timeout for results. RQ takes more than two minutes to requeue a dead worker's job."""


class Framework(NamedTuple):
    major: int | None
    """The major version of redis-py, or None for a framework in Ruby."""
    worker: str
    """The command of a worker, which is given its ``number`` and the path of the ``program``."""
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
        6,
        "celery -A with_celery worker --concurrency 1 -n worker{number}@test",
        drops=1,
        clock="celery -A with_celery beat",
    ),
    "huey": Framework(8, "huey_consumer with_huey.huey", drops=1),
    "arq": Framework(5, "arq with_arq.WorkerSettings"),
    "bullmq": Framework(8, "python {program} work"),
    "sidekiq": Framework(None, "sidekiq --require {program} --concurrency 1"),
}


def producer(name: str) -> tuple[str | Path, ...]:
    """Install a framework, and return the command line of its producer, which ends with the program's path."""
    major = FRAMEWORKS[name].major
    return command(f"with_{name}.py", major) if major else command(f"with_{name}.rb")


class Queue:
    """A producer, and workers that are restarted when they exit, as a service manager would restart them."""

    def __init__(self, site: AppHost, name: str) -> None:
        self.site, self.framework = site, FRAMEWORKS[name]
        self.hold = site.directory / "hold"
        """A file that blocks all jobs from finishing while it exists."""
        self.restarts = 0
        words = producer(name)
        self.producer = Program(site, *words)
        self._workers = [self._start(self.framework.worker, number=each, program=words[-1]) for each in range(WORKERS)]

    def _start(self, line: str, **fields: object):
        program, *words = (word.format(**fields) for word in line.split())
        major = self.framework.major
        return self.site.start(environment(major) / program if major else program, *words)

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

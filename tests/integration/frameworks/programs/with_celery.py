"""Celery, with raftkv as its broker and for its results: the producer, and the application of workers and beat."""

import time
from pathlib import Path

import common
from celery import Celery, chord
from common import DOOR, MASTER, NODES, WITHIN_S, serve

scheme = "sentinel" if DOOR == "sentinel" else "redis"
url = ";".join(f"{scheme}://{host}:{port}" for host, port in NODES)
app = Celery("with_celery", broker=url, backend=url)
app.conf.update(
    task_acks_late=True,
    worker_prefetch_multiplier=1,
    beat_schedule={"tick": {"task": "with_celery.tick", "schedule": 0.25}},
)
if DOOR == "sentinel":
    app.conf.broker_transport_options = {"master_name": MASTER}
    app.conf.result_backend_transport_options = {"master_name": MASTER}

square = app.task(common.square)


@app.task
def total(numbers):
    return sum(numbers)


@app.task
def tick():
    Path(f"tick.{time.monotonic_ns()}").touch()


def tour(number):
    assert chord(total.s([number, item]) for item in range(3))(total.s()).get(timeout=WITHIN_S) == 3 * number + 3
    assert total.apply_async([[number]], countdown=0.2).get(timeout=WITHIN_S) == number
    assert isinstance(total.delay(None).get(timeout=WITHIN_S, propagate=False), TypeError)
    with (
        app.connection_for_write() as connection
    ):  # a pooled connection may point to a dead node, and ping does not retry
        assert len(app.control.ping(timeout=WITHIN_S, limit=2, connection=connection)) == 2


if __name__ == "__main__":
    serve(
        put=lambda n: square.apply_async([n], task_id=f"square-{n}"),
        get=lambda n: app.AsyncResult(f"square-{n}").result,
        tour=tour,
    )

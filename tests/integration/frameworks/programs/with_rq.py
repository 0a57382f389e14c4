"""RQ: the producer, and the configuration of ``rq worker``."""

from datetime import timedelta

from common import DOOR, HOST, MASTER, NODES, PORT, WITHIN_S, connect, serve, square
from rq import Queue, Retry

if DOOR == "sentinel":
    SENTINEL = {"INSTANCES": NODES, "MASTER_NAME": MASTER}
else:
    REDIS_URL = f"redis://{HOST}:{PORT}"

queue = Queue(connection=connect(socket_timeout=WITHIN_S + 5))  # redis-py 8 would end a wait after 5 s


def put(number):
    queue.enqueue(square, number, job_id=f"square-{number}", retry=Retry(max=3))


def tour(number):
    later = queue.enqueue_in(timedelta(seconds=1), "operator.add", number, 1)
    dependent = queue.enqueue("operator.add", number, 2, depends_on=later)
    assert dependent.latest_result(timeout=WITHIN_S).return_value == number + 2
    assert later.return_value() == number + 1
    failing = queue.enqueue("operator.truediv", number, 0)
    assert "ZeroDivisionError" in failing.latest_result(timeout=WITHIN_S).exc_string
    assert failing in queue.failed_job_registry


if __name__ == "__main__":
    serve(put=put, get=lambda n: queue.fetch_job(f"square-{n}").return_value(), tour=tour)

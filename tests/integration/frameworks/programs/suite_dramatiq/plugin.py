from contextlib import closing

import dramatiq
import pytest
from dramatiq.brokers.redis import RedisBroker

from .common import worker

THREADS = 32
"""As many as dramatiq's developers test with."""


@pytest.fixture
def redis_broker():
    with closing(RedisBroker()) as broker:
        broker.client.flushall()
        dramatiq.set_broker(broker)
        broker.emit_after("process_boot")
        yield broker


@pytest.fixture
def redis_worker(redis_broker):
    with worker(redis_broker, worker_threads=THREADS) as running:
        yield running

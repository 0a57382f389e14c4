"""Shortens the poll of a worker's pub/sub thread.

A worker unsubscribes, and then stops that thread. On a busy machine the thread may poll again in between, which delays
the test by a minute, on Redis too.
"""

from redis.client import PubSub

_run_in_thread = PubSub.run_in_thread
PubSub.run_in_thread = lambda self, **options: _run_in_thread(self, **options | {"sleep_time": 0.2})

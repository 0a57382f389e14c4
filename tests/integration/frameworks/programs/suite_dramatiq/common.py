from contextlib import ExitStack, contextmanager

from dramatiq import Worker


@contextmanager
def worker(broker, **options):
    with ExitStack() as stack:
        running = Worker(broker, **options)
        running.start()
        stack.callback(running.stop)
        yield running

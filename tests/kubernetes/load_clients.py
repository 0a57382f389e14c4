"""The program in the load pod: clients that record a history. It serves one JSON request per line of stdin.

tests/kubernetes/load.py sends this file to the pod, so it may import only what the image contains.
"""

from __future__ import annotations

import json
import os
import sys
import tempfile
import threading
import time
from pathlib import Path
from random import Random

from chaos import clients
from chaos.clients import RefusedError
from chaos.history import Recorder
from chaos.workloads.base import FinalRead, Session, members, texts
from chaos.workloads.linearizable import Append, Set
from raftkv.admin import tls

PAUSE_S = 0.05
STEPS_PER_CONNECTION = 40
"""Clients reconnect regularly, so that authentication and the Service's endpoints are tested too."""
FINAL_READS = {
    "list": FinalRead(lambda key: ("LRANGE", key, "0", "-1"), texts),
    "set": FinalRead(lambda key: ("SMEMBERS", key), members),
}
clients.DEADLINE_S = 20.0


class PlainClient(clients.RedisPyClient):
    """redis-py without retries. A failed attempt to connect is a failed request."""

    def _open(self, host, port, options):
        try:
            return super()._open(host, port, options)
        except clients._REDIS_ERRORS as error:
            raise RefusedError(repr(error)) from error


class Clients:
    """Processes 0 and 1 use raftkv's client, 2 and 3 redis-py. Each kind appends to lists and adds to sets."""

    def __init__(self):
        self.folder = Path(tempfile.mkdtemp())
        self.recorder = Recorder(monotonic=time.time)
        self.origin = time.time() - self.recorder.now()
        self.options = {}
        self.stopped = threading.Event()
        self.threads = []
        self.writes = [0] * 4
        self.workloads = [kind(self.session(number)) for number, kind in enumerate((Append, Set, Append, Set))]

    def session(self, number):
        def count():
            self.writes[number] += 1

        return Session(number, 4, None, Random(number), self.recorder, [], count)

    def acknowledged(self):
        """Return the number of acknowledged writes of each client."""
        return self.writes

    def client(self, number):
        if number in {2, 3}:
            return PlainClient([self.options["redis_address"]], 0, self.stopped, password=self.options["password"])
        return clients.RaftKVClient([self.options["address"]], password=self.options["password"])

    def configure(self, **options):
        """Change options, and return once no client uses the old ones."""
        running = bool(self.threads)
        self.pause()
        self.options |= options
        for name, text in self.options.get("tls", {}).items():
            (self.folder / name).write_text(text)
            os.environ[tls.PREFIX + name.upper()] = str(self.folder / name)
        if running:
            self.resume()

    def resume(self):
        self.stopped.clear()
        self.threads = [threading.Thread(target=self.work, args=(item,), daemon=True) for item in self.workloads]
        for thread in self.threads:
            thread.start()

    def pause(self):
        self.stopped.set()
        while self.threads:
            self.threads.pop().join()

    def work(self, workload):
        session = workload.session
        while not self.stopped.is_set():
            session.client = self.client(session.number)
            for _ in range(STEPS_PER_CONNECTION):
                workload.step()
                if self.stopped.wait(PAUSE_S):
                    break
            session.client.close()

    def read_all(self):
        """Read every key once more, and return whether all reads succeeded."""
        session = self.session(4)
        session.client = self.client(4)
        keys = sorted({(item.model, item.key) for item in self.recorder.operations()})
        try:
            return all(FINAL_READS[model].read(session, model, key) for model, key in keys)
        finally:
            session.client.close()

    def history(self):
        """Return the fields of every operation, with Unix times."""
        return [
            {name: getattr(item, name) for name in item.__slots__}
            | {"invoked": item.invoked + self.origin, "completed": item.completed + self.origin}
            for item in self.recorder.operations()
        ]

    def now(self):
        return time.time()


if __name__ == "__main__":
    served = Clients()
    for line in sys.stdin:
        method, arguments = json.loads(line)
        print(json.dumps(getattr(served, method)(**arguments)), flush=True)

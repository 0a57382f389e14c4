"""Runs the backup commands, and reads what they restore."""

import json
import os
import threading
import time
from contextlib import contextmanager
from pathlib import Path

from pyrage import x25519

from chaos.cluster import wait_until
from raftkv.errors import RaftKVError
from raftkv.offline.points import load_point
from tests.forks import FORKS


def run(*words, code=0):
    """Run ``raftkv``. Return its output, or its errors if it is expected to fail."""
    done = FORKS.run(*map(str, words))
    assert done.returncode == code, done.stdout + done.stderr
    assert "Traceback" not in done.stderr
    return done.stdout + done.stderr if code else done.stdout


def new_key(path):
    """Write an identity file as age-keygen does, and return its public key."""
    identity = x25519.Identity.generate()
    path.write_text(f"# public key: {identity.to_public()}\n{identity}\n")
    return str(identity.to_public())


def restored(source, data, *words):
    """Restore one node, and return the keys and values in its directory."""
    run("restore", source, "--data", data, *words)
    return contents(data)


def contents(data, database=0):
    return {key.decode(): value for key, value in load_point(str(data)).databases[database].items()}


def ask(cluster, *words):
    with cluster.connect(cluster.leader()) as connection:
        return connection.request(*words)


def fill(cluster, megabytes):
    """Store data that does not compress."""
    with cluster.connect(cluster.leader()) as connection:
        for number in range(megabytes):
            connection.request("SET", f"large{number}", os.urandom(1 << 20))


def info(cluster, node):
    with cluster.connect(node) as connection:
        lines = connection.request("INFO", "persistence").decode().splitlines()
    return dict(line.split(":", 1) for line in lines if ":" in line)


def wait_archived(cluster):
    """Wait until every running node knows that the archive has all entries so far."""
    index = cluster.applied(cluster.leader())
    wait_until(
        lambda: all(int(info(cluster, node)["archive_index"]) >= index for node in cluster.running), "the archive", 60
    )


def wait_backed_up(*clusters, after=0.0):
    """Wait until every running node reports the same backup, finished after the given time. Return that time."""

    def agreed():
        times = {int(info(one, node)["backup_last_success_time"]) for one in clusters for node in one.running}
        return len(times) == 1 and min(times) > after and min(times)

    return wait_until(agreed, "a backup", 90)


def scheduled(prefix):
    return json.loads(run("backup", "ls", prefix, "--json"))


def moment():
    """Return a time that lies between the writes before and after this call."""
    chosen = time.time() + 0.01
    wait_until(lambda: time.time() > chosen + 0.01, "a clock that has gone on")
    return f"{chosen:.3f}"


def workers(pid):
    """Return the processes in which the node ``pid`` reaches its storage."""
    found = []
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            if path.read_bytes().endswith(b"raftkv.backups.worker\0%d\0" % pid):
                found.append(int(path.parent.name))
        except OSError:
            continue
    return found


class Load:
    """Writes the keys w0, w1 and so on to one node after another."""

    def __init__(self, cluster):
        self.cluster, self.stopped = cluster, threading.Event()
        self.acknowledged, self.failures, self.slowest_s = [], 0, 0.0

    def work(self):
        number = 0
        while not self.stopped.is_set():
            try:
                with self.cluster.connect(self.failures % len(self.cluster.members)) as connection:
                    while not self.stopped.wait(0.005):
                        began, number = time.monotonic(), number + 1
                        connection.request("SET", f"w{number}", number)
                        self.slowest_s = max(self.slowest_s, time.monotonic() - began)
                        self.acknowledged.append(f"w{number}")
            except (RaftKVError, OSError):  # the node is down
                self.failures += 1
                self.stopped.wait(0.05)

    def wait_for_writes(self, count=20):
        wanted = len(self.acknowledged) + count
        wait_until(lambda: len(self.acknowledged) >= wanted, "writes go on")


@contextmanager
def writing(cluster):
    load = Load(cluster)
    thread = threading.Thread(target=load.work)
    thread.start()
    try:
        load.wait_for_writes()
        yield load
    finally:
        load.stopped.set()
        thread.join()

"""Runs the programs in programs/ against a cluster, and kills the leader while they work.

A program reads its connection mode from the environment variable ``DOOR`` (follower, proxy, sentinel or cluster),
and the nodes from ``PORTS``. It replies to each input line with one line, which is ``error ...`` if the library raised:

    put N     store the square of N, or submit a job that computes it; ``ok`` is the acknowledgement
    get N     return that square
    tour N    exercise the library's other features, under names that contain N; ``ok`` if all checks pass
"""

from __future__ import annotations

import os
import select
import signal
import subprocess
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path
from threading import Event
from typing import Any, Final

from chaos.cluster import Cluster, wait_until
from tests.integration.frameworks.installing import PROGRAMS

REPLY_TIMEOUT_S: Final = 120
PAUSE_AFTER_ERROR_S: Final = 0.05
BATCH: Final = 20
"""Minimum number of acknowledgements before a failover, and again after it."""
LOG_CHARACTERS_SHOWN: Final = 6000


class AppHost:
    """Simulates an application host: processes that share a directory and a connection mode."""

    def __init__(self, cluster: Cluster, mode: str, directory: Path, proxy_port: int = 0, **variables: str) -> None:
        """The mode ``proxy`` connects to ``proxy_port``."""
        self.cluster, self.mode, self.directory = cluster, mode, directory
        self.leader = cluster.leader()
        followers = [index for index in cluster.running if index != self.leader]
        # A client that knows all nodes tries the leader first, which is the node that will be killed.
        indices = followers[:1] if mode == "follower" else [self.leader, *followers]
        ports = [proxy_port] if mode == "proxy" else [cluster.ports[index] for index in indices]
        self._env = (
            os.environ | {"DOOR": mode, "PORTS": ",".join(map(str, ports)), "PYTHONPATH": str(PROGRAMS)} | variables
        )
        # Without these, a library's default connection would go to whatever listens on port 6379.
        self._env |= dict.fromkeys(("REDIS_URL", "REDIS_OM_URL"), f"redis://127.0.0.1:{ports[0]}")
        self._processes: list[subprocess.Popen[bytes]] = []

    def start(self, *args: str | Path, **streams: Any) -> subprocess.Popen[bytes]:
        with self._log(len(self._processes)).open("wb") as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log} | streams
            process = subprocess.Popen(args, cwd=self.directory, env=self._env, bufsize=0, process_group=0, **streams)
        self._processes.append(process)
        return process

    def output(self, process: subprocess.Popen[bytes]) -> str:
        return self._log(self._processes.index(process)).read_text(errors="replace")

    def fail_over(self) -> None:
        """Kill the leader permanently, and wait until the remaining nodes serve."""
        assert self.cluster.leader() == self.leader, "unexpected election"
        self.cluster.kill(self.leader)
        self.cluster.wait_ready()

    def close(self) -> None:
        """Kill every process group, and print the output so that pytest shows it for a failed test."""
        for process in self._processes:
            with process, suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            print(f"---- {process.args}\n{self.output(process)[-LOG_CHARACTERS_SHOWN:]}")

    def _log(self, number: int) -> Path:
        return self.directory / f"process{number}.log"


class Program:
    """A running program from programs/, with the puts it has acknowledged."""

    def __init__(self, site: AppHost, *args: str | Path) -> None:
        self._process = site.start(*args, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self._numbers = count(1)
        self.acknowledged: list[int] = []
        self.errors: list[str] = []

    def ask(self, verb: str, number: int) -> str:
        self._process.stdin.write(f"{verb} {number}\n".encode())
        assert select.select([self._process.stdout], [], [], REPLY_TIMEOUT_S)[0], f"no answer to {verb} {number}"
        line = self._process.stdout.readline()
        assert line, f"the program ended at {verb} {number}"
        return line.decode().strip()

    def put(self) -> bool:
        """Put the next number, and return whether it was acknowledged."""
        number = next(self._numbers)
        reply = self.ask("put", number)
        if reply == "ok":
            self.acknowledged.append(number)
        else:
            assert reply.startswith("error "), reply
            self.errors.append(reply)
            print(f"put {number}: {reply}")
        return reply == "ok"

    def put_batch(self) -> None:
        """Put until :data:`BATCH` more puts are acknowledged."""
        for _ in range(BATCH):
            wait_until(self.put, "an acknowledgement")

    @contextmanager
    def putting(self, pause_s: float = 0.0) -> Iterator[Callable[[], None]]:
        """Put continuously in a thread. Yields a function that waits for :data:`BATCH` more acknowledgements."""
        over = Event()

        def go_on() -> None:
            while not over.is_set():
                over.wait(pause_s if self.put() else PAUSE_AFTER_ERROR_S)

        def wait_for_batch() -> None:
            wanted = len(self.acknowledged) + BATCH
            wait_until(lambda: work.done() or len(self.acknowledged) >= wanted, "acknowledgements", REPLY_TIMEOUT_S)

        with ThreadPoolExecutor(1) as thread:
            work = thread.submit(go_on)
            try:
                yield wait_for_batch
            finally:
                over.set()
                work.result()

    def missing(self, numbers: list[int]) -> list[int]:
        """Return the numbers whose square the library cannot find."""
        return [number for number in numbers if self.ask("get", number) != str(number * number)]

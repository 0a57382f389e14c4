"""Runs the files of programs/ against a cluster, and kills its leader while they work.

A program finds the cluster by ``DOOR`` (follower, sentinel or cluster) and ``PORTS`` in its environment. It answers
each line of its input with one line, ``error ...`` if the library reported one:

    put N     stores the square of N, or hands in a job that computes it; ``ok`` is the acknowledgement
    get N     that square
    tour N    uses what else the library offers, under names with N in them; ``ok`` if all came out right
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

ANSWER_WITHIN_S: Final = 120
PAUSE_AFTER_ERROR_S: Final = 0.05
BATCH: Final = 20
"""So many acknowledgements, at least, before a failover and after it."""
LOG_CHARACTERS_SHOWN: Final = 6000


class Site:
    """A user's machine: processes that share a directory, and a door to the cluster."""

    def __init__(self, cluster: Cluster, door: str, directory: Path, **variables: str) -> None:
        self.cluster, self.door, self.directory = cluster, door, directory
        self.leader = cluster.leader()
        followers = [place for place in cluster.running if place != self.leader]
        # Who knows all nodes tries the one first that is going to die.
        places = followers[:1] if door == "follower" else [self.leader, *followers]
        ports = ",".join(str(cluster.ports[place]) for place in places)
        self._env = os.environ | {"DOOR": door, "PORTS": ports, "PYTHONPATH": str(PROGRAMS)} | variables
        self._processes: list[subprocess.Popen[bytes]] = []

    def start(self, *words: str | Path, **streams: Any) -> subprocess.Popen[bytes]:
        with self._log(len(self._processes)).open("wb") as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log} | streams
            process = subprocess.Popen(words, cwd=self.directory, env=self._env, bufsize=0, process_group=0, **streams)
        self._processes.append(process)
        return process

    def output(self, process: subprocess.Popen[bytes]) -> str:
        return self._log(self._processes.index(process)).read_text(errors="replace")

    def fail_over(self) -> None:
        """Kill the leader, for good, and wait until the others serve."""
        assert self.cluster.leader() == self.leader, "there was an election that nobody asked for"
        self.cluster.kill(self.leader)
        self.cluster.wait_ready()

    def close(self) -> None:
        """End every process with its children. pytest shows their output with a test that failed."""
        for process in self._processes:
            with process, suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            print(f"---- {process.args}\n{self.output(process)[-LOG_CHARACTERS_SHOWN:]}")

    def _log(self, number: int) -> Path:
        return self.directory / f"process{number}.log"


class Program:
    """A running file of programs/, and what it has acknowledged."""

    def __init__(self, site: Site, *words: str | Path) -> None:
        self._process = site.start(*words, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self._numbers = count(1)
        self.acknowledged: list[int] = []
        self.errors: list[str] = []

    def ask(self, verb: str, number: int) -> str:
        self._process.stdin.write(f"{verb} {number}\n".encode())
        assert select.select([self._process.stdout], [], [], ANSWER_WITHIN_S)[0], f"no answer to {verb} {number}"
        line = self._process.stdout.readline()
        assert line, f"the program ended at {verb} {number}"
        return line.decode().strip()

    def put(self) -> bool:
        """With the next number; whether it was acknowledged."""
        number = next(self._numbers)
        answer = self.ask("put", number)
        if answer == "ok":
            self.acknowledged.append(number)
        else:
            assert answer.startswith("error "), answer
            self.errors.append(answer)
            print(f"put {number}: {answer}")
        return answer == "ok"

    def put_batch(self) -> None:
        """Until :data:`BATCH` more are acknowledged."""
        for _ in range(BATCH):
            wait_until(self.put, "an acknowledgement")

    @contextmanager
    def putting(self) -> Iterator[Callable[[], None]]:
        """Puts without a break meanwhile. What it yields waits until :data:`BATCH` more are acknowledged."""
        over = Event()

        def go_on() -> None:
            while not over.is_set():
                if not self.put():
                    over.wait(PAUSE_AFTER_ERROR_S)

        def wait_for_batch() -> None:
            wanted = len(self.acknowledged) + BATCH
            wait_until(lambda: work.done() or len(self.acknowledged) >= wanted, "acknowledgements", ANSWER_WITHIN_S)

        with ThreadPoolExecutor(1) as thread:
            work = thread.submit(go_on)
            try:
                yield wait_for_batch
            finally:
                over.set()
                work.result()

    def missing(self, numbers: list[int]) -> list[int]:
        """Those whose square the library does not find."""
        return [number for number in numbers if self.ask("get", number) != str(number * number)]

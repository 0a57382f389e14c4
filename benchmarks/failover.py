"""Measures the time from the leader's death until a write is acknowledged again.

Writers keep writing through every node, each over one connection at a time. The leader is killed with SIGKILL. The
clock starts when its process has exited, and stops at the first acknowledgement of a write sent after that. A hanging
request is abandoned after a quarter of a second. The same code drives raftkv (RESP) and etcd (its JSON gateway), with
one plain request per write.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Protocol

from benchmarks.systems import ThreadGroup, wait_until

WRITERS_PER_NODE: Final = 3
ATTEMPT_TIMEOUT_S: Final = 0.25
"""After this long, a writer abandons its request and retries on a new connection."""
RETRY_DELAY_S: Final = 0.01
WARM_ACKS: Final = 200
"""Acknowledged writes before the kill, so that the leader dies under load."""
BACK_WITHIN_S: Final = 60.0


class Cluster(Protocol):
    """A system whose nodes all take writes and may be killed."""

    @property
    def nodes(self) -> int: ...
    def leader(self) -> int: ...
    def kill(self, node: int) -> None: ...
    def write(self, node: int, timeout_s: float) -> Callable[[bytes], bool]: ...


@dataclass(frozen=True, slots=True)
class Ack:
    """An acknowledged write. Times are from time.perf_counter()."""

    node: int
    """The index of the node that received the write."""
    sent: float
    acked: float


class Writers(ThreadGroup):
    """Threads that write until the context exits, and record each acknowledgement."""

    def __init__(self, system: Cluster) -> None:
        super().__init__()
        self._system = system
        self.threads = [
            threading.Thread(target=self._run, args=(node, number))
            for node in range(system.nodes)
            for number in range(WRITERS_PER_NODE)
        ]
        self._lock = threading.Lock()
        self.acks: list[Ack] = []

    def since(self, moment: float) -> list[Ack]:
        """Return the acknowledgements of the writes sent after ``moment``, in order of arrival."""
        found = []
        with self._lock:
            for ack in reversed(self.acks):
                if ack.acked < moment:
                    break
                if ack.sent >= moment:
                    found.append(ack)
        return found[::-1]

    def first_ack_after(self, moment: float, node: int | None = None) -> float | None:
        """Return when the first write sent after ``moment`` was acknowledged, by any node or by the given one."""
        return next((ack.acked for ack in self.since(moment) if node in {None, ack.node}), None)

    def _run(self, node: int, number: int) -> None:
        write: Callable[[bytes], bool] | None = None
        key = f"failover:{node}:{number}".encode()
        while not self.stop.is_set():
            try:
                write = write or self._system.write(node, ATTEMPT_TIMEOUT_S)
                sent = time.perf_counter()
                if write(key):
                    with self._lock:
                        self.acks.append(Ack(node, sent, time.perf_counter()))
                    continue
            except OSError:
                write = None
            self.stop.wait(RETRY_DELAY_S)


def measure(system: Cluster, heal: Callable[[], None], times: int, note: Callable[[str], None]) -> list[float]:
    """Kill the leader ``times`` times and return each downtime in seconds. ``heal`` restarts the killed node."""
    found = []
    for number in range(1, times + 1):
        heal()
        found.append(kill_leader(system))
        note(f"  kill {number} of {times}: {found[-1]:.3f} s")
    return found


def kill_leader(system: Cluster) -> float:
    """Kill the leader and return the seconds until the next acknowledgement."""
    leader = system.leader()
    with Writers(system) as writers:
        wait_until(lambda: len(writers.acks) >= WARM_ACKS, "writes are acknowledged")
        system.kill(leader)
        killed = time.perf_counter()
        back: float = wait_until(
            lambda: writers.first_ack_after(killed), "a write is acknowledged again", BACK_WITHIN_S
        )
    return back - killed

"""Measures a cluster whose members are far apart, on real TCP through emulated links (:mod:`chaos.wan`). Needs root.

``python -m benchmarks.slow_links`` runs three members with default settings under a steady write load. It writes large
values, adds a member, restarts one, transfers leadership and kills the leader. For each step it prints how long that
took, how many terms began, how often an election timer expired, and what the load saw meanwhile.
"""

from __future__ import annotations

import argparse
import os
import re
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from typing import Any, Final

from chaos.cluster import wait_until
from chaos.wan import network
from chaos.wan.cluster import DistantCluster, distant_cluster
from chaos.wan.link import Shape
from raftkv.errors import RaftKVError

MB: Final = 1_000_000
CLIENTS: Final = 16
LOAD_INTERVAL_S: Final = 0.4
"""The interval between the writes of one client."""
LARGE_BYTES: Final = 4 * MB
STATE_VALUES: Final = 100
STATE_VALUE_BYTES: Final = 200_000
EVENTUAL_DATABASE: Final = 1
EVENTUAL_VALUES: Final = 500
EVENTUAL_VALUE_BYTES: Final = 10_000
WITHIN_S: Final = 180.0
SETTINGS: Final = {"eventual": EVENTUAL_DATABASE, "segment_bytes": "4mb"}
"""The segments are small so that compaction deletes entries, and a new member needs a snapshot."""
_PRE_VOTES: Final = re.compile(rb'event="pre_votes"[^ ]* (\d+)')


@dataclass(slots=True)
class Samples:
    """What the clients saw during one step."""

    writes_s: list[float] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)
    eventual_writes_s: list[float] = field(default_factory=list)
    eventual_lags_s: list[float] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class Result:
    """The outcome of one step."""

    seconds: float
    new_terms: int
    timeouts: int
    samples: Samples


class Scenario:
    """The steps, which depend on each other's results in the order of :data:`STEPS`, and the load during them."""

    def __init__(self, cluster: DistantCluster, load_bytes_s: float) -> None:
        self.cluster = cluster
        self._value_bytes = int(load_bytes_s * LOAD_INTERVAL_S / CLIENTS)
        self._samples = Samples()
        self._leader = cluster.leader()

    def run(self, step: Callable[[Scenario], None]) -> Result:
        """Run one step, under load unless it needs idle connections."""
        self._leader, self._samples = self.cluster.leader(), Samples()
        term, timeouts = self._term(), self._timeouts()
        with nullcontext() if step in IDLE_STEPS else self._load():
            began = time.monotonic()
            step(self)
            seconds = time.monotonic() - began
        more = sum(max(0, number - timeouts.get(node, 0)) for node, number in self._timeouts().items())
        return Result(seconds, self._term() - term, more, self._samples)

    def _timeouts(self) -> dict[int, int]:
        """Return the number of pre-votes that each running member has started."""
        metrics = {node: self._request(node, "RAFT.METRICS") for node in self.cluster.running}
        return {node: sum(map(int, _PRE_VOTES.findall(text))) for node, text in metrics.items()}

    def _term(self) -> int:
        return max(self._number(node, "term") for node in self.cluster.running)

    def _number(self, node: int, name: str) -> int:
        return int((self.cluster.status(node, name) or {}).get(name, -1))

    def _request(self, node: int, *args: str | bytes) -> Any:
        with self.cluster.connect(node, WITHIN_S) as connection:
            return connection.request(*args)

    def _followers(self) -> list[int]:
        return [node for node in self.cluster.running if node != self._leader]

    def _wait_caught_up(self, node: int) -> None:
        """Wait until ``node`` is behind the leader by less than a second's entries."""

        def is_close() -> bool:
            committed = self._number(self._leader, "commit_index")
            time.sleep(1.0)
            return self._number(node, "applied_index") >= committed

        wait_until(is_close, f"node {node} has caught up", WITHIN_S)

    # ------------------------------------------------------------ load
    @contextmanager
    def _load(self) -> Iterator[None]:
        stop = threading.Event()
        with ThreadPoolExecutor(CLIENTS + 1) as pool:
            clients = [pool.submit(self._write, client, stop) for client in range(CLIENTS)]
            clients.append(pool.submit(self._write_eventual, self._leader, self._followers()[0], stop))
            try:
                yield
            finally:
                stop.set()
        for client in clients:
            client.result()

    def _write(self, client: int, stop: threading.Event) -> None:
        pause_s = LOAD_INTERVAL_S * client / CLIENTS
        with self.cluster.connect(self._leader, WITHIN_S) as connection:
            while not stop.wait(pause_s):
                began = time.monotonic()
                try:
                    connection.request("SET", f"load:{client}", os.urandom(self._value_bytes))
                    self._samples.writes_s.append(time.monotonic() - began)
                except RaftKVError as error:
                    self._samples.errors.append(str(error))
                pause_s = max(0.0, began + LOAD_INTERVAL_S - time.monotonic())

    def _write_eventual(self, source: int, target: int, stop: threading.Event) -> None:
        """Write the time to an eventual database at one member, and see how old it is at another."""
        with self.cluster.connect(source) as writer, self.cluster.connect(target) as reader:
            for connection in (writer, reader):
                connection.request("SELECT", str(EVENTUAL_DATABASE))
            first = time.monotonic()
            while not stop.wait(0.02):
                began = time.monotonic()
                writer.request("SET", "time", repr(began))
                self._samples.eventual_writes_s.append(time.monotonic() - began)
                seen: Any = reader.request("GET", "time")
                self._samples.eventual_lags_s.append(time.monotonic() - max(first, float(seen or 0)))

    # ------------------------------------------------------------ steps
    def large_when_idle(self) -> None:
        """Write large values while TCP's congestion windows are small."""
        self._write_large(self._leader)

    def steady(self) -> None:
        time.sleep(5.0)

    def _write_large(self, node: int) -> None:
        for _ in range(2):
            try:
                self._request(node, "SET", "large", os.urandom(LARGE_BYTES))
            except RaftKVError as error:
                self._samples.errors.append(str(error))

    def large_at_leader(self) -> None:
        self._write_large(self._leader)

    def large_at_follower(self) -> None:
        self._write_large(self._followers()[0])

    def fill(self) -> None:
        numbers = count()

        def write() -> None:
            while (number := next(numbers)) < STATE_VALUES:
                self._request(self._leader, "SET", f"state:{number}", os.urandom(STATE_VALUE_BYTES))

        with ThreadPoolExecutor() as pool:
            for writer in [pool.submit(write) for _ in range(8)]:
                writer.result()
        self._wait_caught_up(self._followers()[0])

    def fill_eventual(self) -> None:
        target = self._followers()[0]
        with self.cluster.connect(self._leader) as writer, self.cluster.connect(target) as reader:
            for connection in (writer, reader):
                connection.request("SELECT", str(EVENTUAL_DATABASE))
            for number in range(EVENTUAL_VALUES):
                writer.request("SET", f"state:{number}", os.urandom(EVENTUAL_VALUE_BYTES))
            last = f"state:{EVENTUAL_VALUES - 1}"
            wait_until(lambda: reader.request("EXISTS", last), "the last value has arrived", WITHIN_S)

    def add_member(self) -> None:
        cluster, new = self.cluster, min(self.cluster.absent)
        self._request(self._leader, "COMPACT")
        cluster.join(new)
        self._request(self._leader, "RAFT.ADD", cluster.members[new].node_id, cluster.peer_address(new))
        voters = len(cluster.running)
        wait_until(lambda: self._number(new, "voters") == voters, "the promotion", WITHIN_S)

    def restart_member(self) -> None:
        node = self._followers()[-1]
        self.cluster.kill(node)
        time.sleep(10.0)
        self.cluster.start(node)
        self._wait_caught_up(node)

    def transfer(self) -> None:
        self._request(self._leader, "RAFT.TRANSFER")

    def fail_over(self) -> None:
        self.cluster.kill(self._leader)
        self.cluster.leader(WITHIN_S)


STEPS: Final[dict[str, Callable[[Scenario], None]]] = {
    "Two 4 MB values at the leader, no load": Scenario.large_when_idle,
    "Only the load": Scenario.steady,
    "Two 4 MB values at the leader": Scenario.large_at_leader,
    "Two 4 MB values at a follower": Scenario.large_at_follower,
    "20 MB as fast as possible": Scenario.fill,
    "5 MB into an eventual database, until another member has it": Scenario.fill_eventual,
    "Add a member, until it votes": Scenario.add_member,
    "Stop a member for 10 s, until it has caught up": Scenario.restart_member,
    "Transfer leadership": Scenario.transfer,
    "Kill the leader, until another serves, no load": Scenario.fail_over,
}
IDLE_STEPS: Final = (Scenario.large_when_idle, Scenario.fail_over)


def _milliseconds(seconds: list[float]) -> str:
    """Return the median and the maximum."""
    return f"{sorted(seconds)[len(seconds) // 2] * 1000:.0f}, {max(seconds) * 1000:.0f}" if seconds else ""


def _print(name: str, result: Result) -> None:
    samples = result.samples
    latencies = map(_milliseconds, (samples.writes_s, samples.eventual_writes_s, samples.eventual_lags_s))
    counts = map(str, (result.new_terms, result.timeouts, len(samples.errors)))
    cells = [name, f"{result.seconds:.1f}", *counts, *latencies]
    print(f"| {' | '.join(cells)} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--round-trip-ms", type=float, default=150)
    parser.add_argument("--jitter-ms", type=float, default=5, help="the most that a packet is delayed further")
    parser.add_argument("--mbit", type=float, default=20, help="the rate of each link, in each direction")
    parser.add_argument("--queue-ms", type=float, default=100, help="the capacity of each link's queue")
    parser.add_argument("--load", type=float, default=0.25, help="the share of a link's rate that the load writes")
    parser.add_argument("--congestion", default="cubic", help="TCP's congestion control")
    parser.add_argument("--set", action="append", default=[], metavar="NAME=VALUE", help="a setting for all members")
    parser.add_argument("--keep", type=Path, metavar="DIR", help="keep the members' data and logs in DIR")
    options = parser.parse_args()
    if not network.is_available():
        parser.error("this needs root, /dev/net/tun, and the programs ip, nsenter and unshare")
    shape = Shape(
        options.round_trip_ms / 1000, options.mbit * MB / 8, options.jitter_ms / 1000, options.queue_ms / 1000
    )
    settings = SETTINGS | dict(setting.split("=", 1) for setting in options.set)
    with (
        tempfile.TemporaryDirectory() as temporary,
        distant_cluster(
            options.keep or Path(temporary), 3, 1, lambda *_: shape, options.congestion, **settings
        ) as cluster,
    ):
        scenario = Scenario(cluster, options.load * shape.bytes_per_s)
        print("Latencies are the median and the maximum, in milliseconds.\n")
        print("| Step | Seconds | New terms | Timeouts | Errors | Write | Eventual write | Eventual lag |")
        print("|---|---|---|---|---|---|---|---|")
        for name, step in STEPS.items():
            _print(name, scenario.run(step))


if __name__ == "__main__":
    main()

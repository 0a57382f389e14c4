"""Compares the write downtime of raftkv and etcd when the leader is killed, partitioned and reconnected.

``python -m benchmarks.outage`` must run as root, because each node gets a network namespace with two links: one to the
clients and one to the other nodes. A partition blocks the node's port on the bridge between the nodes. Packets are
dropped silently, connections stay open, and clients can still reach every node, as in a real network failure between
servers. This process runs in its own enclosing namespace, so the machine's network is untouched, and the kernel removes
everything when the last process exits for any reason.
"""

from __future__ import annotations

import argparse
import ctypes
import itertools
import json
import os
import shutil
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from rich.console import Console
from rich.table import Table

from benchmarks import tools
from benchmarks.failover import BACK_WITHIN_S, Writers, kill_leader
from benchmarks.goals import OUTAGE_GOALS, OUTAGES
from benchmarks.report import OUT, machine
from benchmarks.systems import Etcd, Host, RaftKVOnHosts, wait_until
from benchmarks.tools import BenchError

NODES: Final = 3
CLONE_NEWNS: Final = 0x00020000
CLONE_NEWNET: Final = 0x40000000
PARTITION_S: Final = (2.0, 8.0)
"""The shortest and longest partition. TCP retransmits with backoff, so recovery time depends on how long the link was
down. The partitions of a run are spread evenly over this range.
"""

Figures = dict[str, list[float]]
"""All values of each ``system/figure``."""


class Network:
    """Hosts in network namespaces, joined by the bridges ``clients`` and ``nodes``. This process is on ``clients``."""

    def __init__(self) -> None:
        """Move this process, which must be single-threaded, into its own namespaces. Raises BenchError."""
        libc = ctypes.CDLL(None, use_errno=True)
        if libc.unshare(CLONE_NEWNS | CLONE_NEWNET):
            reason = os.strerror(ctypes.get_errno())
            raise BenchError(f"no network namespace can be made here ({reason}); a container has to be privileged")
        _run("mount --make-rprivate /")
        _run("mount -t tmpfs tmpfs /run")  # where `ip netns` keeps its names
        _run("ip link set lo up")
        for switch in ("clients", "nodes"):
            _run(f"ip link add {switch} type bridge")
            _run(f"ip link set {switch} up")
        _run("ip address add 10.0.0.254/24 dev clients")
        self.hosts = [self._host(node) for node in range(NODES)]

    def _host(self, node: int) -> Host:
        name = f"host{node}"
        _run(f"ip netns add {name}")
        _run(f"ip -n {name} link set lo up")
        for number, switch in enumerate(("clients", "nodes")):
            port = f"{switch}{node}"
            _run(f"ip link add {port} type veth peer name {switch} address 02:00:00:00:0{number}:0{node} netns {name}")
            _run(f"ip link set {port} master {switch} up")
            _run(f"ip -n {name} address add 10.0.{number}.{node + 1}/24 dev {switch}")
            _run(f"ip -n {name} link set {switch} up")
        _run(f"bridge link set dev clients{node} isolated on")  # nodes may reach each other only over the other bridge
        for other in range(NODES):  # static ARP entries, as behind a router, survive a partition
            if other != node:
                _run(f"ip -n {name} neighbour add 10.0.1.{other + 1} lladdr 02:00:00:00:01:0{other} dev nodes")
        return Host(f"10.0.0.{node + 1}", f"10.0.1.{node + 1}", ("ip", "netns", "exec", name))

    def cut(self, node: int) -> None:
        """Drop all traffic between this host and the other nodes."""
        _run(f"bridge link set dev nodes{node} state disabled")

    def heal(self, node: int) -> None:
        """Restore this host's traffic."""
        _run(f"bridge link set dev nodes{node} state forwarding")


def _run(command: str) -> None:
    tools.run(command.split())


def partitions(times: int) -> list[float]:
    """Return the duration of each partition in seconds."""
    shortest, longest = PARTITION_S
    return [shortest + (longest - shortest) * (number + 0.5) / times for number in range(times)]


def longest_gap(moments: list[float]) -> float:
    """Return the longest interval between consecutive ``moments``, which must be sorted."""
    return max(later - earlier for earlier, later in itertools.pairwise(moments))


def partition_leader(system: RaftKVOnHosts | Etcd, network: Network, seconds: float) -> dict[str, float]:
    """Partition the leader for ``seconds``, or until a write is acknowledged if that is later. Return the figures."""
    with Writers(system) as writers:
        began = time.perf_counter()

        def all_serve() -> bool:
            return all(writers.first_ack_after(began, node) for node in range(NODES))

        wait_until(all_serve, "every node acknowledges writes")
        leader = system.leader()
        network.cut(leader)
        cut = time.perf_counter()
        again = wait_until(lambda: writers.first_ack_after(cut), "a write is acknowledged again", BACK_WITHIN_S)
        time.sleep(max(0.0, cut + seconds - time.perf_counter()))  # keep the partition for its full duration
        healed = time.perf_counter()
        network.heal(leader)
        back = wait_until(
            lambda: writers.first_ack_after(healed, leader), "the node that was cut off serves", BACK_WITHIN_S
        )
        acks = [ack.acked for ack in writers.since(healed) if ack.acked <= back]
    return {
        "cut off s": again - cut,
        "healed s": acks[0] - healed,
        "healed, longest s": longest_gap([healed, *acks]),
        "back s": back - healed,
    }


def measure(system: RaftKVOnHosts | Etcd, network: Network, times: int, record: Callable[[str, float], None]) -> None:
    """Alternately kill and partition the leader."""
    for seconds in partitions(times):
        record("killed s", kill_leader(system))
        system.start_nodes()
        for figure, value in partition_leader(system, network, seconds).items():
            record(figure, value)


def run_all(times: int, directory: Path, console: Console, figures: Figures) -> None:
    """Measure both systems in turn, adding each result to ``figures`` immediately."""
    network = Network()
    for kind in (RaftKVOnHosts, Etcd):

        def record(figure: str, value: float, name: str = kind.name) -> None:
            figures.setdefault(f"{name}/{figure}", []).append(value)
            console.print(f"  {name}, {OUTAGES[figure]}: {value:.3f} s")

        with kind(directory, network.hosts) as system:
            measure(system, network, times, record)


def rows(figures: Figures) -> Iterator[tuple[str, ...]]:
    """Yield the table rows: the median and worst value of both systems, and the ratio of the medians."""
    medians = {name: statistics.median(values) for name, values in figures.items()}
    for goal in OUTAGE_GOALS:
        cells = [
            f"{read(figures[name]):.3f}" if name in figures else "-"
            for name in (goal.subject, *goal.other)
            for read in (statistics.median, max)
        ]
        ratio = goal.ratio(medians)
        yield goal.title, *cells, "-" if ratio is None else f"{ratio:.2f}"


def report(figures: Figures, console: Console) -> None:
    """Print the table and save all values as JSON."""
    facts = machine()
    table = Table("seconds", "raftkv p50", "worst", "etcd p50", "worst", "ratio", title="Downtime")
    for row in rows(figures):
        table.add_row(*row)
    console.print("  ".join(f"{name} {value}" for name, value in facts.items()))
    console.print(table)
    medians = {name: statistics.median(values) for name, values in figures.items()}
    ratios = {goal.title: goal.ratio(medians) for goal in OUTAGE_GOALS}
    found = {"machine": facts, "figures": figures, "medians": medians, "ratios": ratios}
    OUT.mkdir(exist_ok=True)
    path = OUT / f"outage-{datetime.now(UTC):%Y%m%dT%H%M%SZ}.json"
    path.write_text(json.dumps(found, indent=2) + "\n")
    console.print(f"written: {path}", soft_wrap=True)


def main() -> int:
    """Measure and report, even after an early stop. Return 1 after an error, or 130 after an interrupt."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.outage", description=__doc__)
    parser.add_argument("--times", type=int, default=30, help="kills, and partitions, of each system (default 30)")
    times = parser.parse_args().times
    if times < 1:
        parser.error(f"--times is {times}; at least 1 is needed")
    if os.geteuid() != 0:
        raise BenchError("only root can create network namespaces: run this as root")
    if not shutil.which("bridge"):
        raise BenchError("ip and bridge are missing: install iproute2")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    console = Console(width=None if sys.stdout.isatty() else 140, highlight=False)
    tools.run([tools.HERE.parent / "tests" / "setup" / "system-packages.sh", "--bench"])
    tools.BUILD.mkdir(exist_ok=True)
    directory = Path(tempfile.mkdtemp(prefix="data-", dir=tools.BUILD))
    figures: Figures = {}
    began, code = time.monotonic(), 0
    try:
        run_all(times, directory, console, figures)
    except KeyboardInterrupt:
        console.print("interrupted")
        code = 130
    except (BenchError, OSError, AssertionError) as error:
        console.print(f"stopped: {error}", markup=False)
        code = 1
    finally:
        shutil.rmtree(directory, ignore_errors=True)
    if figures:
        report(figures, console)
    console.print(f"took {time.monotonic() - began:.0f} s")
    return code


if __name__ == "__main__":
    try:
        sys.exit(main())
    except BenchError as error:
        sys.exit(f"benchmarks: {error}")

"""What large values cost in eventual databases, on three real nodes: ``python -m benchmarks.eventual_costs``.

Each measurement runs at a tenth of ``--size`` and at the full size. CPU time is read from ``/proc``, so it needs Linux.
"""

from __future__ import annotations

import argparse
import os
import statistics
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from urllib.request import urlopen

from benchmarks.systems import ThreeEventual
from raftkv.admin.connection import Connection
from raftkv.admin.topology import LOOPBACK, Member

BATCH = 1000
TIMEOUT_S = 600
SETTLED_S = 10
FILL_COUNTERS = "for i = tonumber(ARGV[1]), tonumber(ARGV[2]) do redis.call('INCR', 'n' .. i) end"
EXPIRE_COUNTERS = "for i = tonumber(ARGV[1]), tonumber(ARGV[2]) do redis.call('EXPIREAT', 'n' .. i, ARGV[3]) end"


def _timed_ms(node: Connection, *args: str) -> float:
    began = time.perf_counter()
    node.request(*args)
    return (time.perf_counter() - began) * 1000


def _replicated(nodes: list[Connection], *args: str) -> None:
    nodes[0].request(*args)
    nodes[0].request("WAIT", str(len(nodes) - 1), "0")


def _fill(nodes: list[Connection], command: str, key: str, size: int) -> None:
    for start in range(0, size, BATCH):
        numbers = map(str, range(start, start + BATCH))
        _replicated(nodes, command, key, *(word for number in numbers for word in [number] * (1 + (command != "SADD"))))


def _longest_waits(nodes: list[Connection], done: Callable[[], bool]) -> list[int]:
    worst = [0.0] * len(nodes)
    while not done():
        worst = [max(known, _timed_ms(node, "GET", "probe")) for known, node in zip(worst, nodes, strict=True)]
        time.sleep(0.002)
    return [round(item) for item in worst]


def _idle_percent(pid: int, seconds: float) -> float:
    def used_s() -> float:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    before = used_s()
    time.sleep(seconds)
    return (used_s() - before) / seconds * 100


def large_set(nodes: list[Connection], size: int, idle_s: float) -> None:
    """Print the CPU share of an idle node with and without a large set, and what deleting the set costs."""
    pid = int(str(nodes[0].request("INFO", "server")).partition("process_id:")[2].replace("\\", " ").split()[0])
    empty = _idle_percent(pid, idle_s)
    _fill(nodes, "SADD", "set", size)
    print(f"  idle: {_idle_percent(pid, idle_s):.1f}% of a core with the set, {empty:.1f}% without")
    took, until = _timed_ms(nodes[0], "DEL", "set"), time.monotonic() + 2
    waits = _longest_waits(nodes, lambda: time.monotonic() > until)
    print(f"  DEL: {took:.1f} ms; longest wait afterwards by node: {waits} ms")


def incremented_elements(nodes: list[Connection], size: int) -> None:
    """Print the median latency of incrementing and of removing an element."""
    for fill, add, remove in (("HSET", "HINCRBY", "HDEL"), ("ZADD", "ZINCRBY", "ZREM")):
        _fill(nodes, fill, fill, size)
        times = [
            (_timed_ms(nodes[0], add, fill, str(i), str(i)), _timed_ms(nodes[0], remove, fill, str(i)))
            for i in range(1, 500)
        ]
        adding, removing = map(statistics.median, zip(*times, strict=True))
        print(f"  {add}: {adding:.2f} ms, {remove}: {removing:.2f} ms")
        _replicated(nodes, "DEL", fill)


class _Collection:
    """Watches the nodes' metrics until none of them has retained a tombstone for ``SETTLED_S``."""

    def __init__(self, members: list[Member]) -> None:
        self._members = members
        self._busy_at = self._polled_at = time.monotonic()

    def finished(self) -> bool:
        now = time.monotonic()
        if now - self._polled_at > 1:
            self._polled_at = now
            if any(map(_retained_bytes, self._members)):
                self._busy_at = now
        return now - self._busy_at > SETTLED_S


def _retained_bytes(member: Member) -> float:
    with urlopen(f"http://{LOOPBACK}:{member.http_port}/metrics") as response:
        lines = response.read().decode().splitlines()
    return next(float(line.split()[-1]) for line in lines if line.startswith("raftkv_eventual_retained_bytes"))


def expiring_counters(nodes: list[Connection], members: list[Member], size: int) -> None:
    """Print the longest wait of a client while counters expire together and their tombstones are collected."""
    spans = [(str(start), str(start + BATCH - 1)) for start in range(0, size, BATCH)]
    began = time.time()
    for span in spans:
        _replicated(nodes, "EVAL", FILL_COUNTERS, "0", *span)
    took_s = time.time() - began
    deadline = int(time.time() + 2 * took_s + 2)
    for span in spans:
        _replicated(nodes, "EVAL", EXPIRE_COUNTERS, "0", *span, str(deadline))
    time.sleep(max(0.0, deadline - time.time()))
    collection = _Collection(members)
    waits = _longest_waits(nodes, collection.finished)
    left = [node.request("DBSIZE") for node in nodes]
    print(f"  counters expire in {time.time() - deadline:.0f} s: longest wait by node: {waits} ms; keys left: {left}")


def main() -> None:
    """Run all measurements at two sizes."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--size", type=int, default=1_000_000, help="elements or counters, a multiple of 10,000")
    parser.add_argument("--idle", type=float, default=30.0, help="seconds for which idle CPU use is measured")
    parser.add_argument("--only-expiry", action="store_true", help="measure only the counters, at the full size")
    options = parser.parse_args()
    for size in (options.size,) if options.only_expiry else (options.size // 10, options.size):
        print(f"{size} elements")
        with tempfile.TemporaryDirectory() as folder, ThreeEventual(Path(folder)) as system:
            nodes = [Connection(*member.client, timeout_s=TIMEOUT_S) for member in system.members]
            for node in nodes:
                node.request("SELECT", "1")
            if not options.only_expiry:
                large_set(nodes, size, options.idle)
                incremented_elements(nodes, size)
            expiring_counters(nodes, system.members, size)


if __name__ == "__main__":
    main()

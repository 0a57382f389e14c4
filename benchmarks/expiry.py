"""Mass expiry: ``python -m benchmarks.expiry [--keys N] [--notifications] [--eventual]``.

All keys get the same deadline. Around it, one client writes and one reads at the leader, a command at a time. Prints
their longest waits before and during the expiry, and how long it takes until the keys are removed.
"""

from __future__ import annotations

import argparse
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import redis

from benchmarks.systems import Crew, RaftKV, wait_until
from benchmarks.tools import BenchError

KEYS_A_SCRIPT: Final = 2000
LOAD_S_PER_MILLION: Final = 60.0
"""The deadline is fixed before the keys are written, so it must leave enough time for that."""
QUIET_S: Final = 3.0
RECLAIM_WITHIN_S: Final = 900.0
PAUSE_S: Final = 0.002
FILL: Final = "for n = ARGV[1], ARGV[2] - 1 do redis.call('SET', 'key:' .. n, ARGV[3], 'PXAT', ARGV[4]) end"


class WithEventual(RaftKV):
    """Three nodes whose database 1 is eventual."""

    options = ("--eventual", "1")


def fill(client: Any, keys: int, load_s: float) -> float:
    """Write the keys; their deadline in seconds since the epoch."""
    deadline = time.time() + load_s + 2 * QUIET_S
    for first in range(0, keys, KEYS_A_SCRIPT):
        client.eval(FILL, 0, first, min(first + KEYS_A_SCRIPT, keys), "v" * 64, int(1000 * deadline))
    if time.time() > deadline - QUIET_S:
        raise BenchError("the keys were not written in time: give a larger --load-seconds")
    return deadline


def probe(stop: threading.Event, ask: Callable[[], object], waits: list[tuple[float, float]]) -> None:
    """Note when each answer came, and how long it took."""
    while not stop.wait(PAUSE_S):
        began = time.perf_counter()
        ask()
        waits.append((time.time(), time.perf_counter() - began))


def measure(client: Any, deadline: float) -> None:
    """Print the longest waits and the time to reclaim."""
    asks = {"SET": lambda: client.set("probe", "v"), "GET": lambda: client.get("probe")}
    waits: dict[str, list[tuple[float, float]]] = {name: [] for name in asks}
    crew = Crew()
    crew.threads += [threading.Thread(target=probe, args=(crew.stop, asks[name], waits[name])) for name in asks]
    time.sleep(deadline - QUIET_S - time.time())
    with crew:
        time.sleep(QUIET_S)
        wait_until(lambda: client.dbsize() <= 1, "the keys are removed", RECLAIM_WITHIN_S)
        reclaim_s = time.time() - deadline
    print(f"removed {reclaim_s:.1f} s after the deadline")
    for name, found in waits.items():
        before = max(wait for at, wait in found if at < deadline)
        during = sorted(wait for at, wait in found if at >= deadline)
        print(
            f"{name}: longest wait {1000 * before:.1f} ms before, {1000 * during[-1]:.1f} ms during "
            f"(median {1000 * during[len(during) // 2]:.1f} ms)"
        )


def main() -> None:
    """Start a cluster, fill it and measure."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--load-seconds", type=float, help="time allowed for writing the keys")
    parser.add_argument("--notifications", action="store_true", help="publish keyspace notifications")
    parser.add_argument("--eventual", action="store_true", help="use an eventual database")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as name, (WithEventual if options.eventual else RaftKV)(Path(name)) as system:
        client = redis.Redis("127.0.0.1", system.port, int(options.eventual), socket_timeout=RECLAIM_WITHIN_S)
        deadline = fill(client, options.keys, options.load_seconds or LOAD_S_PER_MILLION * options.keys / 1e6)
        if options.notifications:
            client.config_set("notify-keyspace-events", "KEx")
        measure(client, deadline)


if __name__ == "__main__":
    main()

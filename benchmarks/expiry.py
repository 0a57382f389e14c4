"""Mass expiry: ``python -m benchmarks.expiry apply | cluster [--keys N] [--notifications] [--eventual]``.

``apply`` gives all keys of one state machine the same deadline, and prints the processor time of the entries that remove
them. ``cluster`` lets the keys of three nodes expire together while one client writes and one reads at the leader, and
prints their longest waits and how long it takes until the keys are removed.
"""

from __future__ import annotations

import argparse
import gc
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final

import redis

from benchmarks.systems import RaftKV, ThreadGroup, wait_until
from benchmarks.tools import BenchError
from raftkv.machine.batch import PLAIN, Group, encode_group, header
from raftkv.machine.events import KeyspaceNotifier
from raftkv.machine.machine import StateMachine
from raftkv.protocol.encoder import encode_commands
from raftkv.server.memory import GC_GENERATIONS
from raftkv.versions import LATEST

PIPELINE: Final = 2000
VALUE: Final = b"v" * 64
LOAD_S_PER_MILLION: Final = 30.0
"""The deadline is fixed before the keys are written, so it must leave enough time for that."""
QUIET_S: Final = 3.0
RECLAIM_WITHIN_S: Final = 900.0
PAUSE_S: Final = 0.002


class WithEventual(RaftKV):
    """Three nodes whose database 1 is eventual."""

    settings: Mapping[str, object] = {"eventual": 1}


def pipelines(keys: int) -> Iterator[list[bytes]]:
    """Yield the names of all keys, one pipeline at a time."""
    for first in range(0, keys, PIPELINE):
        yield [b"key:%d" % number for number in range(first, min(first + PIPELINE, keys))]


def measure_apply(keys: int, *, notifications: bool) -> None:
    """Print the processor time of the longest entry and of all together."""
    gc.set_threshold(*GC_GENERATIONS)
    machine, spent = StateMachine(collect_replies=False), []
    for names in pipelines(keys):
        data = encode_commands([[b"PSETEX", name, b"1", VALUE] for name in names])
        machine.apply(machine.index + 1, header(1, LATEST) + encode_group(Group(PLAIN, 0, len(names), data)))
    machine.observe(KeyspaceNotifier(lambda: machine.keyspace, lambda *_: None), wanted=notifications)
    while machine.keyspace[0].size:
        began = time.thread_time()
        machine.apply(machine.index + 1, header(2, LATEST))
        spent.append(time.thread_time() - began)
    print(f"{len(spent)} entries, {sum(spent):.2f} s in all, the longest {1000 * max(spent):.1f} ms")


def fill(client: Any, keys: int, load_s: float) -> float:
    """Write the keys, and return their common deadline in seconds since the epoch."""
    deadline = time.time() + load_s + 2 * QUIET_S
    for names in pipelines(keys):
        pipeline, ttl_ms = client.pipeline(transaction=False), max(int(1000 * (deadline - time.time())), 1)
        for name in names:
            pipeline.execute_command("PSETEX", name, ttl_ms, VALUE)
        pipeline.execute()
    if time.time() > deadline - QUIET_S:
        raise BenchError("the keys were not written in time: give a larger --load-seconds")
    return deadline


def probe(stop: threading.Event, send: Callable[[], object], waits: list[tuple[float, float]]) -> None:
    """Send requests until stopped, recording the time and latency of each reply."""
    while not stop.wait(PAUSE_S):
        began = time.perf_counter()
        send()
        waits.append((time.time(), time.perf_counter() - began))


def measure_cluster(client: Any, deadline: float) -> None:
    """Print the longest waits and the time to reclaim."""
    probes = {"SET": lambda: client.set("probe", "v"), "GET": lambda: client.get("probe")}
    waits: dict[str, list[tuple[float, float]]] = {name: [] for name in probes}
    workers = ThreadGroup()
    workers.threads += [
        threading.Thread(target=probe, args=(workers.stop, probes[name], waits[name])) for name in probes
    ]
    time.sleep(deadline - QUIET_S - time.time())
    with workers:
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
    """Run one of the two measurements."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("part", choices=("apply", "cluster"))
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--load-seconds", type=float, help="time allowed for writing the keys")
    parser.add_argument("--notifications", action="store_true", help="publish keyspace notifications")
    parser.add_argument("--eventual", action="store_true", help="use an eventual database")
    options = parser.parse_args()
    if options.part == "apply":
        measure_apply(options.keys, notifications=options.notifications)
        return
    with tempfile.TemporaryDirectory() as name, (WithEventual if options.eventual else RaftKV)(Path(name)) as system:
        client = redis.Redis("127.0.0.1", system.port, int(options.eventual), socket_timeout=RECLAIM_WITHIN_S)
        deadline = fill(client, options.keys, options.load_seconds or LOAD_S_PER_MILLION * options.keys / 1e6)
        if options.notifications:
            client.config_set("notify-keyspace-events", "KEx")
        measure_cluster(client, deadline)


if __name__ == "__main__":
    main()

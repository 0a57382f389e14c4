"""Measures the members of an eventual database: combined write throughput, replication lag, and full sync of an empty
member.

This is one part of the comparison (``--only members``).
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Final

from benchmarks import tools
from benchmarks.systems import FILL_WITHIN_S, ThreadGroup, ThreeEventual, wait_until
from raftkv.admin.connection import Connection

KEYS: Final = 100_000
CLIENTS: Final = 16
"""Clients per member."""
PIPELINES: Final = (1, 16)
LAG_WITHIN_S: Final = 30.0
PROBE_EVERY_S: Final = 0.02

Recorder = Callable[[str, list[float]], None]


def _connected(system: ThreeEventual, node: int) -> Connection:
    connection = Connection(*system.members[node].client, timeout_s=FILL_WITHIN_S)
    connection.request("SELECT", "1")
    return connection


def _lags(system: ThreeEventual, stop: threading.Event, found: list[float]) -> None:
    """Record how long a write at one member takes to become visible at another, in milliseconds."""
    with _connected(system, 0) as writer, _connected(system, 1) as reader:
        while not stop.wait(PROBE_EVERY_S):
            began = time.monotonic()
            mark = str(began).encode()
            writer.request("SET", "lag", mark)
            while reader.request("GET", "lag") != mark and time.monotonic() - began < LAG_WITHIN_S:
                pass
            found.append((time.monotonic() - began) * 1000)


def _write_everywhere(system: ThreeEventual, pipeline: int, seconds: float, record: Recorder) -> None:
    lags: list[float] = []
    workers = ThreadGroup()
    workers.threads.append(threading.Thread(target=_lags, args=(system, workers.stop, lags)))
    with workers, ThreadPoolExecutor() as pool:
        loads = [
            pool.submit(
                partial(
                    tools.resp,
                    member.client_port,
                    "set",
                    clients=CLIENTS,
                    pipeline=pipeline,
                    seconds=seconds,
                    keys=KEYS,
                    first=system.first,
                )
            )
            for member in system.members
        ]
        total = sum(load.result().per_second for load in loads)
    lags.sort()
    shape = f"{len(system.members)} x {CLIENTS}x{pipeline}"
    record(f"writes /s, {shape}", [total])
    record(f"lag p50 ms, {shape}", [lags[len(lags) // 2]])
    record(f"lag p99 ms, {shape}", [lags[len(lags) * 99 // 100]])


def _worst_latency(system: ThreeEventual, node: int, stop: threading.Event, worst: list[float]) -> None:
    """Record the longest write latency of one client."""
    with _connected(system, node) as connection:
        while not stop.wait(0.001):
            began = time.monotonic()
            connection.request("SET", f"probe{node}", "x")
            worst[0] = max(worst[0], (time.monotonic() - began) * 1000)


def _size(system: ThreeEventual, node: int) -> int:
    with _connected(system, node) as connection:
        return int(str(connection.request("DBSIZE")))


def _full_sync(system: ThreeEventual, keys: int, record: Recorder) -> None:
    """Partition the last member, write ``keys`` keys to the first, then heal and time the catch-up."""
    with _connected(system, 2) as last:
        last.request("FLUSHDB")
        wait_until(lambda: not _size(system, 0), "all are empty", LAG_WITHIN_S)
        last.request("FAULT", "CUT", "*")
        port = system.members[0].client_port
        tools.resp(port, "fill", clients=50, pipeline=100, seconds=FILL_WITHIN_S, keys=keys, first=system.first)
        worst = [0.0]
        workers = ThreadGroup()
        workers.threads.append(threading.Thread(target=_worst_latency, args=(system, 0, workers.stop, worst)))
        with workers:
            last.request("FAULT", "HEAL")
            began = time.monotonic()
            wait_until(lambda: _size(system, 2) >= keys, "the member has everything", FILL_WITHIN_S)
    record("all keys to a member that was away s", [time.monotonic() - began])
    record("longest wait of a client meanwhile ms", worst)


def measure(directory: Path, seconds: float, keys: int, record: Recorder) -> None:
    """Run all measurements on one cluster."""
    with ThreeEventual(directory) as system:
        for pipeline in PIPELINES:
            _write_everywhere(system, pipeline, seconds, record)
        _full_sync(system, keys, record)

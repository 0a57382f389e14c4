"""Workloads that frameworks rely on: a script, a stream, pub/sub with many subscribers, and a blocking queue."""

from __future__ import annotations

import select
import socket
import statistics
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from typing import Final

from benchmarks import tools
from benchmarks.default_tests import CLIENTS, KEYS, PIPELINE
from benchmarks.systems import LoadedSystem
from benchmarks.tools import BenchError, Sample
from benchmarks.turns import send_command
from raftkv.admin.connection import Connection
from raftkv.admin.topology import LOOPBACK
from raftkv.protocol.encoder import encode_command

VALUE: Final = "x" * tools.VALUE_BYTES
SCRIPT: Final = "return redis.call('SET', KEYS[1], ARGV[1])"
SUBSCRIBERS: Final = 100
PAUSE_S: Final = 0.004
"""The pause before each individually timed command, so that the consumer has blocked and the nodes are idle."""
WITHIN_S: Final = 30.0
FILL_ITEMS: Final = 5000

Measure = Callable[[LoadedSystem, float], Sample]
"""Runs one measurement with the given fraction of the usual number of requests."""


def _pipelined(requests: int, *args: str) -> Measure:
    return lambda system, share: tools.redis_benchmark(
        system.port, args, clients=CLIENTS, pipeline=PIPELINE, requests=int(requests * share), random=KEYS
    )


def _pops(*args: str) -> Measure:
    """Return a measurement of workers that take one job at a time from a list that never runs empty."""

    def measure(system: LoadedSystem, share: float) -> Sample:
        requests = int(60_000 * share)
        for _ in range(0, requests + FILL_ITEMS, FILL_ITEMS):
            send_command(system.port, "RPUSH", "backlog", *[VALUE] * FILL_ITEMS)
        sample = tools.redis_benchmark(system.port, args, clients=CLIENTS, pipeline=1, requests=requests, random=KEYS)
        send_command(system.port, "DEL", "backlog")
        return sample

    return measure


def _publish(system: LoadedSystem, share: float) -> Sample:
    """Measure PUBLISH throughput until the last subscriber has received the last message."""
    requests, ports, leader = int(30_000 * share), system.ports, system.port
    size = len(encode_command([b"message", b"news", VALUE.encode()]))
    with ExitStack() as stack, ThreadPoolExecutor() as pool:
        addresses = [(LOOPBACK, ports[number % len(ports)]) for number in range(SUBSCRIBERS)]
        subscribers = [stack.enter_context(socket.create_connection(address)) for address in addresses]
        for subscriber in subscribers:
            subscriber.sendall(b"SUBSCRIBE news\r\n")
            subscriber.recv(100)
        took_s = pool.submit(_drain, subscribers, SUBSCRIBERS * requests * size)
        sample = tools.redis_benchmark(
            leader, ("PUBLISH", "news", VALUE), clients=CLIENTS, pipeline=1, requests=requests, random=KEYS
        )
        return replace(sample, per_second=requests / took_s.result())


def _drain(sockets: Sequence[socket.socket], left: int) -> float:
    """Read ``left`` bytes from the sockets. Return the seconds from the first byte to the last."""
    buffer, began = bytearray(1 << 20), 0.0
    while left > 0:
        sizes = [item.recv_into(buffer) for item in select.select(sockets, [], [], WITHIN_S)[0]]
        if not sizes or not all(sizes):
            raise BenchError(f"{left} bytes of messages have not arrived")
        left, began = left - sum(sizes), began or time.perf_counter()
    return time.perf_counter() - began


def _latency(*, queue: bool) -> Measure:
    """Return a latency measurement: from RPUSH until the consumer has the element, or from SET until its reply."""

    def measure(system: LoadedSystem, share: float) -> Sample:
        port, took_ms = system.port, []
        write = encode_command([b"RPUSH", b"jobs", VALUE.encode()] if queue else [b"SET", b"job", VALUE.encode()])
        with (
            Connection(LOOPBACK, port, timeout_s=WITHIN_S) as producer,
            Connection(LOOPBACK, port, timeout_s=WITHIN_S) as consumer,
        ):
            for _ in range(int(500 * share)):
                if queue:
                    consumer.send(encode_command([b"BLPOP", b"jobs", b"0"]))
                time.sleep(PAUSE_S)
                began = time.perf_counter()
                producer.send(write)
                reply = (consumer if queue else producer).read()
                took_ms.append(1000 * (time.perf_counter() - began))
                if reply not in ("OK", [b"jobs", VALUE.encode()]) or (queue and producer.read() != 1):
                    raise BenchError(f"unexpected reply: {reply!r}")
        cuts = statistics.quantiles(took_ms, n=100)
        return Sample(1000 / statistics.mean(took_ms), cuts[49], cuts[98], 0, len(took_ms))

    return measure


MEASURES: Final[dict[str, Measure]] = {
    "SET at rest 1x1": _latency(queue=False),
    "RPUSH to BLPOP 1x1": _latency(queue=True),
    "RPOP 50x1": _pops("RPOP", "backlog"),
    "BRPOP 50x1": _pops("BRPOP", "backlog", "1"),
    "PUBLISH 50x1": _publish,
    "SET 50x16": _pipelined(400_000, "SET", "key:__rand_int__", VALUE),
    "XADD 50x16": _pipelined(400_000, "XADD", "stream", "*", "field", VALUE),
    "EVAL 50x16": _pipelined(100_000, "EVAL", SCRIPT, "1", "key:__rand_int__", VALUE),
}

"""Measures eviction on real nodes: ``python -m benchmarks.eviction hits | cost | resident | learned | function [--eventual]``.

docs/benchmarks.md describes the method.
"""

from __future__ import annotations

import argparse
import subprocess
import tempfile
import time
from collections.abc import Mapping, Sequence
from itertools import accumulate
from pathlib import Path
from random import Random
from statistics import median
from typing import Any, Final

import redis

from benchmarks.systems import RaftKV, RedisStandalone, resident_mib
from benchmarks.tools import BenchError
from benchmarks.turns import run_alternating, start_load
from raftkv.config import LEARNED_POLICY
from raftkv.util.setting_types import MIB

KEYS: Final = 200_000
SKEW: Final = 0.9
REQUESTS: Final = 240_000
REQUESTS_PER_S: Final = 12_000
"""The maximum rate. Redis' LRU clock has a resolution of one second, so keys must survive for several seconds."""
SCAN_EVERY: Final = 60_000
SCAN_KEYS: Final = 20_000
BATCH: Final = 200
VALUE: Final = b"v" * 200
REDIS_BYTES: Final = 7 * MIB
AMPLE_BYTES: Final = 1024 * MIB
ROUNDS: Final = 3
ROUND_S: Final = 2.0
LOADS: Final = (
    ("GET", AMPLE_BYTES, 100_000, ("-t", "get")),
    ("SET, below the limit", AMPLE_BYTES, 100_000, ("-t", "set", "-d", "64")),
    ("SET, each evicts a key", 12 * MIB, 10**9, ("-t", "set", "-d", "64")),
    ("HSET, below the limit", AMPLE_BYTES, 100_000, ("HSET", "hash:__rand_int__", "field", "value")),
)
LIBRARY: Final = """#!lua name=eviction
redis.register_function('keep', function(name, kind, size, ttl, idle)
  if kind == 'list' or kind == 'stream' or name:sub(1, 5) == 'lock:' then return false end
  return idle
end)"""


class _Eventual(RaftKV):
    """Three nodes whose database 0 is eventual."""

    settings: Mapping[str, object] = {"eventual": 0}


def _connect(port: int) -> Any:
    return redis.Redis("127.0.0.1", port)


def _reset(client: Any, limit: int, policy: str) -> None:
    client.flushall()
    client.config_set("maxmemory", limit, "maxmemory-policy", policy)


# ------------------------------------------------------------------ hit rates
def trace(*, scans: bool) -> list[bytes]:
    """Return a Zipf-distributed key trace. With ``scans``, add periodic long runs of keys that never repeat."""
    weights = list(accumulate(rank**-SKEW for rank in range(1, KEYS + 1)))
    drawn = Random(1).choices(range(KEYS), cum_weights=weights, k=REQUESTS)  # noqa: S311 -- the same trace each time
    return [
        b"key:%08d" % (KEYS + at if scans and at % SCAN_EVERY < SCAN_KEYS else item) for at, item in enumerate(drawn)
    ]


def cache_lookup(client: Any, keys: Sequence[bytes]) -> int:
    """Read the keys and write the missing ones, as a cache user would. Return the number of hits."""
    missing = [key for key, value in zip(keys, client.mget(keys), strict=True) if value is None]
    if missing:
        client.mset(dict.fromkeys(missing, VALUE))
    return len(keys) - len(missing)


def replay(keys: Sequence[bytes], nodes: Sequence[Any], peer: Any) -> list[float]:
    """Replay the trace against raftkv (rotating over its nodes) and Redis in lockstep, and return both hit rates.

    The first half is a warm-up, during which raftkv's limit is tuned to hold as many keys as Redis does.
    """
    raftkv_hits = redis_hits = 0
    for turn, at in enumerate(range(0, len(keys), BATCH)):
        until = time.monotonic() + BATCH / REQUESTS_PER_S
        some, node = keys[at : at + BATCH], nodes[turn % len(nodes)]
        counted = at >= len(keys) // 2
        raftkv_hits += cache_lookup(node, some) * counted
        redis_hits += cache_lookup(peer, some) * counted
        if not counted and turn % 10 == 0 and peer.info("stats")["evicted_keys"]:
            node.config_set("maxmemory", node.memory_usage(node.randomkey()) * peer.dbsize())
        time.sleep(max(until - time.monotonic(), 0))
    return [200 * found / len(keys) for found in (raftkv_hits, redis_hits)]


def hits(cluster: RaftKV, reference: RedisStandalone) -> None:
    """Print the hit rates of both."""
    nodes, peer = [_connect(port) for port in cluster.ports], _connect(reference.port)
    print("| trace | policy | raftkv | Redis | keys held |\n|---|---|---|---|---|")
    for name, keys in (("zipf", trace(scans=False)), ("zipf with scans", trace(scans=True))):
        for policy in ("allkeys-lru", "allkeys-lfu"):
            _reset(nodes[0], 0, policy)
            _reset(peer, REDIS_BYTES, policy)
            peer.config_resetstat()
            rates = " | ".join(f"{rate:.1f}%" for rate in replay(keys, nodes, peer))
            print(f"| {name} | {policy} | {rates} | {nodes[0].dbsize():,} and {peer.dbsize():,} |", flush=True)


# ------------------------------------------------------------------ CPU time and resident size
def _load(port: int, requests: int, keys: int, *args: str) -> list[str]:
    return ["redis-benchmark", "-q", "-p", str(port), "-P", "16", "-n", str(requests), "-r", str(keys), *args]


def microseconds(
    system: RaftKV | RedisStandalone, limit: int, keys: int, args: Sequence[str], *, policy: str = ""
) -> list[float]:
    """Return the CPU time per command over all processes, for a twin without a limit and for ``system`` with one.

    With a ``policy``, both have the limit: the twin under LRU, and ``system`` under that policy.
    """
    with type(system)(system.directory / "twin") as twin:
        _reset(_connect(system.port), limit, policy or "allkeys-lru")
        if policy:
            _reset(_connect(twin.port), limit, "allkeys-lru")
        for item in (twin, system):
            subprocess.run(_load(item.port, 200_000, keys, "-t", "set", "-d", "64"), check=True, capture_output=True)
        if (_connect(system.port).info("memory")["used_memory"] > 0.9 * limit) != (limit < AMPLE_BYTES):
            raise BenchError(f"{system.name} does not evict as expected under this load")
        args = ["-P", "16", "-r", str(keys), *args]
        with start_load(twin, args) as without, start_load(system, args) as limited:
            rounds = [run_alternating((without, limited), ROUND_S) for _ in range(ROUNDS)]
    return [median(sum(item.values()) for item in side) for side in zip(*rounds, strict=True)]


def cost(cluster: RaftKV, reference: RedisStandalone) -> None:
    """Print the CPU time per command, without and with a memory limit."""
    print("| load | raftkv, three nodes | Redis |\n|---|---|---|")
    for name, limit, keys, args in LOADS:
        cells = []
        for system in (cluster, reference):
            without, limited = microseconds(system, limit, keys, args)
            cells.append(f"{without:.1f} to {limited:.1f} ({limited / without - 1:+.0%})")
        print(f"| {name} | {' | '.join(cells)} |", flush=True)


def learned(cluster: RaftKV, _reference: RedisStandalone) -> None:
    """Print the hit rates and the CPU time per command under LRU and under learned eviction."""
    nodes = [_connect(port) for port in cluster.ports]
    print("| load | LRU | learned |\n|---|---|---|")
    for name, keys in (("zipf", trace(scans=False)), ("zipf with scans", trace(scans=True))):
        rates = []
        for policy in ("allkeys-lru", LEARNED_POLICY):
            _reset(nodes[0], REDIS_BYTES, policy)
            found = []
            for turn, at in enumerate(range(0, len(keys), BATCH)):
                until = time.monotonic() + BATCH / REQUESTS_PER_S
                found.append(cache_lookup(nodes[turn % len(nodes)], keys[at : at + BATCH]))
                time.sleep(max(until - time.monotonic(), 0))
            rates.append(f"{200 * sum(found[len(found) // 2 :]) / len(keys):.1f}%")
        print(f"| hits, {name} | {' | '.join(rates)} |", flush=True)
    for name, limit, count, args in LOADS[:3]:
        lru, learning = microseconds(cluster, limit, count, args, policy=LEARNED_POLICY)
        print(f"| {name} | {lru:.1f} µs | {learning:.1f} µs |", flush=True)


def function(cluster: RaftKV, _reference: RedisStandalone) -> None:
    """Print the CPU time per command under LRU and under an eviction function."""
    redis.Redis("127.0.0.1", cluster.port, db=1).function_load(LIBRARY)  # database 0 may be eventual
    print("| load | LRU | function |\n|---|---|---|")
    for name, limit, count, args in LOADS[1:3]:
        lru, scored = microseconds(cluster, limit, count, args, policy="function:keep")
        print(f"| {name} | {lru:.1f} µs | {scored:.1f} µs ({scored / lru:.2f} times) |", flush=True)


def resident(cluster: RaftKV, _reference: RedisStandalone) -> None:
    """Print the resident size of nodes that are sent several times their memory limit."""
    print("| written under 128 MiB | highest `used_memory` | highest resident size of a node |\n|---|---|---|")
    client = _connect(cluster.port)
    _reset(client, 128 * MIB, "allkeys-lru")
    for requests, size in ((1_500_000, 64), (1_500_000, 64), (400_000, 1000), (400_000, 1000)):
        used = rss = 0.0
        with subprocess.Popen(
            _load(cluster.port, requests, 10**9, "-t", "set", "-d", str(size)), stdout=subprocess.DEVNULL
        ) as one:
            while one.poll() is None:
                used = max(used, client.info("memory")["used_memory"] / MIB)
                rss = max(rss, *(resident_mib(cluster.pid(index)) for index in range(cluster.nodes)))
                time.sleep(0.1)
        if one.returncode:
            raise subprocess.CalledProcessError(one.returncode, one.args)
        print(f"| {requests:,} more keys of {size} bytes | {used:.0f} MiB | {rss:.0f} MiB |", flush=True)


def main() -> None:
    """Start both systems and run one of the measurements."""
    parts = {item.__name__: item for item in (hits, cost, resident, learned, function)}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("part", choices=parts)
    parser.add_argument("--eventual", action="store_true", help="measure an eventual database")
    arguments = parser.parse_args()
    part, system = parts[arguments.part], _Eventual if arguments.eventual else RaftKV
    with tempfile.TemporaryDirectory() as name, system(Path(name)) as cluster, RedisStandalone(Path(name)) as reference:
        part(cluster, reference)


if __name__ == "__main__":
    main()

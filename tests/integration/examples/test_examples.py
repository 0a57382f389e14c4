"""Runs every example as documented against a real cluster, twice, to check that leftover keys do not affect it."""

from __future__ import annotations

import os
import re
import runpy
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]
EXPECTED = {
    "cart.py": [
        r"here:  \(\{'cup': '1', 'tea': '2'\}, 2\)",
        r"there: \(\{'honey': '1', 'tea': '5'\}, 2\)",
        r"both:  \{'cup': '1', 'honey': '1', 'tea': '5'\}, 3 visits",
    ],
    "config_history.py": [
        r"config:web  hset  \{'workers': '8', 'timeout': '30'\}",
        r"config:web  hset  \{'workers': '8', 'timeout': '3'\}",
        r"config:db  del  \{\}",
        r"a rollback would restore 2 keys and delete 1",
        r"after the rollback: \{'config:db': \{'pool': '20'\}, 'config:web': \{'workers': '8', 'timeout': '30'\}\}",
        r"the bad timeout is still on record: 3",
        r"before the history began: TOOOLD",
    ],
    "price_migration.py": [
        r"the shop still sees \{'product:cup': \{'price': '12.00'\}, 'product:tea': \{'price': '4.50'\}\}",
        r"changed product:cup\nchanged product:tea, in conflict",
        r"nothing was merged",
        r"merged 2 products: \{'product:cup': \{'cents': '1200'\}, 'product:tea': \{'cents': '399'\}\}, 2 orders",
    ],
    "order_totals.py": [
        r"-4 honey: REJECTED .*an order needs a product and 1 to 999 pieces",
        r"minute 0: \{'tea': '5', 'cup': '1'\}\nminute 1: \{'tea': '1'\}",
        r"best sellers: \[\('tea', 6.0\), \('cup', 1.0\)\]",
        r"4 orders",
    ],
    "schema_evolution.py": [
        r"customer:1 spends 70 and has 30 left",
        r"customer:1 cannot spend 70: REJECTED .*\$\.credit .*\(minimum\)",
        r"repairing customer:1: \$\.plan is missing \(required\)\nviolations left: \[\]",
        r"customer:1 spends 30 and has 0 left",
    ],
    "custom_eviction.py": [r"allkeys-lru: 0 lock, 0 jobs", r"function:keep: 1 lock, 3 jobs and \d{3} of 5000"],
    "learned_cache.py": [r"allkeys-lru: [12]?\d% of the popular", r"allkeys-learned: ([89]\d|100)% of the popular"],
    "latency_percentiles.py": [
        r"latency:web1 holds 900 samples in 160 bytes",
        r"latency:web1: p50 14 ms, p99 19 ms",
        r"latency:web2: p50 452 ms, p99 500 ms",
        r"latency:web1 \+ latency:web2: p50 15 ms, p99 492 ms",
        r"nothing was recorded: PLUGIN samples must not be negative",
    ],
    "session_store.py": [
        r"ada logs in: .*'user': 'ada', 'theme': 'dark'",
        r"a forged token: +None",
        r"ada logs out: +True, and then None",
        r"grace keeps clicking for 2\.5 s: \{'user': 'grace'\}",
        r"grace is away for 2\.5 s: +None",
    ],
    "rate_limiter.py": [
        r"0\.4 s  allowed",
        r"0\.5 s  REFUSED",
        r"9\.0 s  REFUSED",
        r"12\.5 s  allowed  \(rate with it 4\.75\)",
        r"14\.5 s  REFUSED",
    ],
    "token_bucket.py": [
        r"20 threads at once: 5 allowed, 15 refused",
        r"the next token comes in 60 minutes",
        r"6 requests at 20 per second took (0\.2[4-9]|0\.[3-9]|[1-9])",
    ],
    "leaky_bucket.py": [
        r"20 threads at once: 5 accepted, 15 overflowed",
        r"their turns, in minutes: \[0\.0, 1\.0, 2\.0, 3\.0, 4\.0\]",
        r"6 requests at 20 per second took (0\.2[4-9]|0\.[3-9]|[1-9])",
    ],
    "write_through.py": [
        r"after a write: green, 0 database reads",
        r"after an eviction, read twice: green, green, 1 database reads",
        r"after a slow writer: yellow in the cache, yellow in the database",
        r"after 80 concurrent writes: the cache agrees with the database",
    ],
    "metrics.py": [
        r"web1 now: 15%",
        r"Raw samples kept for web1: 121",
        r"region=east: 20\.5 21\.5 22\.5 23\.5 24\.5",
        r"region=west: 30\.5 31\.5 32\.5 33\.5 34\.5",
    ],
    "leaderboard.py": [
        r"The best five of 20",
        r"1\. player09  334",
        r"14\. player07  276",
        r"player07 wins 334 more and is now number 1",
        r"Points in all games: 5572",
    ],
    "semantic_search.py": [
        r"I forgot my password \(any topic\)\s+0\.\d\d  Resetting a forgotten password",
        r"why was it not delivered \(any topic\)\s+0\.\d\d  Tracking a delayed delivery",
        r"how to cancel \(billing\)\s+0\.\d\d  Cancelling a subscription",
        r"how to cancel \(account\)\s+0\.\d\d  Cancelling and deleting",
    ],
    "cache_decorator.py": [
        r"first call: 144, slowly",
        r"second call: 144, from the cache",
        r"8 threads at once: \{169\}, computed 1 time",
        r"computed again, 2 times in all",
    ],
    "task_queue.py": [
        r"sleepy takes resize:1 and falls silent",
        r"gives back resize:1",
        r"busy finishes resize:4: True",
        r"sleepy wakes up and finishes resize:1: False",
        r"results: resize:1 by busy, resize:2 by busy, resize:3 by busy, resize:4 by busy",
    ],
    "distributed_lock.py": [
        r"Anna gets the lock, token \d+; Ben gets None",
        r"token higher, and writes",
        r"accepted\s+The document holds: Anna's stale work",
        r"refused, her token is too old\s+The document holds: Ben's work",
        r"Anna releases: False, Ben releases: True",
    ],
}


def test_every_example_is_tested():
    assert sorted(EXPECTED) == sorted(path.name for path in (ROOT / "examples").glob("*.py"))


@pytest.mark.integration
@pytest.mark.parametrize("name", sorted(EXPECTED))
def test_example(name, request, monkeypatch, capsys):
    if name == "cart.py":
        cluster = request.getfixturevalue("make_cluster")(eventual="1", faults="yes")
    else:
        cluster = request.getfixturevalue("shared_cluster")
    command = [sys.executable, str(ROOT / "examples" / name), "--nodes", ",".join(cluster.addresses)]
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr
    monkeypatch.setattr(sys, "argv", command[1:])
    runpy.run_path(command[1], run_name="__main__")  # the second run does not need its own interpreter
    for output in (done.stdout, capsys.readouterr().out):
        at = 0
        for pattern in EXPECTED[name]:
            found = re.compile(pattern).search(output, at)
            assert found, f"{pattern!r} in\n{output}"
            at = found.end()

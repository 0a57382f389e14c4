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
    "leaderboard.py": [
        r"The best five of 20",
        r"1\. player09  334",
        r"14\. player07  276",
        r"player07 wins 334 more and is now number 1",
        r"Points in all games: 5572",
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

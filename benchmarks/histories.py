"""CPU time and peak memory of ``raftkv chaos check``: ``python -m benchmarks.histories [TRANSACTIONS ...]``.

The list-append histories resemble Elle's default workload. A register history with ten events for each transaction of
the largest size follows. Each check runs in a new process, whose start is included.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from itertools import count
from pathlib import Path
from random import Random
from typing import Any, Final

SIZES: Final = (25_000, 50_000, 100_000)
CLIENTS: Final = 10
KEYS: Final = 10
"""The number of lists in use at a time. Each is twice as likely as the one before."""
WRITES_PER_KEY: Final = 32
LENGTH_MAX: Final = 4
STALE_SHARE: Final = 0.01
"""In an invalid history, the share of reads that miss the last append."""


def _requests(rng: Random) -> Iterator[list[list[Any]]]:
    keys, unused, written = list(range(KEYS)), count(KEYS), [0] * KEYS
    weights = [2**place for place in range(KEYS)]
    while True:
        transaction: list[list[Any]] = []
        for place in rng.choices(range(KEYS), weights, k=rng.randint(1, LENGTH_MAX)):
            if rng.random() < 0.5:
                transaction.append(["r", keys[place], None])
                continue
            if written[place] == WRITES_PER_KEY:
                keys[place], written[place] = next(unused), 0
            written[place] += 1
            transaction.append(["append", keys[place], written[place]])
        yield transaction


def transactions(size: int, stale_share: float = 0.0) -> Iterator[dict[str, Any]]:
    """Yield the events of concurrent transactions, of which 1% fail and 1% have an unknown outcome."""
    rng = Random(size)  # noqa: S311 -- a repeatable workload
    requests, processes, left = _requests(rng), list(range(CLIENTS)), size
    lists: dict[int, list[int]] = {}
    pending: dict[int, list[list[Any]]] = {}
    while left or pending:
        client = rng.randrange(CLIENTS)
        if client in pending:
            value, kind = pending.pop(client), rng.choices(("ok", "fail", "info"), (98, 1, 1))[0]
            if kind == "ok":
                value = _execute(value, lists, rng, stale_share)
            elif kind == "info" and rng.random() < 0.5:
                _execute(value, lists, rng, stale_share)
        elif left:
            value, kind, left = pending.setdefault(client, next(requests)), "invoke", left - 1
        else:
            continue
        yield {"type": kind, "process": processes[client], "f": "txn", "value": value}
        if kind == "info":
            processes[client] += CLIENTS


def _execute(request: list[list[Any]], lists: dict[int, list[int]], rng: Random, stale_share: float) -> list[list[Any]]:
    reply = []
    for function, key, element in request:
        elements = lists.setdefault(key, [])
        if function == "append":
            elements.append(element)
            reply.append([function, key, element])
        else:
            reply.append([function, key, elements[: -1 if rng.random() < stale_share else None]])
    return reply


def _register(size: int) -> Iterator[dict[str, Any]]:
    """Yield events in which each write is followed by a read."""
    for number in range(size):
        f, kind = "read" if number & 2 else "write", "ok" if number & 1 else "invoke"
        value = None if (f, kind) == ("read", "invoke") else number // 4
        yield {"type": kind, "process": number // 2 % 5, "f": f, "value": value}


def _edn(value: Any) -> str:
    if isinstance(value, dict):
        return "{" + ", ".join(f":{name} {_edn(item)}" for name, item in value.items()) + "}"
    if isinstance(value, list):
        return "[" + " ".join(map(_edn, value)) + "]"
    return "nil" if value is None else f":{value}" if isinstance(value, str) else str(value)


def write(path: Path, events: Iterable[dict[str, Any]]) -> None:
    """Save a history as Jepsen does if ``path`` ends with .edn, and otherwise as elle-cli's JSON array."""
    stamped = ({"index": index, "time": index * 100_000} | event for index, event in enumerate(events))
    with path.open("w", encoding="utf-8") as file:
        if path.suffix == ".edn":
            file.writelines(_edn(event) + "\n" for event in stamped)
        else:
            file.writelines((",\n" if event["index"] else "[") + json.dumps(event) for event in stamped)
            file.write("]\n")


def _measure(title: str, path: Path, events: Iterable[dict[str, Any]]) -> None:
    write(path, events)
    command = [sys.executable, "-m", "raftkv", "chaos", "check", str(path)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        verdict = process.stdout.read().rstrip().rpartition("\n")[2].partition(":")[0]
        _, _, usage = os.wait4(process.pid, 0)
    print(
        f"{title}, {path.stat().st_size / 1e6:.0f} MB of {path.suffix[1:].upper()}: "
        f"{usage.ru_utime + usage.ru_stime:.1f} s, {usage.ru_maxrss * 1024 / 1e6:.0f} MB, {verdict}",
        flush=True,
    )


def main(sizes: Sequence[int]) -> None:
    """Print one line for each history."""
    with tempfile.TemporaryDirectory() as directory:
        for path in (Path(directory, "history.edn"), Path(directory, "history.json")):
            for stale_share in (0.0, STALE_SHARE):
                for size in sizes:
                    _measure(f"{size:,} transactions", path, transactions(size, stale_share))
            _measure(f"{10 * max(sizes):,} register events", path, _register(10 * max(sizes)))


if __name__ == "__main__":
    main([int(word) for word in sys.argv[1:]] or SIZES)

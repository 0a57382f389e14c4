"""How long a client's GET waits during another's heavy command: ``python -m benchmarks.stalls [WORD ...]``.

The commands are the linear and the bulk rows of :mod:`benchmarks.complexity_rows`. They run on one node, and on Redis 8.8
if it has them. Words select the rows that contain them.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from itertools import islice
from typing import Final

from benchmarks import tools
from benchmarks.commands import OneNode, main
from benchmarks.complexity import Row, argv_of, rows_in
from benchmarks.complexity_rows import DATA_SETS, WORDS, DataSet
from benchmarks.run import FULL, Run
from benchmarks.systems import FILL_WITHIN_S, LoadedSystem, Redis8
from benchmarks.tools import BenchError
from raftkv.admin.connection import Connection
from raftkv.admin.topology import LOOPBACK
from raftkv.commands.registry import Argv
from raftkv.protocol.encoder import encode_commands

ELEMENTS: Final = 300_000
WAIT_MS_MAX: Final = 50
REDIS_FACTOR_MAX: Final = 2
"""A wait is too long if it exceeds both limits."""
_PROBE_GAP_S: Final = 0.001
_END: Final = b"end of the replies"


def heavy_rows(data: DataSet) -> list[Row]:
    """Return the rows whose cost grows with the data, in the order in which they must run."""
    return rows_in(f"{data.bulk}|{data.linear}", is_linear=True)


ROWS: Final = tuple(row.text for data in DATA_SETS for row in heavy_rows(data))


class _Server:
    """A running system with two clients."""

    def __init__(self, stack: ExitStack, system: LoadedSystem, data: DataSet, size: int) -> None:
        self._system, self._data, self._size = stack.enter_context(system), data, size
        self._client, self._probe = (
            stack.enter_context(Connection(LOOPBACK, system.port, timeout_s=FILL_WITHIN_S)) for _ in range(2)
        )

    def knows(self, argv: Argv) -> bool:
        """Redis lists CLUSTER, but refuses it outside a cluster."""
        return argv[0] != b"CLUSTER" and self._client.request("COMMAND", "INFO", argv[0]) != [None]

    def _run(self, commands: list[Argv]) -> None:
        """Wait for the replies without parsing them, which would delay the probe."""
        self._client.send(encode_commands([*commands, [b"ECHO", _END]]))
        first = last = self._client.receive()
        while not last.endswith(_END + b"\r\n"):
            last = last[-2 * len(_END) :] + self._client.receive()
        if first.startswith(b"-"):
            raise BenchError(f"{self._system.name} replied {first.splitlines()[0].decode()}")

    def fill(self) -> None:
        self._client.request("FLUSHALL")
        calls = map(argv_of, self._data.fill(self._size))
        while batch := [*islice(calls, 500)]:
            self._run(batch)
        self._system.wait_quiet()

    def wait_ms(self, row: Row) -> float:
        """Return the longest wait of a GET during one call."""
        measured, _, before = row.text.replace("#", str(self._size // 2)).partition("<-")
        known: dict[str, object] = {**WORDS}
        for step in filter(None, map(str.split, before.split(";"))):
            if step == ["REFILL"]:
                self.fill()
            else:
                known["<reply>"] = self._client.call(*step)
        with ThreadPoolExecutor(1) as thread:
            call, longest = thread.submit(self._run, [argv_of(known.get(word, word) for word in measured.split())]), 0.0
            while not (longest and call.done()):
                began = time.monotonic()
                self._probe.request("GET", "probe")
                longest = max(longest, time.monotonic() - began)
                time.sleep(_PROBE_GAP_S)
        call.result()
        return 1000 * longest


def _compare(run: Run, data: DataSet, rows: list[Row], waits: list[tuple[float, float]]) -> None:
    size = ELEMENTS * run.extent.memory_keys // FULL.memory_keys // data.element_weight
    with ExitStack() as stack:
        ours, theirs = (_Server(stack, kind(run.directory), data, size) for kind in (OneNode, Redis8))
        ours.fill()
        if is_shared := theirs.knows(argv_of(next(iter(data.fill(1))))):
            theirs.fill()

        def compare(row: Row) -> None:
            peer = theirs.wait_ms(row) if is_shared and theirs.knows(argv_of(row.text.split())) else 0.0
            waits.append((own := ours.wait_ms(row), allowed := max(WAIT_MS_MAX, REDIS_FACTOR_MAX * peer)))
            cells = f"{own:8.0f}{f'{peer:.0f}' if peer else '':>8}{'  TOO LONG' * (own > allowed)}"
            run.console.print(f"  {row.text.partition(' <-')[0][:66]:<68}{cells}", markup=False)

        for row in rows:
            run.attempt(row.text, partial(compare, row))


def measure(run: Run, selected: Sequence[str] = ROWS) -> None:
    """Print the wait during every row, and record how many are too long."""
    run.attempt("Redis 8.8", partial(tools.install_extra_peer, "redis-server", "8.8"))
    run.console.print(f"  {'longest wait of another client, ms':<68}{'raftkv':>8}{'Redis':>8}")
    waits: list[tuple[float, float]] = []
    for data in DATA_SETS:
        if rows := [row for row in heavy_rows(data) if row.text in selected]:
            run.attempt("stalls", partial(_compare, run, data, rows, waits))
    run.figures_of_keys("stalls/rows", [len(waits)])
    run.figures_of_keys("stalls/rows with too long a wait", [sum(own > allowed for own, allowed in waits)])


if __name__ == "__main__":
    sys.exit(main(argparse.ArgumentParser("python -m benchmarks.stalls", description=__doc__), ROWS, measure))

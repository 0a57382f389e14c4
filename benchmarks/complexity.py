"""Checks every data command against its declared complexity: ``python -m benchmarks.complexity [WORD ...]``.

Each row of :mod:`benchmarks.complexity_rows` runs as a log entry or a read on a state machine with a small data set and on
one with a large data set, with and without ``maxmemory``. There is no network and no disk. A row fails if its time grows
more than its complexity allows. Words select the rows that contain them.
"""

from __future__ import annotations

import argparse
import gc
import re
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from itertools import count, islice
from random import Random
from statistics import median
from typing import Final, NamedTuple

import raftkv.server.commands  # noqa: F401 -- declares some data commands
from benchmarks.complexity_rows import DATA_SETS, WORDS, Call, DataSet
from benchmarks.run import FULL, Run
from benchmarks.tools import BenchError
from raftkv.access.scripts import as_unrestricted
from raftkv.commands.registry import Argv, Command, lookup
from raftkv.config import Settings
from raftkv.errors import CommandError
from raftkv.machine.batch import PLAIN, Group, encode_group, header
from raftkv.machine.machine import StateMachine
from raftkv.machine.memory import ceiling_group
from raftkv.protocol.encoder import encode_commands
from raftkv.protocol.replies import Reply
from raftkv.server.memory import MemoryBudget
from raftkv.store.index_builds import finish_builds
from raftkv.versions import LATEST

SMALL: Final = 1000
LARGE: Final = 100_000
SLACK: Final = 4
"""The factor allowed for logarithms and CPU cache misses."""
LINEAR_SLACK: Final = 15
"""The same for each element of a linear row, whose small data set stays in the CPU's caches."""
CALLS_MAX: Final = 51
ROW_S: Final = 0.2
"""A row gets no further call once it has taken this long."""
_MAXMEMORY: Final = 1 << 40
_NOW_MS: Final = 1_000_000_000


class Row(NamedTuple):
    """A call to measure."""

    text: str
    is_linear: bool

    @property
    def command(self) -> Command:
        """The declaration of the measured command."""
        return lookup(self.text.partition("<-")[0].encode().split())


def rows_of(data: DataSet) -> list[Row]:
    """Return the rows of a data set, in the order in which they must run."""
    return rows_in(data.constant, is_linear=False) + rows_in(data.linear, is_linear=True)


def rows_in(texts: str, *, is_linear: bool) -> list[Row]:
    return [Row(text.strip(), is_linear) for text in re.split(r"[|\n]", texts) if text.strip()]


class Replica:
    """A state machine that holds one data set."""

    def __init__(self, data: DataSet, size: int, *, limited: bool) -> None:
        self._data, self._size = data, size
        self._machine, self._rng = StateMachine(), Random(1)  # noqa: S311 -- picks elements
        self._rising = count(10_000_000)
        self._reply: Reply = None
        settings = Settings(maxmemory=_MAXMEMORY if limited else 0)
        self._budget = MemoryBudget(settings, self._machine, dict, _MAXMEMORY, self._rng)
        if limited:
            self._apply(ceiling_group(0, _MAXMEMORY))
        self._fill()

    def _apply(self, group: Group) -> tuple[float, object]:
        """Apply an entry and count its memory, as a node does. Return the CPU seconds and the group's result."""
        entry = header(_NOW_MS, LATEST) + encode_group(group)
        began = time.thread_time()
        (result,) = self._machine.apply(self._machine.index + 1, entry)
        self._budget.refresh(_NOW_MS)
        return time.thread_time() - began, result

    def _run(self, commands: Sequence[Argv], *, may_fail: bool = False) -> float:
        replies: object
        if lookup(commands[0]).write:
            seconds, replies = self._apply(Group(PLAIN, 0, len(commands), encode_commands(commands)))
        else:
            began = time.thread_time()
            replies = self._machine.read(0, commands, _NOW_MS, self._rng)
            seconds = time.thread_time() - began
        for self._reply in replies if isinstance(replies, list) else ():
            if isinstance(self._reply, CommandError) and not may_fail:
                raise BenchError(f"{commands[0][0].decode()} failed: {self._reply.message}")
        return seconds

    def _fill(self) -> None:
        self._run([[b"FLUSHALL"]])
        calls = iter(self._data.fill(self._size))
        while batch := [argv_of(call) for call in islice(calls, 100)]:
            self._run(batch)
        finish_builds(self._machine.keyspace[0])
        while not self._budget.complete:
            self._budget.refresh(_NOW_MS)

    def _call(self, text: str) -> Argv:
        known = {**WORDS, "<reply>": self._reply, "<index>": self._machine.index}
        return as_unrestricted(argv_of(known.get(word, word) for word in text.split()))

    def microseconds(self, row: Row, calls: int = CALLS_MAX) -> float:
        """Return the median CPU time of a row. Raises BenchError if the measured command fails."""
        times: list[float] = []
        deadline = time.monotonic() + ROW_S
        for _ in range(calls):
            text = row.text.replace("#", str(self._rng.randrange(self._size))).replace("%", str(next(self._rising)))
            measured, _, before = text.partition("<-")
            for step in filter(None, map(str.strip, before.split(";"))):
                if step == "REFILL":
                    self._fill()
                else:  # the first call may find nothing to undo
                    self._run([self._call(step)], may_fail=True)
            times.append(self._run([self._call(measured)]))
            # The first call may build a cache, so a constant row needs more to have a median.
            if time.monotonic() > deadline and (row.is_linear or len(times) >= 3):
                break
        return 1e6 * median(times)


def argv_of(call: Call) -> Argv:
    return [word if isinstance(word, bytes) else str(word).encode() for word in call]


class Growth(NamedTuple):
    """The microseconds that a row takes at the two sizes."""

    row: Row
    limited: bool
    small: float
    large: float
    is_excessive: bool

    def __str__(self) -> str:
        name = self.row.text.partition(" <-")[0] + " (maxmemory)" * self.limited
        verdict = f"  GROWS, declared {self.row.command.complexity}" if self.is_excessive else ""
        return f"{name:<66}{self.small:10,.1f}{self.large:13,.1f}{verdict}"


def growths(large: int, words: Iterable[str] = ("",)) -> Iterator[Growth]:
    """Measure the rows that contain any of the words."""
    for data in DATA_SETS:
        rows = [row for row in rows_of(data) if any(word in row.text for word in words)]
        for limited in (False, True) if rows else ():
            gc.collect()
            gc.disable()  # a collection visits all data, whichever command it interrupts
            try:
                replicas = [Replica(data, size, limited=limited) for size in (SMALL, large)]
                for row in rows:
                    before, after = (replica.microseconds(row) for replica in replicas)
                    allowed = LINEAR_SLACK * large / SMALL if row.is_linear else SLACK
                    yield Growth(row, limited, before, after, after > allowed * before)
            finally:
                gc.enable()


def measure(run: Run) -> None:
    """Print all rows, and record the number that grow too fast."""

    def check() -> None:
        excessive = 0
        for growth in growths(LARGE * run.extent.memory_keys // FULL.memory_keys):
            run.console.print(f"  {growth}", markup=False)
            excessive += growth.is_excessive
        run.figures("complexity/rows that grow faster than declared", [excessive])

    run.attempt("complexity of commands", check)


def main() -> int:
    """Return 1 if any row grows too fast."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.complexity", description=__doc__)
    parser.add_argument("words", nargs="*", default=[""], metavar="WORD")
    parser.add_argument("--size", type=int, default=LARGE, help="the size of the large data sets")
    arguments = parser.parse_args()
    print(f"{'microseconds':<66}{SMALL:10,}{arguments.size:13,}")
    excessive = 0
    for growth in growths(arguments.size, arguments.words):
        print(growth, flush=True)
        excessive += growth.is_excessive
    return int(excessive > 0)


if __name__ == "__main__":
    sys.exit(main())

"""Runs loads in short alternating turns.

The speed of a shared machine varies by a fifth from one second to the next. Loads can be compared to within a few
percent only if they alternate faster than that.
"""

from __future__ import annotations

import re
import signal
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final, TypeVar

from benchmarks.processor import CpuMeter
from benchmarks.systems import READY_WITHIN_S, LoadedSystem, wait_until
from benchmarks.tools import BenchError, Sample
from raftkv.admin.connection import Connection, ReplyError
from raftkv.admin.topology import LOOPBACK

K = TypeVar("K")
T = TypeVar("T")

TURN_S: Final = 0.1
WARMUP_COMMANDS: Final = 20_000
"""The number of unmeasured warm-up commands, which include the handshakes."""


def alternate(turns: Mapping[K, Callable[[], T]], rounds: int) -> dict[K, list[T]]:
    """Call each function once per round and return its results. Every other round runs in reverse order."""
    results: dict[K, list[T]] = {name: [] for name in turns}
    for number in range(rounds):
        for name in reversed(results) if number % 2 else results:
            results[name].append(turns[name]())
    return results


def verified(system: LoadedSystem, sample: Sample) -> Sample:
    """Return the sample. Raises BenchError if any reply was an error or otherwise wrong."""
    if sample.errors or not sample.commands:
        raise BenchError(f"{system.name} gave {sample.errors} bad replies in {sample.commands}: {sample.error}")
    return sample


def send_command(port: int, *args: str | int) -> object:
    """Send a command and return its reply. An error reply raises BenchError."""
    with Connection(LOOPBACK, port, timeout_s=READY_WITHIN_S) as connection:
        try:
            return connection.request(*args)
        except ReplyError as error:
            raise BenchError(f"{' '.join(map(str, args[:2]))}: {error}") from None


def info_field(system: LoadedSystem, section: str, name: str) -> int:
    """Return a numeric field of the leader's INFO."""
    found = re.search(rf"{name}:(\d+)", repr(send_command(system.port, "INFO", section)))
    if found is None:
        raise BenchError(f"INFO {section} has no {name}")
    return int(found[1])


@dataclass(frozen=True, slots=True)
class Load:
    """A redis-benchmark process that is suspended between its turns and keeps its connections."""

    system: LoadedSystem
    generator: subprocess.Popen[str]

    def commands(self) -> int:
        """Return how many commands the system has run. Raises BenchError if the generator exited on an error reply."""
        if self.generator.poll() is not None:
            raise BenchError(f"redis-benchmark has ended: {self.generator.communicate()[1].strip()}")
        return info_field(self.system, "stats", "total_commands_processed")

    def take_turn(self) -> None:
        self.generator.send_signal(signal.SIGCONT)
        time.sleep(TURN_S)
        self.generator.send_signal(signal.SIGSTOP)


@contextmanager
def start_load(system: LoadedSystem, args: Sequence[str]) -> Iterator[Load]:
    """Start and warm up a load, ready for its first turn. ``args`` are passed to redis-benchmark."""
    command = ["redis-benchmark", "-p", str(system.port), "-n", str(10**9), "--csv", *args]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) as generator:
        try:
            load = Load(system, generator)
            warm = load.commands() + WARMUP_COMMANDS
            wait_until(lambda: load.commands() >= warm, "the load has begun")
            generator.send_signal(signal.SIGSTOP)
            yield load
        finally:
            generator.kill()


def run_alternating(loads: Sequence[Load], seconds: float) -> list[dict[str, float]]:
    """Run each load for ``seconds`` in total. Return the CPU microseconds per command, summed over each role.

    This includes work that a system defers until the other loads' turns.
    """
    roles = [load.system.roles() for load in loads]
    before = [load.commands() for load in loads]
    meters = [CpuMeter(role) for role in roles]
    for _ in range(round(seconds / TURN_S)):
        for load in loads:
            load.take_turn()
    costs = [meter.cost(load.commands() - was) for load, meter, was in zip(loads, meters, before, strict=True)]
    if roles != [load.system.roles() for load in loads]:
        raise BenchError("the leader changed, so the measurement is invalid")
    return [
        {role: sum(cost[role]) * len(pids) for role, pids in item.items()}
        for item, cost in zip(roles, costs, strict=True)
    ]

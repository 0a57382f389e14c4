"""The state of one comparison run: its size and its results so far."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from rich.console import Console

from benchmarks.goals import FAR_MS, NEAR_MS
from benchmarks.ratios import Ratio
from benchmarks.report import Results
from benchmarks.tools import BenchError, Sample
from raftkv.errors import RaftKVError

MEMORY_KEYS: Final = 1_000_000


@dataclass(frozen=True, slots=True)
class Extent:
    """How long a run measures."""

    rounds: int
    seconds: float
    """The duration of each case."""
    share: float
    """The fraction of each default test's requests to send."""
    memory_keys: int
    kills: int
    turns: int
    """The number of rounds in the parts whose systems alternate in short turns."""
    turn_s: float
    key_counts: tuple[int, ...]
    """The database sizes at which the cost of a write is compared."""
    cycle_s: float
    """How long to load a database at most while waiting for its next snapshot."""
    tier_keys: int
    """The number of 4 KB values in the part ``tiering``."""
    vectors: int
    """The size of the set in the part ``vectors``."""
    round_trips_ms: tuple[int, ...]
    """The delays between the members in the part ``latency``."""
    arrivals_s: float
    """The duration of each turn in that part."""
    rate: int | None = None
    """The operations per second in that part, if they should not depend on the delay."""
    words: tuple[str, ...] = ("",)
    """The parts that have named workloads run only those with one of these in their name."""

    def includes(self, workload: str) -> bool:
        return any(word.lower() in workload.lower() for word in self.words)


FULL: Final = Extent(
    rounds=3,
    seconds=2.5,
    share=1.0,
    memory_keys=MEMORY_KEYS,
    kills=10,
    turns=7,
    turn_s=0.5,
    key_counts=(10_000, 1_000_000, 5_000_000),
    cycle_s=150.0,
    tier_keys=500_000,
    vectors=100_000,
    round_trips_ms=(NEAR_MS, FAR_MS),
    arrivals_s=0.8,
)
QUICK: Final = Extent(
    rounds=1,
    seconds=0.5,
    share=0.1,
    memory_keys=100_000,
    kills=2,
    turns=1,
    turn_s=0.3,
    key_counts=(10_000, 100_000),
    cycle_s=1.0,
    tier_keys=50_000,
    vectors=12_000,
    round_trips_ms=(NEAR_MS, FAR_MS),
    arrivals_s=0.3,
)


class Run:
    """Runs measurements, and stores and prints their results. A failure is reported without stopping the run."""

    def __init__(self, extent: Extent, directory: Path, console: Console) -> None:
        self.extent = extent
        self.directory = directory
        """Where all systems keep their data."""
        self.console = console
        self.results = Results()

    def attempt(self, what: str, part: Callable[[], None]) -> None:
        """Run ``part``, recording a failure instead of raising it."""
        try:
            part()
        except (BenchError, RaftKVError, OSError, AssertionError) as error:  # Cluster reports a timeout as the last
            self.results.problems.append(f"{what}: {error}")
            self.console.print(f"  {what}: {error}", markup=False, style="red")

    def sample(self, system: str, case: str, measure: Callable[[], Sample]) -> None:
        """Take, store and print one sample of a case."""

        def once() -> None:
            found = measure()
            self.results.add(system, case, found)
            errors = f"  {found.errors} ERRORS: {found.error}" if found.errors else ""
            self.console.print(
                f"  {case:<28}{found.per_second:>12,.0f}/s  p50 {found.p50_ms:.2f} ms  p99 {found.p99_ms:.2f} ms{errors}",
                markup=False,
            )

        self.attempt(f"{system}, {case}", once)

    def ratio(self, ratio: Ratio) -> None:
        """Store and print a row of the main table."""
        self.results.ratios.append(ratio)
        self.console.print(f"  {ratio.title}: {ratio.summary()}", markup=False)

    def figures(self, name: str, values: list[float]) -> None:
        """Store and print the values of a figure named ``system/what unit``."""
        self.results.figures[name] = values
        self.console.print(f"  {name}: {', '.join(f'{value:,.2f}' for value in values)}", markup=False)

    def figures_of_keys(self, name: str, values: list[float]) -> None:
        """Store a figure that depends on the key count. A shorter run gets a different name, so that no goal
        applies.
        """
        keys = self.extent.memory_keys
        self.figures(name if keys == MEMORY_KEYS else f"{name}, {keys} keys", values)

"""Formats the output of a simulator search over many seeds: a row per profile (workload and fault mix), the totals, and
each violation with its replay command.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from chaos.sim.explore.coverage import Cell
from chaos.sim.explore.plan import Plan
from chaos.sim.explore.shrink import Shrinker, Size, size
from chaos.sim.simulation import Result

PlanResult = tuple[Plan, Result]

NUMBERS: Final = ("virtual_s", "steps", "elections", "snapshots", "installed", "acknowledged", "unknown", "reads")
"""The fields of a result that are summed."""
HEADINGS: Final = (
    *("runs", "virt_s", "virt/s", "steps", "elected", "snapshot", "installed", "acked", "unknown", "reads"),
    *("faults", "violated"),
)
TAIL_LINES: Final = 40
"""The number of trace lines printed after the event summary of a violation."""


@dataclass(slots=True)
class Totals:
    """Statistics summed over several runs."""

    runs: int = 0
    seconds: float = 0.0
    """The elapsed real time."""
    violated: int = 0
    numbers: Counter[str] = field(default_factory=Counter)
    faults: Counter[str] = field(default_factory=Counter)
    guards: Counter[str] = field(default_factory=Counter)
    coverage: Counter[Cell] = field(default_factory=Counter)

    def add(self, result: Result) -> None:
        """Add one run."""
        self.runs += 1
        self.violated += bool(result.violation)
        self.numbers.update({name: getattr(result, name) for name in NUMBERS})
        self.faults.update(result.faults)
        self.guards.update(result.guards)
        self.coverage.update(result.coverage)


def heading() -> str:
    """Return the table's header row."""
    return f"{'profile':<16}" + "".join(f"{heading:>10}" for heading in HEADINGS) + "  faults by kind"


def row(name: str, totals: Totals) -> str:
    """Format the statistics of several simulation runs as one table row, labelled ``name``."""
    virtual = totals.numbers["virtual_s"]
    cells = (
        totals.runs,
        round(virtual),
        round(virtual / max(totals.seconds, 1e-9)),
        *(totals.numbers[number] for number in NUMBERS[1:]),
        totals.faults.total(),
        totals.violated,
    )
    return f"{name:<16}" + "".join(f"{cell:>10}" for cell in cells) + f"  {counts(totals.faults)}"


def counts(counter: Counter[str]) -> str:
    """Format a counter as ``kind:count`` pairs, sorted by kind."""
    return " ".join(f"{kind}:{count}" for kind, count in sorted(counter.items()))


def violation_table(found: Sequence[PlanResult], profiles: Sequence[str]) -> str:
    """Format a table that counts the failed simulation runs, with a row per profile (workload and fault mix) and a
    column per kind of violation. Each run counts once, because it stops at its first violation.
    """
    seen = Counter((plan.profile, result.kind) for plan, result in found)
    kinds = sorted({kind for _, kind in seen})
    widths = [max(len(kind), 4) + 2 for kind in kinds]
    lines = [
        "",
        f"{'broken first':<16}" + "".join(f"{kind:>{width}}" for kind, width in zip(kinds, widths, strict=True)),
    ]
    for profile in [profile for profile in profiles if any(seen[profile, kind] for kind in kinds)]:
        cells = (f"{seen[profile, kind] or '':>{width}}" for kind, width in zip(kinds, widths, strict=True))
        lines.append(f"{profile:<16}" + "".join(cells))
    return "\n".join(lines)


def violations(found: Sequence[PlanResult]) -> str:
    """Format the violations that the simulations found, grouped by profile (workload and fault mix) and kind of
    violation.

    Each group lists the seeds that failed, and the command that replays the first of them.
    """
    groups: dict[tuple[str, str], list[PlanResult]] = {}
    for plan, result in found:
        groups.setdefault((plan.profile, result.kind), []).append((plan, result))
    lines = []
    for (profile, _), group in groups.items():
        plan, result = group[0]
        lines += ["", f"VIOLATION {profile} seed {result.seed}: {result.violation}"]
        if len(group) > 1:
            lines.append(f"  also seeds {', '.join(str(result.seed) for _, result in group[1:])}")
        lines.append(f"  {plan.command()} --trace")
    return "\n".join(lines)


def format_events(result: Result, lines: int = TAIL_LINES) -> str:
    """Format the trace of a run: first every event except message deliveries, then the last ``lines`` lines of the full
    trace.
    """
    return "\n".join([*result.notes, "the end of the trace, with messages:", *result.tail[-lines:]])


def format_shrunk(was: Size, shrinker: Shrinker) -> str:
    """Format the smallest failing simulation that the shrinker found: the size before and after shrinking, the trace,
    the violation and the replay command.
    """
    plan, result = shrinker.plan, shrinker.result
    return "\n".join(
        (
            "",
            f"shrunk in {shrinker.runs} runs: {was}",
            f"{'to':>29}: {size(plan, result)}",
            format_events(result),
            f"VIOLATION {result.profile} seed {result.seed}: {result.violation}",
            f"  {plan.command()} --trace",
        )
    )

"""Runs the crash matrix and formats it as a table, with a row per failpoint and a column per kind of fault."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, field
from multiprocessing import get_context
from typing import Final

from chaos.matrix.cells import Cell, cells, find_failpoints, run_cell
from chaos.matrix.faults import COLUMNS, FAULTS
from chaos.matrix.scenarios import SCENARIOS

LABELS: Final = {"survived": "ok", "refused": "refused", "LOST": "LOST"}
NOT_APPLICABLE: Final = "-"
LOSSES_SHOWN: Final = 20


@dataclass(slots=True)
class Matrix:
    """The results of a crash matrix run: the outcome of each combination of failpoint and fault, and the file
    operations in the source code that the run reached.
    """

    results: list[Cell] = field(default_factory=list)
    call_sites: set[tuple[str, int, str]] = field(default_factory=set)
    """The (file, line, operation) of every call in the fault-free runs."""

    @property
    def lost(self) -> list[Cell]:
        """The combinations of failpoint and fault that lost data."""
        return [cell for cell in self.results if cell.outcome == "LOST"]

    @property
    def recoveries(self) -> int:
        """The number of recoveries that were verified."""
        return sum(cell.recoveries for cell in self.results)

    def rows(self) -> list[tuple[str, str, dict[str, str]]]:
        """Return (scenario, failpoint, result per column) rows in execution order."""
        outcomes: dict[tuple[str, str], dict[str, Counter[str]]] = {}
        for cell in self.results:
            row = outcomes.setdefault((cell.scenario, cell.point.name), {})
            row.setdefault(cell.fault.column, Counter())[cell.outcome] += 1
        return [
            (*key, {column: _label(row.get(column, Counter())) for column in COLUMNS}) for key, row in outcomes.items()
        ]


def _label(outcomes: Counter[str]) -> str:
    worst = next((item for item in ("LOST", "refused", "survived") if outcomes[item]), None)
    return LABELS[worst] if worst else NOT_APPLICABLE


def run(names: Sequence[str], *, full: bool, jobs: int = 1, call: int | None = None) -> Matrix:
    """Run the crash matrix: inject each kind of fault at each failpoint of the scenarios in ``names``.

    If ``call`` is given, use only the failpoint with that number. ``jobs`` is the number of worker processes, and does
    not affect the result.
    """
    matrix = Matrix()
    work: list[tuple[Cell, bool]] = []
    for name in names:
        points = find_failpoints(name, SCENARIOS[name])
        matrix.call_sites |= {failpoint.site for failpoint in points}
        chosen = [failpoint for failpoint in points if call in (None, failpoint.number)]
        work += [(cell, full) for cell in cells(name, chosen, FAULTS, full=full)]
    if jobs == 1:
        matrix.results = [run_one(item) for item in work]
    else:
        with ProcessPoolExecutor(jobs, get_context("fork")) as pool:
            matrix.results = list(pool.map(run_one, work, chunksize=16))
    return matrix


def run_one(work: tuple[Cell, bool]) -> Cell:
    """Run one combination of failpoint and fault, and return it with its outcome. This is the entry point for pool
    workers.
    """
    cell, full = work
    return run_cell(cell, SCENARIOS[cell.scenario], full=full)


def table(matrix: Matrix) -> str:
    """Format the results as a Markdown table."""
    lines = [f"| scenario | failpoint | {' | '.join(COLUMNS)} |", "|---|---|" + "---|" * len(COLUMNS)]
    before = ""
    for scenario, point, labels in matrix.rows():
        shown = "" if scenario == before else scenario
        before = scenario
        lines.append(f"| {shown} | {point} | {' | '.join(labels.values())} |")
    return "\n".join(lines)


def summary(matrix: Matrix) -> str:
    """Format a one-line summary, followed by any cells that lost data."""
    outcomes = Counter(cell.outcome for cell in matrix.results)
    points = {(cell.scenario, cell.point.number) for cell in matrix.results}
    text = (
        f"{len(points)} file operations with {len(matrix.rows())} names, {len(matrix.results)} cells, {matrix.recoveries} recoveries "
        f"verified: {outcomes['survived']} survived, {outcomes['refused']} refused, {outcomes['LOST']} lost"
    )
    return "\n".join([text, *losses(matrix.lost)])


def losses(lost: Iterable[Cell]) -> list[str]:
    """Describe the combinations of failpoint and fault that lost data, each with the command that reproduces it. At
    most LOSSES_SHOWN are listed.
    """
    shown = [
        f"LOST {cell}: {cell.reason}\n  raftkv matrix --scenario {cell.scenario} --call {cell.point.number}"
        for cell in lost
    ]
    return shown[:LOSSES_SHOWN] + [f"... and {len(shown) - LOSSES_SHOWN} more"] * (len(shown) > LOSSES_SHOWN)

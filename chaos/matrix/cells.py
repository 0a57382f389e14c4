"""Runs one cell of the crash matrix: run a scenario to a failpoint, inject the fault, recover and verify."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final, Literal, Protocol

from chaos.disk import Call, PowerCut, ProcessEnd
from chaos.matrix.faults import AGAIN_MAX, SEEDS, CellDisk, Fault
from chaos.matrix.sites import called_from, name_of
from chaos.sim.checks import Violation
from chaos.sim.verbs import ScriptError
from persistence.errors import PersistenceError
from raftkv.errors import RaftKVError

Outcome = Literal["survived", "refused", "LOST"]
Judgement = Literal["survived", "refused"]
SAMPLE_AGAIN: Final = 2
"""The number of recovery calls that get a second fault in a sampled run."""


class LostError(Exception):
    """Acknowledged data is missing, or data appeared that was never written."""


class Scenario(Protocol):
    """A workload with its checker. An instance is used for one run and records which writes were acknowledged."""

    def prepare(self, disk: CellDisk) -> None:
        """Create the initial files. No faults are injected here."""
        ...

    def live(self, disk: CellDisk) -> None:
        """Run the workload. Any disk call may abort it with ProcessCrash, OSError, PersistenceError or RaftKVError."""
        ...

    def open(self, disk: CellDisk) -> None:
        """Run recovery on the remaining files. A second fault may interrupt this."""
        ...

    def judge(self, disk: CellDisk, *, damaged: bool) -> Judgement:
        """Recover, check the data, and check that new writes work. Raises DataLossError.

        ``damaged`` means that a bit was flipped. The code may then refuse to start, or lose its last sync round if the
        log was not closed.
        """
        ...


@dataclass(frozen=True, slots=True)
class Point:
    """The ``number``-th mutating call of a scenario."""

    number: int
    name: str
    call: Call
    site: tuple[str, int, str]
    """File, line, operation."""


@dataclass(slots=True)
class Cell:
    """One combination of failpoint and fault, with its outcome."""

    scenario: str
    point: Point
    fault: Fault
    seed: int = 0
    outcome: Outcome = "survived"
    reason: str = ""
    """The reason for a refusal or data loss."""
    lives: int = 0
    """The number of recoveries that were verified."""

    def __str__(self) -> str:
        return f"{self.scenario}, call {self.point.number} ({self.point.name}), {self.fault.name}, seed {self.seed}"


def rehearse(name: str, make: Callable[[], Scenario]) -> list[Point]:
    """Run and verify a scenario without faults, and return its failpoints in order. Raises DataLossError."""
    disk, scenario = CellDisk(name), make()
    points: list[Point] = []
    scenario.prepare(disk)
    disk.arm(0)

    def note(call: Call) -> None:
        place = called_from()
        points.append(Point(len(points) + 1, name_of(place, call), call, (place.path, place.line, call.operation)))

    disk.on_call = note
    scenario.live(disk)
    disk.on_call = None
    disk.kill()
    scenario.judge(disk, damaged=False)
    return points


def cells(name: str, points: Sequence[Point], faults: Sequence[Fault], *, full: bool) -> Iterator[Cell]:
    """Yield the cells to run: every call with ``full``, otherwise a sample of calls and faults."""
    for point in points if full else _some(points):
        for fault in faults:
            if fault.applies(point.call.operation) and (full or fault.sampled):
                for seed in range(SEEDS if full and fault.raises is not None else 1):
                    yield Cell(name, point, fault, seed)


def _some(points: Sequence[Point]) -> list[Point]:
    """Return the middle call of each failpoint name."""
    by_name: dict[str, list[Point]] = {}
    for point in points:
        by_name.setdefault(point.name, []).append(point)
    return sorted((same[len(same) // 2] for same in by_name.values()), key=lambda one: one.number)


def play(cell: Cell, make: Callable[[], Scenario], *, full: bool) -> Cell:
    """Run a cell, and return it with its outcome filled in."""
    try:
        if cell.fault.again:
            _play_again(cell, make, full=full)
        else:
            disk, scenario = _life(cell, make)
            _judge(cell, disk, scenario)
    except LostError as lost:
        cell.outcome, cell.reason = "LOST", str(lost)
    except (Violation, ScriptError, PersistenceError, RaftKVError, OSError, AssertionError) as error:
        cell.outcome, cell.reason = "LOST", f"{type(error).__name__}: {error}"
    return cell


def _life(cell: Cell, make: Callable[[], Scenario]) -> tuple[CellDisk, Scenario]:
    disk, scenario = CellDisk(f"{cell.scenario}/{cell.seed}"), make()
    scenario.prepare(disk)
    cell.fault.arm(disk, cell.point.number)
    struck = ""
    try:
        scenario.live(disk)
    except (ProcessEnd, OSError, PersistenceError, RaftKVError) as error:
        struck = repr(error)
    met = disk.journal[cell.point.number - 1] if len(disk.journal) >= cell.point.number else None
    if met != cell.point.call:
        raise LostError(f"the run diverged from the fault-free run: {met}, not {cell.point.call} ({struck})")
    cell.fault.end(disk)
    return disk, scenario


def _judge(cell: Cell, disk: CellDisk, scenario: Scenario) -> None:
    cell.lives += 1
    outcome = scenario.judge(disk, damaged=bool(disk.flipped))
    if outcome == "refused" and not disk.flipped:
        raise LostError("it refuses to serve, though nothing is damaged")
    if outcome == "refused":
        cell.outcome, cell.reason = "refused", disk.flipped


def _play_again(cell: Cell, make: Callable[[], Scenario], *, full: bool) -> None:
    """Cut the power at each call of the recovery in turn, one per run, until a recovery finishes first."""
    number = 0
    while number < (AGAIN_MAX if full else SAMPLE_AGAIN):
        number += 1
        disk, scenario = _life(cell, make)
        disk.arm(number, PowerCut)
        try:
            scenario.open(disk)
        except PowerCut:
            disk.power_cut()
        if disk.armed:
            disk.kill()
            _judge(cell, disk, scenario)
            return
        _judge(cell, disk, scenario)

"""Runs one cell of the crash matrix, which is one fault at one file operation: runs a scenario up to that operation,
injects the fault, recovers and verifies the data.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final, Literal, Protocol

from chaos.disk import Call, PowerCut, ProcessCrash
from chaos.matrix.faults import RECOVERY_FAULTS_MAX, SEEDS, CellDisk, Fault
from chaos.matrix.sites import called_from, name_of
from chaos.sim.checkers.invariants import Violation
from chaos.sim.scripted.verbs import ScriptError
from persistence.errors import PersistenceError
from raftkv.errors import RaftKVError

Outcome = Literal["survived", "refused", "LOST"]
Verdict = Literal["survived", "refused"]
SAMPLED_RECOVERY_FAULTS: Final = 2
"""The number of recovery calls that get a second fault in a sampled run."""


class DataLossError(Exception):
    """Acknowledged data is missing, or data appeared that was never written."""


class Scenario(Protocol):
    """A workload with its checker. An instance is used for one run and records which writes were acknowledged."""

    def prepare(self, disk: CellDisk) -> None:
        """Create the initial files. No faults are injected here."""
        ...

    def run(self, disk: CellDisk) -> None:
        """Run the workload. Any disk call may abort it with ProcessCrash, OSError, PersistenceError or RaftKVError."""
        ...

    def open(self, disk: CellDisk) -> None:
        """Run recovery on the remaining files. A second fault may interrupt this."""
        ...

    def verify(self, disk: CellDisk, *, damaged: bool) -> Verdict:
        """Recover, check the data, and check that new writes work. Raises DataLossError.

        ``damaged`` means that a bit was flipped on disk. The node may then refuse to start or, if the log was not
        closed cleanly, lose the records of its last group commit.
        """
        ...


@dataclass(frozen=True, slots=True)
class Failpoint:
    """A point at which a fault can be injected: the ``number``-th call in a test scenario that modifies the disk."""

    number: int
    name: str
    call: Call
    site: tuple[str, int, str]
    """File, line, operation."""


@dataclass(slots=True)
class Cell:
    """One test of the crash matrix: one fault injected at one disk call of a scenario, and the outcome."""

    scenario: str
    point: Failpoint
    fault: Fault
    seed: int = 0
    outcome: Outcome = "survived"
    reason: str = ""
    """The reason for a refusal or data loss."""
    recoveries: int = 0
    """The number of recoveries that were verified."""

    def __str__(self) -> str:
        return f"{self.scenario}, call {self.point.number} ({self.point.name}), {self.fault.name}, seed {self.seed}"


def find_failpoints(name: str, make: Callable[[], Scenario]) -> list[Failpoint]:
    """Run and verify a scenario without faults, and return its failpoints in order. Raises DataLossError."""
    disk, scenario = CellDisk(name), make()
    points: list[Failpoint] = []
    scenario.prepare(disk)
    disk.arm(0)

    def note(call: Call) -> None:
        location = called_from()
        points.append(
            Failpoint(len(points) + 1, name_of(location, call), call, (location.path, location.line, call.operation))
        )

    disk.on_call = note
    scenario.run(disk)
    disk.on_call = None
    disk.kill()
    scenario.verify(disk, damaged=False)
    return points


def cells(name: str, points: Sequence[Failpoint], faults: Sequence[Fault], *, full: bool) -> Iterator[Cell]:
    """Yield the combinations of failpoint and fault to run for the scenario ``name``: all that apply if ``full``,
    otherwise a sample.
    """
    for point in points if full else _sample(points):
        for fault in faults:
            if fault.applies(point.call.operation) and (full or fault.sampled):
                for seed in range(SEEDS if full and fault.raises is not None else 1):
                    yield Cell(name, point, fault, seed)


def _sample(points: Sequence[Failpoint]) -> list[Failpoint]:
    """Return one failpoint for each distinct failpoint name: the middle one of the disk calls that share the name."""
    by_name: dict[str, list[Failpoint]] = {}
    for point in points:
        by_name.setdefault(point.name, []).append(point)
    return sorted((same[len(same) // 2] for same in by_name.values()), key=lambda failpoint: failpoint.number)


def run_cell(cell: Cell, make: Callable[[], Scenario], *, full: bool) -> Cell:
    """Run one test of the crash matrix: inject the fault, recover, and verify the data. Return ``cell`` with its
    outcome filled in.
    """
    try:
        if cell.fault.during_recovery:
            _run_with_recovery_faults(cell, make, full=full)
        else:
            disk, scenario = _run_until_fault(cell, make)
            _verify(cell, disk, scenario)
    except DataLossError as lost:
        cell.outcome, cell.reason = "LOST", str(lost)
    except (Violation, ScriptError, PersistenceError, RaftKVError, OSError, AssertionError) as error:
        cell.outcome, cell.reason = "LOST", f"{type(error).__name__}: {error}"
    return cell


def _run_until_fault(cell: Cell, make: Callable[[], Scenario]) -> tuple[CellDisk, Scenario]:
    disk, scenario = CellDisk(f"{cell.scenario}/{cell.seed}"), make()
    scenario.prepare(disk)
    cell.fault.arm(disk, cell.point.number)
    failure = ""
    try:
        scenario.run(disk)
    except (ProcessCrash, OSError, PersistenceError, RaftKVError) as error:
        failure = repr(error)
    actual = disk.journal[cell.point.number - 1] if len(disk.journal) >= cell.point.number else None
    if actual != cell.point.call:
        raise DataLossError(f"the run diverged from the fault-free run: {actual}, not {cell.point.call} ({failure})")
    cell.fault.end(disk)
    return disk, scenario


def _verify(cell: Cell, disk: CellDisk, scenario: Scenario) -> None:
    cell.recoveries += 1
    outcome = scenario.verify(disk, damaged=bool(disk.flipped))
    if outcome == "refused" and not disk.flipped:
        raise DataLossError("it refuses to serve, though nothing is damaged")
    if outcome == "refused":
        cell.outcome, cell.reason = "refused", disk.flipped


def _run_with_recovery_faults(cell: Cell, make: Callable[[], Scenario], *, full: bool) -> None:
    """Test a crash during recovery: inject the fault of ``cell``, then cut the power while the code is recovering.

    The test is repeated with the cut at the first disk call of the recovery, then at the second, and so on. It stops
    when a recovery finishes before the cut, or at a limit on the number of repeats.
    """
    number = 0
    while number < (RECOVERY_FAULTS_MAX if full else SAMPLED_RECOVERY_FAULTS):
        number += 1
        disk, scenario = _run_until_fault(cell, make)
        disk.arm(number, PowerCut)
        try:
            scenario.open(disk)
        except PowerCut:
            disk.power_cut()
        if disk.armed:
            disk.kill()
            _verify(cell, disk, scenario)
            return
        _verify(cell, disk, scenario)

"""The schema of ``results.json``, as the report reads it. Unknown fields are ignored."""

from __future__ import annotations

import json
from collections import Counter
from pathlib import Path
from typing import Any, Final

import msgspec

from chaos.checkers.models import Validity
from chaos.report.anomalies import rank

FORMAT: Final = 1


class OperationRecord(msgspec.Struct, frozen=True):
    """An operation that is shown with a violation. The fields are those of ``chaos.history.Operation``."""

    process: int | str
    action: str
    key: str = ""
    model: str = ""
    argument: Any = None
    outcome: str = "info"
    result: Any = None
    invoked: float = 0.0
    completed: float | None = None
    """The completion time, or None if the outcome is indeterminate."""


class Dependency(msgspec.Struct, frozen=True):
    """An edge of a cycle: the reason why one transaction must precede the next. The fields are those of
    ``chaos.checkers.linearizability.Dependency``.
    """

    kind: str
    key: str = ""
    explanation: str = ""
    earlier: Any = None
    later: Any = None


class Violation(msgspec.Struct, frozen=True):
    """An anomaly that a checker found, with the operations that show it."""

    reason: str
    check: str = ""
    key: str = ""
    witnesses: tuple[OperationRecord, ...] = ()
    context: tuple[OperationRecord, ...] = ()
    """Other operations on the key that are close to the witnesses in time."""
    anomaly: str = ""
    """The anomaly's usual name, such as G-single, if it has one."""
    cycle: tuple[Dependency, ...] = ()
    """The dependency that leads from each witness to the next, and from the last to the first."""
    elements: tuple[tuple[Any, Any], ...] = ()
    """The key and value of each list element that the reason is about."""

    def __post_init__(self) -> None:
        if self.cycle and len(self.cycle) != len(self.witnesses):
            raise ValueError("a cycle needs one dependency for each witness")

    @property
    def of_transactions(self) -> bool:
        """Whether the witnesses consist of micro-operations."""
        return self.check == "txn"


class Check(msgspec.Struct, frozen=True):
    """The verdict of one checker on one workload."""

    name: str
    verdict: Validity
    about: str = ""
    workload: str = ""
    judged: int | None = None
    note: str = ""
    seconds: float | None = None
    violations: int = 0
    """The number of violations that were found, of which only some are saved."""
    anomalies: dict[str, int] = {}
    """The number of violations for each named anomaly."""


class Fault(msgspec.Struct, frozen=True):
    """A fault that was injected into the cluster."""

    name: str
    begin: float
    end: float | None = None
    """The end of the recovery, or None if the fault was never healed."""
    what: str = ""
    undone: float | None = None
    """The time at which the nemesis healed the fault. Recovery lasted from then until ``end``."""
    recovered: bool | None = True
    """Whether the cluster recovered. False if the runner gave up at ``end``, and None if the run was interrupted."""


class Move(msgspec.Struct, frozen=True):
    """Adjacent slots that moved to another shard at some time between ``begin`` and ``end``."""

    begin: float
    end: float
    first: int
    last: int
    source: int
    target: int
    plan: str = ""
    keys: tuple[str, ...] = ()
    """The keys in these slots that clients wrote before the move and used after it."""


class Availability(msgspec.Struct, frozen=True):
    """The downtime caused by one kind of fault."""

    name: str
    times: int | None = None
    longest_s: float | None = None
    median_s: float | None = None
    after_heal_s: float | None = None


class Cluster(msgspec.Struct, frozen=True):
    """The cluster under test."""

    kind: str = ""
    server: str = ""
    """The product and its version, unless it is raftkv."""
    nodes: tuple[str, ...] = ()
    settings: dict[str, Any] = {}


class Results(msgspec.Struct, frozen=True):
    """The contents of ``results.json``."""

    verdict: Validity
    format: int = FORMAT
    id: str = ""
    started: str = ""
    seed: int | str | None = None
    command: str = ""
    versions: dict[str, Any] = {}
    cluster: Cluster = Cluster()
    clients: int | None = None
    workloads: tuple[str, ...] = ()
    nemeses: tuple[str, ...] = ()
    load: tuple[float, float] | None = None
    """The start and end time of the client load."""
    healed: float | None = None
    checks: tuple[Check, ...] = ()
    violations: tuple[Violation, ...] = ()
    faults: tuple[Fault, ...] = ()
    moves: tuple[Move, ...] = ()
    tier: dict[str, int] = {}
    """In a run with tiering, how many values were spilled and loaded."""
    availability: tuple[Availability, ...] = ()
    longest_gap_s: float | None = None
    roles: dict[str, tuple[tuple[float, str, int | None], ...]] = {}
    """The role changes of each node, as (time, role, term)."""
    logs: dict[str, str] = {}
    findings: tuple[str, ...] = ()
    """Errors that no client should ever see."""

    @property
    def violations_found(self) -> int:
        """The number of violations, including those that were not saved."""
        return max(sum(check.violations for check in self.checks), len(self.violations))

    @property
    def anomalies(self) -> dict[str, int]:
        """The number of violations for each named anomaly, in the order of the report."""
        counts = sum((Counter(check.anomalies) for check in self.checks), Counter[str]())
        counts |= Counter(violation.anomaly for violation in self.violations if violation.anomaly)
        return {name: counts[name] for name in sorted(counts, key=rank)}


def read(path: Path) -> Results:
    """Load the results of a run. Raise ValueError, naming the file and the field, if they are malformed."""
    try:
        found = msgspec.convert(json.loads(path.read_text(encoding="utf-8")), Results)
    except (ValueError, msgspec.ValidationError) as error:
        raise ValueError(f"{path} does not hold the results of a chaos run: {error}") from error
    if found.format > FORMAT:
        raise ValueError(f"{path} has format {found.format}, this version reads up to {FORMAT}: use a newer raftkv")
    return found

"""Builds the contents of ``results.json``, the machine-readable result of a run, which :mod:`chaos.report`
also reads.
"""

from __future__ import annotations

import itertools
import platform
import statistics
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Sequence
from importlib.metadata import version
from typing import Any, Final, NamedTuple

from chaos.checkers.availability import acknowledgements, longest_gap_between
from chaos.checkers.linearizability import Violation
from chaos.checkers.models import CheckResult
from chaos.history import NEVER, Operation
from chaos.report.anomalies import rank
from chaos.workloads import FINAL_READS
from raftkv import __version__
from raftkv.revision import COMMIT

FORMAT: Final = 1
CONTEXT_MAX: Final = 40
"""The maximum number of operations that are saved as the context of a violation."""
VIOLATIONS_MAX: Final = 20
"""The maximum number of violations that are saved for a model. It exceeds the number of any model's anomalies."""


class Fault(NamedTuple):
    """A fault that was injected into the cluster."""

    name: str
    what: str
    begin: float
    end: float
    """The time at which every member had caught up again, or the runner stopped waiting."""
    undone: float | None = None
    """The time at which the nemesis healed the fault. Recovery lasts from then until ``end``."""
    recovered: bool | None = True
    """Whether the cluster recovered in time, or None if the run was interrupted first."""


def checks_of(check_results: Iterable[CheckResult]) -> list[dict[str, Any]]:
    """Return the ``checks`` list of ``results.json``: the checker's verdict for each model, such as register
    or queue.
    """
    return [
        {
            "name": result.model,
            "about": result.promise,
            "verdict": result.answer,
            "judged": result.judged,
            "seconds": round(result.seconds, 2),
            "note": result.note,
            "violations": len(result.violations),
            "anomalies": Counter(sorted((one.anomaly for one in result.violations if one.anomaly), key=rank)),
        }
        for result in check_results
    ]


def violations_of(check_results: Iterable[CheckResult], operations: Sequence[Operation]) -> list[dict[str, Any]]:
    """Return the ``violations`` list of ``results.json``: examples of what each checker found, with the operations
    around each violation.
    """
    return [
        {
            "check": result.model,
            "key": violation.key,
            "reason": violation.reason,
            "anomaly": violation.anomaly,
            "cycle": [dependency._asdict() for dependency in violation.cycle],
            "elements": violation.elements,
            "witnesses": [_to_json(other) for other in violation.operations],
            "context": [_to_json(other) for other in context_of(violation, operations)],
        }
        for result in check_results
        for violation in examples_of(result.violations)[:VIOLATIONS_MAX]
    ]


def examples_of(violations: Iterable[Violation]) -> list[Violation]:
    """Sort violations so that the first of every anomaly precedes the second of any. Lost appends lead, and so do
    short cycles.
    """
    by_anomaly: dict[str, list[Violation]] = {}
    for violation in sorted(violations, key=lambda one: (rank(one.anomaly), len(one.cycle))):
        by_anomaly.setdefault(violation.anomaly, []).append(violation)
    return [one for some in itertools.zip_longest(*by_anomaly.values()) for one in some if one is not None]


def context_of(violation: Violation, operations: Sequence[Operation]) -> list[Operation]:
    """Return the operations that demonstrate a violation, and the operations on the same key that overlap
    them in time. Transactions need no context: their checker names all that take part.
    """
    if any(operation.model == "txn" for operation in violation.operations):
        return []
    same = [operation for operation in operations if operation.key == violation.key]
    if not violation.operations:
        return same[:CONTEXT_MAX]
    begin = min(operation.invoked for operation in violation.operations)
    end = max(
        operation.invoked if operation.completed == NEVER else operation.completed for operation in violation.operations
    )
    near = [operation for operation in same if operation.invoked <= end and operation.completed >= begin]
    if len(near) > CONTEXT_MAX:  # keep the last operations before the anomaly
        near = sorted(near, key=lambda operation: operation.invoked)[-CONTEXT_MAX:]
    missing = [operation for operation in violation.operations if operation not in near]
    return sorted([*missing, *near], key=lambda operation: operation.invoked)


def _to_json(one: Operation) -> dict[str, Any]:
    return {
        "process": one.process,
        "model": one.model,
        "action": one.action,
        "key": one.key,
        "argument": one.argument,
        "outcome": one.outcome,
        "result": one.result,
        "invoked": one.invoked,
        "completed": None if one.completed == NEVER else one.completed,
    }


def availability_of(faults: Sequence[Fault], operations: Sequence[Operation]) -> list[dict[str, Any]]:
    """Return the downtime of linearizable writes for each kind of fault, and the time to the first write
    after healing.
    """
    acked = served_writes(operations)

    def after(moment: float) -> float | None:
        index = bisect_left(acked, moment)
        return acked[index] - moment if index < len(acked) else None

    rows = []
    for name, group in itertools.groupby(sorted(faults), key=lambda fault: fault.name):
        some = list(group)
        gaps = [longest_gap_between(acked, fault.begin, fault.end + (after(fault.end) or 0.0)) for fault in some]
        healed = [found for fault in some if (found := after(fault.undone or fault.end)) is not None]
        rows.append(
            {
                "name": name,
                "times": len(some),
                "longest_s": round(max(gaps), 3),
                "median_s": round(statistics.median(gaps), 3),
                "after_heal_s": round(max(healed), 3) if healed else None,
            }
        )
    return rows


def served_writes(operations: Sequence[Operation]) -> list[float]:
    """Return the times at which writes were acknowledged, for measuring downtime. Writes to eventual databases need no
    quorum, so they count only if the history has no other writes.
    """
    return acknowledgements(
        [operation for operation in operations if not FINAL_READS[operation.model].eventual] or operations
    )


def counts_of(operations: Iterable[Operation]) -> dict[str, int]:
    """Count the operations by outcome."""
    found = Counter(operation.outcome for operation in operations)
    return {"ok": found["ok"], "fail": found["fail"], "info": found["info"]}


def versions() -> dict[str, str]:
    """Return the versions of raftkv, Python and redis-py, and the git commit if it is known."""
    found = {"raftkv": __version__, "python": platform.python_version(), "redis-py": version("redis")}
    return found | {"commit": COMMIT} if COMMIT else found

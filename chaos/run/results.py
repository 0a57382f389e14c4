"""Builds the contents of ``results.json``, the machine-readable result of a run, which :mod:`chaos.report`
also reads.
"""

from __future__ import annotations

import itertools
import platform
import statistics
import subprocess
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Sequence
from importlib.metadata import version
from pathlib import Path
from typing import Any, Final, NamedTuple

from chaos.availability import acknowledgements, longest_between
from chaos.checker import Violation
from chaos.history import NEVER, Operation
from chaos.judges import Finding
from chaos.workloads import READS

FORMAT: Final = 1
CONTEXT_MAX: Final = 40
"""The maximum number of operations that are saved as the context of a violation."""
VIOLATIONS_MAX: Final = 20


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


def checks_of(findings: Iterable[Finding]) -> list[dict[str, Any]]:
    """Return the ``checks`` rows, one per model."""
    return [
        {
            "name": one.model, "about": one.promise, "verdict": one.answer, "judged": one.judged, "seconds": round(one.seconds, 2),
            "note": one.note,
        }
        for one in findings
    ]  # fmt: skip


def violations_of(findings: Iterable[Finding], operations: Sequence[Operation]) -> list[dict[str, Any]]:
    """Return the first violations of each model, with their surrounding operations."""
    return [
        {
            "check": one.model, "key": violation.key, "reason": violation.reason,
            "witnesses": [_shown(other) for other in violation.operations],
            "context": [_shown(other) for other in around(violation, operations)],
        }
        for one in findings
        for violation in one.violations[:VIOLATIONS_MAX]
    ]  # fmt: skip


def around(violation: Violation, operations: Sequence[Operation]) -> list[Operation]:
    """Return the witnesses of a violation and the operations on the same key that overlap them."""
    same = [one for one in operations if one.key == violation.key]
    if not violation.operations:
        return same[:CONTEXT_MAX]
    begin = min(one.invoked for one in violation.operations)
    end = max(one.invoked if one.completed == NEVER else one.completed for one in violation.operations)
    near = [one for one in same if one.invoked <= end and one.completed >= begin]
    if len(near) > CONTEXT_MAX:  # keep the last operations before the anomaly
        near = sorted(near, key=lambda one: one.invoked)[-CONTEXT_MAX:]
    missing = [one for one in violation.operations if one not in near]
    return sorted([*missing, *near], key=lambda one: one.invoked)


def _shown(one: Operation) -> dict[str, Any]:
    return {
        "process": one.process, "model": one.model, "action": one.action, "key": one.key, "argument": one.argument,
        "outcome": one.outcome, "result": one.result, "invoked": one.invoked,
        "completed": None if one.completed == NEVER else one.completed,
    }  # fmt: skip


def availability_of(faults: Sequence[Fault], operations: Sequence[Operation]) -> list[dict[str, Any]]:
    """Return the downtime of linearizable writes for each kind of fault, and the time to the first write
    after healing.
    """
    acked = served_writes(operations)

    def after(moment: float) -> float | None:
        place = bisect_left(acked, moment)
        return acked[place] - moment if place < len(acked) else None

    rows = []
    for name, group in itertools.groupby(sorted(faults), key=lambda one: one.name):
        some = list(group)
        gaps = [longest_between(acked, one.begin, one.end + (after(one.end) or 0.0)) for one in some]
        healed = [found for one in some if (found := after(one.undone or one.end)) is not None]
        rows.append({
            "name": name, "times": len(some), "longest_s": round(max(gaps), 3), "median_s": round(statistics.median(gaps), 3),
            "after_heal_s": round(max(healed), 3) if healed else None,
        })  # fmt: skip
    return rows


def served_writes(operations: Sequence[Operation]) -> list[float]:
    """Return the times of acknowledged writes. Eventual writes need no quorum, so they count only if there are no
    others.
    """
    return acknowledgements([one for one in operations if not READS[one.model].eventual] or operations)


def counts_of(operations: Iterable[Operation]) -> dict[str, int]:
    """Count the operations by outcome."""
    found = Counter(one.outcome for one in operations)
    return {"ok": found["ok"], "fail": found["fail"], "info": found["info"]}


def versions() -> dict[str, str]:
    """Return the versions of raftkv, Python and redis-py, and the git commit if there is one."""
    found = {"raftkv": version("raftkv"), "python": platform.python_version(), "redis-py": version("redis")}
    source = Path(__file__).resolve().parents[2]
    if (source / ".git").exists():
        words = ["git", "-C", str(source), "describe", "--always", "--dirty"]
        done = subprocess.run(words, capture_output=True, text=True, check=False)
        if not done.returncode:
            found["commit"] = done.stdout.strip()
    return found

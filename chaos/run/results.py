"""``results.json``: what a run has found, for machines and for :mod:`chaos.report`."""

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
"""Operations that are shown around a contradiction."""
VIOLATIONS_MAX: Final = 20


class Fault(NamedTuple):
    """Something that was done to the cluster."""

    name: str
    what: str
    begin: float
    end: float
    """When every member had caught up again, or the runner stopped waiting for that."""
    undone: float | None = None
    """When the nemesis had started the process or restored the link. Recovery lasts from here to ``end``."""
    recovered: bool | None = True
    """None if the run was interrupted first."""


def checks_of(findings: Iterable[Finding]) -> list[dict[str, Any]]:
    """A row for each kind of data."""
    return [
        {
            "name": one.model, "about": one.promise, "verdict": one.answer, "judged": one.judged, "seconds": round(one.seconds, 2),
            "note": one.note,
        }
        for one in findings
    ]  # fmt: skip


def violations_of(findings: Iterable[Finding], operations: Sequence[Operation]) -> list[dict[str, Any]]:
    """The first contradictions of each kind, with the operations around them."""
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
    """The operations on the same key that overlap the witnesses, or are next to them."""
    same = [one for one in operations if one.key == violation.key]
    if not violation.operations:
        return same[:CONTEXT_MAX]
    begin = min(one.invoked for one in violation.operations)
    end = max(one.invoked if one.completed == NEVER else one.completed for one in violation.operations)
    near = [one for one in same if one.invoked <= end and one.completed >= begin]
    if len(near) > CONTEXT_MAX:  # the last ones before the reply that nothing explains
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
    """For each kind of fault: how long no linearizable write was acknowledged, and how long after it was undone."""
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
    """When writes were acknowledged. Eventual writes need no quorum, so they count only if there are no others."""
    return acknowledgements([one for one in operations if not READS[one.model].eventual] or operations)


def counts_of(operations: Iterable[Operation]) -> dict[str, int]:
    """By outcome."""
    found = Counter(one.outcome for one in operations)
    return {"ok": found["ok"], "fail": found["fail"], "info": found["info"]}


def versions() -> dict[str, str]:
    """Of what took part."""
    found = {"raftkv": version("raftkv"), "python": platform.python_version(), "redis-py": version("redis")}
    source = Path(__file__).resolve().parents[2]
    if (source / ".git").exists():
        words = ["git", "-C", str(source), "describe", "--always", "--dirty"]
        done = subprocess.run(words, capture_output=True, text=True, check=False)
        if not done.returncode:
            found["commit"] = done.stdout.strip()
    return found

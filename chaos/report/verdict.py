"""Summarizes the result of a run in one sentence, for a reader who does not know the checkers."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Final

from chaos.checkers.models import VERDICT_LABELS
from chaos.history import Outcome
from chaos.report.formatting import format_count, format_number
from chaos.report.results import Fault, Results

KINDS_NAMED_MAX: Final = 3
"""With more kinds of faults than this, the sentence only counts them. It names at most this many anomalies."""
_FAULT_PHRASES: Final = {
    "partition": "the network was partitioned",
    "kill": "nodes were killed",
    "pause": "nodes were paused",
    "power": "the power failed",
}
"""The phrases for common kinds of faults. Any other kind is referred to by its name."""
_ORDERING_CHECKS: Final = frozenset({"linearizable"})
"""The checks that verify the order of all operations. Other checks verify different properties."""


def sentence(results: Results, outcomes: Counter[Outcome]) -> str:
    """Return the headline of the report. ``outcomes`` counts the operations by outcome."""
    operations = format_count(outcomes.total(), "operation")
    label = VERDICT_LABELS[results.verdict]
    decisive = {check.name for check in results.checks if check.verdict == results.verdict}
    ordered = not decisive or bool(decisive & _ORDERING_CHECKS)
    if results.verdict == "refuted" and results.anomalies:
        return f"{label}: {_anomaly_phrase(results)} in {operations}{_fault_clause(results)}."
    if results.verdict == "refuted":
        what = "data was lost, duplicated or seen out of order" if ordered else "a property was violated"
        return f"{label}: {what} {_times(results.violations_found or 1)} in {operations}{_fault_clause(results)}."
    if results.verdict == "unknown":
        reason = _notes(results) or "the history could not be checked in time"
        return f"{label}: {reason}. The checked part of {operations} contains no anomaly{_fault_clause(results)}."
    if not outcomes["ok"]:
        return f"Nothing was acknowledged in {operations}, so there was nothing to lose: this run proves nothing."
    if ordered:
        return f"No acknowledged write was lost or seen out of order in {operations}{_fault_clause(results)}."
    return f"All checked properties held in {operations}{_fault_clause(results)}."


def _anomaly_phrase(results: Results) -> str:
    """Return a phrase such as ``7 anomalies (lost-append and G1c)``."""
    names = list(results.anomalies)
    if len(names) > KINDS_NAMED_MAX:
        names[KINDS_NAMED_MAX:] = ["others"]
    elif results.violations_found > sum(results.anomalies.values()):
        names.append("others")
    return f"{format_count(results.violations_found, 'anomaly', 'anomalies')} ({_enumerate(names)})"


def _enumerate(phrases: Sequence[str]) -> str:
    return phrases[0] if len(phrases) == 1 else f"{', '.join(phrases[:-1])} and {phrases[-1]}"


def _notes(results: Results) -> str:
    """Return the notes of the checkers whose result is unknown."""
    undecided = [check for check in results.checks if check.verdict == "unknown"]
    return "; ".join(
        f"{check.workload or check.name} {check.note or 'could not be checked in time'}" for check in undecided
    )


def _fault_clause(results: Results) -> str:
    """Return a clause that describes the faults, such as ``, while the leader was killed 6 times``."""
    kinds = Counter(fault.name for fault in results.faults)
    if not kinds:
        return ""
    if len(kinds) > KINDS_NAMED_MAX:
        return f", while {format_number(kinds.total())} faults of {len(kinds)} kinds were injected"
    phrases = [f"{_fault_phrase(results, name)} {_times(count)}" for name, count in kinds.items()]
    return f", while {_enumerate(phrases)}"


def _fault_phrase(results: Results, name: str) -> str:
    if name == "kill" and all(_targeted_leader(results, fault) for fault in results.faults if fault.name == name):
        return "the leader was killed"
    return _FAULT_PHRASES.get(name, f"the fault “{name}” was injected")


def _targeted_leader(results: Results, fault: Fault) -> bool:
    """Return whether the fault targeted the leader, or a node that was the leader when the fault began."""
    named = fault.what.split()
    before = {
        node: [role for begin, role, _ in changes if begin < fault.begin][-1:]
        for node, changes in results.roles.items()
    }
    return "leader" in named or any(before.get(node) == ["leader"] for node in named)


def _times(count: int) -> str:
    return {1: "once", 2: "twice"}.get(count, format_count(count, "time"))

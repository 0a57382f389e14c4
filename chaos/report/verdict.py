"""Summarizes the result of a run in one sentence, for a reader who does not know the checkers."""

from __future__ import annotations

from collections import Counter
from typing import Final

from chaos.report.results import Fault, Results
from chaos.report.series import Series
from chaos.report.words import number, several

KINDS_NAMED_MAX: Final = 3
"""With more kinds of faults than this, the sentence only counts them."""
_HAPPENED: Final = {
    "partition": "the network was partitioned",
    "kill": "nodes were killed",
    "pause": "nodes were paused",
    "power": "the power failed",
}
"""The phrases for common kinds of faults. Any other kind is referred to by its name."""
_ORDER: Final = frozenset({"linearizable"})
"""The checks that verify the order of all operations. Other checks verify different properties."""


def sentence(results: Results, series: Series) -> str:
    """Return the headline of the report."""
    operations = several(series.outcomes.total(), "operation")
    decisive = {one.name for one in results.checks if one.verdict == results.verdict}
    ordered = not decisive or bool(decisive & _ORDER)
    if results.verdict == "refuted":
        what = "data was lost, repeated or seen out of order" if ordered else "a property was violated"
        return f"INVALID: {what} {_times(len(results.violations) or 1)} in {operations}{_meanwhile(results)}."
    if results.verdict == "unknown":
        reason = _notes(results) or "the history could not be checked in time"
        return f"UNKNOWN: {reason}. The checked part of {operations} contains no anomaly{_meanwhile(results)}."
    if not series.outcomes["ok"]:
        return f"Nothing was acknowledged in {operations}, so there was nothing to lose: this run shows nothing."
    if ordered:
        return f"No acknowledged write was lost or seen out of order in {operations}{_meanwhile(results)}."
    return f"All checked properties held in {operations}{_meanwhile(results)}."


def _notes(results: Results) -> str:
    """Return the notes of the checkers whose result is unknown."""
    undecided = [one for one in results.checks if one.verdict == "unknown"]
    return "; ".join(f"{one.workload or one.name} {one.note or 'could not be checked in time'}" for one in undecided)


def _meanwhile(results: Results) -> str:
    """Return a clause that describes the faults, such as ``, while the leader was killed 6 times``."""
    kinds = Counter(one.name for one in results.faults)
    if not kinds:
        return ""
    if len(kinds) > KINDS_NAMED_MAX:
        return f", while {number(kinds.total())} faults of {len(kinds)} kinds were injected"
    told = [f"{_what(results, name)} {_times(count)}" for name, count in kinds.items()]
    return ", while " + (told[0] if len(told) == 1 else f"{', '.join(told[:-1])} and {told[-1]}")


def _what(results: Results, name: str) -> str:
    if name == "kill" and all(_struck_leader(results, one) for one in results.faults if one.name == name):
        return "the leader was killed"
    return _HAPPENED.get(name, f"the fault “{name}” was injected")


def _struck_leader(results: Results, fault: Fault) -> bool:
    """Return whether the fault targeted the leader, or a node that was the leader when the fault began."""
    named = fault.what.split()
    before = {
        node: [role for begin, role, _ in changes if begin < fault.begin][-1:]
        for node, changes in results.roles.items()
    }
    return "leader" in named or any(before.get(node) == ["leader"] for node in named)


def _times(count: int) -> str:
    return {1: "once", 2: "twice"}.get(count, several(count, "time"))

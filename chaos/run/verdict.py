"""Prints the verdict of a run, or of a saved history, in the terminal."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any

from chaos.checkers.linearizability import Dependency, Violation
from chaos.checkers.models import VERDICT_LABELS, CheckResult
from chaos.history import NEVER, Operation
from chaos.report.cycle import choose
from chaos.run.results import checks_of, examples_of

SHOWN_MAX = 5
_LINE_MAX = 1000


def print_verdict(directory: Path) -> None:
    """Print the summary of the run in ``directory``."""
    found: dict[str, Any] = json.loads((directory / "results.json").read_text(encoding="utf-8"))
    counts = found["counts"]
    print(f"{sum(counts.values()):,} operations, {counts['fail']:,} failed, {counts['info']:,} indeterminate")
    print(f"{len(found['faults'])} faults; longest time without an acknowledged write {found['longest_gap_s']:.1f} s")
    for item in found["checks"]:
        label = VERDICT_LABELS[item["verdict"]]
        print(f"  {label:8} {item['name']}: {item['about']}" + (f" ({item['note']})" if item["note"] else ""))
        _print_counts(item.get("anomalies", {}), indent=11)
    for violation in _examples([_violation(item) for item in found["violations"]]):
        _print_violation(violation, with_witnesses=False)
    print(f"{VERDICT_LABELS[found['verdict']]}  {directory / 'report.html'}")
    if found["verdict"] != "ok":
        print(f"reproduce with: {found['command']}")


def _violation(item: dict[str, Any]) -> Violation:
    """Convert a violation of ``results.json``."""
    witnesses = tuple(
        Operation(**one | {"completed": NEVER if one["completed"] is None else one["completed"]})
        for one in item.get("witnesses", ())
    )
    cycle = tuple(Dependency(**edge) for edge in item.get("cycle", ()))
    return Violation(item["key"], item["reason"], witnesses, item.get("anomaly", ""), cycle)


def print_result(one: CheckResult) -> None:
    """Print the result for one model, examples of its violations, and the keys that could not be checked."""
    print(f"{VERDICT_LABELS[one.answer]:8} {one.model}: {one.promise} ({one.judged:,} operations, {one.seconds:.1f} s)")
    _print_counts(checks_of([one])[0]["anomalies"], indent=2)
    for violation in _examples(one.violations):
        _print_violation(violation, with_witnesses=True)
    if one.undecided:
        print(f"  {_printable(one.note)}")


def _print_counts(anomalies: Mapping[str, int], indent: int) -> None:
    if anomalies:
        print(" " * indent + "anomalies: " + ", ".join(f"{count:,} {name}" for name, count in anomalies.items()))


def _examples(violations: Sequence[Violation]) -> list[Violation]:
    """Return one violation for each anomaly, with its shortest cycle, and the first few of those that have no name."""
    named: dict[str, Violation] = {}
    for violation in examples_of(violation for violation in violations if violation.anomaly):
        named.setdefault(violation.anomaly, violation)
    return [*named.values(), *[violation for violation in violations if not violation.anomaly][:SHOWN_MAX]]


def _print_violation(violation: Violation, *, with_witnesses: bool) -> None:
    """Print a violation. A cycle always comes with its transactions, because its explanation refers to them."""
    name = f"{violation.anomaly} in " if violation.anomaly else ""
    print(f"  {name}{_printable(violation.key)}: {_printable(violation.reason)}")
    if violation.cycle:
        cycle = violation.cycle
        shown = choose([edge.kind for edge in cycle])
        for index in shown:
            print(f"    T{index + 1} = {_printable(_witness(violation.operations[index]))}")
        for index, following in pairwise([*shown, len(cycle)]):
            if following == index + 1:
                print(f"    {cycle[index].kind}: {_printable(cycle[index].explanation)}")
            else:
                print(f"    ... {following - index:,} edges lead from T{index + 1} to T{following + 1}.")
    elif with_witnesses:
        for witness in violation.operations:
            print(f"    {_printable(_witness(witness))}")


def _witness(one: Operation) -> str:
    """Return an operation as text. The reply of a transaction repeats its request, so that is left out."""
    return str(replace(one, argument=None) if one.model == "txn" and one.outcome == "ok" else one)


def _printable(text: str) -> str:
    """Escape what a terminal would interpret or cannot encode, and shorten a very long line."""
    if len(text) > _LINE_MAX:
        text = f"{text[: _LINE_MAX // 2]} ... {text[-_LINE_MAX // 2 :]}"
    return "".join(item if item.isprintable() else ascii(item)[1:-1] for item in text)

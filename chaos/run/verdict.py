"""Prints the verdict of a run, or of a saved history, in the terminal."""

from __future__ import annotations

import json
import re
from collections import Counter
from pathlib import Path
from typing import Any

from chaos import jepsen
from chaos.checkers.models import VERDICT_LABELS, CheckResult, Validity, check_history, overall_validity
from chaos.history import parse, read_text

SHOWN_MAX = 5
_LINE_MAX = 1000
_EDN_START = re.compile(r"[\s\[(]*+(?:;|#|\{\s*:)")
"""Matches the start of an EDN file. No JSON text begins like this."""
_MEANINGS = {
    "ok": "the history is valid",
    "refuted": "the history is invalid",
    "unknown": "the history could not be checked completely",
}


def print_verdict(directory: Path) -> None:
    """Print the summary of the run in ``directory``."""
    found: dict[str, Any] = json.loads((directory / "results.json").read_text(encoding="utf-8"))
    counts = found["counts"]
    print(f"{sum(counts.values()):,} operations, {counts['fail']:,} failed, {counts['info']:,} indeterminate")
    print(f"{len(found['faults'])} faults; longest time without an acknowledged write {found['longest_gap_s']:.1f} s")
    for item in found["checks"]:
        label = VERDICT_LABELS[item["verdict"]]
        print(f"  {label:8} {item['name']}: {item['about']}" + (f" ({item['note']})" if item["note"] else ""))
    for item in found["violations"][:SHOWN_MAX]:
        print(f"  {item['key']}: {item['reason']}")
    print(f"{VERDICT_LABELS[found['verdict']]}  {directory / 'report.html'}")
    if found["verdict"] != "ok":
        print(f"reproduce with: {found['command']}")


def check_file(path: Path, within_s: float) -> Validity:
    """Check a saved history in raftkv's or Jepsen's format. Raise OSError or ValueError if the file is unreadable."""
    text = read_text(path)
    is_edn = path.suffix.lower() == ".edn" or _EDN_START.match(text)
    operations = jepsen.operations(text) if is_edn else parse(text, strict=True)
    if not operations:
        raise ValueError("the file has no events")
    check_results = check_history(operations, within_s)
    for result in check_results:
        print_result(result)
    validity = overall_validity(check_results)
    outcomes = Counter(operation.outcome for operation in operations)
    print(
        f"{VERDICT_LABELS[validity]}: {len(operations):,} operations ({outcomes['fail']:,} failed, "
        f"{outcomes['info']:,} indeterminate); {_MEANINGS[validity]}"
    )
    return validity


def print_result(one: CheckResult) -> None:
    """Print the result for one model, its first violations, and the keys that could not be checked."""
    print(f"{VERDICT_LABELS[one.answer]:8} {one.model}: {one.promise} ({one.judged:,} operations, {one.seconds:.1f} s)")
    for violation in one.violations[:SHOWN_MAX]:
        print(f"  {_printable(violation.key)}: {_printable(violation.reason)}")
        for witness in violation.operations:
            print(f"    {_printable(str(witness))}")
    if one.undecided:
        print(f"  {_printable(one.note)}")


def _printable(text: str) -> str:
    """Escape what a terminal would interpret or cannot encode, and shorten a very long line."""
    if len(text) > _LINE_MAX:
        text = f"{text[: _LINE_MAX // 2]} ... {text[-_LINE_MAX // 2 :]}"
    return "".join(item if item.isprintable() else ascii(item)[1:-1] for item in text)

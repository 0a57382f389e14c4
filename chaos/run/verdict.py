"""Prints the verdict of a run, or of a saved history, in the terminal."""

from __future__ import annotations

import json
import re
from collections import Counter
from pathlib import Path
from typing import Any

from chaos import jepsen
from chaos.history import parse, read_text
from chaos.judges import Answer, Finding, answer_of, judge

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
    for one in found["checks"]:
        print(f"  {one['verdict']:8} {one['name']}: {one['about']}" + (f" ({one['note']})" if one["note"] else ""))
    for one in found["violations"][:SHOWN_MAX]:
        print(f"  {one['key']}: {one['reason']}")
    print(f"{found['verdict'].upper()}  {directory / 'report.html'}")
    if found["verdict"] != "ok":
        print(f"reproduce with: {found['command']}")


def judge_file(path: Path, within_s: float) -> Answer:
    """Check a saved history in raftkv's or Jepsen's format. Raise OSError or ValueError if the file is unreadable."""
    text = read_text(path)
    is_edn = path.suffix.lower() == ".edn" or _EDN_START.match(text)
    operations = jepsen.operations(text) if is_edn else parse(text, strict=True)
    if not operations:
        raise ValueError("the file has no events")
    findings = judge(operations, within_s)
    for one in findings:
        print_finding(one)
    answer = answer_of(findings)
    outcomes = Counter(one.outcome for one in operations)
    print(
        f"{answer.upper()}: {len(operations):,} operations ({outcomes['fail']:,} failed, "
        f"{outcomes['info']:,} indeterminate); {_MEANINGS[answer]}"
    )
    return answer


def print_finding(one: Finding) -> None:
    """Print the result for one model, its first violations, and the keys that could not be checked."""
    print(f"{one.answer:8} {one.model}: {one.promise} ({one.judged:,} operations, {one.seconds:.1f} s)")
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
    return "".join(one if one.isprintable() else ascii(one)[1:-1] for one in text)

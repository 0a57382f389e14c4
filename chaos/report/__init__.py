"""Builds the report of a chaos run: one self-contained HTML file, generated from the files in the run's directory."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from msgspec import convert, structs

from chaos.history import Operation, load
from chaos.report.evidence import add_writers
from chaos.report.markup import html
from chaos.report.page import history_page, page
from chaos.report.results import Results, read
from chaos.report.series import summarize

__all__ = ["NAME", "write", "write_check"]

NAME: Final = "report.html"


def write(directory: Path) -> Path:
    """Generate the report from ``history.jsonl`` and ``results.json`` in ``directory``, write the report to the same
    directory and return the report's path.

    Raise ValueError if either file is malformed, and OSError if either file cannot be read.
    """
    results = read(directory / "results.json")
    path = directory / "history.jsonl"
    try:
        operations = load(path)
    except (ValueError, KeyError, TypeError) as error:
        raise ValueError(f"{path} is not a valid history: {error!r}") from error
    times = [end for fault in results.faults for end in (fault.begin, fault.end) if end is not None]
    series = summarize(operations, max([*(results.load or ()), results.healed or 0.0, *times]))
    results = structs.replace(results, violations=add_writers(results.violations, operations))
    target = directory / NAME
    target.write_text(html(page(results, series)), encoding="utf-8")
    return target


def write_check(target: Path, found: dict[str, Any], operations: Sequence[Operation]) -> None:
    """Write the verdict on a saved history and its violations to ``target``. Raise OSError if that fails.

    ``found`` has the ``id``, ``verdict``, ``checks`` and ``violations`` of a ``results.json``.
    """
    results = convert(found, Results)
    results = structs.replace(results, violations=add_writers(results.violations, operations))
    target.write_text(html(history_page(results, Counter(one.outcome for one in operations))), encoding="utf-8")

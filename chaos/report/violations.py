"""Presents the violations of a history: a summary below the verdict, and a section that draws examples."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final
from xml.etree.ElementTree import Element

from chaos.report import cycle, timeline
from chaos.report.anomalies import MEANINGS
from chaos.report.blocks import collapsible, note, section, table
from chaos.report.formatting import format_count, format_number, truncate
from chaos.report.markup import Node, element
from chaos.report.results import OperationRecord, Results, Violation
from chaos.report.transactions import OUTCOMES, lines_of

EXAMPLES_MAX: Final = 3
"""The maximum number of violations drawn for each named anomaly. One bug often shows in many replies."""
UNNAMED_MAX: Final = 20
"""The maximum number of other violations drawn."""
_TIMELINES: Final = (
    "In a timeline, time runs to the right. Bars show the order of invocations and completions, not durations. An open "
    "bar is an indeterminate operation. The operations that show the anomaly are marked."
)
_CYCLES: Final = (
    "In a cycle, each row is a transaction, which must precede the one that its arrow points to, so no order is possible. "
    "An arrow from A to B means that B appended after A (ww), that B read A's append (wr), that A did not see B's append "
    "(rw), or that A completed before B began (realtime). The elements that matter are underlined."
)


def summary(results: Results) -> list[Element]:
    """Return a table of the named anomalies with their meanings, and the reason of the first other violation."""
    rows: list[list[Node]] = [
        [element("a", truncate(name), href=f"#anomaly-{place}"), format_number(count), MEANINGS.get(name, "")]
        for place, (name, count) in enumerate(results.anomalies.items())
    ]
    found = [element("div", table(["anomaly", "found", "meaning"], rows, " ft"), class_="anomalies")] if rows else []
    first = next((violation for violation in results.violations if not violation.anomaly), None)
    if first is not None:
        where = element("a", "See the anomalies", href="#contradictions")
        key = element("span", element("bdi", truncate(first.key)), ": ") if first.key else None
        found.append(element("p", key, _words(first.reason), ". ", where, class_="why"))
    return found


def examples(results: Results) -> Element | None:
    """Return the section that draws the first violations of each anomaly."""
    if not results.violations:
        return None
    parts: list[Node] = []
    drawn: list[Violation] = []
    for place, (name, count) in enumerate(results.anomalies.items()):
        some = [violation for violation in results.violations if violation.anomaly == name][:EXAMPLES_MAX]
        heading = element(
            "h3", truncate(name), " ", element("small", f"{len(some)} of {count:,} shown"), id=f"anomaly-{place}"
        )
        parts += [heading, element("p", MEANINGS.get(name, "")), *map(_violation, some)]
        drawn += some
    others = [violation for violation in results.violations if not violation.anomaly][:UNNAMED_MAX]
    drawn += others
    more = results.violations_found - len(drawn)
    return section(
        "Anomalies",
        note(_TIMELINES) if not all(violation.cycle for violation in drawn) else None,
        note(_CYCLES) if any(violation.cycle for violation in drawn) else None,
        parts,
        element("a", id="contradictions"),
        map(_violation, others),
        note(f"{format_count(more, 'more violation')} not shown.") if more > 0 else None,
    )


def _violation(one: Violation) -> Element:
    records = sorted(
        [*one.witnesses, *(other for other in one.context if other not in one.witnesses)],
        key=lambda record: record.invoked,
    )
    title = element("h3", "Key ", element("bdi", truncate(one.key))) if one.key and not one.anomaly else None
    group = element("span", element("bdi", truncate(one.key)), ": ") if one.key and one.anomaly else None
    content: list[Node] = []
    if records:
        content += cycle.draw(one) if one.cycle else [timeline.draw(one)]
        content.append(_transactions(one) if one.of_transactions else _operations(one, records))
    return element("article", title, element("p", group, _words(one.reason)), content, class_="violation")


def _operations(one: Violation, records: Sequence[OperationRecord]) -> Element:
    rows: list[list[Node]] = [
        [
            *_process_and_times(record),
            element("bdi", timeline.format_request(record)),
            element("bdi", truncate(str(record.result)) if record.outcome != "ok" else timeline.format_result(record)),
            "anomaly" if record in one.witnesses else record.outcome,
        ]
        for record in records
    ]
    headings = ["process", "invoked", "completed", "operation", "result", ""]
    title = f"{format_count(len(records), 'operation')} near the anomaly as a table"
    return collapsible(title, table(headings, rows, "fffttt"))


def _transactions(one: Violation) -> Element:
    rows: list[list[Node]] = [
        [
            f"T{number}",
            *_process_and_times(record),
            element("bdi", "; ".join(line.text for line in lines)),
            OUTCOMES.get(record.outcome, record.outcome)
            + (f": {truncate(str(record.result))}" if record.outcome != "ok" and record.result else ""),
        ]
        for number, (record, lines) in enumerate(zip(one.witnesses, lines_of(one), strict=True), 1)
    ]
    headings = ["", "process", "invoked", "completed", "micro-operations", "outcome"]
    return collapsible(f"{format_count(len(rows), 'transaction')} as a table", table(headings, rows, " ffftt"))


def _process_and_times(record: OperationRecord) -> list[Node]:
    completed = "never" if record.completed is None else f"{record.completed:.6f} s"
    return [str(record.process), f"{record.invoked:.6f} s", completed]


def _words(text: str) -> Element:
    return element("bdi", truncate(text), class_="words")

"""Lays out the report: the verdict, the timelines, the checker results, and how to reproduce the run."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import Final
from urllib.parse import quote
from xml.etree.ElementTree import Element

from chaos.report import piece, plots
from chaos.report.markup import Node, element
from chaos.report.plots import Axis
from chaos.report.results import Results, Violation
from chaos.report.script import SCRIPT, SOURCE
from chaos.report.series import Reason, Series
from chaos.report.style import STYLE
from chaos.report.verdict import sentence
from chaos.report.words import clipped, number, plain, several, span

POLICY: Final = (
    f"default-src 'none'; script-src {SOURCE}; style-src 'unsafe-inline'; base-uri 'none'; form-action 'none'"
)
ROWS_MAX: Final = 200
"""The maximum number of rows in a table. A note below the table gives the number of omitted rows."""
VIOLATIONS_MAX: Final = 20
"""The maximum number of violations drawn. One bug often shows in many replies."""


def page(results: Results, series: Series) -> Element:
    """Build the report's ``html`` element."""
    axis = Axis(series.until, results.faults)
    title = f"{results.verdict}: chaos run {results.id}".strip()
    head = element(
        "head",
        element("meta", charset="utf-8"),
        element("meta", http_equiv="Content-Security-Policy", content=POLICY),
        element("meta", name="viewport", content="width=device-width, initial-scale=1"),
        element("title", title),
        element("style", STYLE),
    )
    body = element(
        "body",
        _head(results, series),
        element("main", _over_time(axis, results, series), _evidence(results, series), _again(results)),
        element("script", SCRIPT),
    )
    return element("html", head, body, lang="en")


def _section(title: str, *content: Node | Iterable[Node]) -> Element:
    return element("section", element("h2", title), *content)


def _note(text: str) -> Element:
    return element("p", text, class_="note")


def _table(heads: Sequence[str], rows: Sequence[Sequence[Node]], figures: str = "") -> Element:
    """Build a table. ``figures`` has one letter per column: ``f`` for numbers, ``t`` for long text, anything else for
    short text.
    """
    kinds = [{"f": "figure", "t": "text"}.get(one, "") for one in figures.ljust(len(heads))]
    head = element(
        "tr", (element("th", text, class_=kind, scope="col") for text, kind in zip(heads, kinds, strict=True))
    )
    body = [
        element("tr", (element("td", cell, class_=kind) for cell, kind in zip(row, kinds, strict=True)))
        for row in rows[:ROWS_MAX]
    ]
    more = _note(f"and {number(len(rows) - ROWS_MAX)} more") if len(rows) > ROWS_MAX else None
    return element(
        "div", element("table", element("thead", head), element("tbody", body)), more, class_="wide", tabindex="0"
    )


def _folded(title: str, *content: Node) -> Element:
    return element("details", element("summary", title), *content)


# ---------------------------------------------------------------- verdict
def _head(results: Results, series: Series) -> Element:
    figures = {
        "operations": number(series.outcomes.total()),
        "indeterminate operations": number(series.outcomes["info"]),
        "longest downtime": span(results.longest_gap_s),
        "seed": "none" if results.seed is None else str(results.seed),
    }
    about = [results.id, results.started.replace("T", " ").replace("Z", " UTC")]
    return element(
        "header",
        element("p", " · ".join(filter(None, ["Chaos run", *about]))),
        element("h1", sentence(results, series), class_=results.verdict),
        _first(results.violations),
        element(
            "dl",
            (element("div", element("dt", name), element("dd", value)) for name, value in figures.items()),
            class_="figures",
        ),
        _findings(results.findings),
    )


def _first(violations: Sequence[Violation]) -> Element | None:
    if not violations:
        return None
    first = violations[0]
    where = element("a", "See the anomalies", href="#contradictions")
    key = element("span", element("bdi", clipped(first.key)), ": ") if first.key else None
    return element("p", key, element("bdi", clipped(first.reason), class_="words"), ". ", where, class_="why")


def _findings(findings: Sequence[str]) -> Element | None:
    if not findings:
        return None
    rows = [[element("bdi", clipped(one))] for one in findings]
    return _section("Failed recoveries and unexpected errors", _table(["error"], rows, "t"))


# -------------------------------------------------------------- over time
def _over_time(axis: Axis, results: Results, series: Series) -> Element:
    if results.faults:
        note = _note(
            "A fault lasts until every member serves requests and has caught up. Hatched: healed, but still recovering."
        )
        faults = _section("Faults", note, plots.faults(axis, results), _fault_table(results))
    else:
        faults = _section("Faults", _note("No faults were injected."))
    slices = [
        [
            f"{one.begin:g} s", number(one.acknowledged), number(one.refused), number(one.unknown),
            "" if one.median_s is None else span(one.median_s), "" if one.slow_s is None else span(one.slow_s),
        ]
        for one in series.slices
    ]  # fmt: skip
    heads = ["from", "acknowledged", "failed", "indeterminate", "median", "99th percentile"]
    return element(
        "div",
        faults,
        _section("Latency", plots.legend(), plots.latency(axis, series)),
        _section("Throughput", plots.rates(axis, series)),
        element(
            "div",
            _folded(f"Latency and operations as a table, every {span(series.width)}", _table(heads, slices, "ffffff")),
            class_="slices",
        ),
        _section("Roles and terms", plots.role_legend(), plots.roles(axis, results), _leaders(results))
        if results.roles
        else None,
        element("div", id="cursor", hidden="hidden"),
        element("p", "Hover over a plot to see the values at that time.", id="reading", aria_hidden="true"),
        class_="time",
        data_until=series.until,
        data_width=series.width,
    )


def _fault_table(results: Results) -> Element:
    def moment(at: float | None) -> str:
        return "never" if at is None else f"{at:.1f} s"

    rows: list[list[Node]] = [
        [
            one.name,
            element("bdi", one.what),
            moment(one.begin),
            "" if one.undone is None else moment(one.undone),
            "interrupted" if one.recovered is None else moment(one.end if one.recovered else None),
        ]
        for one in results.faults
    ]
    heads = ["fault", "target", "from", "healed", "recovered"]
    return _folded(f"{several(len(rows), 'fault')} as a table", _table(heads, rows, "  fff"))


def _leaders(results: Results) -> Element:
    led = [
        (begin, node, term)
        for node, changes in results.roles.items()
        for begin, role, term in changes
        if role == "leader"
    ]
    led.sort(key=lambda one: one[0])
    rows = [[f"{begin:.1f} s", node, "" if term is None else str(term)] for begin, node, term in led]
    return _folded("Leaders as a table", _table(["from", "leader", "term"], rows, "f f"))


# --------------------------------------------------------------- evidence
def _evidence(results: Results, series: Series) -> list[Element]:
    unknown, refused = series.reasons["info"], series.reasons["fail"]
    sections = [
        _section(
            "Indeterminate operations",
            _note(
                "These operations (info in the history) may or may not have taken effect. The checkers allow both."
            ),
            _reasons(unknown) if unknown else element("p", "None."),
            _folded(f"{several(series.outcomes['fail'], 'operation')} that definitely failed", _reasons(refused))
            if refused
            else None,
        )
    ]
    if results.availability:
        rows = [
            [
                one.name,
                "" if one.times is None else number(one.times),
                span(one.longest_s),
                span(one.median_s),
                "never" if one.after_heal_s == math.inf else span(one.after_heal_s),
            ]
            for one in results.availability
        ]
        heads = ["fault", "count", "longest downtime", "median", "first success after healing"]
        sections.append(_section("Availability", _table(heads, rows, " ffff")))
    if results.checks:
        rows = [
            [
                f"{one.name}: {one.about}" if one.about else one.name, one.workload,
                one.verdict, "" if one.judged is None else number(one.judged), span(one.seconds) if one.seconds else "", one.note,
            ]
            for one in results.checks
        ]  # fmt: skip
        heads = ["property", "workload", "verdict", "operations checked", "duration", "note"]
        sections.append(_section("Checker results", _table(heads, rows, "t  ff")))
    if results.violations:
        sections.append(_violations(results.violations))
    return sections


def _reasons(reasons: Sequence[Reason]) -> Element:
    rows: list[list[Node]] = [
        [
            number(one.operations),
            element("span", element("bdi", clipped(one.example)), f" and {several(one.texts - 1, 'variant')} with other numbers" if one.texts > 1 else ""),
            f"{one.first:.1f} s", f"{one.last:.1f} s",
        ]
        for one in reasons
    ]  # fmt: skip
    return _table(["operations", "reason", "first", "last"], rows, "ftff")


def _violations(violations: Sequence[Violation]) -> Element:
    more = len(violations) - VIOLATIONS_MAX
    return _section(
        "Anomalies",
        element("a", id="contradictions"),
        _note(
            "Time runs to the right. Bars show the order of invocations and completions, not durations. An open "
            "bar is an indeterminate operation. The operations that show the anomaly are marked."
        ),
        (_violation(one) for one in violations[:VIOLATIONS_MAX]),
        _note(f"and {number(more)} more in results.json") if more > 0 else None,
    )


def _violation(one: Violation) -> Element:
    deeds = sorted(
        [*one.witnesses, *(other for other in one.context if other not in one.witnesses)], key=lambda deed: deed.invoked
    )
    rows: list[list[Node]] = [
        [
            str(deed.process), f"{deed.invoked:.6f} s", "never" if deed.completed is None else f"{deed.completed:.6f} s",
            element("bdi", piece.asked(deed)),
            element("bdi", clipped(str(deed.result)) if deed.outcome != "ok" else piece.answered(deed)),
            "anomaly" if deed in one.witnesses else deed.outcome,
        ]
        for deed in deeds
    ]  # fmt: skip
    heads = ["process", "invoked", "completed", "operation", "result", ""]
    return element(
        "article",
        element("h3", "Key ", element("bdi", clipped(one.key))) if one.key else None,
        element("p", element("bdi", clipped(one.reason), class_="words")),
        piece.draw(one) if deeds else None,
        _folded(f"{several(len(deeds), 'operation')} near the anomaly as a table", _table(heads, rows, "fffttt"))
        if deeds
        else None,
        class_="violation",
    )


# ------------------------------------------------------------------ reproduction
def _again(results: Results) -> Element:
    cluster = results.cluster
    facts: dict[str, str] = {
        **{name: plain(value) for name, value in results.versions.items()},
        "cluster": " ".join(filter(None, [cluster.kind, f"of {', '.join(cluster.nodes)}" if cluster.nodes else ""])),
        **{name: plain(value) for name, value in cluster.settings.items()},
        "clients": "" if results.clients is None else number(results.clients),
        "workloads": ", ".join(results.workloads),
        "faults": ", ".join(results.nemeses),
    }
    logs = [
        element("li", element("a", f"log of {node}", href="./" + quote(path, errors="replace")))
        for node, path in results.logs.items()
    ]
    rows: list[list[Node]] = [[name, element("bdi", value)] for name, value in facts.items() if value]
    return _section(
        "Reproduce this run",
        element("pre", results.command) if results.command else _note("The command was not recorded."),
        _table(["", ""], rows, " t") if rows else None,
        element(
            "ul",
            logs,
            element("li", element("a", "history.jsonl", href="./history.jsonl")),
            element("li", element("a", "results.json", href="./results.json")),
        ),
    )

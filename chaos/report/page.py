"""Lays out the report: the verdict, the timelines, the checker results, and how to reproduce the run."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from typing import Final
from urllib.parse import quote
from xml.etree.ElementTree import Element

from chaos.checkers.models import VERDICT_LABELS
from chaos.history import Outcome
from chaos.report import plots, violations
from chaos.report.blocks import collapsible, note, section, table
from chaos.report.formatting import format_count, format_duration, format_number, format_setting, truncate
from chaos.report.markup import Node, element
from chaos.report.plots import Axis
from chaos.report.results import Check, Results
from chaos.report.script import SCRIPT, SOURCE
from chaos.report.series import Reason, Series
from chaos.report.style import STYLE
from chaos.report.verdict import sentence

POLICY: Final = (
    f"default-src 'none'; script-src {SOURCE}; style-src 'unsafe-inline'; base-uri 'none'; form-action 'none'"
)


def page(results: Results, series: Series) -> Element:
    """Build the ``html`` element of a run's report."""
    axis = Axis(series.until, results.faults)
    return _document(
        f"{VERDICT_LABELS[results.verdict]}: chaos run {results.id}".strip(),
        _header(results, series),
        element("main", _timelines(axis, results, series), _evidence(results, series), _reproduction(results)),
        element("script", SCRIPT),
    )


def history_page(results: Results, outcomes: Counter[Outcome]) -> Element:
    """Build the ``html`` element of the report on a saved history, whose faults and cluster are not known."""
    header = element(
        "header",
        element("p", "History ", element("bdi", truncate(results.id))),
        element("h1", sentence(results, outcomes), class_=results.verdict),
        violations.summary(results),
    )
    clock = note("If the history has no usable timestamps, each event counts as one second.")
    main = element("main", _checks(results.checks), violations.examples(results), clock if results.violations else None)
    return _document(f"{VERDICT_LABELS[results.verdict]}: {results.id}", header, main)


def _document(title: str, *content: Element) -> Element:
    head = element(
        "head",
        element("meta", charset="utf-8"),
        element("meta", http_equiv="Content-Security-Policy", content=POLICY),
        element("meta", name="viewport", content="width=device-width, initial-scale=1"),
        element("title", title),
        element("style", STYLE),
    )
    return element("html", head, element("body", content), lang="en")


# ---------------------------------------------------------------- verdict
def _header(results: Results, series: Series) -> Element:
    figures = {
        "operations": format_number(series.outcomes.total()),
        "indeterminate operations": format_number(series.outcomes["info"]),
        "longest downtime": format_duration(results.longest_gap_s),
        "seed": "none" if results.seed is None else str(results.seed),
    }
    if results.tier:
        figures["values spilled"] = format_number(results.tier.get("spilled", 0))
        figures["cold values read"] = format_number(results.tier.get("loaded", 0))
    about = [results.id, results.started.replace("T", " ").replace("Z", " UTC")]
    return element(
        "header",
        element("p", " · ".join(filter(None, ["Chaos run", results.cluster.server, *about]))),
        element("h1", sentence(results, series.outcomes), class_=results.verdict),
        violations.summary(results),
        element(
            "dl",
            (element("div", element("dt", name), element("dd", value)) for name, value in figures.items()),
            class_="figures",
        ),
        _errors(results.findings),
    )


def _errors(findings: Sequence[str]) -> Element | None:
    if not findings:
        return None
    rows = [[element("bdi", truncate(finding))] for finding in findings]
    return section("Failed recoveries and unexpected errors", table(["error"], rows, "t"))


# -------------------------------------------------------------- over time
def _timelines(axis: Axis, results: Results, series: Series) -> Element:
    if results.faults:
        hint = note(
            "A fault lasts until every member serves requests and has caught up. Hatched: healed, but still recovering."
        )
        faults = section("Faults", hint, plots.faults(axis, results), _fault_table(results))
    else:
        faults = section("Faults", note("No faults were injected."))
    slices = [
        [
            f"{item.begin:g} s",
            format_number(item.acknowledged),
            format_number(item.failed),
            format_number(item.unknown),
            "" if item.median_s is None else format_duration(item.median_s),
            "" if item.p99_s is None else format_duration(item.p99_s),
        ]
        for item in series.slices
    ]
    headings = ["from", "acknowledged", "failed", "indeterminate", "median", "99th percentile"]
    return element(
        "div",
        faults,
        _moves(results) if results.moves else None,
        section("Latency", plots.legend(), plots.latency(axis, series)),
        section("Throughput", plots.rates(axis, series)),
        element(
            "div",
            collapsible(
                f"Latency and operations as a table, every {format_duration(series.width)}",
                table(headings, slices, "ffffff"),
            ),
            class_="slices",
        ),
        _roles(axis, results) if results.roles else None,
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
            fault.name,
            element("bdi", fault.what),
            moment(fault.begin),
            "" if fault.undone is None else moment(fault.undone),
            "interrupted" if fault.recovered is None else moment(fault.end if fault.recovered else None),
        ]
        for fault in results.faults
    ]
    headings = ["fault", "target", "from", "healed", "recovered"]
    return collapsible(f"{format_count(len(rows), 'fault')} as a table", table(headings, rows, "  fff"))


def _moves(results: Results) -> Element:
    def during(begin: float, end: float) -> str:
        faults = (fault for fault in results.faults if fault.begin < end and begin < (fault.undone or math.inf))
        return ", ".join(fault.name for fault in faults if fault.name not in {"rebalance", "balance"})

    rows: list[list[Node]] = [
        [
            move.plan,
            f"{move.begin:.1f} s",
            f"{move.end:.1f} s",
            str(move.first) if move.first == move.last else f"{move.first}-{move.last}",
            f"{move.source} to {move.target}",
            during(move.begin, move.end),
            element("bdi", truncate(" ".join(move.keys))),
        ]
        for move in results.moves
    ]
    headings = ["plan", "from", "until", "slots", "shard", "faults meanwhile", "keys in use"]
    return section(
        "Slot migrations",
        note("A key is in use if clients wrote it before its slot moved, and accessed it again afterwards."),
        collapsible(f"{format_count(len(rows), 'move')} as a table", table(headings, rows, " fff  t")),
    )


def _roles(axis: Axis, results: Results) -> Element:
    raft = not results.cluster.server
    led = [
        (begin, node, term)
        for node, changes in results.roles.items()
        for begin, role, term in changes
        if role == "leader"
    ]
    led.sort(key=lambda item: item[0])
    rows = [[f"{begin:.1f} s", node, "" if term is None else str(term)] for begin, node, term in led]
    columns = 3 if raft else 2
    leaders = table(["from", "leader", "term"][:columns], [row[:columns] for row in rows], "f f"[:columns])
    return section(
        "Roles and terms" if raft else "Roles",
        plots.role_legend(raft=raft),
        plots.roles(axis, results),
        collapsible("Leaders as a table", leaders),
    )


# --------------------------------------------------------------- evidence
def _evidence(results: Results, series: Series) -> list[Node]:
    unknown, refused = series.reasons["info"], series.reasons["fail"]
    sections = [
        section(
            "Indeterminate operations",
            note("These operations (info in the history) may or may not have taken effect. The checkers allow both."),
            _reasons(unknown) if unknown else element("p", "None."),
            collapsible(
                f"{format_count(series.outcomes['fail'], 'operation')} that definitely failed", _reasons(refused)
            )
            if refused
            else None,
        )
    ]
    if results.availability:
        rows = [
            [
                availability.name,
                "" if availability.times is None else format_number(availability.times),
                format_duration(availability.longest_s),
                format_duration(availability.median_s),
                "never" if availability.after_heal_s == math.inf else format_duration(availability.after_heal_s),
            ]
            for availability in results.availability
        ]
        headings = ["fault", "count", "longest downtime", "median", "first success after healing"]
        sections.append(section("Availability", table(headings, rows, " ffff")))
    return [*sections, _checks(results.checks), violations.examples(results)]


def _checks(checks: Sequence[Check]) -> Element | None:
    rows = [
        [
            f"{check.name}: {check.about}" if check.about else check.name,
            check.workload,
            VERDICT_LABELS[check.verdict],
            "" if check.judged is None else format_number(check.judged),
            format_duration(check.seconds) if check.seconds else "",
            check.note,
        ]
        for check in checks
    ]
    headings = ["property", "workload", "verdict", "operations checked", "duration", "note"]
    return section("Checker results", table(headings, rows, "t  ff")) if rows else None


def _reasons(reasons: Sequence[Reason]) -> Element:
    rows: list[list[Node]] = [
        [
            format_number(reason.operations),
            element(
                "span",
                element("bdi", truncate(reason.example)),
                f" and {format_count(reason.texts - 1, 'variant')} with other numbers" if reason.texts > 1 else "",
            ),
            f"{reason.first:.1f} s",
            f"{reason.last:.1f} s",
        ]
        for reason in reasons
    ]
    return table(["operations", "reason", "first", "last"], rows, "ftff")


# ------------------------------------------------------------------ reproduction
def _reproduction(results: Results) -> Element:
    cluster = results.cluster
    facts: dict[str, str] = {
        **{name: format_setting(value) for name, value in results.versions.items()},
        "cluster": " ".join(filter(None, [cluster.kind, f"of {', '.join(cluster.nodes)}" if cluster.nodes else ""])),
        **{name: format_setting(value) for name, value in cluster.settings.items()},
        "clients": "" if results.clients is None else format_number(results.clients),
        "workloads": ", ".join(results.workloads),
        "faults": ", ".join(results.nemeses),
    }
    logs = [
        element("li", element("a", f"log of {node}", href="./" + quote(path, errors="replace")))
        for node, path in results.logs.items()
    ]
    rows: list[list[Node]] = [[name, element("bdi", value)] for name, value in facts.items() if value]
    return section(
        "Reproduce this run",
        element("pre", results.command) if results.command else note("The command was not recorded."),
        table(["", ""], rows, " t") if rows else None,
        element(
            "ul",
            logs,
            element("li", element("a", "history.jsonl", href="./history.jsonl")),
            element("li", element("a", "results.json", href="./results.json")),
        ),
    )

"""The alerts and dashboards in docker/monitoring use only metrics and labels that a node exposes."""

from __future__ import annotations

import json
import re
import subprocess
from collections.abc import Iterator
from itertools import combinations
from pathlib import Path
from typing import Any, Final

import promql_parser as promql
import pytest
import yaml

from raftkv.server.monitoring.metrics import METRICS
from tests.programs import find, needs

FOLDER: Final = Path(__file__).parents[3] / "docker" / "monitoring"
PROMETHEUS: Final = FOLDER / "prometheus"
DASHBOARDS: Final = sorted((FOLDER / "grafana" / "dashboards").glob("*.json"))
RULES: Final = [
    rule
    for group in yaml.safe_load((PROMETHEUS / "alerts.yaml").read_text(encoding="utf-8"))["groups"]
    for rule in group["rules"]
]
TARGET: Final = {"job", "instance"}
"""The labels that Prometheus adds to every scraped series."""
SUFFIXES: Final = {"histogram": ("_bucket", "_sum", "_count")}
SHOWN: Final = {
    metric.name + suffix: TARGET | set(metric.labels) | ({"le"} if suffix == "_bucket" else set())
    for metric in METRICS
    for suffix in SUFFIXES.get(metric.kind, ("",))
} | {
    "up": TARGET,
    "raftkv_expected_members": TARGET | {"namespace", "cluster"},
    "process_resident_memory_bytes": TARGET,
    "process_cpu_seconds_total": TARGET,
    "ALERTS": TARGET | {"alertname", "alertstate", "peer"},
}
"""The labels of each known series, from raftkv, its operator, Prometheus and the Prometheus client library."""


def labels(query: promql.Expr) -> set[str]:
    """Return the labels of the query's result. Fails if the query uses an unknown metric or label."""
    match query:
        case promql.VectorSelector():
            assert query.name in SHOWN, f"no node shows {query.name}"
            asked = {matcher.name for matcher in query.matchers.matchers}
            assert asked <= SHOWN[query.name], f"{query.name} has no label {asked - SHOWN[query.name]}"
            return SHOWN[query.name]
        case promql.MatrixSelector():
            return labels(query.vector_selector)
        case promql.Call():
            return set().union(*map(labels, query.args))
        case promql.ParenExpr():
            return labels(query.expr)
        case promql.AggregateExpr():
            kept = set(query.modifier.labels) if query.modifier else set()
            assert kept <= labels(query.expr), f"by {kept}, of {labels(query.expr)}"
            return kept
        case promql.BinaryExpr():
            return joined(query)
        case promql.NumberLiteral() | promql.StringLiteral():
            return set()
    raise AssertionError(f"{type(query).__name__}: teach this test what its labels are")


def joined(query: promql.BinaryExpr) -> set[str]:
    left, right = labels(query.lhs), labels(query.rhs)
    modifier = query.modifier
    if modifier is None or modifier.matching is None:
        return left | right
    on = set(modifier.matching.labels)
    assert on <= left & right, f"on {on}, of {left} and {right}"
    return right if modifier.card == promql.VectorMatchCardinality.OneToMany else left


def check(query: str, text: str = "") -> None:
    """Check a query, and that its result has the labels that ``text`` uses as ``{{name}}`` or ``{{
    $labels.name }}``.
    """
    query = query.replace("$__rate_interval", "1m")
    shown = set(re.findall(r"{{\s*(?:\$labels\.)?([a-z]\w*)\s*}}", text))
    found = labels(promql.parse(query))
    assert shown <= found, f"shows {shown - found}, which {query} has not"


@pytest.mark.parametrize("rule", RULES, ids=lambda rule: rule["alert"])
def test_alert_uses_existing_metrics_and_has_a_remedy(rule):
    assert rule["labels"]["severity"] in {"warning", "critical"}
    for text in (rule["annotations"]["summary"], rule["annotations"]["remedy"]):
        check(rule["expr"], text)


def test_every_alert_fires_in_some_test():
    """The failure scenarios are in alerts.test.yaml, which promtool runs below."""
    played = (PROMETHEUS / "alerts.test.yaml").read_text(encoding="utf-8")
    assert {rule["alert"] for rule in RULES} == set(re.findall(r'{alertname="(\w+)"[^}]*}\', value: 1}', played))


@needs("promtool")
def test_alerts_fire_for_failures_and_for_nothing_else():
    command = [find("promtool"), "test", "rules", "alerts.test.yaml"]
    done = subprocess.run(command, cwd=PROMETHEUS, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def queries(dashboard: dict[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield each query of the dashboard with the text that uses its labels."""
    for panel in dashboard["panels"]:
        yield from ((target["expr"], target["legendFormat"]) for target in panel["targets"])
    for item in dashboard["annotations"]["list"]:
        yield item["expr"], item["titleFormat"] + item["textFormat"]
    for item in dashboard["templating"]["list"]:
        if item["type"] == "query":
            metric, label = re.fullmatch(r"label_values\((\w+), (\w+)\)", item["query"]["query"]).groups()
            yield metric, f"{{{{{label}}}}}"


@pytest.mark.parametrize("path", DASHBOARDS, ids=lambda path: path.stem)
def test_dashboard_uses_existing_metrics(path):
    for query, text in queries(json.loads(path.read_text(encoding="utf-8"))):
        check(query, text)


@pytest.mark.parametrize("path", DASHBOARDS, ids=lambda path: path.stem)
def test_no_panels_overlap(path):
    panels = json.loads(path.read_text(encoding="utf-8"))["panels"]
    assert len({panel["id"] for panel in panels}) == len(panels)
    places = [panel["gridPos"] for panel in panels]
    assert all(place["x"] + place["w"] <= 24 for place in places)
    for one, other in combinations(places, 2):
        beside = one["x"] + one["w"] <= other["x"] or other["x"] + other["w"] <= one["x"]
        assert beside or one["y"] + one["h"] <= other["y"] or other["y"] + other["h"] <= one["y"], (one, other)


@pytest.mark.parametrize(
    ("query", "text", "mistake"),
    [
        ("raftkv_raft_rolle", "", "no node shows raftkv_raft_rolle"),
        ("rate(raftkv_fsync_duration_seconds[5m])", "", "no node shows"),
        ('raftkv_raft_term{role="leader"}', "", "has no label {'role'}"),
        ("sum by (peer) (raftkv_raft_term)", "", "by {'peer'}"),
        ("raftkv_raft_peer_connected and on (peer) raftkv_raft_role", "", "on {'peer'}"),
        ("sum by (job) (raftkv_raft_term)", "{{ $labels.instance }}", "shows {'instance'}"),
    ],
)
def test_invalid_query_is_detected(query, text, mistake):
    with pytest.raises(AssertionError, match=re.escape(mistake)):
        check(query, text)


@pytest.mark.parametrize("nodes", ["3", "5"])
def test_compose_mounts_existing_files(nodes):
    text = (FOLDER / "compose.monitoring.yaml").read_text(encoding="utf-8").replace("${NODES:-3}", nodes)
    mounts = [volume.split(":") for item in yaml.safe_load(text)["services"].values() for volume in item["volumes"]]
    files = {there: FOLDER.parent / here for here, there, *_ in mounts if here.startswith(".")}
    assert [str(path) for path in files.values() if not path.exists()] == []
    assert len(yaml.safe_load(files["/etc/prometheus/nodes.yaml"].read_text())[0]["targets"]) == int(nodes)
    provider = yaml.safe_load(files["/etc/grafana/provisioning/dashboards/raftkv.yaml"].read_text())["providers"][0]
    assert sorted(files[provider["options"]["path"]].glob("*.json")) == DASHBOARDS

"""The results of :mod:`raftkv.health` as metrics."""

from __future__ import annotations

from raftkv.health import DEGRADED, HEALTHY, KINDS, UNAVAILABLE
from raftkv.server.commands.own_health import group_health, own_problems
from raftkv.server.monitoring.metrics.declaration import Labels, Metric, Scrape


def _problems(scrape: Scrape) -> list[tuple[Labels, bool]]:
    found = {problem.kind for problem in own_problems(scrape.node)}
    return [((name, kind.effect.name.lower()), name in found) for name, kind in KINDS.items()]


def _verdict(scrape: Scrape) -> list[tuple[Labels, bool]]:
    if scrape.status.role != "leader" and scrape.status.leader_id:
        return []
    found = group_health(scrape.node).verdict
    return [((verdict,), verdict == found) for verdict in (HEALTHY, DEGRADED, UNAVAILABLE)]


def _members(scrape: Scrape) -> list[tuple[Labels, bool]]:
    if scrape.status.role != "leader":
        return []
    healthy = group_health(scrape.node).healthy
    return [((name,), name in healthy) for name in sorted([scrape.status.node_id, *scrape.status.peers])]


def health_metrics() -> tuple[Metric, ...]:
    """Return the metrics of the health of this node and its Raft group."""
    return (
        Metric(
            "raftkv_health",
            "gauge",
            "1 for the verdict of `raftkv cluster status`. Exported by the leader, and by nodes that have none.",
            _verdict,
            ("verdict",),
        ),
        Metric("raftkv_member_healthy", "gauge", "On the leader, 1 for each healthy member.", _members, ("member",)),
        Metric("raftkv_problem", "gauge", "1 while this node has this problem.", _problems, ("kind", "effect")),
    )

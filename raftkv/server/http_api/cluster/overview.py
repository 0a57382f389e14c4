"""Combines the members' reports into one description of the cluster. It does no I/O.

The reports are not simultaneous and may disagree: a partitioned leader believes in its leadership for up to an election
timeout, and so do the followers of a dead one. A member therefore counts as the leader only while a majority of the
voters is linked to it and in its term.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from itertools import combinations
from typing import Annotated, Literal, TypeAlias

from msgspec import Meta, Struct
from msgspec.structs import replace

from raftkv.health import Health, assess
from raftkv.health.cluster import SILENT_MS
from raftkv.server.http_api.cluster.reports import MemberState, Peer, Report, Resources

LinkState: TypeAlias = Literal["up", "down", "cut", "unknown"]


class Member(Struct):
    """A member. If error is set, the other fields are the last known ones."""

    id: str
    voter: bool
    error: Annotated[str | None, Meta(description="Why the member did not reply.")]
    age_ms: Annotated[int | None, Meta(description="The time since its last reply.")]
    state: MemberState | None
    resources: Annotated[Resources | None, Meta(description="Needs permission for INFO.")]
    console_url: Annotated[str | None, Meta(description="Needs permission for CONFIG GET.")]


class Link(Struct):
    """The connections between two members. The state cut means that FAULT CUT blocks them."""

    a: str
    b: str
    state: LinkState
    round_trip_ms: Annotated[float | None, Meta(description="The network's round-trip time; null if unknown.")] = None


class Cluster(Struct):
    """The cluster, as far as the serving node can reach it."""

    node: Annotated[str, Meta(description="The serving node.")]
    time_ms: int
    health: Literal["healthy", "degraded", "unavailable"]
    leader: Annotated[str | None, Meta(description="The leader that a majority follows.")]
    term: Annotated[int, Meta(description="The leader's term, or else the highest one.")]
    commit_index: int
    voters: int
    quorum: int
    members: list[Member]
    links: list[Link]
    warnings: Annotated[
        list[str], Meta(description="Problems with zones, timeouts, the preferred leader and autopilot.")
    ]
    reasons: Annotated[list[str], Meta(description="Why it is not healthy, the most important first.")]
    backup_problems: Annotated[list[str], Meta(description="The reasons that concern the archive and backups.")]
    healthy_voters: Annotated[int, Meta(description="The voters that count towards a restart permit.")]
    restorable_from_ms: Annotated[int | None, Meta(description="The first restorable time; null if none is known.")]
    restorable_to_ms: int | None


def combine(node: str, reports: Mapping[str, Report], *, now: float, time_ms: int) -> Cluster:
    """Describe the cluster. ``now`` is on the clock of ``Report.received_at``."""
    current = {name: report.state for name, report in reports.items() if report.state and report.error is None}
    configuration = _newest_configuration(reports)
    names = sorted({*reports, *configuration})
    voters = {name for name, peer in configuration.items() if peer.voter}
    quorum = len(voters) // 2 + 1
    links = [Link(a, b, _link_state(a, b, reports), _round_trip_ms(a, b, reports)) for a, b in combinations(names, 2)]
    term, leader = _leadership(current, links, voters, quorum)
    commit_index = max((report.state.commit_index for report in reports.values() if report.state), default=0)
    members = []
    for name in names:
        report = reports.get(name) or Report(f"{node} does not know this member yet")
        state = report.state and replace(report.state, lag=max(0, commit_index - report.state.applied_index))
        age_ms = int(1000 * (now - report.received_at)) if state else None
        members.append(Member(name, name in voters, report.error, age_ms, state, report.resources, report.console_url))
    health = _assess(reports, term, leader, members)
    first_ms, last_ms = health.restorable_ms or (None, None)
    return Cluster(
        node=node,
        time_ms=time_ms,
        health=health.verdict,
        leader=leader,
        term=term,
        commit_index=commit_index,
        voters=len(voters),
        quorum=quorum,
        members=members,
        links=links,
        warnings=health.warnings,
        reasons=health.reasons,
        backup_problems=health.backup_problems,
        healthy_voters=len(health.healthy & voters),
        restorable_from_ms=first_ms,
        restorable_to_ms=last_ms,
    )


def _assess(reports: Mapping[str, Report], term: int, leader: str | None, members: list[Member]) -> Health:
    """Assess the cluster. The majority that follows ``leader`` stands in for a read barrier through it."""
    replies = {name: report.replies for name, report in reports.items() if report.replies and report.error is None}

    def confirmed(name: str) -> bool | None:
        membership, status = replies[name].membership, replies[name].status
        if (membership["term"], membership["leader_id"]) != (term, leader) or status.get("digest_conflict"):
            return False
        return True if name == leader or leader not in replies else None

    health = assess([dataclasses.replace(report, confirmed=confirmed(name)) for name, report in replies.items()])
    silent = [f"{member.id} does not reply" for member in members if member.error and member.id in health.running]
    return dataclasses.replace(health, problems=health.problems + silent)


def _newest_configuration(reports: Mapping[str, Report]) -> dict[str, Peer]:
    """Return the configuration of the member that has committed the most, preferring members that reply."""
    ranked = [
        ((report.error is None, report.state.commit_index, report.state.role == "leader"), report.configuration)
        for report in reports.values()
        if report.state and report.configuration
    ]
    return max(ranked, key=lambda pair: pair[0])[1] if ranked else {}


def _link_state(a: str, b: str, reports: Mapping[str, Report]) -> LinkState:
    views = []
    for name, other in ((a, b), (b, a)):
        report = reports.get(name)
        if report and report.error is None and report.state and report.configuration:
            if other in report.state.cut:
                return "cut"
            views.append(report.configuration.get(other))
    if not all(view and view.connected for view in views):
        return "down"
    # The connections of a frozen member stay open, so one end's word is not enough.
    if len(views) == 2 or any(view and 0 <= view.last_contact_ms <= SILENT_MS for view in views):
        return "up"
    return "unknown"


def _round_trip_ms(a: str, b: str, reports: Mapping[str, Report]) -> float | None:
    """Return the lower of the times that the two ends have measured."""
    times = []
    for name, other in ((a, b), (b, a)):
        report = reports.get(name)
        if report and report.error is None and report.configuration and other in report.configuration:
            times.append(report.configuration[other].round_trip_us)
    return min((us / 1000 for us in times if us >= 0), default=None)


def _leadership(
    current: Mapping[str, MemberState], links: list[Link], voters: set[str], quorum: int
) -> tuple[int, str | None]:
    """Return the term and id of the leader that a majority follows, or the highest term and None."""
    for term, leader in sorted(
        {(state.term, state.leader) for state in current.values() if state.leader}, reverse=True
    ):
        if leader in current and current[leader].role != "leader":
            continue
        linked = {leader}.union(
            *({link.a, link.b} for link in links if link.state == "up" and leader in {link.a, link.b})
        )
        if sum(name not in current or current[name].term == term for name in linked & voters) >= quorum:
            return term, leader
    return max((state.term for state in current.values()), default=0), None

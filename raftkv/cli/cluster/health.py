"""Derives the verdict of ``raftkv cluster status`` from the members' reports. No I/O."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

from raftkv.util.quorum import LAG_MAX, SILENT_MS

HEALTHY: Final = "healthy"
DEGRADED: Final = "degraded"
UNAVAILABLE: Final = "unavailable"
FAILED: Final = frozenset({"down", "unresponsive", "halted", "disconnected"})
"""The states in which a voter does not count towards the quorum."""

Fields = dict[str, Any]


@dataclass(frozen=True, slots=True)
class Report:
    """One node's replies to RAFT.MEMBERS, RAFT.STATUS and INFO."""

    node: str
    address: str
    membership: Fields
    status: Fields
    memory_full: bool = False
    confirmed: bool | None = False
    """Whether a quorum confirmed a read barrier through this node. None if the user may not run one."""

    @property
    def is_leader(self) -> bool:
        """Whether this node is the leader, inferred from the fact that only a leader reports lag.

        The role in RAFT.STATUS cannot be used: it is always ``leader`` if database 0 is eventually consistent.
        """
        return any(member["lag"] >= 0 for member in self.membership["members"])


@dataclass(frozen=True, slots=True)
class Health:
    """The verdict, its reasons (the most important first), and RAFT.MEMBERS with a ``state`` for each member."""

    verdict: str
    reasons: list[str]
    membership: Fields
    eventual_at: list[str]
    """The nodes known to keep serving the eventually consistent databases while there is no quorum."""
    recovering: bool
    """Whether an election may end the outage: a quorum of voters is up, or may still be starting."""
    warnings: list[str]
    """Problems that do not affect the verdict: zones, timeouts, the leader's place and autopilot's progress."""
    round_trips_us: dict[str, dict[str, int]]
    """The round-trip times that each responding member has measured to the others."""


def best_view(reports: Sequence[Report]) -> Report:
    """Choose the node whose status report best describes the cluster, and return that report. Prefer the current
    leader, and otherwise the node with the newest term and configuration.
    """
    term = max(report.membership["term"] for report in [report for report in reports if report.confirmed] or reports)
    return max(
        (report for report in reports if report.membership["term"] == term),
        key=lambda report: (
            not report.status.get("halted"),
            report.is_leader,
            bool(report.confirmed),
            report.membership["configuration_index"],
        ),
    )


def assess(reports: Sequence[Report]) -> Health:
    """Assess the cluster: unavailable if writes cannot succeed, degraded if they can but a member has a problem."""
    view, by_node = best_view(reports), {report.node: report for report in reports}
    confirmed = any(report.confirmed for report in reports)
    members, problems = [], []
    for member in view.membership["members"]:
        state, detail = _state(member, by_node.get(member["node"]), view, confirmed=confirmed)
        members.append(member | {"state": state})
        if state != "up" and member["role"] != "none":
            problems.append(f"{'' if member['voter'] else 'learner '}{member['node']} is {state}: {detail}")
    outage = _outage(view, members, confirmed=confirmed)
    blockers = [outage] if outage else []
    blockers += [f"writes that need disk space are rejected: {alarm}" for alarm in view.status.get("alarms", ())]
    if view.memory_full:
        blockers.append("writes that need memory are rejected (OOM): delete keys or raise maxmemory")
    reasons = _founding_problems(reports) + blockers + problems
    verdict = UNAVAILABLE if blockers else DEGRADED if reasons else HEALTHY
    running = [member["node"] for member in members if member["node"] in by_node and member["state"] != "halted"]
    eventual_at = running if outage and view.membership.get("eventual_databases") else []
    recovering = bool(outage) and not view.status.get("apply_paused") and _quorum_expected(members)
    warnings = [text for name in ("zone_warning", "leader_preference") if (text := view.status.get(name))]
    warnings += [f"{item.node}: {text}" for item in reports if (text := item.status.get("timeout_warning"))]
    if waiting := view.status.get("autopilot_waiting"):
        warnings.append(f"the voters are not yet the desired members of autopilot: {waiting}")
    round_trips = {report.node: times for report in reports if report.node and (times := _round_trips(report))}
    membership = view.membership | {"members": members}
    return Health(verdict, reasons, membership, eventual_at, recovering, warnings, round_trips)


def _round_trips(report: Report) -> dict[str, int]:
    others = (member for member in report.membership["members"] if member["node"] != report.node)
    # Older nodes do not have the field.
    return {member["node"]: member["round_trip_us"] for member in others if member.get("round_trip_us", -1) >= 0}


def _founding_problems(reports: Sequence[Report]) -> list[str]:
    """Return the signs that nodes restarted empty. They come first, because the only member with data may then appear
    to be down, and must not be replaced.
    """
    reporters: dict[str, str] = {}
    for report in reports:
        if problem := report.status.get("incarnation_conflict") or report.status.get("bootstrapping"):
            reporters.setdefault(problem, report.node)
    return [f"{node} reports: {problem}" for problem, node in reporters.items()]


def _quorum_expected(members: list[Fields]) -> bool:
    """Return whether a majority of the voters is up or may soon be.

    A voter that has never been in contact counts as up, because it may be starting. An empty list of voters also gives
    True, because the reporting node may still be joining.
    """
    voters = [member for member in members if member["voter"]]
    expected = sum(
        voter["state"] not in FAILED or (voter["state"] == "down" and voter["last_contact_ms"] < 0) for voter in voters
    )
    return not voters or expected > len(voters) // 2


def _state(member: Fields, own: Report | None, view: Report, *, confirmed: bool) -> tuple[str, str]:
    status = own.status if own else {}
    for name, state in (("halted", "halted"), ("apply_paused", "paused"), ("repairing", "repairing")):
        if status.get(name):
            return state, status[name]
    # Followers exchange no heartbeats, so a follower's last contact with another one means nothing.
    silent = not 0 <= member["last_contact_ms"] < SILENT_MS and (view.is_leader or not confirmed)
    if own is None and not member["connected"]:
        return "down", f"it does not respond, and {view.node or view.address} has no link to it"
    if own is None and silent:
        return "unresponsive", "its link is open, but it sends nothing (frozen or cut off)"
    if own and own is not view and own.confirmed is False and confirmed:
        if silent or not member["connected"] or not own.membership["leader_id"]:
            return "disconnected", "it is running, but is cut off from the leader"
        return "lagging", "it did not catch up with the leader in time"
    if member["lag"] > LAG_MAX:
        return "lagging", f"{member['lag']} entries behind"
    return "up", ""


def _outage(view: Report, members: list[Fields], *, confirmed: bool) -> str:
    """Return the reason why writes cannot be committed and applied, or an empty string if they can."""
    voters = [member for member in members if member["voter"]]
    up, quorum = sum(voter["state"] not in FAILED for voter in voters), len(voters) // 2 + 1
    leader = view.membership["leader_id"]
    if not voters:
        return f"{view.node or view.address} is not a member of a cluster yet"
    if up < quorum:
        return f"quorum lost: {up} of {len(voters)} voters up, {quorum} needed"
    if view.status.get("apply_paused"):
        waiting = ", ".join(view.status["waiting_for"])
        return "apply is paused after a failed entry" + (f", waiting for {waiting}" if waiting else "")
    if not leader:
        return f"no leader: {up} of {len(voters)} voters are up, but no quorum has elected one; check their links"
    if not confirmed and view.confirmed is not None:
        return f"leader {leader} gets no confirmation from a quorum; check the members' links and disks"
    return ""

"""Derives the health of a Raft group from the reports of any of its members.

The leader's report is enough for the verdict, because members tell each other their links and their most serious
problem. The reports of the others add the details, and cover releases that do not.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, Literal

from raftkv.health.member import LAG_MAX, Effect, Problem, find_problems, is_healthy, most_serious
from raftkv.versions import PLACEMENT

HEALTHY: Final = "healthy"
DEGRADED: Final = "degraded"
UNAVAILABLE: Final = "unavailable"
FAILED: Final = frozenset({"down", "unresponsive", "halted", "disconnected"})
"""The states in which a voter does not count towards the quorum."""
SILENT_MS: Final = 1500
"""A member that has sent nothing for this long, and for three heartbeats, is unresponsive, although its link is open."""
_FOUNDING: Final = frozenset({"incarnation_conflict", "bootstrapping"})
_BLOCKING: Final = frozenset({"disk_full", "memory_full"})

Fields = dict[str, Any]


@dataclass(frozen=True, slots=True)
class Report:
    """One node's replies to RAFT.MEMBERS, RAFT.STATUS and INFO."""

    node: str
    address: str
    membership: Fields
    status: Fields
    info: Fields = field(default_factory=dict)
    confirmed: bool | None = False
    """Whether a quorum confirmed a read barrier through this node. None if none was tried."""

    @property
    def problems(self) -> list[Problem]:
        if "problems" in self.status:
            return [*map(Problem.parse, self.status["problems"])]
        return find_problems(self.info | self.status)

    @property
    def is_leader(self) -> bool:
        """Whether this node is the leader, inferred from the fact that only a leader reports lag.

        The role in RAFT.STATUS cannot be used: it is always ``leader`` if database 0 is eventually consistent.
        """
        return any(member["lag"] >= 0 for member in self.membership["members"])


@dataclass(frozen=True, slots=True)
class Health:
    """The health of a cluster. Without arguments, nothing is wrong."""

    outages: list[str] = field(default_factory=list)
    """Why writes fail."""
    problems: list[str] = field(default_factory=list)
    """What is wrong with members and their links."""
    backup_problems: list[str] = field(default_factory=list)
    """Why a restore may fail or lose writes."""
    warnings: list[str] = field(default_factory=list)
    """Problems that do not affect the verdict: zones, timeouts, the leader's place and autopilot's progress."""
    running: dict[str, str] = field(default_factory=dict)
    """The kind of the most serious problem, or an empty string, for each member that takes part in Raft."""
    broken_links: list[tuple[str, str]] = field(default_factory=list)
    """The pairs of running members that cannot reach each other."""
    membership: Fields = field(default_factory=dict)
    """RAFT.MEMBERS with a ``state`` for each member."""
    has_backups: bool = False
    """Whether any member archives or makes scheduled backups."""
    restorable_ms: tuple[int, int] | None = None
    """The first and the last Unix time to which the cluster can be restored, if they are known."""
    eventual_at: list[str] = field(default_factory=list)
    """The nodes known to keep serving the eventually consistent databases while there is no quorum."""
    recovering: bool = False
    """Whether an election may end the outage: a quorum of voters is up, or may still be starting."""
    settling: bool = False
    """Whether a running member is still connecting or catching up, as it does for a moment after its start."""
    round_trips_us: dict[str, dict[str, int]] = field(default_factory=dict)
    """The round-trip times that each responding member has measured to the others."""

    @property
    def reasons(self) -> list[str]:
        """The reasons for the verdict, the most important first."""
        return self.outages + self.problems + self.backup_problems

    @property
    def verdict(self) -> Literal["healthy", "degraded", "unavailable"]:
        return UNAVAILABLE if self.outages else DEGRADED if self.reasons else HEALTHY

    @property
    def healthy(self) -> frozenset[str]:
        """The members that count towards a restart permit."""
        return frozenset(name for name, kind in self.running.items() if is_healthy(kind))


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
    """Assess the cluster: unavailable if writes cannot succeed, and degraded if they can but there is any problem."""
    if not reports:
        return Health(["no member answers"])
    view, by_node = best_view(reports), {report.node: report for report in reports}
    confirmed = any(report.confirmed for report in reports)
    members, problems, running = [], [], {}
    found = {report.node: [item for item in report.problems if item.kind in _FOUNDING] for report in reports}
    for member in view.membership["members"]:
        name, own = member["node"], by_node.get(member["node"])
        listed = _problems_of(member, own)
        state, detail = _state(member, listed, own, view, confirmed=confirmed)
        members.append(member | {"state": state})
        if member["role"] == "none":
            continue
        if state not in FAILED:
            running[name] = state if state == "lagging" else most_serious([item.kind for item in listed])
        if detail:
            problems.append(f"{'' if member['voter'] else 'learner '}{name} is {state}: {detail}")
        found[name] = [item for item in listed if not detail or item.effect < Effect.UNHEALTHY]
    outage = _outage(view, members, reports, confirmed=confirmed) or _stalled_quorum(members, running)
    outages = [outage] if outage else []
    outages += [f"writes that need disk space are rejected: {alarm}" for alarm in view.status.get("alarms", ())]
    outages += [item.text for item in view.problems if item.kind in {"memory_full", "data_loss"}]
    backup_problems: list[str] = []
    for item, names in _reporters(found).items():
        reason = f"{', '.join(names)} report{'s' * (len(names) == 1)}: {item.text}"
        if item.kind in _FOUNDING:
            # Nodes restarted empty. The only member with data may then appear to be down, and must not be replaced.
            (outages or problems).insert(0, reason)
        elif not (item.kind in _BLOCKING and outages):
            (backup_problems if item.effect is Effect.BACKUP else problems).append(reason)
    unlinked = _broken_links(reports, running)
    serving = [member["node"] for member in members if member["node"] in by_node and member["state"] != "halted"]
    is_stuck = view.status.get("apply_paused") or view.status.get("digest_conflict")
    return Health(
        outages=outages,
        problems=problems + [f"{a} has no link to {b}" for a, b in unlinked],
        broken_links=unlinked,
        backup_problems=backup_problems,
        warnings=_warnings(view, reports),
        running=running,
        membership=view.membership | {"members": members},
        has_backups=any("1" in {item.info.get("archive_enabled"), item.info.get("backup_enabled")} for item in reports),
        restorable_ms=_restorable_ms(reports),
        eventual_at=serving if outage and view.membership.get("eventual_databases") else [],
        recovering=bool(outage) and not is_stuck and _quorum_expected(members),
        settling=bool(unlinked or {"lagging", "may_lack_entries"} & set(running.values())),
        round_trips_us={report.node: times for report in reports if report.node and (times := _round_trips(report))},
    )


def _problems_of(member: Fields, own: Report | None) -> list[Problem]:
    """Return a member's problems by its own report, and otherwise as another member has heard of them."""
    heard = [Problem.parse(member["problem"])] if member.get("problem") else []
    if own is None or not own.status:
        return heard
    # Only the others can see that a member misses committed entries, unless a read barrier has just disproved it.
    heard = [item for item in heard if item.kind == "stopping" or (item.kind == "lagging" and not own.confirmed)]
    return sorted(own.problems + heard, key=lambda item: -item.effect)


def _reporters(found: dict[str, list[Problem]]) -> dict[Problem, list[str]]:
    reporters: dict[Problem, list[str]] = {}
    for name, problems in sorted(found.items()):
        for problem in problems:
            reporters.setdefault(problem, []).append(name)
    return reporters


def _broken_links(reports: Sequence[Report], running: Collection[str]) -> list[tuple[str, str]]:
    pairs: list[list[str]] = []
    for report in reports:
        if report.node in running or not report.node:
            pairs += [[report.node, item["node"]] for item in report.membership["members"] if not item["connected"]]
            pairs += [link.split() for link in report.membership.get("broken_links", ())]
    return sorted({(min(pair), max(pair)) for pair in pairs if all(name in running for name in pair)})


def _warnings(view: Report, reports: Sequence[Report]) -> list[str]:
    warnings = [text for name in ("zone_warning", "leader_preference") if (text := view.status.get(name))]
    warnings += [f"{item.node}: {text}" for item in reports if (text := item.status.get("timeout_warning"))]
    if waiting := view.status.get("autopilot_waiting"):
        warnings.append(f"the voters are not yet the desired members of autopilot: {waiting}")
    return warnings


def _restorable_ms(reports: Sequence[Report]) -> tuple[int, int] | None:
    """Return the range of the member whose copies reach furthest."""
    ranges = [
        (1000 * int(item.info.get("restorable_first_time", 0)), 1000 * int(item.info.get("restorable_last_time", 0)))
        for item in reports
    ]
    return max((times for times in ranges if min(times) > 0), key=lambda times: times[1], default=None)


def _round_trips(report: Report) -> dict[str, int]:
    others = (member for member in report.membership["members"] if member["node"] != report.node)
    # Older nodes do not have the field.
    return {member["node"]: member["round_trip_us"] for member in others if member.get("round_trip_us", -1) >= 0}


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


def _state(
    member: Fields, problems: list[Problem], own: Report | None, view: Report, *, confirmed: bool
) -> tuple[str, str]:
    """Return a member's state and its cause. The cause of ``unhealthy`` is left out, since members may share it."""
    if problems and problems[0].kind in {"halted", "paused", "repairing"}:
        return problems[0]
    silent_ms = max(SILENT_MS, 3 * view.membership.get("heartbeat_ms", 0))
    # Followers exchange no heartbeats, so a follower's last contact with another one means nothing.
    silent = not 0 <= member["last_contact_ms"] < silent_ms and (view.is_leader or not confirmed)
    if own is None and not member["connected"]:
        return "down", f"it does not respond, and {view.node or view.address} has no link to it"
    if own is None and silent:
        return "unresponsive", "its link is open, but it sends nothing (frozen or cut off)"
    is_doubted = own is not None and own is not view and not own.confirmed
    failed_barrier = is_doubted and own is not None and own.confirmed is False and confirmed
    is_cut_off = silent or not member["connected"] or (own is not None and not own.membership["leader_id"])
    if is_cut_off and (failed_barrier or (is_doubted and view.is_leader)):
        return "disconnected", "it is running, but is cut off from the leader"
    if behind := _why_behind(member, problems, failed_barrier=failed_barrier):
        return "lagging", behind
    return "unhealthy" if problems and not is_healthy(problems[0].kind) else "up", ""


def _why_behind(member: Fields, problems: list[Problem], *, failed_barrier: bool) -> str:
    if any(problem.kind in {"stalled", "data_loss", "digest_conflict"} for problem in problems):
        return ""  # these name the cause
    if failed_barrier:
        return "it did not catch up with the leader in time"
    # Every voter is unmatched for a moment after an election. One that reports its progress is judged by that instead.
    reports_progress = member["voter"] and "problem" in member and member.get("supported_version", 0) in PLACEMENT
    if member["lag"] > (LAG_MAX if member["match_index"] or reports_progress else 0):
        return f"{member['lag']} entries behind"
    return next((problem.text for problem in problems if problem.kind == "lagging"), "")


def _outage(view: Report, members: list[Fields], reports: Sequence[Report], *, confirmed: bool) -> str:
    """Return the reason why writes cannot be committed and applied, or an empty string if they can."""
    voters = [member for member in members if member["voter"]]
    up, quorum = sum(voter["state"] not in FAILED for voter in voters), len(voters) // 2 + 1
    leader = view.membership["leader_id"]
    if not voters:
        return f"{view.node or view.address} is not a member of a cluster yet"
    if up < quorum:
        return f"quorum lost: {up} of {len(voters)} voters up, {quorum} needed"
    if view.status.get("failed_index"):
        waiting = ", ".join(view.status["waiting_for"])
        return "apply is paused after a failed entry" + (f", waiting for {waiting}" if waiting else "")
    if view.status.get("digest_conflict") and not view.confirmed:  # releases before 0.3.0 go on serving
        return "digest conflict: the replicas differ; start any member that is down, or choose one with RAFT.REPAIR"
    if view.status.get("apply_paused") and (view.is_leader or not confirmed):  # it waits for a snapshot
        return f"apply is paused on {view.node or view.address}"
    if not leader:
        if waits := [f"{item.node}: {text}" for item in reports if (text := item.status.get("election_waiting"))]:
            return f"no leader: {waits[0]}"
        return f"no leader: {up} of {len(voters)} voters are up, but no quorum has elected one; check their links"
    if not confirmed and view.confirmed is not None:
        return f"leader {leader} gets no confirmation from a quorum; check the members' links and disks"
    return ""


def _stalled_quorum(members: list[Fields], running: dict[str, str]) -> str:
    """A member with a stalled disk stores nothing, but confirms read barriers and may still name a former leader."""
    voters = [member["node"] for member in members if member["voter"]]
    storing = sum(name in running and running[name] != "stalled" for name in voters)
    return "" if 2 * storing > len(voters) else f"quorum lost: {storing} of {len(voters)} voters can write to disk"

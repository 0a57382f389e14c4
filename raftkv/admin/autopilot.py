"""Observes one Raft group and sends requests to its autopilot, for ``raftkv cluster`` and the Kubernetes operator.

Every function takes the client ports of some of the group's nodes, of which any may be down, and finds the leader.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from typing import Any, Final

from raftkv.admin.endpoint import Endpoint
from raftkv.admin.reports import read_report
from raftkv.client.conversion import report
from raftkv.errors import BusyError, NoLeaderError, RaftKVError, UnknownOutcomeError
from raftkv.health import Health, Report, assess, restart_refusal
from raftkv.versions import AUTOPILOT, HEALTH_PERMITS

PROBE_S: Final = 3.0
"""How long a node may take to report its state."""
LEADERLESS_S: Final = 3.0
"""How long a node must have no leader before it counts as outside any quorum."""
POLL_S: Final = 0.2

Fields = dict[str, Any]


@dataclass(frozen=True, slots=True)
class NodeState:
    """What a node reports about itself."""

    has_data: bool
    last_term: int
    last_index: int
    halted: str
    cluster_id: str


@dataclass(frozen=True, slots=True)
class ShardState:
    """A Raft group as its leader sees it or, without one, the node with the newest configuration."""

    leader: str = ""
    cluster_version: int = 0
    voters: tuple[str, ...] = ()
    learners: tuple[str, ...] = ()
    desired: tuple[str, ...] = ()
    """Empty if autopilot is off."""
    settled: bool = False
    """Whether there is a leader, the voters are the desired members, and no change is in progress."""
    waiting: str = ""
    """What autopilot's next change waits for."""
    restarting: str = ""
    """The holder of the restart permit."""
    client_addresses: tuple[str, ...] = ()
    nodes: dict[str, NodeState] = field(default_factory=dict)
    """The nodes that answered, by id."""
    errors: dict[str, str] = field(default_factory=dict)
    """Why the other nodes did not, by address."""
    health: Health = field(default_factory=Health)

    @property
    def missing_version(self) -> int:
        """The cluster version that the group lacks for autopilot and the setting ``shard_only``, or 0."""
        return 0 if self.cluster_version in AUTOPILOT else AUTOPILOT.start


@dataclass(frozen=True, slots=True)
class _Report:
    endpoint: Endpoint
    status: Fields
    membership: Fields
    info: Fields
    autopilot: Fields

    @property
    def members(self) -> list[Fields]:
        return [item for item in self.membership["members"] if item["role"] != "none"]

    @property
    def is_leader(self) -> bool:
        return bool(self.membership["leader_id"] == self.status["node"])


@dataclass(frozen=True, slots=True)
class _Survey:
    reports: list[_Report]
    errors: dict[str, Exception]

    @property
    def leader(self) -> _Report | None:
        leaders = [item for item in self.reports if item.is_leader]
        return max(leaders, key=lambda item: item.status["term"], default=None)

    @property
    def view(self) -> _Report:
        return self.leader or max(self.reports, key=lambda item: item.status["configuration_index"])

    @property
    def health(self) -> Health:
        return assess(
            [
                Report(item.status["node"], item.endpoint.address, item.membership, item.status, item.info, None)
                for item in self.reports
            ]
        )

    def require_leader(self) -> _Report:
        if (leader := self.leader) is not None:
            return leader
        causes = "".join(f"; {error}" for error in self.errors.values())
        raise NoLeaderError(f"no leader was found{causes}")


def _read(node: Endpoint) -> _Report | Exception:
    try:
        with replace(node, timeout_s=min(node.timeout_s, PROBE_S), retry=False).connect(PROBE_S) as connection:
            own = read_report(connection, node.address)
            status = own.status or report(connection.request("RAFT.STATUS"))  # raises the user's NOPERM
            has_autopilot = status.get("cluster_version", 0) in AUTOPILOT
            autopilot = report(connection.request("RAFT.AUTOPILOT", "STATUS")) if has_autopilot else {}
    except (OSError, RaftKVError, ValueError) as error:
        return error
    return _Report(node, status, own.membership, own.info, autopilot)


def _survey(nodes: Sequence[Endpoint]) -> _Survey:
    with ThreadPoolExecutor(max(1, len(nodes))) as threads:
        found = dict(zip(nodes, threads.map(_read, nodes), strict=True))
    reports = [item for item in found.values() if isinstance(item, _Report)]
    answered = {item.status["node"] for item in reports}
    for item in list(reports):
        leader = item.membership["leader_id"]
        address = next((member["client_address"] for member in item.members if member["node"] == leader), "")
        if address and leader not in answered and item.endpoint.tls_target is None:  # that names only one node
            answered.add(leader)
            endpoint = item.endpoint.at(address)
            found[endpoint] = other = _read(endpoint)
            # Behind NAT or a port forward, an advertised address may lead to another cluster.
            if isinstance(other, _Report) and other.status["cluster"] == item.status["cluster"]:
                reports.append(other)
    return _Survey(reports, {node.address: item for node, item in found.items() if isinstance(item, Exception)})


def observe(nodes: Sequence[Endpoint]) -> ShardState:
    """Return the state of the group. Nodes that fail to answer are listed in its ``errors``."""
    survey = _survey(nodes)
    errors = {address: str(error) for address, error in survey.errors.items()}
    if not survey.reports:
        return ShardState(errors=errors, health=survey.health)
    leader, view = survey.leader, survey.view
    voters = tuple(item["node"] for item in view.members if item["voter"])
    desired = tuple(item.partition("=")[0] for item in view.autopilot.get("desired", ()))
    is_current = set(voters) == set(desired)  # the last change may end between the two requests
    return ShardState(
        leader=leader.status["node"] if leader else "",
        cluster_version=view.status.get("cluster_version", 0),
        voters=voters,
        learners=tuple(item["node"] for item in view.members if not item["voter"]),
        desired=desired,
        settled=bool(leader and view.autopilot.get("settled")) and is_current,
        waiting=view.autopilot.get("waiting", "") if leader else "there is no leader",
        restarting=view.autopilot.get("restarting", ""),
        client_addresses=tuple(filter(None, (item["client_address"] for item in view.members))),
        nodes={item.status["node"]: _node_state(item.status) for item in survey.reports},
        errors=errors,
        health=survey.health,
    )


def _node_state(status: Fields) -> NodeState:
    return NodeState(
        has_data=status["configuration_index"] > 0,
        last_term=status[
            "last_term" if "last_term" in status else "term"
        ],  # older releases report only the current term
        last_index=status["last_index"],
        halted=status["halted"],
        cluster_id=status["cluster"],
    )


def _send(leader: _Report, *words: str) -> None:
    """Send a request that is safe to repeat."""
    if (version := leader.status.get("supported_version", 0)) not in AUTOPILOT:
        raise RaftKVError(
            f"autopilot needs cluster version {AUTOPILOT.start}, and the leader supports {version}: upgrade it"
        )
    _request(leader, "RAFT.AUTOPILOT", *words)


def _request(leader: _Report, *words: str) -> None:
    try:
        with leader.endpoint.connect(leader.endpoint.timeout_s) as connection:
            connection.request(*words)
    except OSError as error:
        raise UnknownOutcomeError(f"the leader at {leader.endpoint.address} did not answer: {error}") from error


def set_members(nodes: Sequence[Endpoint], members: Mapping[str, str]) -> None:
    """Set the desired members, as peer addresses by node id. Without any, autopilot is off. Raises RaftKVError."""
    _send_members(_survey(nodes).require_leader(), members)


def keep_members(nodes: Sequence[Endpoint]) -> None:
    """Turn autopilot on with the current and future voters, unless it is on. Raises RaftKVError."""
    leader = _survey(nodes).require_leader()
    if not leader.autopilot.get("desired"):
        replaced = {item["replaces"] for item in leader.members}
        kept = [item for item in leader.members if (item["voter"] or item["promote"]) and item["node"] not in replaced]
        _send_members(leader, {item["node"]: item["peer_address"] for item in kept})


def _send_members(leader: _Report, members: Mapping[str, str]) -> None:
    listed = [f"{node_id}={address}" for node_id, address in members.items()]
    _send(leader, *(["MEMBERS", *listed] if listed else ["OFF"]))


def request_restart(nodes: Sequence[Endpoint], node_id: str, stopped: Collection[str] = ()) -> None:
    """Return if the member may restart now. Otherwise raise RaftKVError with the reason.

    ``nodes`` should include the member, and ``stopped`` names the members that are known not to run. Without a leader,
    the member may restart only if it cannot be part of a quorum that the caller does not reach.
    """
    deadline = time.monotonic() + LEADERLESS_S
    while _is_leaderless(survey := _survey(nodes), node_id, stopped):
        if time.monotonic() >= deadline:
            return
        time.sleep(POLL_S)
    leader = survey.require_leader()
    if (version := leader.status.get("cluster_version", 0)) not in HEALTH_PERMITS:
        _check_restart(leader, survey.health, node_id)
    if version in AUTOPILOT:
        _send(leader, "RESTART", node_id)
    else:
        _request(leader, "RAFT.TOKEN")  # a leader that is cut off takes the members of the majority to be down


def _is_leaderless(survey: _Survey, node_id: str, stopped: Collection[str]) -> bool:
    """Return whether ``node_id`` has no leader: it says so, or too few voters are unaccounted for to have one."""
    if not survey.reports or any(item.membership["leader_id"] for item in survey.reports):
        return False
    known = {*stopped, *(item.status["node"] for item in survey.reports)}
    voters = {item["node"] for item in survey.view.members if item["voter"]}
    # The nodes that answer may have missed new voters, so the caller's nodes are counted as well.
    is_minority = bool(voters) and 2 * len(voters - known) <= len(voters) and len(survey.errors) <= len(known)
    return node_id in known or is_minority


def _check_restart(leader: _Report, health: Health, node_id: str) -> None:
    """Apply the leader's rule for older releases, whose members do not tell the leader their problems."""
    members = {item["node"]: item for item in leader.members}
    if node_id not in members:
        raise RaftKVError(f"{node_id} is not a member; the members are: {', '.join(members)}")
    voters = [name for name, item in members.items() if item["voter"]]
    is_growing = any(item["promote"] for item in members.values())
    refusal = restart_refusal(
        node_id, voters, health.running, is_growing=is_growing, keeps_data=True, broken_links=health.broken_links
    )
    if refusal and node_id in health.running:
        raise BusyError(f"{node_id} must not restart now: {refusal}")

"""Implements ``raftkv cluster``: queries and changes the membership, and formats the results.

Requests go through :mod:`raftkv.client`, which finds the leader and, until its deadline, retries requests that
definitely failed. A change whose reply was lost is not retried: the configuration shows whether it took effect.
"""

from __future__ import annotations

import shlex
import time
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Final

from raftkv.admin import tls
from raftkv.cli import tables
from raftkv.client import RaftKV
from raftkv.client.conversion import report
from raftkv.config import PEER_PORT_OFFSET
from raftkv.errors import RaftKVError, UnknownOutcomeError
from raftkv.health import FAILED, Health
from raftkv.util.setting_types import PORT_MAX, join_address, split_address

POLL_S: Final = 0.2
"""Polling interval while waiting for a learner to be promoted."""
ATTEMPT_TIMEOUT_S: Final = 8.0
"""Timeout for one request to one node, longer than a node's default wait for a quorum."""
DISTANT_US: Final = 2000
"""The round-trip time from which ``status`` shows the links of a cluster that has no zones."""

Fields = dict[str, Any]


class MemberRemovedError(RaftKVError):
    """The awaited node has been removed from the cluster."""


@dataclass(frozen=True, slots=True)
class Membership:
    """A parsed reply to RAFT.MEMBERS."""

    fields: Fields

    @property
    def members(self) -> list[Fields]:
        found: list[Fields] = self.fields["members"]
        return [item for item in found if item["role"] != "none"]

    def get(self, node_id: str) -> Fields | None:
        return next((member for member in self.members if member["node"] == node_id), None)

    def is_too_old(self, member: Fields) -> bool:
        """Whether the member's release is known to be too old for the current cluster version. The other members refuse
        connections from such a member.
        """
        return bool(0 < member.get("supported_version", 0) < self.fields.get("cluster_version", 0))

    @property
    def voters(self) -> int:
        return sum(member["voter"] for member in self.members)

    @property
    def fault_tolerance(self) -> str:
        """Describe the cluster's fault tolerance, such as ``3 voters, 1 may fail``. Without a leader, the ``may fail``
        clause is omitted.
        """
        down = sum(bool(member["voter"]) and not member["connected"] for member in self.members)
        text = _pluralize(self.voters, "voter") + (f", {down} not connected" if down else "")
        connected = [member for member in self.members if member["voter"] and member["connected"]]
        if unhealthy := sum(member.get("state", "up") != "up" for member in connected):
            text, down = f"{text}, {unhealthy} unhealthy", down + unhealthy
        if not self.fields["leader_id"]:
            return text
        spare = (self.voters - 1) // 2 - down
        return f"{text}, {spare if spare > 0 else 'none'} {'more ' if down else ''}may fail"


class Admin:
    """A client for cluster administration commands."""

    def __init__(self, address: str, *, timeout_s: float, user: str, password: str) -> None:
        """Connect through ``address``, which may be any node. ``timeout_s`` bounds each request, including retries."""
        self._client = RaftKV(
            [address],
            deadline_s=timeout_s,
            attempt_timeout_s=min(ATTEMPT_TIMEOUT_S, timeout_s),
            username=user or None,
            password=password or None,
            max_connections=2,
            **tls.arguments(),
        )

    def close(self) -> None:
        self._client.close()

    def membership(self) -> Membership:
        """Return the membership as the leader sees it or, without a leader, as the contacted node sees it."""
        return Membership(self._client.cluster_members())

    def alarms(self) -> list[Fields]:
        """Return the active alarms."""
        return [report(item) for item in self._client.execute("RAFT.ALARM", "LIST")]

    def clear_alarm(self, node_id: str, kind: str) -> int:
        """Clear an alarm, and return the number of alarms cleared."""
        return int(self._client.execute("RAFT.ALARM", "CLEAR", node_id, kind))

    def change(self, args: list[str], happened: Callable[[Membership], bool]) -> Membership:
        """Send a membership command and return the resulting membership.

        If the outcome is unknown, ``happened`` decides from the membership whether the change took effect.
        """
        try:
            self._client.execute(*args)
        except UnknownOutcomeError as error:
            membership = self.membership()
            if not happened(membership):
                msg = f"it is unknown whether the change took effect ({error.message}); see: raftkv cluster status"
                raise UnknownOutcomeError(msg) from error
            return membership
        return self.membership()

    def wait(
        self, node_id: str, *, within_s: float, on_progress: Callable[[str], None], monotonic: Callable[[], float]
    ) -> Membership:
        """Wait until ``node_id`` is a voter.

        Raises MemberRemovedError if the node is removed, and RaftKVError if its version is too old or time runs out.
        """
        until = monotonic() + within_s
        while True:
            membership = self.membership()
            member = membership.get(node_id)
            if member is None:
                raise MemberRemovedError(f"{node_id} is no longer a member: it was removed")
            if member["voter"]:
                return membership
            if membership.is_too_old(member):
                raise RaftKVError(
                    f"{node_id} supports cluster version {member['supported_version']}, and this cluster is at "
                    f"{membership.fields['cluster_version']}: it gets no data and no vote. Upgrade it, or run: raftkv cluster "
                    f"remove {node_id}"
                )
            progress = describe(member)
            if monotonic() >= until:
                msg = f"not yet a voter after {within_s:g} s ({progress}); promotion continues in the background, see: raftkv cluster status"
                raise RaftKVError(msg)
            on_progress(progress)
            time.sleep(POLL_S)


def describe(member: Fields) -> str:
    """Describe how far a learner has caught up."""
    node_id = member["node"]
    if not member["connected"]:
        return f"{node_id} is not connected to the leader: is it running?"
    if member["lag"] < 0:
        return f"{node_id}: waiting for a leader"
    return f"{node_id} is a learner, {member['lag']} entries behind"


# ---------------------------------------------------------------- formatting
def health_text(health: Health) -> str:
    """Format the output of ``status``: verdict, reasons, warnings, summary and tables."""
    first, *rest = [reason if reason.isprintable() else ascii(reason) for reason in health.reasons] or [
        "all members are up"
    ]
    if health.eventual_at:
        rest.append(f"eventual databases still serve reads and writes at {', '.join(health.eventual_at)}")
    members = [
        item | {"connected": 0, "role": item["state"], "lag": -1}
        if item["state"] in FAILED and item["role"] != "none"
        else item
        for item in health.membership["members"]
    ]
    membership = Membership(health.membership | {"members": members})
    lines = [f"{health.verdict}: {first}", *(f"  {item}" for item in rest)]
    lines += [f"warning: {text if text.isprintable() else ascii(text)}" for text in health.warnings]
    lines.append(summary(membership))
    if health.restorable_ms:
        lines.append(f"restorable from {' to '.join(map(_format_time, health.restorable_ms))} UTC")
    elif health.has_backups:
        lines.append("no restorable time is known")
    lines += ["", table(membership)]
    if placement := placement_table(members, health.round_trips_us):
        lines += ["", placement]
    return "\n".join(lines)


def placement_table(members: list[Fields], round_trips_us: dict[str, dict[str, int]]) -> str:
    """Format each member's zone, priority and round-trip times to the others.

    Return an empty string if no member has a zone or a priority, and all links are as fast as a local network's.
    """
    slowest_us = max((us for times in round_trips_us.values() for us in times.values()), default=0)
    if slowest_us < DISTANT_US and not any(item.get("zone") or item.get("leader_priority") for item in members):
        return ""
    names = [member["node"] for member in members]

    def row(member: Fields) -> list[str]:
        times = round_trips_us.get(member["node"], {})
        cells = ["" if to == member["node"] else f"{times[to] / 1000:.1f} ms" if to in times else "?" for to in names]
        return [member["node"], member.get("zone", ""), str(member.get("leader_priority", 0)), *cells]

    figures = ["priority", *(f"to {name}" for name in names)]
    return tables.table(["node", "zone", *figures], map(row, members), figures)


def summary(membership: Membership) -> str:
    """Format the cluster's id, leader, size and version as one line."""
    fields = membership.fields
    learners = len(membership.members) - membership.voters
    leader = fields["leader_id"] or "none"
    text = f"cluster {fields['cluster']}, leader {leader}, term {fields['term']}: {membership.fault_tolerance}" + (
        f"; {_pluralize(learners, 'learner')}" if learners else ""
    )
    if fields.get("shard") is not None:
        text += f"; shard {fields['shard']} (all shards: raftkv shards status)"
    if "cluster_version" in fields:  # absent on older nodes
        text += f"; cluster version {fields['cluster_version']}"
    if fields["changing"]:
        text += f"; a membership change (entry {fields['configuration_index']}) is not committed yet"
    databases = fields.get("eventual_databases")  # absent on older nodes
    if databases:
        text += f"; eventual databases: {', '.join(map(str, databases))}"
    return text


def _pluralize(number: int, what: str) -> str:
    return f"{number} {what}" + ("" if number == 1 else "s")


def table(membership: Membership) -> str:
    """Format the members as a table."""
    columns = ("node", "role", "supports", "behind", "last contact", "clients", "peers", "disk", "")
    return tables.table(
        columns, (_row(member, membership) for member in membership.members), {"supports", "behind", "last contact"}
    )


def _row(member: Fields, membership: Membership) -> list[str]:
    leads = member["node"] == membership.fields["leader_id"]
    contact_ms = member["last_contact_ms"]
    last_contact = "" if leads else "never" if contact_ms < 0 else f"{contact_ms / 1000:.1f} s ago"
    notes = []
    if not member["connected"]:
        notes.append("not connected")
    elif member.get("state", "up") != "up":
        notes.append(member["state"])
    supported, limit = member.get("supported_version", 0), member.get("max_cluster_version", 0)
    if membership.is_too_old(member):
        notes.append("too old for this cluster: upgrade it")
    elif limit < supported:
        notes.append(f"max_cluster_version {limit}")
    if member["replaces"]:
        notes.append(f"replaces {member['replaces']}")
    elif member["promote"]:
        notes.append("will be promoted")
    behind = "" if leads or member["lag"] < 0 else str(member["lag"])
    return [
        member["node"],
        member["role"],
        str(supported or "?"),
        behind,
        last_contact,
        member["client_address"] or "?",
        member["peer_address"] or "?",
        member["disk"][:16] or "?",
        ", ".join(notes),
    ]


def alarms_text(alarms: list[Fields]) -> str:
    """Format the alarms as a table."""
    if not alarms:
        return "no active alarms"
    rows = [[alarm["node"], alarm["kind"], _format_time(alarm["since_ms"]), alarm["reason"]] for alarm in alarms]
    return tables.table(("node", "alarm", "since (UTC)", "reason"), rows)


def _format_time(since_ms: int) -> str:
    return f"{datetime.fromtimestamp(since_ms / 1000, UTC):%Y-%m-%d %H:%M:%S}"


# ---------------------------------------------------------------- instructions for starting a new node
def start_command(node_id: str, address: str, cluster_id: str) -> list[str]:
    """Return the command line that starts the new node on its machine."""
    host, port = split_address(address)
    args = ["raftkv", "server", "--id", node_id]
    if PEER_PORT_OFFSET < port <= PORT_MAX:  # by default, client port = peer port - offset
        args += ["--listen", join_address(host, port - PEER_PORT_OFFSET)]
    return [*args, "--peer-listen", address, "--cluster-id", cluster_id, "--join", "--data", f"data/{node_id}"]


def start_advice(node_id: str, address: str, cluster_id: str) -> str:
    """Return instructions for starting the new node."""
    lines = [
        "start it on its machine, with an empty data directory:",
        "",
        "  mkdir -p data",
        "  " + shlex.join(start_command(node_id, address, cluster_id)),
        "",
        "Add the settings of the other members, such as peer_secret, requirepass and archive_dir.",
        f"If it listens on an address other than {address} (DNS, NAT), give that address to --peer-listen and add",
        f"  --peer-advertise {address}",
    ]
    return "\n".join(lines)

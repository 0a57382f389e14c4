"""The masters of a Redis Cluster, read from ``CLUSTER NODES``.

Nodes learn the slot layout by gossip, so one node's view may be stale, and only the two nodes that take part in a slot
migration report it. A layout is therefore trusted only when all masters agree on it (:func:`instability`).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

import redis

from raftkv.admin.shard_hold import says_sharded
from raftkv.errors import RaftKVError
from raftkv.migration.live.remote import LinkError, Remote, fetch_info, send_request
from raftkv.store.slots import SLOTS


@dataclass(frozen=True, slots=True)
class Node:
    """One line of ``CLUSTER NODES``."""

    id: str
    remote: Remote
    slots: tuple[range, ...]
    """Empty for a replica."""

    def owns(self, slot: int) -> bool:
        return any(slot in slot_range for slot_range in self.slots)


@dataclass(frozen=True, slots=True)
class View:
    """A Redis Cluster's nodes and slots, as reported by one of those nodes. ``myself`` is the id of the
    reporting node.
    """

    myself: str
    nodes: tuple[Node, ...]
    epoch: int
    """The highest configuration epoch; failovers and slot migrations raise it."""
    open_slots: tuple[int, ...]
    """Slots that this node is importing or migrating."""

    @classmethod
    def parse(cls, text: str, queried: Remote) -> View:
        """Parse the CLUSTER NODES output of the Redis server ``queried``. Raises ValueError.

        For that server's own line, use the address in ``queried`` and ignore the address in the output.
        """
        myself, nodes, epoch, open_slots = "", [], 0, []
        for line in text.splitlines():
            node_id, address, flags, _master, _ping, _pong, node_epoch, _link, *slots = line.split()
            endpoint, _, names = address.partition(",")
            ip, _, port = endpoint.partition("@")[0].rpartition(":")
            if "myself" in flags.split(","):
                myself, remote = node_id, queried
            else:
                remote = queried.sibling(ip, int(port), hostname=names.partition(",")[0])
            open_slots += [int(word[1:].partition("-")[0]) for word in slots if word.startswith("[")]
            bounds = [word.split("-") for word in slots if not word.startswith("[")]
            nodes.append(Node(node_id, remote, tuple(range(int(bound[0]), int(bound[-1]) + 1) for bound in bounds)))
            epoch = max(epoch, int(node_epoch))
        return cls(myself, tuple(nodes), epoch, tuple(open_slots))

    @property
    def masters(self) -> list[Node]:
        """The nodes that own slots, sorted by first slot."""
        return sorted((node for node in self.nodes if node.slots), key=lambda node: node.slots[0].start)

    @property
    def layout(self) -> dict[str, tuple[range, ...]]:
        return {node.id: node.slots for node in self.masters}

    @property
    def unassigned(self) -> int:
        """The number of slots that have no master."""
        return SLOTS - sum(len(slot_range) for node in self.nodes for slot_range in node.slots)


def read_view(connection: Any, remote: Remote, node_id: str | None = None) -> View:
    """Read one node's view. Raises LinkError if the node is not ``node_id``: addresses are reused, even across
    clusters.
    """
    try:
        view = View.parse(send_request(connection, "CLUSTER", "NODES").decode(errors="replace"), remote)
    except (redis.exceptions.NoPermissionError, ValueError) as error:
        raise RaftKVError(
            f"Redis at {remote.name} is a node of a Redis Cluster, and its masters cannot be listed: {error}\n"
            "Its user needs +cluster|nodes on every node."
        ) from None
    if node_id not in (None, view.myself):
        raise LinkError(f"Redis at {remote.name} is not the cluster node {node_id}")
    return view


def view_from(remote: Remote, *, is_source: bool = True) -> View | None:
    """Return the view of the Redis Cluster that ``remote`` belongs to, or None if standalone. Raises RaftKVError, also
    for a sharded raftkv cluster, which replicates one shard at a time and takes any key only on its proxy port.
    """
    with remote.connection() as connection:
        try:
            info = fetch_info(connection)
            clustered, is_raftkv = info.get("cluster_enabled") == "1", "raftkv_version" in info
        except redis.exceptions.NoPermissionError:  # every user may send HELLO
            reply = send_request(connection, "HELLO", "2")
            clustered, is_raftkv = reply[reply.index(b"mode") + 1] == b"cluster", None
        if is_raftkv is not False and (is_source or clustered) and _is_sharded_raftkv(connection):
            raise RaftKVError(
                f"{remote.name} is one node of a sharded raftkv cluster, so nothing was copied. Write a file with "
                "raftkv export, and load it with raftkv import; both cover all shards"
            )
        return read_view(connection, remote) if clustered and not is_raftkv else None


def _is_sharded_raftkv(connection: Any) -> bool:
    try:
        return says_sharded(send_request(connection, "RAFT.SLOTS"))
    except redis.ResponseError:  # Redis, or a release without sharding
        return False


def views_of(nodes: Iterable[Node]) -> list[View]:
    """Return each node's view of the cluster. Raises RaftKVError."""
    views = []
    for node in nodes:
        with node.remote.connection() as connection:
            views.append(read_view(connection, node.remote, node.id))
    return views


def newest(views: Sequence[View]) -> View:
    """Return the :class:`View` of the Redis Cluster with the highest epoch, among the views in which every slot has a
    master. Raises LinkError if there is none.

    Incomplete views are ignored because a removed or reset node sees no masters. Its view would look like a cluster
    without keys.
    """
    if complete := [view for view in views if not view.unassigned]:
        return max(complete, key=lambda view: view.epoch)
    missing = min(view.unassigned for view in views)
    raise LinkError(f"{missing:,} slots of the Redis Cluster have no master; see redis-cli --cluster check")


def rediscover(known: View) -> View:
    """Run CLUSTER NODES again on each reachable node of the ``known`` layout, and return the newest complete layout.
    Raises LinkError.
    """
    views, errors = [], []
    for node in known.nodes:
        try:
            views += views_of([node])
        except RaftKVError as error:
            errors.append(error.message)
    if not views:
        raise LinkError(errors[0])
    return newest(views)


def instability(expected: View, views: Sequence[View]) -> str:
    """Return why keys may be moving between the masters of a Redis Cluster, or an empty string if the cluster is
    stable.

    ``views`` holds each master's view of the cluster. The cluster is stable if no slot is being migrated and every view
    agrees with ``expected``.
    """
    if moving := [slot for view in views for slot in view.open_slots]:
        return f"slot {min(moving)} of the Redis Cluster is being migrated"
    if any((view.layout, view.epoch) != (expected.layout, expected.epoch) for view in views):
        return "the masters or slots of the Redis Cluster are changing"
    return ""

"""Runs the production server components for write forwarding, blocking commands and pub/sub on a simulated node."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from chaos.sim.cluster.forwarding import Forwarding
from chaos.sim.cluster.network import Network
from chaos.sim.cluster.node import Node
from raftkv.consensus.transport.messages import Application, Message
from raftkv.fast.plain import ClientSocket, CommandBatch, CommandTable, join_batch
from raftkv.machine.batch import Group, commands_in, encode_group, header, tick_group
from raftkv.machine.blocked_clients import OVER, node_of
from raftkv.replicator import Applied
from raftkv.server.blocking import BLOCKING_MARK, BlockedClients, OriginState, ReplyDispatcher
from raftkv.server.client_state import PendingGroup, SharedBatch
from raftkv.server.pubsub import PeerSubscriptions, PubSub
from raftkv.server.runtime import GroupEvents
from raftkv.server.telemetry import Metrics
from raftkv.util.callbacks import ignore
from raftkv.versions import LATEST

STEP_S: Final = 0.1
REPLY_BYTES_MAX: Final = 1024
_TABLE: Final[CommandTable] = {b"RPUSH": (b"RPUSH", True, -3)}


class ServerLayer:
    """Runs the production code for write forwarding, blocking commands and pub/sub on one simulated node, from its
    start to its crash. Implements the ``LeadershipView`` protocol and the peer links that pub/sub uses.
    """

    def __init__(self, member: Node, network: Network, send: Callable[[str, Message], bool]) -> None:
        self._member = member
        self._incarnation = member.incarnation
        self.monotonic = member.monotonic
        self._network = network
        self._send = send
        self._metrics = Metrics()
        self._inbound: dict[str, int] = {}
        """The epoch of each peer's inbound connection."""
        self._senders: dict[str, bytes] = {}
        """The process that opened each of those connections."""
        self.forwarder = Forwarding(member, self.can_send, self.send).forwarder
        self.pubsub = PubSub(PeerSubscriptions(self, lambda: self._inbound, member.later))
        member.machine.publish = self.pubsub.publish_from_entry
        member.replica.on_applied = lambda _seconds: self.pubsub.deliver_entry()
        tick = partial(self._submit, tick_group(), ignore)
        self.blocked_clients = BlockedClients(
            origin_of(member), self._submit, tick, member.later, member.monotonic, request_s=member.timing.request_s
        )
        self.dispatcher = member.machine.blocked.listener = ReplyDispatcher(
            self.blocked_clients, member.machine, self, self._propose, lambda work: member.later(0.0, work)
        )
        self._events = events = GroupEvents()
        self.forwarder.attach(events)
        self.pubsub.attach(events)
        events.messages.register(BLOCKING_MARK, self.dispatcher.on_message)
        member.replica.on_leader_change = events.leader_changed.emit
        member.replica.apply_recovery.on_failure = events.apply_failed.emit

    def start(self) -> None:
        """Start the timer that periodically drives write forwarding and blocked clients. The node's replica must
        already exist.
        """
        self._member.later(STEP_S, self._step)

    def _step(self) -> None:
        self._member.later(STEP_S, self._step)
        self.forwarder.step()
        self.blocked_clients.step(self.term)
        self.dispatcher.step()

    @property
    def is_alive(self) -> bool:
        return self._member.up and self._member.incarnation == self._incarnation

    # ------------------------------------------------------------ as a server's links
    def accept(self, peer: str) -> None:
        """Accept a connection from ``peer``, replacing its previous one."""
        if self._inbound.pop(peer, None) is not None:
            self.on_link(peer, up=False)
        self._inbound[peer] = self._network.links[peer, self._member.id].epoch
        self._senders[peer] = origin_of(self._member.others[peer])
        self.on_link(peer, up=True)

    def on_message(self, peer: str, epoch: int, data: bytes) -> None:
        if epoch == self._inbound.get(peer):
            self._events.messages.dispatch(peer, data)

    def can_send(self, peer: str, _mark: bytes = b"") -> bool:
        return peer in self._inbound and self._network.links[self._member.id, peer].up

    def send_application(self, peer: str, data: bytes) -> bool:
        return self.send(peer, data)

    def on_link(self, peer: str, *, up: bool) -> None:
        """Handle a connection to or from ``peer`` opening or closing."""
        self._events.link_changed.emit(peer, up)
        if up:
            if self._network.links[peer, self._member.id].up and self.can_send(peer):
                origin = origin_of(self._member.others[peer])
                self._member.connected_origins[origin] = self._incarnation
                self.dispatcher.track_origin(origin)
            self.dispatcher.resend_deliveries(peer)
        if peer == self._member.replica.leader_id:
            self.blocked_clients.resubmit_all()

    # ------------------------------------------------------------ as a server's batch reader
    def receive(self, rows: list[tuple[ClientSocket, bytes]]) -> None:
        """Submit the writes that idle clients have sent at the same time, in shared batches."""
        batches: list[CommandBatch] = []
        for client, row in rows:
            joined = join_batch(batches, client, row, len(row), _TABLE)
            assert joined, "the client is idle and sends only commands of the table"
        for batch in batches:
            self.forwarder.submit(SharedBatch(batch, REPLY_BYTES_MAX, self._metrics))

    # ------------------------------------------------------------ as a server's forwarder
    def _submit(self, group: Group, done: Applied) -> None:
        self.forwarder.submit(PendingGroup(group, [], 2, done))

    def _is_connected(self, other: Node) -> bool:
        me = self._member.id
        return other.id == me or (self._network.reaches(me, other.id) and self._network.reaches(other.id, me))

    def reachable_peers(self) -> list[str]:
        replica = self._member.replica
        return [
            peer for peer in replica.core.other_members if self.can_send(peer) and replica.replication.is_alive(peer)
        ]

    def _propose(self, group: Group, done: Applied) -> None:
        member = self._member
        name, origin, *_ = commands_in(group)[0]
        if name == OVER:
            nodes = [member.others[node] for node in (member.id, *self.reachable_peers())]
            reachable = {origin_of(node) for node in nodes if self._is_connected(node)}
            member.exits_declared.setdefault(origin, []).append(reachable)
        if name == OVER and not any(
            node.connected_origins.get(origin) == node.incarnation and self._is_connected(node)
            for node in member.others.values()
        ):
            member.unwitnessed += [
                command.reply[0] for command in member.machine.blocked.by_origin[origin].values() if command.reply
            ]
        entry = header(member.machine.stamp_ms, LATEST) + encode_group(group)
        member.later(0.0, member.replica.propose, entry, done)

    # ------------------------------------------------------------ LeadershipView
    @property
    def term(self) -> int:
        return self._member.replica.core.term

    @property
    def is_leader(self) -> bool:
        return self._member.replica.core.is_leader

    @property
    def has_caught_up(self) -> bool:
        return self.is_from_current_term(self._member.replica.core.applied)

    def is_from_current_term(self, index: int) -> bool:
        return self._member.log.term_at(index) == self.term

    def origin_state(self, origin: bytes) -> OriginState:
        member = self._member
        node, _, incarnation = origin.decode().rpartition("/")
        other = member.others[node]
        is_alive = other.up and str(other.incarnation) == incarnation
        if other is member:
            return "reachable" if is_alive else "ended"
        is_connected = self._is_connected(other)
        if is_connected and is_alive and member.replica.replication.is_alive(node):
            return "reachable"
        has_exited = is_connected and not is_alive and self._network.is_quiet(member.id, node)
        return "ended" if has_exited or node not in member.replica.core.other_members else "silent"

    def may_hear_from(self, origin: bytes) -> bool:
        me, node = self._member.id, node_of(origin)
        if self._senders.get(node) != origin:
            return False
        link = self._network.links[node, me]
        return (link.up and link.epoch == self._inbound[node]) or not self._network.is_quiet(me, node)

    def send(self, node: str, data: bytes) -> bool:
        return self._send(node, Application(data))

    def send_all(self, data: bytes) -> None:
        for node in self._member.replica.core.other_members:
            self.send(node, data)


def origin_of(member: Node) -> bytes:
    """Return the name of the node's current process."""
    return f"{member.id}/{member.incarnation}".encode()

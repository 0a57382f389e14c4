"""Simulates the TCP connections of :mod:`raftkv.consensus.transport.links`: one per direction, with queueing, resets and
half-open states.

If a profile limits bandwidth, bulk messages queue and take time to send, and urgent messages are interleaved between
their fragments (:mod:`raftkv.consensus.transport.lanes`). Without a limit nothing queues, and messages arrive in order.

A cut direction holds messages, as TCP retransmission would, until it is healed or the connection times out. Messages in
flight on a broken connection are lost, or arrive after those of the next connection. A profile's ``loss``,
``duplicates`` and ``reorder`` settings inject faults that TCP would hide. They test that the consensus protocol does
not rely on TCP's guarantees.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from random import Random
from typing import Final, Protocol

from chaos.sim.cluster.node import Node
from chaos.sim.cluster.scheduler import Scheduler
from chaos.sim.profiles import Profile
from raftkv.consensus.transport.links import REDIAL_MAX_S, REDIAL_MIN_S
from raftkv.consensus.transport.messages import FRAGMENT_BYTES, AppendEntries, Message, SnapshotChunk

HELD_MAX: Final = 20_000
"""The number of messages that a cut connection holds. Further sends fail, as with a full buffer."""
JAMMED_S: Final = 0.3
"""A connection with a backlog this long when the network heals is reset."""
ESTABLISHED_S: Final = 1.0
"""After this long, the receiver has accepted a connection in place of the previous one."""
LOST_WITH_BREAK: Final = 0.6
"""Share of broken connections whose messages in flight are lost; the others deliver them late."""


@dataclass(slots=True)
class Link:
    """The connection on which ``source`` sends to ``target``."""

    source: str
    target: str
    up: bool = False
    dead: bool = False
    """Whether the connection is half open: broken without the sender knowing."""
    connected_since: float = 0.0
    """When the connection was last opened or healed."""
    slow: float = 1.0
    epoch: int = 0
    lost_before: int = 0
    """Messages sent in earlier epochs never arrive."""
    last_arrival: float = 0.0
    last_urgent_arrival: float = 0.0
    """The arrival time of the last urgent message that overtook bulk data."""
    bulk_until: float = 0.0
    """The time until which the link is busy with the bulk data sent so far."""
    redial_s: float = REDIAL_MIN_S
    held: list[Message] = field(default_factory=list)


class Endpoint(Node, Protocol):
    """The part of a node that the network uses."""

    address: str

    def dials(self, peer: str) -> bool:
        """Return whether this node dials ``peer`` on its own initiative."""
        ...

    def handshake(self, other: Endpoint) -> str:
        """Run the handshake with ``other``. Return why it is refused, or an empty string."""
        ...

    def on_refused(self, peer: str, verdict: str) -> None:
        """Handle a peer's refusal to admit this node."""
        ...

    def link(self, peer: str, *, up: bool) -> None:
        """Handle the outbound connection to ``peer`` opening or closing."""
        ...

    def deliver(self, link: Link, epoch: int, incarnation: int, message: Message) -> None:
        """Deliver a message to this node.

        Two arguments record the situation when the message was sent: ``incarnation`` identifies the run of this node's
        process, and ``epoch`` identifies the connection on ``link``.
        """
        ...


class Network:
    """All links between the simulated nodes."""

    def __init__(
        self,
        scheduler: Scheduler,
        profile: Profile,
        members: Mapping[str, Endpoint],
        ids: list[str],
        in_use: list[str],
        rng: Random,
    ) -> None:
        """``ids`` lists every node id that the simulation may use. ``in_use`` lists those in use now, and the caller
        keeps it up to date. The caller may also fill in ``members`` later.
        """
        self._scheduler = scheduler
        self._profile = profile
        self._members = members
        self._in_use = in_use
        self._rng = rng
        self.links = {(a, b): Link(a, b) for a in ids for b in ids if a != b}
        self.cuts: dict[tuple[str, str], None] = {}
        self.loss, self.duplicates, self.reorder = profile.loss, profile.duplicates, profile.reorder
        self.messages = 0

    # -- sending
    def send(self, source: str, target: str, message: Message, *, from_thread: bool = False) -> bool:
        """Send a message. Return False if it was definitely not sent.

        A message normally leaves once the sending node is no longer busy. With ``from_thread`` it leaves at once, as if
        a background thread had sent it.
        """
        link = self.links[source, target]
        if not link.up:
            return False
        if link.dead:
            return True
        if (source, target) in self.cuts:
            if len(link.held) >= HELD_MAX:
                return False
            link.held.append(message)
            return True
        self._transmit(link, message, from_thread=from_thread)
        return True

    def _transmit(self, link: Link, message: Message, *, from_thread: bool = False) -> None:
        rng, profile, scheduler = self._rng, self._profile, self._scheduler
        self.messages += 1
        if self.loss and rng.random() < self.loss:
            return
        departure = scheduler.now if from_thread else max(scheduler.now, self._members[link.source].busy_until)
        left, overtakes = (
            self._schedule_departure(link, message, departure) if profile.bandwidth else (departure, False)
        )
        arrival = left + (profile.latency_s + profile.jitter_s * rng.expovariate(1.0)) * link.slow
        if from_thread:
            pass  # messages from the busy event loop leave later, so no ordering applies
        elif not self.reorder or rng.random() >= self.reorder:
            if overtakes:
                link.last_urgent_arrival = arrival = max(arrival, link.last_urgent_arrival)
            else:
                link.last_arrival = arrival = max(arrival, link.last_arrival, link.last_urgent_arrival)
        else:
            arrival += rng.random() * 0.3
        target = self._members[link.target]
        scheduler.at(arrival, target.deliver, link, link.epoch, target.incarnation, message)
        if self.duplicates and rng.random() < self.duplicates:
            again = arrival + rng.choice((0.01, 0.3, 3.0)) * rng.random()
            scheduler.at(again, target.deliver, link, link.epoch, target.incarnation, message)

    def _schedule_departure(self, link: Link, message: Message, departure: float) -> tuple[float, bool]:
        """Return when ``message`` is fully transmitted, and whether it overtakes queued bulk data."""
        bandwidth = self._profile.bandwidth
        waiting = max(0.0, link.bulk_until - departure)
        if self._urgent(message):
            return departure + min(waiting, FRAGMENT_BYTES / bandwidth), waiting > 0
        link.bulk_until = departure + waiting + payload_bytes(message) / bandwidth
        return link.bulk_until, False

    def since_backlog_s(self, source: str, target: str) -> float:
        """Return the time since the link was last busy with bulk data, which is 0 while it is."""
        return max(0.0, self._scheduler.now - self.links[source, target].bulk_until)

    @staticmethod
    def _urgent(message: Message) -> bool:
        """Return whether ``message`` may overtake queued bulk data, which it may if it carries no log or snapshot
        bytes.
        """
        return not payload_bytes(message)

    # -- connections
    def dial_all(self, source: str) -> None:
        """Make a newly started node dial all other nodes."""
        for link in self.links.values():
            if link.source == source:
                link.redial_s = REDIAL_MIN_S
                self._scheduler.after(self._rng.random() * 0.01, self._dial, link, link.epoch)

    def _dial(self, link: Link, epoch: int) -> None:
        source, target = self._members[link.source], self._members[link.target]
        if link.up or epoch != link.epoch or not source.up:
            return
        blocked = (link.source, link.target) in self.cuts or (link.target, link.source) in self.cuts
        wanted = source.dials(target.id) or self.links[link.target, link.source].up
        if not target.up or blocked or not wanted or not_admitted(source, target):
            self._scheduler.after(link.redial_s * (0.5 + self._rng.random()), self._dial, link, epoch)
            link.redial_s = min(2 * link.redial_s, REDIAL_MAX_S)
            return
        link.up, link.dead, link.redial_s = True, False, REDIAL_MIN_S
        link.connected_since = self._scheduler.now
        # A new connection does not queue behind the previous connection's messages.
        link.bulk_until = link.last_arrival = link.last_urgent_arrival = 0.0
        source.link(link.target, up=True)

    def break_link(self, link: Link, epoch: int | None = None) -> None:
        """Break the link's connection and schedule a reconnect.

        ``link.epoch`` counts the breaks so far. If ``epoch`` is given and differs from it, that connection has already
        been broken, and nothing happens.
        """
        if epoch is not None and epoch != link.epoch:
            return
        was_up = link.up
        link.up, link.dead = False, False
        link.held.clear()
        link.epoch += 1
        if self._rng.random() < LOST_WITH_BREAK:
            link.lost_before = link.epoch
        source = self._members[link.source]
        if source.up:
            if was_up:
                source.link(link.target, up=False)
            delay = link.redial_s * (0.5 + self._rng.random())
            self._scheduler.after(delay, self._dial, link, link.epoch)

    def redial(self, source: str, target: str) -> None:
        """Break and reopen the connection."""
        self.break_link(self.links[source, target])

    def half_open(self, link: Link, detected_s: float) -> None:
        """Silently drop the link's messages until the sender notices, after ``detected_s``."""
        link.dead = True
        self._scheduler.after(detected_s, self.break_link, link, link.epoch)

    def process_ended(self, node_id: str) -> None:
        """Close a crashed node's outbound connections immediately, and its inbound ones shortly afterwards."""
        for link in self.links.values():
            if link.source == node_id:
                link.up = link.dead = False
                link.held.clear()
                link.epoch += 1
            elif link.target == node_id:
                self._scheduler.after(self._rng.random() * 0.1, self.break_link, link, link.epoch)

    @property
    def is_fully_connected(self) -> bool:
        """Whether all nodes in use are connected to each other."""
        used = self._in_use
        links = (self.links[a, b] for a in used for b in used if a != b)
        return not self.cuts and all(link.up and not link.dead for link in links)

    def reaches(self, source: str, target: str) -> bool:
        """Return whether a message sent now from ``source`` is expected to reach ``target``.

        A crashed ``target`` counts as reachable, because its host still answers by refusing the connection. Only a
        network cut makes a crashed node unreachable.
        """
        link = self.links[source, target]
        return (source, target) not in self.cuts and (not self._members[target].up or (link.up and not link.dead))

    def was_connected(self, one: str, other: str, since: float) -> bool:
        """Return whether two nodes have been connected in both directions continuously since ``since``."""
        ways = () if one == other else ((one, other), (other, one))
        return all(
            self.links[way].up and self.reaches(*way) and self.links[way].connected_since < since for way in ways
        )

    def is_quiet(self, target: str, source: str) -> bool:
        """Return whether no message from an earlier process of ``source`` can still reach ``target``."""
        link, now = self.links[source, target], self._scheduler.now
        # A long link is never empty under load, but an established connection has replaced the earlier ones.
        return now > link.last_arrival or (link.up and now > link.connected_since + ESTABLISHED_S)

    # -- partitions
    def cut(self, source: str, target: str) -> None:
        """Block all traffic from ``source`` to ``target``."""
        if source == target or (source, target) in self.cuts:
            return
        self.cuts[source, target] = None
        link = self.links[source, target]
        self._scheduler.after(1.0 + 3.0 * self._rng.random(), self._give_up, link, link.epoch)

    def _give_up(self, link: Link, epoch: int) -> None:
        if (link.source, link.target) in self.cuts:
            self.break_link(link, epoch)

    def heal(self, source: str, target: str) -> None:
        """Undo a :meth:`cut` of the traffic from ``source`` to ``target``. Deliver the messages that were held back
        during the cut, unless the connection has timed out.
        """
        if self.cuts.pop((source, target), 0) == 0:
            return
        link = self.links[source, target]
        link.connected_since = self._scheduler.now
        held, link.held = link.held, []
        for message in held:
            self._transmit(link, message)

    def heal_all(self) -> None:
        """Remove all network faults."""
        self.loss = self.duplicates = self.reorder = 0.0
        for pair in list(self.cuts):
            self.heal(*pair)
        for link in self.links.values():
            link.slow = 1.0
            if link.dead or link.last_arrival > self._scheduler.now + JAMMED_S:
                self.break_link(link)
                link.lost_before = link.epoch
                link.last_arrival = 0.0


def not_admitted(source: Endpoint, target: Endpoint) -> bool:
    """Run the handshake between two nodes and return whether either refuses the other.

    ``source`` dials ``target``. The node that is refused is told why.
    """
    if verdict := target.handshake(source):
        source.on_refused(target.id, verdict)
    elif verdict := source.handshake(target):
        target.on_refused(source.id, verdict)
    return bool(verdict)


def payload_bytes(message: Message) -> int:
    """Return the number of log or snapshot bytes that ``message`` carries, or 0 if it carries none."""
    if type(message) is AppendEntries:
        return sum(len(payload) for payload, _, _ in message.entries)
    return len(message.data) if type(message) is SnapshotChunk else 0

"""The pub/sub workload: each publisher's messages must arrive in order and at most once.

Once a subscription is confirmed, every message must arrive unless the two nodes were partitioned around that time,
regardless of which node leads. At the end, all nodes must agree on the subscriber counts. Messages published by scripts
are checked for order, and for delivery once the faults have ended.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from chaos.sim.checkers.invariants import Violation
from chaos.sim.cluster.member import SimMember
from chaos.sim.cluster.server_layer import ServerLayer
from chaos.sim.cluster.sim_cluster import SimCluster
from chaos.sim.workloads.sequential import SequentialClient
from raftkv.errors import RaftKVError
from raftkv.machine.batch import PLAIN, Group, encode_group
from raftkv.protocol.decoder import ReplyParser
from raftkv.protocol.encoder import encode_command
from raftkv.server.client_state import CHANNEL, PATTERN, SHARD, Client, SubscriptionType

NAME: Final = b"news"
NAMES: Final[dict[SubscriptionType, bytes]] = {CHANNEL: NAME, PATTERN: b"n*", SHARD: NAME}
SCRIPT: Final = b"local said = 'script ' .. redis.call('INCR', 'said') redis.call('PUBLISH', 'news', said) return said"
DELIVERY_S: Final = 0.1
"""The time within which a message arrives and connected nodes learn each other's subscriptions."""
CONFIRM_TIMEOUT_S: Final = 1.0
"""The time limit for confirming a subscription (docs/guides/pubsub.md)."""
CAUGHT_UP_S: Final = 1.0
"""A node that has been connected for this long applies entries instead of receiving a snapshot."""
LIFETIMES_S: Final = (0.002, 0.3, 3.0)
"""Mean subscription lifetimes. The shortest makes some subscriptions end before they are confirmed."""
LISTENERS_PER_PUBLISHER: Final = 3


@dataclass(slots=True, eq=False)
class Subscription:
    """One connection's subscription and the messages that it has received."""

    member: SimMember
    server: ServerLayer
    kind: SubscriptionType
    is_confirmed: bool = False
    received: set[bytes] = field(default_factory=set)
    newest: dict[bytes, int] = field(default_factory=dict)
    """The highest message number received from each sender."""

    def receive(self, data: bytes) -> None:
        pushes: Any = ReplyParser().feed(data)
        for *_, message in pushes:
            sender, number = message.split()
            if int(number) <= self.newest.get(sender, 0):
                kind = "message twice" if message in self.received else "message order"
                raise Violation(kind, f"{message.decode()} came after {self.newest[sender]} at {self.member.id}")
            self.newest[sender] = int(number)
            self.received.add(message)


class PubSubWorkload:
    """Tracks all open subscriptions and checks message delivery."""

    def __init__(self, world: SimCluster) -> None:
        self.world = world
        self.subscriptions: list[Subscription] = []
        self.connections = 0
        self.publishers = [Publisher(world, f"publisher-{number}", self) for number in range(world.profile.publishers)]

    def clients(self) -> list[SequentialClient]:
        """Return the publishers and several listeners per publisher."""
        numbers = range(LISTENERS_PER_PUBLISHER * len(self.publishers))
        return [*self.publishers, *(Listener(self.world, f"listener-{number}", self) for number in numbers)]

    def audience(self, kind: SubscriptionType) -> list[Subscription]:
        """Return the subscriptions that must receive a message of this kind that is published now."""
        return [
            subscription
            for subscription in self.subscriptions
            if subscription.is_confirmed and (subscription.kind == SHARD) == (kind == SHARD)
        ]

    def expect(self, message: bytes, source: str, audience: list[Subscription], since: float) -> None:
        """Raise Violation if a subscription in ``audience`` did not receive ``message``. A subscription is exempt if it
        has closed, or if its node has not been connected to ``source`` continuously since the time ``since``.
        """
        for subscription in audience:
            misses = (
                message not in subscription.received
                and subscription in self.subscriptions
                and subscription.server.is_alive
            )
            if misses and self.world.network.was_connected(source, subscription.member.id, since):
                raise Violation(
                    "message lost", f"{message.decode()} of {source} did not arrive at {subscription.member.id}"
                )

    def final_check(self) -> None:
        """Check at the end of the run that every node reports the correct subscriber counts."""
        if not self.publishers:
            return
        self.world.scheduler.run_until(self.world.scheduler.now + DELIVERY_S)
        for kind, name in NAMES.items():
            listen = sum(
                subscription.kind == kind and subscription.server.is_alive for subscription in self.subscriptions
            )
            counts = [self.world.members[item].server.pubsub.count(kind, name) for item in self.world.ids]
            if set(counts) != {listen}:
                raise Violation(
                    "subscribers", f"{listen} clients subscribe to {name.decode()}, but the nodes count {counts}"
                )


class Publisher(SequentialClient):
    """Publishes messages through random nodes. Message order is checked separately for each node that it publishes
    through, because order is guaranteed only within one connection.
    """

    def __init__(self, world: SimCluster, name: str, channels: PubSubWorkload) -> None:
        super().__init__(world, name)
        self.channels = channels
        self._count = 0

    def next(self) -> None:
        leader = self.world.leader()
        if leader is not None and self.rng.random() < 0.1:
            audience = {one: _repairs(one.member) for one in self.channels.audience(CHANNEL) if one.server.is_alive}
            done = partial(self._ran, leader.id, audience, self.world.scheduler.now)
            leader.propose(encode_group(Group(PLAIN, 0, 1, encode_command([b"EVAL", SCRIPT, b"0"]))), done)
        self.publish()
        self.pause(0.05)

    def publish(self) -> None:
        """Publish a burst of messages through one node."""
        member, scheduler = self.member(), self.world.scheduler
        if member is None:
            return
        for kind in (CHANNEL, SHARD, CHANNEL):
            self._count += 1
            message = f"{self.name}@{member.id}/{member.incarnation} {self._count}".encode()
            audience = self.channels.audience(kind)
            scheduler.after(DELIVERY_S, self.channels.expect, message, member.id, audience, scheduler.now - DELIVERY_S)
            member.server.pubsub.publish(kind, NAME, message)

    def _ran(
        self, leader: str, audience: dict[Subscription, int], at: float, result: Any, error: RaftKVError | None
    ) -> None:
        if error is None and not self.world.storming:
            self.world.scheduler.after(DELIVERY_S, self._expect, result[0], leader, audience, at - CAUGHT_UP_S)

    def _expect(self, message: bytes, leader: str, audience: dict[Subscription, int], since: float) -> None:
        """Check a script's message, except on the nodes where a repair's snapshot may take the place of its entry."""
        applying = [
            one
            for one, repairs in audience.items()
            if one.server.is_alive and _repairs(one.member) == repairs and not one.member.replica.state_repair.active
        ]
        self.channels.expect(message, leader, applying, since)


def _repairs(member: SimMember) -> int:
    return member.replica.core.counters.get("state_repairs_completed", 0)


class Listener(SequentialClient):
    """Repeatedly subscribes on a random node for a random time."""

    def __init__(self, world: SimCluster, name: str, channels: PubSubWorkload) -> None:
        super().__init__(world, name)
        self.channels = channels

    def next(self) -> None:
        member, channels = self.member(), self.channels
        if member is None:
            self.pause(0.02)
            return
        subscription = Subscription(member, member.server, self.rng.choice(list(NAMES)))
        channels.subscriptions.append(subscription)
        channels.connections += 1
        is_withheld = False

        def withhold() -> Callable[[], None]:
            nonlocal is_withheld
            is_withheld = True
            return partial(member.later, 0.0, self._confirmed, subscription)

        client = Client(
            id=channels.connections,
            address="",
            local_address="",
            created=0,
            close=partial(channels.subscriptions.remove, subscription),
            write=subscription.receive,
            push=subscription.receive,
            withhold_output=withhold,
            proto=3,
        )
        subscription.server.pubsub.subscribe(client, subscription.kind, [NAMES[subscription.kind]], wait=True)
        if not is_withheld:
            self._confirmed(subscription)
        stay_s = self.rng.choice(LIFETIMES_S) * self.rng.expovariate(1.0)
        self.world.scheduler.after(stay_s, self._leave, subscription, client)
        member.later(CONFIRM_TIMEOUT_S + DELIVERY_S, self._must_be_confirmed, subscription)

    def _confirmed(self, one: Subscription) -> None:
        one.is_confirmed = True
        self.channels.publishers[0].publish()  # test the delivery guarantee from its first instant

    def _must_be_confirmed(self, one: Subscription) -> None:
        if not one.is_confirmed and one in self.channels.subscriptions:
            raise Violation(
                "no answer", f"{self.name} has subscribed at {one.member.id}, and got no confirmation in time"
            )

    def _leave(self, one: Subscription, client: Client) -> None:
        if self.world.draining:
            return
        if one in self.channels.subscriptions:  # or its node has disconnected it
            self.channels.subscriptions.remove(one)
        if one.server.is_alive:
            one.server.pubsub.forget(client)
        self.pause(0.02)

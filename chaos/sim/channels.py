"""The pub/sub workload: each publisher's messages must arrive in order and at most once.

Once a subscription is confirmed, every message must arrive unless the two nodes were partitioned around that time,
regardless of which node leads. At the end, all nodes must agree on the subscriber counts. Messages published by scripts
are checked for order, and for delivery once the faults have ended.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, cast

from chaos.sim.checks import Violation
from chaos.sim.clients import resp
from chaos.sim.expiring import Asking
from chaos.sim.home import Home
from chaos.sim.member import Member
from chaos.sim.scene import Scene
from raftkv.errors import RaftKVError
from raftkv.machine.batch import PLAIN, Group, encode_group
from raftkv.protocol.decoder import ReplyParser
from raftkv.server.clients import CHANNEL, PATTERN, SHARD, Client, Kind

NAME: Final = b"news"
NAMES: Final[dict[Kind, bytes]] = {CHANNEL: NAME, PATTERN: b"n*", SHARD: NAME}
SCRIPT: Final = b"local said = 'script ' .. redis.call('INCR', 'said') redis.call('PUBLISH', 'news', said) return said"
WAY_S: Final = 0.1
"""The time within which a message arrives and connected nodes learn each other's subscriptions."""
PATIENCE_S: Final = 1.0
"""The time limit for confirming a subscription (docs/messages.md)."""
CAUGHT_UP_S: Final = 1.0
"""A node that has been connected for this long applies entries instead of receiving a snapshot."""
STAY_S: Final = (0.002, 0.3, 3.0)
"""Mean subscription lifetimes. The shortest makes some subscriptions end before they are confirmed."""
LISTENERS_PER_PUBLISHER: Final = 3


@dataclass(slots=True, eq=False)
class Subscription:
    """One connection's subscription and the messages that it has received."""

    member: Member
    home: Home
    kind: Kind
    is_confirmed: bool = False
    got: set[bytes] = field(default_factory=set)
    newest: dict[bytes, int] = field(default_factory=dict)
    """The highest message number received from each sender."""

    def take(self, data: bytes) -> None:
        pushes: Any = ReplyParser().feed(data)
        for *_, message in pushes:
            sender, number = message.split()
            if int(number) <= self.newest.get(sender, 0):
                kind = "message twice" if message in self.got else "message order"
                raise Violation(kind, f"{message.decode()} came after {self.newest[sender]} at {self.member.id}")
            self.newest[sender] = int(number)
            self.got.add(message)


class Channels:
    """Tracks all open subscriptions and checks message delivery."""

    def __init__(self, world: Scene) -> None:
        self.world = world
        self.subscriptions: list[Subscription] = []
        self.connections = 0
        self.publishers = [Publisher(world, f"publisher-{number}", self) for number in range(world.profile.publishers)]

    def clients(self) -> list[Asking]:
        """Return the publishers and several listeners per publisher."""
        numbers = range(LISTENERS_PER_PUBLISHER * len(self.publishers))
        return [*self.publishers, *(Listener(self.world, f"listener-{number}", self) for number in numbers)]

    def audience(self, kind: Kind) -> list[Subscription]:
        """Return the subscriptions that must receive a message of this kind that is published now."""
        return [one for one in self.subscriptions if one.is_confirmed and (one.kind == SHARD) == (kind == SHARD)]

    def expect(self, message: bytes, source: str, audience: list[Subscription], since: float) -> None:
        """Check that ``audience`` got the message, excusing closed subscriptions and partitions after ``since``."""
        for one in audience:
            misses = message not in one.got and one in self.subscriptions and one.home.lives
            if misses and self.world.network.was_whole(source, one.member.id, since):
                raise Violation("message lost", f"{message.decode()} of {source} did not arrive at {one.member.id}")

    def judge(self) -> None:
        """Check at the end of the run that every node reports the correct subscriber counts."""
        if not self.publishers:
            return
        self.world.scheduler.run_until(self.world.scheduler.now + WAY_S)
        for kind, name in NAMES.items():
            listen = sum(one.kind == kind and one.home.lives for one in self.subscriptions)
            counts = [self.world.members[one].home.pubsub.count(kind, name) for one in self.world.ids]
            if set(counts) != {listen}:
                raise Violation("subscribers", f"{listen} listen to {name.decode()}, and the nodes count {counts}")


class Publisher(Asking):
    """Publishes through random nodes. Its connection to each node counts as a separate sender."""

    def __init__(self, world: Scene, name: str, channels: Channels) -> None:
        super().__init__(world, name)
        self.channels = channels
        self._count = 0

    def next(self) -> None:
        leader = self.world.leader()
        if leader is not None and self.rng.random() < 0.1:
            done = partial(self._ran, leader.id, self.channels.audience(CHANNEL), self.world.scheduler.now)
            leader.propose(encode_group(Group(PLAIN, 0, 1, resp(b"EVAL", SCRIPT, b"0"))), done)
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
            scheduler.after(WAY_S, self.channels.expect, message, member.id, audience, scheduler.now - WAY_S)
            member.home.pubsub.publish(kind, NAME, message)

    def _ran(
        self, leader: str, audience: list[Subscription], at: float, result: Any, error: RaftKVError | None
    ) -> None:
        if error is None and not self.world.storming:
            self.world.scheduler.after(WAY_S, self.channels.expect, result[0], leader, audience, at - CAUGHT_UP_S)


class Listener(Asking):
    """Repeatedly subscribes on a random node for a random time."""

    def __init__(self, world: Scene, name: str, channels: Channels) -> None:
        super().__init__(world, name)
        self.channels = channels

    def next(self) -> None:
        member, channels = self.member(), self.channels
        if member is None:
            self.pause(0.02)
            return
        one = Subscription(member, member.home, self.rng.choice(list(NAMES)))
        channels.subscriptions.append(one)
        channels.connections += 1
        client = Client(
            id=channels.connections, address="", local_address="", created=0, close=lambda: None, write=one.take,
            push=one.take, proto=3,
        )  # fmt: skip
        reply = one.home.pubsub.subscribe(client, one.kind, [NAMES[one.kind]], wait=True)
        task = _Task(member, reply, partial(self._confirmed, one))
        stay_s = self.rng.choice(STAY_S) * self.rng.expovariate(1.0)
        self.world.scheduler.after(stay_s, self._leave, one, client, task)
        member.later(PATIENCE_S + WAY_S, self._must_be_confirmed, one)

    def _confirmed(self, one: Subscription) -> None:
        one.is_confirmed = True
        self.channels.publishers[0].publish()  # test the delivery guarantee from its first instant

    def _must_be_confirmed(self, one: Subscription) -> None:
        if not one.is_confirmed and one in self.channels.subscriptions:
            raise Violation("no answer", f"{self.name} has subscribed at {one.member.id}, and got no confirmation in time")

    def _leave(self, one: Subscription, client: Client, task: _Task) -> None:
        if self.world.draining:
            return
        self.channels.subscriptions.remove(one)
        if one.home.lives:
            task.cancel()
            one.home.pubsub.forget(client)
        self.pause(0.02)


class _Task:
    """Runs a coroutine in virtual time, implementing just enough of an event loop for its futures."""

    def __init__(self, member: Member, reply: object, done: Callable[[], None]) -> None:
        self._member = member
        self._done = done
        self._work = reply if isinstance(reply, Coroutine) else None
        if self._work is None:
            done()
        self._step()

    def cancel(self) -> None:
        work, self._work = self._work, None
        if work is not None:
            with suppress(asyncio.CancelledError):
                work.throw(asyncio.CancelledError())

    def _step(self, _future: object = None) -> None:
        if self._work is None:
            return
        asyncio._set_running_loop(cast("asyncio.AbstractEventLoop", self))
        try:
            self._work.send(None).add_done_callback(self._step)
        except StopIteration:
            self._work = None
            self._done()
        finally:
            asyncio._set_running_loop(None)

    def create_future(self) -> asyncio.Future[None]:
        return asyncio.Future()

    def call_soon(self, work: Callable[..., None], *args: object, **_context: object) -> None:
        self._member.later(0.0, work, *args)

    def get_debug(self) -> bool:
        return False

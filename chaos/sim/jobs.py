"""The blocking workload: no list element may be lost or delivered twice while nodes fail.

Producers push numbered elements to a list, and consumers wait for them with BLPOP and BRPOP on any node. A consumer
sometimes disconnects, and reconnects elsewhere when its node crashes. At the end, each acknowledged element must have
been delivered once or still be in the list, and the list must be empty if any client is blocked. No timeout may fire
early, or later than the request timeout allows. Some pushes are scripts that push a decoy and overwrite it, which no
consumer may see.

Caveats. A node notifies its peers as it delivers an element. If it is partitioned and crashes before they are notified,
the element is delivered again. If a node crashes together with every peer connected to it, the fate of its undelivered
elements is unknown, and they are not requeued.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from chaos.sim.checks import Violation
from chaos.sim.clients import resp
from chaos.sim.expiring import Asking
from chaos.sim.member import Member
from chaos.sim.scene import Scene
from raftkv.errors import RaftKVError
from raftkv.machine.batch import PLAIN, Group, encode_group
from raftkv.server.waits import Answer, Wish

KEY: Final = b"jobs"
PATIENCE_MS: Final = (0, 0, 5, 100, 300)
LOOK_S: Final = 0.05
"""The interval at which a consumer checks whether its node has crashed."""
HANG_UP: Final = (0.0, 0.0, 0.2)
"""The probability of disconnecting at each check and after each reply. One is picked per command."""
SLACK_S: Final = 0.1
"""The tolerance for timeouts."""
CALM_S: Final = 2.0
"""This long after the faults end, a timeout may no longer be delayed by a missing leader."""
PUSHES: Final = (
    (b"RPUSH",),
    (b"EVAL", b"redis.call('RPUSH', KEYS[1], 'decoy') return redis.call('LSET', KEYS[1], -1, ARGV[1])", b"1"),
)
TAKERS_PER_PUSHER: Final = 2


@dataclass(frozen=True, slots=True)
class Given:
    """The delivery of an element to a consumer."""

    taker: str
    member: Member
    life: int
    was_heard: bool
    """Whether the delivering node could reach all its peers."""

    def may_be_given_again(self) -> bool:
        """Return whether the node crashed before its peers could learn of the delivery."""
        return not self.was_heard and self.member.incarnation != self.life


@dataclass(slots=True)
class Jobs:
    """Tracks which elements were pushed and delivered."""

    takers: int
    pushed: dict[bytes, bool] = field(default_factory=dict)
    """For each element, whether its push was acknowledged."""
    given: dict[bytes, Given] = field(default_factory=dict)
    connections: int = 0

    def give(self, element: bytes, given: Given) -> None:
        before = self.given.get(element)
        if before is not None and not before.may_be_given_again():
            first, second = f"{before.taker} at {before.member.id}", f"{given.taker} at {given.member.id}"
            raise Violation("given twice", f"{element.decode()} went to {first} and to {second}")
        if element not in self.pushed:
            raise Violation("invented", f"{given.taker} got {element.decode()}")
        self.given[element] = given

    def judge(self, member: Member) -> None:
        """Check the final state of ``member`` against the pushes and deliveries."""
        found: Any = member.look([b"LRANGE", KEY, b"0", b"-1"], member.machine.stamp_ms)
        if found and len(member.machine.waiting):
            raise Violation("not given", f"{found[:3]} are there, and {len(member.machine.waiting)} clients wait")
        if self.takers != len(member.machine.waiting):
            raise Violation("forgotten", f"{self.takers} clients wait, the state knows {len(member.machine.waiting)}")
        for element in found:
            if element in self.given and not self.given[element].may_be_given_again():
                raise Violation(
                    "given twice", f"{element.decode()} was given to {self.given[element].taker}, and is there"
                )
        excused = {word for one in member.others.values() for answer in one.unwitnessed for word in answer.split()}
        known = {*self.given, *found, *excused}
        lost = [one for one, is_sure in self.pushed.items() if is_sure and one not in known]
        if lost:
            raise Violation(
                "lost element", f"{[one.decode() for one in lost[:5]]} were acknowledged and given to nobody"
            )


class Pusher(Asking):
    """Pushes numbered elements, one at a time."""

    def __init__(self, world: Scene, name: str, jobs: Jobs) -> None:
        super().__init__(world, name)
        self.jobs = jobs
        self._count = 0

    def next(self) -> None:
        self._count += 1
        element = f"{self.name}-{self._count}".encode()
        self.jobs.pushed[element] = False
        self._push(element)

    def _push(self, element: bytes) -> None:
        asked = self.member()
        leader = asked and self.world.members.get(asked.replica.core.engine.leader_id)
        if leader is None or not leader.up:
            self._try_again(element)
            return
        self.busy = True

        def answered(_result: Any, error: RaftKVError | None) -> None:
            self.busy = False
            if error is not None and error.definite:
                self._try_again(element)
                return
            self.jobs.pushed[element] = error is None
            if error is None:
                self.world.history.acknowledged += 1
                self.world.history.last_acknowledged_s = self.world.scheduler.now
            self.pause(self.world.profile.think_s)

        leader.propose(encode_group(Group(PLAIN, 0, 1, resp(*self.rng.choice(PUSHES), KEY, element))), answered)

    def _try_again(self, element: bytes) -> None:
        if not self.world.draining:
            self.world.scheduler.after(0.005 + 0.01 * self.rng.random(), self._push, element)


class Taker(Asking):
    """Blocks for one element after another, and never stops."""

    def __init__(self, world: Scene, name: str, jobs: Jobs) -> None:
        super().__init__(world, name)
        self.jobs = jobs
        self._seat: tuple[Member, int, int] | None = None
        """The current connection: node, node incarnation and connection id."""
        self._wish: Wish | None = None
        self._since = self._hang_up = 0.0

    def next(self) -> None:
        self.busy = True
        if self._seat is None or self._seat[0].incarnation != self._seat[1]:
            member = self.member()
            if member is None:
                self.world.scheduler.after(0.02, self.next)
                return
            self.jobs.connections += 1
            self._seat = (member, member.incarnation, self.jobs.connections)
        member, life, number = self._seat
        self._since, self._hang_up = self.world.scheduler.now, self.rng.choice(HANG_UP)
        patience_ms = 0 if self.world.draining else self.rng.choice(PATIENCE_MS)
        argv = [self.rng.choice((b"BLPOP", b"BRPOP")), KEY, b"%g" % (patience_ms / 1000)]
        self._wish = wish = Wish(argv, 0, patience_ms, partial(self._done, member, life, patience_ms), _nothing)
        member.call(member.home.waiters.wait, number, wish)
        self.world.scheduler.after(LOOK_S, self._look, wish)

    def _done(
        self, member: Member, life: int, patience_ms: int, answer: Answer | None, _error: RaftKVError | None
    ) -> bool:
        world = self.world
        if answer is not None and answer[0].startswith(b"*2"):
            heard = all(world.network.reaches(member.id, other) for other in world.ids if other != member.id)
            self.jobs.give(answer[0].split(b"\r\n")[4], Given(self.name, member, life, heard))
        elif answer is not None:
            waited_s = world.scheduler.now - self._since
            if not patience_ms or (waited_s < patience_ms / 1000 - SLACK_S and world.dated_s < self._since):
                raise Violation("early timeout", f"{self.name} at {member.id}: {patience_ms} ms in {waited_s:.3f} s")
        self._wish, self.busy = None, True
        if self.rng.random() < self._hang_up:
            world.scheduler.after(0.0, self._leave)
        else:
            world.scheduler.after(0.04 * self.rng.random(), self.next)
        return True

    def _look(self, wish: Wish) -> None:
        """Check for a crashed node or an overdue timeout, and sometimes disconnect."""
        world, now = self.world, self.world.scheduler.now
        if wish is not self._wish or self._seat is None:
            return
        member, life, _ = self._seat
        if member.incarnation != life or (not world.draining and self.rng.random() < self._hang_up):
            self._leave()
            return
        late_s = now - self._since - wish.patience_ms / 1000
        is_calm = self._since > world.healed_s + CALM_S
        if wish.patience_ms and late_s > SLACK_S + (0.0 if is_calm else world.timing.request_s):
            raise Violation("late timeout", f"{self.name} at {member.id} waits {late_s:.3f} s after its time")
        self.busy = bool(wish.patience_ms)
        world.scheduler.after(LOOK_S, self._look, wish)

    def _leave(self) -> None:
        assert self._seat is not None
        member, life, number = self._seat
        if member.incarnation == life:
            member.call(member.home.waiters.leave, number)
        self._seat = self._wish = None
        self.next()


def _nothing() -> None:
    return None


def jobs_of(world: Scene, pushers: int) -> tuple[Jobs, list[Asking]]:
    """Return the tracker and the clients: the given number of producers, and several consumers for each."""
    jobs = Jobs(TAKERS_PER_PUSHER * pushers)
    found: list[Asking] = [Pusher(world, f"pusher-{number}", jobs) for number in range(pushers)]
    return jobs, found + [Taker(world, f"taker-{number}", jobs) for number in range(jobs.takers)]

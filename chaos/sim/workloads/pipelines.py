"""The pipelining workload: clients stay on one node and never retry, and must not notice a failover.

Each client appends to its own list, so the final check finds lost, duplicated or reordered writes
(:func:`chaos.sim.checkers.history.check_list`). Each reply must be the list's length at that write. An unknown outcome
is allowed only if the request timed out, or if the client's node crashed, or if that node was deposed as leader and
cannot learn whether the entries that it proposed were committed.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from itertools import dropwhile, islice
from random import Random
from typing import Final

from chaos.sim.checkers.history import Appended
from chaos.sim.checkers.invariants import Violation
from chaos.sim.cluster.member import SimMember
from chaos.sim.cluster.sim_cluster import SimCluster
from raftkv.consensus.outcomes import Cause
from raftkv.errors import RaftKVError
from raftkv.machine.results import EncodedReplies
from raftkv.protocol.replies import Reply
from raftkv.server.client_state import PendingRequest

WINDOW: Final = 6
"""The maximum number of outstanding writes per client."""
LIST_MAX: Final = 100
REPLY_SLACK_S: Final = 3.0
_EXCUSED: Final = frozenset(cause.value.text for cause in (Cause.CUT_OFF, Cause.COVERED, Cause.DISPLACED))
"""A deposed leader cannot learn the fate of its own entries in these cases."""


class _Push(PendingRequest):
    """One RPUSH."""

    encoded = True

    def __init__(self, pending: deque[_Push], key: bytes, element: Appended, member: SimMember) -> None:
        super().__init__([[b"RPUSH", key, element.token]], None, 0)
        self.key = key
        self.element = element
        self.outcome: int | RaftKVError | None = None
        self.sent_s = member.monotonic()
        self.took_s = 0.0
        self._pending = pending
        self._member = member

    @property
    def max_reply_bytes(self) -> int:
        return 1024

    @property
    def is_first(self) -> bool:
        return all(push.outcome is not None for push in islice(self._pending, self._pending.index(self)))

    def successors(self) -> Iterable[PendingRequest]:
        return islice(dropwhile(lambda request: request is not self, self._pending), 1, None)

    def complete(self, replies: Sequence[Reply]) -> None:
        self._end(replies[0])

    def complete_encoded(self, result: EncodedReplies) -> None:
        self.complete_raw(result.replies)

    def complete_raw(self, replies: bytes) -> None:
        self._end(int(replies[1:-2]))

    def fail(self, error: RaftKVError) -> None:
        self._end(error)

    def _end(self, outcome: int | RaftKVError) -> None:
        if self.outcome is not None:
            raise Violation("answered twice", f"{self.element.token!r}: {self.outcome}, then {outcome}")
        self.outcome, self.took_s = outcome, self._member.monotonic() - self.sent_s


class Pipeliner:
    """A pipelining client with one connection at a time."""

    def __init__(self, world: SimCluster, number: int) -> None:
        self._world = world
        self._name = b"p%d" % number
        self._rng = Random(f"{world.label}/p{number}")  # noqa: S311 -- seeded on purpose
        self._member = world.members[world.ids[number % len(world.ids)]]
        self._incarnation = 0
        self._pending: deque[_Push] = deque()
        self._writes = self._list = 0
        self._lengths: dict[bytes, int] = {}
        """The expected length of each list, as long as no write to it has had an unknown outcome."""

    def start(self) -> None:
        """Schedule the first write after a random delay."""
        self._world.scheduler.after(0.5 * self._rng.random(), self._step)

    @property
    def busy(self) -> bool:
        """Whether the client is waiting for a reply."""
        return bool(self._pending)

    def _step(self) -> None:
        world, member = self._world, self._member
        world.scheduler.after(world.profile.think_s * self._rng.expovariate(1.0), self._step)
        while self._pending and self._pending[0].outcome is not None:
            self._check(self._pending.popleft())
        if member.incarnation != self._incarnation:
            world.history.unknown += len(self._pending)
            self._pending, self._incarnation = deque(), member.incarnation
            self._list += 1
        # A write may be held for one timeout, proposed for a second, and forwarded for a third.
        limit_s = 3 * world.timing.request_s + REPLY_SLACK_S
        if self._pending and member.monotonic() - self._pending[0].sent_s > limit_s:
            raise Violation("no answer", f"{self._pending[0].element.token!r} at {member.id} got no reply in time")
        if member.up and not world.draining and member.busy_until <= world.scheduler.now:
            for _ in range(min(self._rng.randint(1, 3), WINDOW - len(self._pending))):
                self._push()

    def _push(self) -> None:
        history, member = self._world.history, self._member
        self._writes += 1
        key = b"list-%s-%d" % (self._name, self._list)
        element = Appended(b"%s-%d" % (self._name, self._writes))
        if key not in history.lists:
            self._lengths[key] = 0
        history.lists.setdefault(key, []).append(element)
        history.key(key).ceiling += 1
        self._list += len(history.lists[key]) >= LIST_MAX
        push = _Push(self._pending, key, element, member)
        self._pending.append(push)
        member.call(member.server.forwarder.submit, push)

    def _check(self, push: _Push) -> None:
        world, outcome, key = self._world, push.outcome, push.key
        if isinstance(outcome, int):
            push.element.acknowledged = True
            world.history.acknowledged += 1
            world.history.key(key).raise_floor(world.scheduler.now, outcome)
            if key in self._lengths:
                self._lengths[key] += 1
                if outcome != self._lengths[key]:
                    raise Violation("reply", f"{push.element.token!r} was answered {outcome}, not {self._lengths[key]}")
        elif outcome is not None and outcome.definite:
            world.history.refused += 1
            world.history.lists[key].remove(push.element)  # the final check reports it if it was applied
        elif outcome is not None:
            world.history.unknown += 1
            self._lengths.pop(key, None)
            self._list += 1
            if push.took_s < world.timing.request_s and outcome.message not in _EXCUSED:
                raise Violation("failover noticed", f"{push.element.token!r} after {push.took_s:.2f} s: {outcome}")

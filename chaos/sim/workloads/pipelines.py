"""The pipelining workload: clients stay on one node and never retry, and must not notice a failover.

Each client appends to its own list, so the final check finds lost, duplicated or reordered writes
(:func:`chaos.sim.checkers.history.check_list`). Each reply must be the list's length at that write. An unknown outcome
is allowed only if the request timed out, or if the client's node crashed or halted, or if it was deposed as leader
and cannot learn whether the entries that it proposed were committed.

Beside each pipelining client, a few others wait for their replies before they send more. Their writes travel in shared
batches (:mod:`raftkv.server.client_state.shared_batch`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from itertools import dropwhile, islice
from random import Random
from typing import Final

from chaos.sim.checkers.history import Appended
from chaos.sim.checkers.invariants import Violation
from chaos.sim.cluster.member import SimMember
from chaos.sim.cluster.sim_cluster import SimCluster
from raftkv.consensus.outcomes import Cause
from raftkv.errors import RaftKVError
from raftkv.fast import ClientSocket, split_replies
from raftkv.machine.results import EncodedReplies, RowResults
from raftkv.protocol.encoder import encode_commands
from raftkv.server.client_state import PendingRequest
from raftkv.versions import FORWARDING_SESSIONS

WINDOW: Final = 6
"""The maximum number of outstanding writes per client."""
BATCHED_CLIENTS: Final = 3
BATCH_PROBABILITY: Final = 0.3
LANE: Final = (0, 2)
LIST_MAX: Final = 100
REPLY_SLACK_S: Final = 3.0
_EXCUSED: Final = frozenset(cause.value.text for cause in (Cause.CUT_OFF, Cause.COVERED, Cause.DISPLACED))
"""A deposed leader cannot learn the fate of its own entries in these cases."""


class _Push(PendingRequest):
    """One RPUSH."""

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

    def complete(self, results: RowResults) -> None:
        (result,) = results
        if type(result) is bytes:
            self._end(int(result[1:-2]))
        else:
            self._end(result.errors[0][1] if result.errors else int(result.replies[1:-2]))

    def fail(self, error: RaftKVError) -> None:
        self._end(error)

    def _end(self, outcome: int | RaftKVError) -> None:
        if self.outcome is not None:
            raise Violation("answered twice", f"{self.element.token!r}: {self.outcome}, then {outcome}")
        self.outcome, self.took_s = outcome, self._member.monotonic() - self.sent_s


class Pipeliner:
    """A pipelining client, and the clients on the same node whose writes share batches."""

    def __init__(self, world: SimCluster, number: int) -> None:
        self._world = world
        self._rng = Random(f"{world.label}/p{number}")  # noqa: S311 -- seeded on purpose
        self._member = member = world.members[world.ids[number % len(world.ids)]]
        self._pipelining = _Client(world, member, b"p%d" % number)
        self._batched = [_Client(world, member, b"p%d.%d" % (number, other)) for other in range(BATCHED_CLIENTS)]

    def start(self) -> None:
        """Schedule the first write after a random delay."""
        self._world.scheduler.after(0.5 * self._rng.random(), self._step)

    @property
    def busy(self) -> bool:
        """Whether any of the clients is waiting for a reply."""
        return any(client.pending for client in (self._pipelining, *self._batched))

    def _step(self) -> None:
        world, member, rng = self._world, self._member, self._rng
        world.scheduler.after(world.profile.think_s * rng.expovariate(1.0), self._step)
        for client in (self._pipelining, *self._batched):
            client.check()
        if not member.up or world.draining or member.busy_until > world.scheduler.now:
            return
        if member.machine.cluster_version not in FORWARDING_SESSIONS:
            return  # a real node takes no writes before its first read barrier, and so before it has replayed its log
        for _ in range(min(rng.randint(1, 3), WINDOW - len(self._pipelining.pending))):
            member.call(member.server.forwarder.submit, self._pipelining.push())
        if rng.random() < BATCH_PROBABILITY:
            rows = [_Row(client, rng.randint(1, 2)) for client in self._batched if not client.pending]
            member.call(member.server.receive, [(row.socket_state, row.raw) for row in rows])


class _Row:
    """One client's writes in a shared batch. Implements :class:`raftkv.server.client_state.BatchedConnection`."""

    client = None

    def __init__(self, client: _Client, count: int) -> None:
        self._pushes = [client.push() for _ in range(count)]
        self._errors: list[RaftKVError] = []
        self.raw = encode_commands([push.commands[0] for push in self._pushes])
        self.socket_state = ClientSocket()
        self.socket_state.owner, self.socket_state.lane = self, LANE

    def check_replies(self, result: EncodedReplies) -> bytes:
        self._errors = [error for _, error in result.errors]
        return result.replies

    def finish_reply(self, rest: bytes) -> None:
        replies = split_replies(rest, [1] * len(self._pushes))
        if replies is None:
            raise Violation("reply", f"{len(self._pushes)} writes of a shared batch were answered {rest!r}")
        for push, reply in zip(self._pushes, replies, strict=True):
            if reply.startswith(b"-"):
                push.fail(self._errors.pop(0))
            else:
                push.complete_raw(reply)


class _Client:
    """A client with one connection at a time, which appends to a list of its own and checks the replies."""

    def __init__(self, world: SimCluster, member: SimMember, name: bytes) -> None:
        self._world = world
        self._member = member
        self._name = name
        self._incarnation = 0
        self.pending: deque[_Push] = deque()
        self._writes = self._list = 0
        self._lengths: dict[bytes, int] = {}
        """The expected length of each list, as long as no write to it has had an unknown outcome."""

    def check(self) -> None:
        """Check the replies that have arrived, and that none is overdue."""
        world, member = self._world, self._member
        while self.pending and self.pending[0].outcome is not None:
            self._check(self.pending.popleft())
        if member.incarnation != self._incarnation:
            world.history.unknown += len(self.pending)
            self.pending, self._incarnation = deque(), member.incarnation
            self._list += 1
        # A write may be held for one timeout, proposed for a second, and forwarded for a third.
        limit_s = 3 * world.timing.request_s + REPLY_SLACK_S
        if self.pending and member.monotonic() - self.pending[0].sent_s > limit_s:
            raise Violation("no answer", f"{self.pending[0].element.token!r} at {member.id} got no reply in time")

    def push(self) -> _Push:
        """Return the client's next write, which the caller must send."""
        history, member = self._world.history, self._member
        self._writes += 1
        key = b"list-%s-%d" % (self._name, self._list)
        element = Appended(b"%s-%d" % (self._name, self._writes))
        if key not in history.lists:
            self._lengths[key] = 0
        history.lists.setdefault(key, []).append(element)
        history.key(key).ceiling += 1
        self._list += len(history.lists[key]) >= LIST_MAX
        push = _Push(self.pending, key, element, member)
        self.pending.append(push)
        return push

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
            is_excused = outcome.message in _EXCUSED or self._member.replica.core.halted  # a removed node halts
            if push.took_s < world.timing.request_s and not is_excused:
                raise Violation("failover noticed", f"{push.element.token!r} after {push.took_s:.2f} s: {outcome}")

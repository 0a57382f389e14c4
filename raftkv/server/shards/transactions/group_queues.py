"""Decides when the transactions that wait on a node start, and which of them start together."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Final, Literal, NamedTuple, TypeAlias

from raftkv.consensus.pacing import pause_s, pipeline_depth
from raftkv.errors import RaftKVError
from raftkv.server.shards.replica import Replica
from raftkv.server.shards.tasks import Done
from raftkv.server.shards.transactions.request import Transaction
from raftkv.util.callbacks import ignore

BYTES_MAX: Final = 512 * 1024
UNPACKED_MAX: Final = 32
"""A batch takes no further transaction beyond this size, or beyond this many commands that are not packed."""
STRAGGLER_S: Final = (0.25, 2.0)
"""The range of the wait for an earlier batch. Within it, the wait is three times the duration of the last group."""
SIBLINGS_MIN: Final = 3
COMMIT_DELAY_S_MAX: Final = 0.05
"""With that many concurrent transactions, a batch waits for the senders of the previous one, for up to half of its duration.
They would otherwise settle into two alternating batches.
"""


class Kind(NamedTuple):
    """What the members of a group have in common, besides their decider."""

    database: int
    proto: int
    work: Literal["write", "delegated", "read", "read with locks"] | bytes
    """If they are not packed, a key."""


@dataclass(slots=True)
class Member:
    """A transaction in a queue or a group."""

    transaction: Transaction
    done: Done
    deadline: float
    size: int
    count: int
    """The number of its commands in a group."""
    raw: bytes = b""
    """Those commands, if they are packed."""
    rounds: int = 0
    shards: Collection[int] = ()

    @property
    def decider(self) -> int:
        """If it fails, all keys of a group stay locked. So a group has no member that would not need it anyway."""
        return max(self.shards, default=0)

    def finish(self, reply: bytes | None, error: RaftKVError | None) -> None:
        done, self.done = self.done, ignore
        done(reply, error)

    def alone(self, replica: Replica) -> Transaction:
        """Return the transaction with the time that it has left."""
        return self.transaction._replace(timeout_s=self.deadline - replica.clock.monotonic())


@dataclass(slots=True, eq=False)
class _Batch:
    """The groups that have started together."""

    deciders: set[int]
    """Those of the groups that have not ended."""
    senders: int
    """How many members the next batch may wait for."""


@dataclass(slots=True, eq=False)
class _Queue:
    kinds: list[Kind]
    waiting: deque[Member] = field(default_factory=deque)
    running: set[_Batch] = field(default_factory=set)
    started: float = -math.inf
    is_due: bool = False
    answered: _Batch | None = None
    """The batch whose senders are awaited."""


Run: TypeAlias = Callable[[list[Member], Kind, Callable[[], None]], None]
"""Starts a group, and calls the function when it has ended."""


class GroupQueues:
    """One queue for each kind of transaction that is in progress."""

    def __init__(self, replica: Replica, run: Run) -> None:
        self._replica, self._run = replica, run
        self._queues: dict[Kind, _Queue] = {}
        self.last_s = 0.0
        """The duration of the last group that got a reply."""

    def __contains__(self, kind: Kind) -> bool:
        return kind in self._queues

    def add(self, member: Member, kinds: list[Kind], *, in_front: bool = False) -> None:
        """Put a member into the queue of one of these kinds."""
        queue = next(filter(None, map(self._queues.get, kinds)), None)
        if queue is None:
            self._queues.update(dict.fromkeys(kinds, queue := _Queue(kinds)))
        (queue.waiting.appendleft if in_front else queue.waiting.append)(member)
        if queue.answered is not None and queue.answered.senders > 1:
            queue.answered.senders -= 1
        else:
            self._schedule(queue)

    def extend_deadlines(self, by_s: float) -> None:
        for queue in {*self._queues.values()}:
            for member in queue.waiting:
                member.deadline += by_s

    def _schedule(self, queue: _Queue) -> None:
        """Start the next batch as soon as it may, or drop an idle queue."""
        queue.answered = None
        if queue.waiting and not queue.is_due:
            since_s = self._replica.clock.monotonic() - queue.started
            if (pause := pause_s(len(queue.running), self._replica.round_trip_s(), since_s)) < math.inf:
                queue.is_due = True
                self._replica.call_later(pause, partial(self._start, queue))
        elif not (queue.waiting or queue.running):
            for kind in queue.kinds:
                del self._queues[kind]

    def _start(self, queue: _Queue) -> None:
        """Start one group for each decider. With a queue of its own, a rare one would get a group for every transaction."""
        members, groups = [*_take(queue.waiting)], dict[int, list[Member]]()
        for member in members:
            groups.setdefault(member.decider, []).append(member)
        has_room = members[0].raw and not queue.waiting and sum([member.size for member in members]) < BYTES_MAX // 4
        queue.is_due, queue.started = False, self._replica.clock.monotonic()
        queue.running.add(batch := _Batch({*groups}, len(members) if has_room else 0))
        end, (least_s, most_s) = partial(self._end, queue, batch), STRAGGLER_S
        self._replica.call_later(min(max(3 * self.last_s, least_s), most_s), partial(end, *groups))
        self._schedule(queue)
        for decider, group in groups.items():
            self._run(group, queue.kinds[0], partial(end, decider))

    def _end(self, queue: _Queue, batch: _Batch, *deciders: int) -> None:
        batch.deciders.difference_update(deciders)
        if batch.deciders or batch not in queue.running:
            return
        queue.running.remove(batch)
        has_siblings = batch.senders and batch.senders + len(queue.waiting) >= SIBLINGS_MIN
        if has_siblings and pipeline_depth(self._replica.round_trip_s()) == 1:
            queue.answered, took_s = batch, self._replica.clock.monotonic() - queue.started
            self._replica.call_later(min(took_s / 2, COMMIT_DELAY_S_MAX), partial(self._end_delay, queue, batch))
        else:
            self._schedule(queue)

    def _end_delay(self, queue: _Queue, batch: _Batch) -> None:
        if queue.answered is batch:
            self._schedule(queue)


def _take(waiting: deque[Member]) -> Iterator[Member]:
    """Yield the members of the next batch."""
    size = count = 0
    while waiting:
        member, is_first = waiting[0], not size
        size, count = size + member.size, count + (0 if member.raw else member.count)
        if not is_first and (size > BYTES_MAX or count > UNPACKED_MAX):
            return
        yield waiting.popleft()

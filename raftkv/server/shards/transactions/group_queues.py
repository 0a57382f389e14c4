"""Decides when the transactions that wait on a node start, and which of them start together.

The queues are few, and each has few batches in progress. So the excess of an overload waits here, where it holds no lock and
costs the shards nothing.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Final, Literal, NamedTuple, TypeAlias
from weakref import WeakValueDictionary

from raftkv.consensus.pacing import pause_s, pipeline_depth
from raftkv.errors import OVERLOADED, BusyError, NoLeaderError, RaftKVError
from raftkv.machine.shards.locks import Claim
from raftkv.server.shards.replica import Replica
from raftkv.server.shards.tasks import Done, Task
from raftkv.server.shards.transactions.attempts import QueuedError
from raftkv.server.shards.transactions.coordinator import BUSY
from raftkv.server.shards.transactions.delegation import NOT_STARTED
from raftkv.server.shards.transactions.latency import BACKLOG_MIN, Latency
from raftkv.server.shards.transactions.request import Transaction
from raftkv.util.callbacks import ignore

BYTES_MAX: Final = 512 * 1024
UNPACKED_FIRST, UNPACKED_MAX = 32, 256
RUN_S: Final = 0.25
"""A batch takes no further transaction beyond that size, or beyond as many unpacked commands as run in this time."""
RUN_S_MAX: Final = 1.0
STRAGGLER_S: Final = (0.25, 2.0)
"""The range of the wait for an earlier batch. Within it, the wait is three times the duration of the last group."""
QUEUES_MAX, HOT_QUEUES_MAX = 8, 12
"""Beyond this many queues, or during congestion, further keys share one. Hot keys would fill that, and get a few more."""
SHARING_KEYS_MAX: Final = 256
WINDOW_MIN, ALONE_WINDOW_MIN, FIRST_GROWTH = 96, 4, 12
"""A queue's window is the number of packed members in a batch, or of concurrent ones that run alone. It grows while they take the
expected time, and shrinks otherwise.
"""
WATCH_SPEEDUP: Final = 3
"""WATCH takes one round, and the transaction that follows takes this many."""
SHARED_WINDOWS_MIN: Final[dict[object, int]] = {"other keys": 15, "watch": 15 // WATCH_SPEEDUP}
"""Members that run alone, but on different keys, can share log entries."""
REFUSALS_MAX, REFUSING_SHARE = 32, 0.1
"""How many overdue members are refused at once, and the share of the node's time that this may take. Clients that were refused
together retry together, which would stop all other work.
"""
REFUSING_TIMEOUTS: Final = 0.8
"""They take a larger share if they would otherwise be late by this part of the timeout."""
SIBLINGS_MIN: Final = 3
COMMIT_DELAY_S_MAX: Final = 0.05
"""With that many concurrent transactions, a batch waits for the senders of the previous one, for up to half of its duration.
They would otherwise settle into two alternating batches.
"""


class Kind(NamedTuple):
    """What the members of a group have in common, besides their decider."""

    database: int
    proto: int
    work: Literal["write", "delegated", "read", "read with locks", "other keys", "watch"] | bytes
    """If they are not packed, a key."""
    is_alone: bool = False
    """Whether each is a group and a batch by itself."""
    is_blocked: bool = False
    """Whether they wait for a lock that is held for long, or for a shard that does not answer."""


@dataclass(slots=True, weakref_slot=True, eq=False)
class Member:
    """A transaction in a queue or a group."""

    transaction: Transaction
    done: Done
    arrived: float
    deadline: float
    size: int
    count: int
    """The number of its commands in a group."""
    raw: bytes = b""
    """Those commands, if they are packed."""
    rounds: int = 0
    shards: Collection[int] = ()
    claim: Claim | None = None
    is_slow: bool = False
    """Whether it has taken the time of a whole group."""

    @property
    def decider(self) -> int:
        """If it fails, all keys of a group stay locked. So a group has no member that would not need it anyway."""
        return max(self.shards, default=0)

    def finish(self, reply: bytes | None, error: RaftKVError | None) -> None:
        done, self.done = self.done, ignore
        done(reply, error)

    def alone(self, replica: Replica) -> Transaction:
        """Return the transaction with the time that it has left. Its wait does not shorten that for the outcome."""
        whole, left_s = self.transaction, self.deadline - replica.clock.monotonic()
        return whole._replace(
            timeout_s=left_s, outcome_timeout_s=max(whole.outcome_timeout_s, whole.timeout_s - left_s)
        )


@dataclass(slots=True, eq=False)
class _Batch:
    """The groups that have started together."""

    deciders: set[int]
    """Those of the groups that have not ended."""
    senders: int
    """How many members the next batch may wait for."""
    started: float
    members: int
    is_full: bool
    """Whether the window has held members back."""


@dataclass(slots=True, eq=False)
class _Queue:
    kinds: list[Kind]
    waiting: deque[Member] = field(default_factory=deque)
    running: set[_Batch] = field(default_factory=set)
    started: float = -math.inf
    is_due: bool = False
    unpacked_max: float = UNPACKED_FIRST
    growth: int = 0
    """By how much the window exceeds its minimum."""
    answered: _Batch | None = None
    """The batch whose senders are awaited."""

    @property
    def window(self) -> int:
        kind = self.kinds[0]
        return self.growth + (SHARED_WINDOWS_MIN.get(kind.work, ALONE_WINDOW_MIN) if kind.is_alone else WINDOW_MIN)


Run: TypeAlias = Callable[[list[Member], Kind, Callable[[], None]], None]
"""Starts a group, and calls the function when it has ended."""


class GroupQueues:
    """One queue for each kind of transaction that is in progress."""

    def __init__(self, replica: Replica, latency: Latency, run: Run) -> None:
        self._replica, self._latency, self._run = replica, latency, run
        self._queues: dict[Kind, _Queue] = {}
        self._count = 0
        self._refusals: deque[tuple[Member, str]] = deque()
        self._refusing: Task | None = None
        self._sharing: WeakValueDictionary[Kind, Member] = WeakValueDictionary()
        """The keys of the last members that have gone to a shared queue."""

    def __contains__(self, kind: Kind) -> bool:
        return kind in self._queues

    def add(self, member: Member, kinds: list[Kind], *, in_front: bool = False) -> None:
        """Put a member into the queue of one of these kinds."""
        queue = next(filter(None, map(self._queues.get, kinds)), None)
        if queue is None and isinstance(kinds[0].work, bytes) and self._must_share(member, kinds):
            kinds = [kinds[0]._replace(work="other keys")]
            queue = self._queues.get(kinds[0])
        if queue is None:
            self._count += 1
            queue = _Queue(kinds, growth=0 if self._latency.delay_s else FIRST_GROWTH)
            self._queues.update(dict.fromkeys(kinds, queue))
        (queue.waiting.appendleft if in_front else queue.waiting.append)(member)
        if queue.answered is not None and queue.answered.senders > 1:
            queue.answered.senders -= 1
        elif len(queue.waiting) == 1 or queue.answered is not None:  # otherwise an earlier member has seen to it
            self._schedule(queue)

    def _must_share(self, member: Member, kinds: list[Kind]) -> bool:
        if self._count < QUEUES_MAX and not self._latency.delay_s:
            return False
        is_hot = any(other and other.done is not ignore for other in map(self._sharing.get, kinds))
        if len(self._sharing) > SHARING_KEYS_MAX:
            self._sharing.clear()
        self._sharing.update(dict.fromkeys(kinds, member))
        return not is_hot or self._count >= HOT_QUEUES_MAX

    def timer(self, kind: Kind, members: list[Member]) -> Callable[[int], None]:
        """Return :attr:`Transaction.on_progress` for an unpacked group. It ends a run that would outlast the locks."""
        owners, times = [member for member in members for _ in range(member.count)], list[float]()

        def on_progress(done: int) -> None:
            times[done:] = [now := self._replica.clock.monotonic()]
            if not done:
                return
            owners[done - 1].is_slow |= now - times[-2] > RUN_S
            is_late = now - times[0] > RUN_S_MAX and len(members) > 1
            if (is_late or done == len(owners)) and (queue := self._queues.get(kind)):
                queue.unpacked_max = RUN_S / max((now - times[0]) / done, RUN_S / UNPACKED_MAX)
            if is_late and done < len(owners):
                raise QueuedError(BUSY, ())

        return on_progress

    def refuse(self, member: Member, message: str) -> None:
        """End a member that is overdue, after those that were refused before it."""
        if member.transaction.delegations:
            member.finish(NOT_STARTED, None)
            return
        if member.transaction.session is not None:  # its client backs off, and would soon count the outcome as unknown
            self._fail(member, message)
            return
        self._refusals.append((member, message))
        if not (self._refusing and self._refusing.running):
            self._refusing = Task(self._replica.call_later, self._send_refusals())

    def _fail(self, member: Member, message: str) -> None:
        if silent := self._latency.silent.intersection(member.shards):
            member.finish(None, NoLeaderError(f"shard {min(silent)} does not answer; nothing was done, try again"))
        else:
            member.finish(None, BusyError(message))

    async def _send_refusals(self) -> None:
        replica, refusals = self._replica, self._refusals
        await replica.sleep(0)
        while refusals:
            started = replica.clock.monotonic()
            for _ in range(min(len(refusals), REFUSALS_MAX)):
                self._fail(*refusals.popleft())
            await replica.sleep(0)  # some of their cost comes in later callbacks
            if refusals:
                now, first = replica.clock.monotonic(), refusals[0][0]
                spare_s = max(first.deadline + REFUSING_TIMEOUTS * first.transaction.timeout_s - now, 0)
                await replica.sleep(
                    min((now - started) / REFUSING_SHARE, spare_s * min(REFUSALS_MAX / len(refusals), 0.5))
                )

    def extend_deadlines(self, by_s: float) -> None:
        for queue in {*self._queues.values()}:
            for member in queue.waiting:
                member.deadline += by_s

    def _schedule(self, queue: _Queue) -> None:
        """Start the next batch as soon as it may, or drop an idle queue."""
        queue.answered = None
        if queue.waiting and not queue.is_due:
            if (pause := self._pause_s(queue)) < math.inf:
                queue.is_due = True
                self._replica.call_later(pause, partial(self._start, queue))
        elif not (queue.waiting or queue.running or queue.is_due):
            self._count -= 1
            for kind in queue.kinds:
                del self._queues[kind]

    def _round_trip_s(self) -> float:
        """Return the time that pipelining can hide. There is none while groups wait for locks or for a processor."""
        return 0 if self._latency.delay_s else self._replica.round_trip_s()

    def _pause_s(self, queue: _Queue) -> float:
        running, round_trip_s = len(queue.running), self._round_trip_s()
        if queue.kinds[0].is_alone:
            return 0 if running < queue.window else math.inf
        return pause_s(running, round_trip_s, self._replica.clock.monotonic() - queue.started)

    def _start(self, queue: _Queue) -> None:
        try:
            now = self._replica.clock.monotonic()
            while queue.waiting and queue.waiting[0].deadline < now:
                self.refuse(queue.waiting.popleft(), BUSY if queue.kinds[0].is_blocked else OVERLOADED)
            if queue.kinds[0].is_alone:
                while queue.waiting and not self._pause_s(queue):
                    self._start_batch(queue, [queue.waiting.popleft()])
            elif queue.waiting:
                self._start_batch(queue, [*_take(queue)])
        finally:
            queue.is_due = False
            self._schedule(queue)

    def _start_batch(self, queue: _Queue, members: list[Member]) -> None:
        """Start one group for each decider. With a queue of its own, a rare one would get a group for every transaction."""
        groups: dict[int, list[Member]] = {}
        for member in members:
            groups.setdefault(member.decider, []).append(member)
        has_room = members[0].raw and not queue.waiting and sum([member.size for member in members]) < BYTES_MAX // 4
        queue.started = self._replica.clock.monotonic()
        is_full = (backlog := len(members) + len(queue.waiting) + len(queue.running)) > queue.window
        if queue.kinds[0].work == "delegated":  # each member is a whole group
            backlog = sum([member.count for member in members])
        if backlog >= BACKLOG_MIN and not queue.kinds[0].is_blocked:
            self._latency.on_backlog(queue.started - members[0].arrived)
        queue.running.add(
            batch := _Batch({*groups}, len(members) if has_room else 0, queue.started, len(members), is_full)
        )
        self._await(queue, batch, queue.started)
        for decider, group in groups.items():
            self._run(group, queue.kinds[0], partial(self._end, queue, batch, decider))

    def _await(self, queue: _Queue, batch: _Batch, due: float) -> None:
        """Let the next batch start without this one once it is a straggler, which it is not while all are slow."""
        if not batch.deciders:
            return
        now, latency, (least_s, most_s) = self._replica.clock.monotonic(), self._latency, STRAGGLER_S
        until = batch.started + min(max(3 * latency.last_s, least_s), most_s) + latency.delay_s
        if until > max(now, due):
            self._replica.call_later(until - now, partial(self._await, queue, batch, until))
        else:
            batch.is_full = False
            self._end(queue, batch, *batch.deciders)

    def _end(self, queue: _Queue, batch: _Batch, *deciders: int) -> None:
        batch.deciders.difference_update(deciders)
        if batch.deciders or batch not in queue.running:
            return
        queue.running.remove(batch)
        expected_s = self._latency.expected_s / (WATCH_SPEEDUP if queue.kinds[0].work == "watch" else 1)
        if self._replica.clock.monotonic() - batch.started > expected_s:
            queue.growth = max(queue.growth - math.ceil(batch.members / 2), 0)
        elif batch.is_full:
            queue.growth += batch.members
        has_siblings = batch.senders and batch.senders + len(queue.waiting) >= SIBLINGS_MIN
        if has_siblings and pipeline_depth(self._round_trip_s()) == 1:
            queue.answered, took_s = batch, self._replica.clock.monotonic() - queue.started
            self._replica.call_later(min(took_s / 2, COMMIT_DELAY_S_MAX), partial(self._end_delay, queue, batch))
        else:
            self._schedule(queue)

    def _end_delay(self, queue: _Queue, batch: _Batch) -> None:
        if queue.answered is batch:
            self._schedule(queue)


def _take(queue: _Queue) -> Iterator[Member]:
    """Yield the members of the next batch."""
    waiting, size, count = queue.waiting, 0, 0
    count_max = queue.window if waiting[0].raw else queue.unpacked_max
    while waiting:
        member, is_first = waiting[0], not size
        size, count = (
            size + member.size,
            count + (1 if member.raw else UNPACKED_MAX if member.is_slow else member.count),
        )
        if not is_first and (size > BYTES_MAX or count > count_max):
            return
        yield waiting.popleft()

"""Runs the transactions that wait on one node as one transaction, a *group*, in the order of their arrival.

Transactions of plain commands form packed groups (:mod:`raftkv.machine.packed`), and those that only read need no locks
(:mod:`.optimistic_reads`). Any other waits only behind one that names the same key. So the cost of the protocol is shared,
and a hot key is locked once per group, however many clients want it.

A group waits only in a queue for locks that is moving. Whatever else stops it may concern just one member. It has then
changed nothing, and is divided until each member has its own outcome.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Final, Literal, NamedTuple

from raftkv.access.scripts import unwrap_script
from raftkv.commands.registry import Argv
from raftkv.commands.slots import data_command
from raftkv.consensus.pacing import pause_s
from raftkv.errors import SCRIPT_STOPPED, BusyError, CommandError, PartialError, RaftKVError, UnknownOutcomeError
from raftkv.fast import split_by_shard, split_replies
from raftkv.hooks.table import HookTable
from raftkv.machine.packed import count_in, is_packed, key_positions, pack, writes_in
from raftkv.protocol.encoder import encode
from raftkv.server.shards.replica import Replica
from raftkv.server.shards.tasks import Done, Operation, Task
from raftkv.server.shards.transactions.allowances import Allowance
from raftkv.server.shards.transactions.coordinator import BUSY, TransactionCoordinator, reply_for
from raftkv.server.shards.transactions.optimistic_reads import Obstacle, OptimisticReader
from raftkv.server.shards.transactions.request import Transaction
from raftkv.server.shards.transactions.single_keys import by_key, merge_by_key
from raftkv.server.shards.view import ClusterView
from raftkv.util.callbacks import ignore

BYTES_MAX: Final = 512 * 1024
UNPACKED_MAX: Final = 32
"""A group takes no further transaction beyond this size, or beyond this many commands that are not packed."""
WORDS_MAX: Final = 2048
UNPACKED_BYTES_MAX: Final = 64 * 1024
"""A larger transaction runs alone, unless it is packed already."""
ROUNDS_MAX: Final = 3
"""A read takes locks after this many rounds with a conflict."""
STRAGGLER_S: Final = (0.25, 2.0)
"""The range of the wait for an earlier group. Within it, the wait is three times the duration of the last group."""
_IN_DOUBT: Final = tuple(f"-{error.code} ".encode() for error in (PartialError, UnknownOutcomeError))


class _Kind(NamedTuple):
    """What the members of a group have in common."""

    database: int
    proto: int
    work: Literal["write", "read", "read with locks"] | bytes
    """If they are not packed, a key."""
    decider: int = 0
    """If it fails, the keys of all members stay locked. So a group has none that would not need it anyway."""


@dataclass(slots=True)
class _Member:
    transaction: Transaction
    done: Done
    deadline: float
    size: int
    count: int
    """The number of its commands in a group."""
    raw: bytes = b""
    """Those commands, if they are packed."""
    rounds: int = 0

    def finish(self, reply: bytes | None, error: RaftKVError | None) -> None:
        done, self.done = self.done, ignore
        done(reply, error)

    def alone(self, replica: Replica) -> Transaction:
        """Return the transaction with the time that it has left."""
        return self.transaction._replace(timeout_s=self.deadline - replica.clock.monotonic())


@dataclass(slots=True, eq=False)
class _Queue:
    kinds: list[_Kind]
    waiting: deque[_Member] = field(default_factory=deque)
    running: set[object] = field(default_factory=set)
    started: float = -math.inf
    is_due: bool = False


class Groups:
    """The way to the coordinator for all transactions of a node's clients."""

    def __init__(
        self, replica: Replica, view: ClusterView, coordinator: TransactionCoordinator, reader: OptimisticReader
    ) -> None:
        self._replica, self._view, self._coordinator, self._reader = replica, view, coordinator, reader
        self._queues: dict[_Kind, _Queue] = {}
        self._last_s = 0.0

    async def run(self, transaction: Transaction) -> bytes:
        """Return the encoded reply. Raises RaftKVError, which is definite unless the transaction may have committed."""
        reply: bytes = await Operation(partial(self.submit, transaction))
        return reply

    def submit(self, transaction: Transaction, done: Done) -> None:
        """Like :meth:`run`, with a callback."""
        member = _Member(transaction, done, self._replica.clock.monotonic() + transaction.timeout_s, 0, 0)
        if kinds := self._kinds_of(member):
            self._queue(kinds).waiting.append(member)
        else:
            Task(self._replica.call_later, self._coordinator.run(transaction), done)

    def _kinds_of(self, member: _Member) -> list[_Kind]:
        """Measure a transaction, and return the groups that it can join."""
        transaction, keyspace = member.transaction, self._replica.machine.keyspace
        database, commands, proto = transaction[:3]
        if not (commands and transaction.is_independent) or self._replica.state.number is None:
            return []
        if is_packed(commands):
            packed: Argv | None = commands[0]
        elif sum(map(len, commands)) > WORDS_MAX or sum(sum(map(len, argv)) for argv in commands) > UNPACKED_BYTES_MAX:
            return []
        else:
            raw, count = by_key(commands)
            packed = (
                None
                if transaction.has_left_slots
                else pack(raw, count, proto, keyspace.placement.prefixes_in(database))
            )
            member.size, member.count = len(raw), len(commands)
        writes = packed is None or writes_in(packed)
        if (
            writes and HookTable.find(keyspace) is not None and not is_packed(commands)
        ):  # they see each transaction whole
            return []
        if packed is None:
            keys = _keys_of(commands)
            decider = max(map(self._view.owner, map(keyspace.placement[database], keys)), default=0)
            return [_Kind(database, proto, key, decider) for key in keys]
        member.raw, member.size, member.count = packed[1], len(packed[1]), count_in(packed)
        return [_Kind(database, proto, "write", self._decider_of(member)) if writes else _Kind(database, proto, "read")]

    def _decider_of(self, member: _Member) -> int:
        placed = self._replica.machine.keyspace.placement.prefixes_in(member.transaction.database)
        found = split_by_shard(member.raw, member.count, self._view.owners(), key_positions(), placed)
        return 0 if found is None else max([shard for shard, _, _ in found[1]])

    # ------------------------------------------------------------ queues
    def _queue(self, kinds: list[_Kind]) -> _Queue:
        """Return the queue of one of these kinds, whose next group will start as soon as it may."""
        queue = next(filter(None, map(self._queues.get, kinds)), None)
        if queue is None:
            self._queues.update(dict.fromkeys(kinds, queue := _Queue(kinds)))
        self._schedule(queue)
        return queue

    def _schedule(self, queue: _Queue) -> None:
        if not queue.is_due:
            since_s = self._replica.clock.monotonic() - queue.started
            if (pause := pause_s(len(queue.running), self._replica.round_trip_s(), since_s)) < math.inf:
                queue.is_due = True
                self._replica.call_later(pause, partial(self._start, queue))

    def _start(self, queue: _Queue) -> None:
        members, work = [*_take(queue.waiting)], queue.kinds[0].work
        queue.is_due, queue.started = False, self._replica.clock.monotonic()
        queue.running.add(group := object())
        end, (least_s, most_s) = partial(self._end, queue, group), STRAGGLER_S
        self._replica.call_later(min(max(3 * self._last_s, least_s), most_s), end)
        if queue.waiting:
            self._schedule(queue)
        self._run(members, end, reads=work == "read")

    def _end(self, queue: _Queue, group: object) -> None:
        if group in queue.running:
            queue.running.remove(group)
            if queue.waiting:
                self._schedule(queue)
            elif not queue.running:
                for kind in queue.kinds:
                    del self._queues[kind]

    # ------------------------------------------------------------ groups
    def _run(self, members: list[_Member], end: Callable[[], None], *, reads: bool) -> None:
        def ended(left: list[list[_Member]] | None, bug: RaftKVError | None) -> None:
            end()
            for member in members if bug else ():
                member.finish(None, bug)
            for smaller in left or ():
                self._run(smaller, ignore, reads=reads)

        if members := self._without_excluded(members):
            Task(self._replica.call_later, (self._read if reads else self._commit)(members), ended)
        else:
            end()

    def _without_excluded(self, members: list[_Member]) -> list[_Member]:
        """End the transactions that are overdue. While a shard is old or down, start each of the others by itself."""
        view, now = self._view, self._replica.clock.monotonic()
        may_group = self._replica.state.number is not None and self._coordinator.can_pack() and view.all_have_leaders
        for member in members:
            if member.deadline < now:
                member.finish(None, BusyError(BUSY))
            elif not may_group:
                Task(self._replica.call_later, self._coordinator.run(member.alone(self._replica)), member.finish)
        return [member for member in members if member.deadline >= now] if may_group else []

    async def _commit(self, members: list[_Member]) -> list[list[_Member]]:
        """Run a group as a transaction. Return the groups that take its place."""
        is_alone, stopped = len(members) == 1, dict[bytes, tuple[_Member, bytes]]()
        if (group := members[0].alone(self._replica) if is_alone else self._as_transaction(members)) is None:
            return _halves(members)
        if not (is_alone or members[0].raw):
            group = group._replace(on_refused=partial(_note_if_stopped, stopped, members))
        started = self._replica.clock.monotonic()
        try:
            reply, failure = await self._coordinator.run(group), None
            self._last_s = self._replica.clock.monotonic() - started
        except RaftKVError as error:
            reply, failure = b"", error.with_traceback(None)
        if is_alone or reply.startswith(_IN_DOUBT) or (failure is not None and not failure.definite):
            for member in members:
                member.finish(reply, failure)
        elif reply.startswith(b"*"):
            for member, own in zip(members, _by_member(reply[reply.index(b"\n") + 1 :], members), strict=True):
                member.finish(_reply_to(member, own), None)
        elif failure is not None:
            return _halves(members)
        else:
            for member in members:  # a runaway script must not cost the others their time
                member.deadline += self._last_s
            if reply not in stopped:
                return [[member] for member in members]
            for queue in {*self._queues.values()}:  # it has run on this node, and held up these too
                for member in queue.waiting:
                    member.deadline += self._last_s
            runaway, own = stopped[reply]
            runaway.finish(own, None)
            return [[member for member in members if member is not runaway]]
        return []

    def _as_transaction(self, members: list[_Member]) -> Transaction | None:
        first = members[0].transaction
        if members[0].raw:
            placed = self._replica.machine.keyspace.placement.prefixes_in(first.database)
            if (packed := pack(*_joined(members), first.proto, placed)) is None:  # the placement rules have changed
                return None
            commands = [packed]
        else:
            commands = [argv for member in members for argv in member.transaction.commands]
        return first._replace(
            commands=commands,
            is_multi=True,
            timeout_s=members[0].alone(self._replica).timeout_s,
            outcome_timeout_s=first.timeout_s,
            has_left_slots=any(member.transaction.has_left_slots for member in members),
            members=len(members),
        )

    async def _read(self, members: list[_Member]) -> list[list[_Member]]:
        """Run one round without locks. Return smaller groups for the members whose replies are too large together."""
        database, _, proto = members[0].transaction[:3]
        raw, count = _joined(members)
        allowance = Allowance(self._coordinator.allowances, len(raw))
        try:
            replies, obstacles, shards = await self._reader.read(database, proto, raw, count, allowance.size)
        finally:
            allowance.release()
        large, again, end = [], [], 0
        for member, own in zip(members, _by_member(replies, members), strict=True):
            obstacle = obstacles and max(obstacles[end : (end := end + member.count)])
            member.rounds += obstacle == Obstacle.CONFLICT
            if not obstacle:
                self._coordinator.counters.add(1, has_several_shards=shards > 1)
                member.finish(_reply_to(member, own), None)
            elif obstacle == Obstacle.CONFLICT and member.rounds < ROUNDS_MAX:
                again.append(member)
            elif obstacle == Obstacle.LARGE and len(members) > 1:
                large.append(member)
            else:
                self._queue([_Kind(database, proto, "read with locks", self._decider_of(member))]).waiting.append(
                    member
                )
        if again:
            self._queue([_Kind(database, proto, "read")]).waiting.extendleft(reversed(again))
        return _halves(large)


def _note_if_stopped(
    stopped: dict[bytes, tuple[_Member, bytes]], members: list[_Member], position: int, refusal: CommandError
) -> None:
    """Map a group's reply to the member whose script has met its limit, and to that member's reply."""
    if SCRIPT_STOPPED in refusal.message:
        member = [member for member in members for _ in range(member.count)][position]
        stopped[encode(refusal, 2)] = member, reply_for(member.transaction, refusal)


def _halves(members: list[_Member]) -> list[list[_Member]]:
    return [members[: len(members) // 2], members[len(members) // 2 :]]


def _take(waiting: deque[_Member]) -> Iterator[_Member]:
    """Yield the members of the next group."""
    size = count = 0
    while waiting:
        member, is_first = waiting[0], not size
        size, count = size + member.size, count + (0 if member.raw else member.count)
        if not is_first and (size > BYTES_MAX or count > UNPACKED_MAX):
            return
        yield waiting.popleft()


def _keys_of(commands: list[Argv]) -> list[bytes]:
    """Return the keys of commands that can be part of a larger transaction, or none if one of them names no key."""
    keys: dict[bytes, None] = {}
    for argv in map(unwrap_script, commands):
        own: list[bytes] = []
        with suppress(CommandError):
            own = [] if (command := data_command(argv)) is None else command.keys_of(argv)
        if not own:
            return []
        keys.update(dict.fromkeys(own))
    return [*keys]


def _joined(members: list[_Member]) -> tuple[bytes, int]:
    return b"".join([member.raw for member in members]), sum([member.count for member in members])


def _by_member(replies: bytes, members: list[_Member]) -> list[bytes]:
    found = split_replies(replies, [member.count for member in members])
    assert found is not None, "a group has one reply for each command"
    return found


def _reply_to(member: _Member, replies: bytes) -> bytes:
    """Return the reply that a transaction would have had alone, given those to its commands in a group."""
    transaction = member.transaction
    if is_packed(transaction.commands):
        return b"*%d\r\n%b" % (member.count, replies)
    if member.count > len(transaction.commands):
        replies = merge_by_key(transaction.commands, replies, member.count)
    return b"*%d\r\n%b" % (len(transaction.commands), replies) if transaction.is_multi else replies

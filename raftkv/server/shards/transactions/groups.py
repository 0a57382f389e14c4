"""Runs the transactions that wait on one node as one transaction, a *group*, in the order of their arrival.

Transactions of plain commands form packed groups (:mod:`raftkv.machine.packed`), and those that only read need no locks
(:mod:`.optimistic_reads`). Any other waits behind one that names the same key, or while many are in progress
(:mod:`.group_queues`). So the cost of the protocol is shared, and a hot key is locked once per group, however many
clients want it. While writes wait for each other, the node passes their groups on, to join those of the other nodes
(:mod:`.delegation`).

A group that does not get its locks in time returns to its queue. Whatever else stops it may
concern just one member. It has then changed nothing, and is divided until each member has its own outcome.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from raftkv.access.scripts import unwrap_script
from raftkv.commands.registry import Argv
from raftkv.commands.slots import data_command
from raftkv.errors import SCRIPT_STOPPED, BusyError, CommandError, PartialError, RaftKVError, UnknownOutcomeError
from raftkv.fast import split_by_shard, split_replies
from raftkv.hooks.table import HookTable
from raftkv.machine.packed import count_in, is_packed, key_positions, pack, writes_in
from raftkv.machine.shards.locks import Claim, claim_of
from raftkv.protocol.encoder import encode
from raftkv.server.shards.replica import Replica
from raftkv.server.shards.tasks import Done, Operation, Task
from raftkv.server.shards.transactions.allowances import Allowance
from raftkv.server.shards.transactions.attempts import QueuedError
from raftkv.server.shards.transactions.completion import RETRY_S
from raftkv.server.shards.transactions.coordinator import BUSY, TransactionCoordinator, reply_for
from raftkv.server.shards.transactions.delegation import NOT_STARTED, WAIT_S, DelegatedGroup, Delegator
from raftkv.server.shards.transactions.group_queues import GroupQueues, Kind, Member
from raftkv.server.shards.transactions.optimistic_reads import Obstacle, OptimisticReader
from raftkv.server.shards.transactions.request import Caller, Transaction, Watch
from raftkv.server.shards.transactions.single_keys import by_key, merge_by_key
from raftkv.server.shards.view import ClusterView
from raftkv.util.callbacks import ignore
from raftkv.versions import LATEST

WORDS_MAX: Final = 2048
UNPACKED_BYTES_MAX: Final = 64 * 1024
"""A larger transaction runs alone, unless it is packed already."""
ROUNDS_MAX: Final = 3
"""A read takes locks after this many rounds with a conflict."""
DELEGATED_BYTES_MAX: Final = 32 * 1024
"""A larger group gains little from joining others."""
DELEGATING_S: Final = 1.0
"""A node delegates for this long after a write has had to wait, and does not for this long after it has failed to."""
_WATCH: Final = Kind(0, 0, "watch", is_alone=True)
_DRAIN_POLL_S: Final = 0.005
_IN_DOUBT: Final = tuple(f"-{error.code} ".encode() for error in (PartialError, UnknownOutcomeError))


class Groups:
    """The way to the coordinator for all transactions of a node's clients."""

    def __init__(
        self,
        replica: Replica,
        view: ClusterView,
        coordinator: TransactionCoordinator,
        reader: OptimisticReader,
        delegator: Delegator,
    ) -> None:
        self._replica, self._view, self._coordinator, self._reader = replica, view, coordinator, reader
        self._latency = coordinator.latency
        self._queues = GroupQueues(replica, self._latency, self._run)
        self._delegator, self._waited_at, self._declined_at = delegator, -math.inf, -math.inf
        self._unanswered, self._is_draining = 0, False

    async def run(self, transaction: Transaction) -> bytes:
        """Return the encoded reply. Raises RaftKVError, which is definite unless the transaction may have committed."""
        reply: bytes = await Operation(partial(self.submit, transaction))
        return reply

    def submit(self, transaction: Transaction, done: Done) -> None:
        """Like :meth:`run`, with a callback."""
        now = self._replica.clock.monotonic()
        member = Member(transaction, done, now, now + transaction.timeout_s, 0, 0)
        if kinds := self._kinds_of(member):
            if kinds[0].work == "write" and kinds[0] in self._queues:
                self._waited_at = now
            self._queues.add(member, kinds)
        else:
            Task(self._replica.call_later, self._coordinator.run(transaction), done)

    async def watch(self, database: int, keys: Sequence[bytes], timeout_s: float, caller: Caller | None) -> list[Watch]:
        """Like :meth:`TransactionCoordinator.watch`, but no faster than the transactions that follow can run."""
        now = self._replica.clock.monotonic()
        transaction = Transaction(database, [[*keys]], caller=caller, timeout_s=timeout_s)
        shards = {*map(self._view.owner, map(self._replica.machine.keyspace.placement[database], keys))}

        member = Member(transaction, ignore, now, now + timeout_s, 0, 0, shards=shards)

        def submit(done: Done) -> None:
            member.done = done
            self._queues.add(member, [_WATCH])

        try:
            watches: list[Watch] = await Operation(submit)
        finally:
            member.deadline = now  # if its client has left, it need not run
        return watches

    async def _watch(self, member: Member, kind: Kind) -> None:
        """Try once, and retry only in the queue of blocked members."""
        left = member.alone(self._replica)
        steps = self._coordinator.watch(
            left.database, left.commands[0], left.timeout_s, left.caller, once=not kind.is_blocked
        )
        try:
            member.done(await steps, None)
        except BusyError:
            if kind.is_blocked:
                raise
            self._queues.add(member, [kind._replace(is_blocked=True)])

    def submit_delegated(self, group: DelegatedGroup, done: Done) -> None:
        """Serve :data:`.delegation.DELEGATE`."""
        raw, count, database, proto = group.commands, group.delegation.count, group.database, group.proto
        packed = pack(raw, count, proto, self._replica.machine.keyspace.placement.prefixes_in(database))
        if packed is None or self._is_draining:
            done(None, BusyError(BUSY))
            return
        transaction = Transaction(
            database, [packed], proto, is_multi=True, timeout_s=group.timeout_s, delegations=(group.delegation,)
        )
        now = self._replica.clock.monotonic()
        deadline = now + min(WAIT_S + 2 * self._latency.delay_s, group.timeout_s)
        member = Member(transaction, partial(self._answer, done), now - group.queued_s, deadline, len(raw), count, raw)
        self._unanswered += 1
        self._queues.add(member, [Kind(database, proto, "delegated")])

    def _answer(self, done: Done, reply: bytes | None, error: RaftKVError | None) -> None:
        self._unanswered -= 1
        done(reply, error)

    async def drain(self) -> None:
        """Decline further groups of other nodes, and let those in progress end."""
        self._is_draining = True
        async for _ in self._replica.attempts(_DRAIN_POLL_S, self._replica.clock.monotonic() + WAIT_S):
            if not self._unanswered:
                break

    def _kinds_of(self, member: Member) -> list[Kind]:
        """Measure a transaction, and return the queues that it can join. Large ones have their own limit."""
        transaction, keyspace = member.transaction, self._replica.machine.keyspace
        database, commands, proto = transaction[:3]
        if not (commands or transaction.pop) or self._replica.state.number is None:
            return []
        if transaction.is_independent and is_packed(commands):
            packed: Argv | None = commands[0]
        elif sum(map(len, commands)) > WORDS_MAX or sum(sum(map(len, argv)) for argv in commands) > UNPACKED_BYTES_MAX:
            return []
        elif not transaction.is_independent:
            return self._kinds_by_key(member, is_alone=True)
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
            return self._kinds_by_key(member, is_alone=True)
        if packed is None:
            return self._kinds_by_key(member, is_alone=False)
        member.raw, member.size, member.count = packed[1], len(packed[1]), count_in(packed)
        member.shards = self._shards_of(member) if writes else ()
        return [Kind(database, proto, "write" if writes else "read")]

    def _kinds_by_key(self, member: Member, *, is_alone: bool) -> list[Kind]:
        database, commands, proto = member.transaction[:3]
        keys = _keys_of(commands) if (pop := member.transaction.pop) is None else pop.keys
        slot_of = self._replica.machine.keyspace.placement[database]
        member.shards = {*map(self._view.owner, map(slot_of, keys))}
        return [Kind(database, proto, key, is_alone or not keys) for key in keys or [b""]]

    def _shards_of(self, member: Member) -> Collection[int]:
        placed = self._replica.machine.keyspace.placement.prefixes_in(member.transaction.database)
        found = split_by_shard(member.raw, member.count, self._view.owners(), key_positions(), placed)
        return () if found is None else [shard for shard, _, _ in found[1]]

    def _run(self, members: list[Member], kind: Kind, end: Callable[[], None]) -> None:
        def ended(left: list[list[Member]] | None, error: RaftKVError | None) -> None:
            if not left:
                end()
            for member in members if error else ():
                member.finish(None, error)
            for position, smaller in enumerate(left or ()):  # a failure must not let the queue advance faster
                self._run(smaller, kind, ignore if position else end)

        if not (members := self._without_excluded(members, kind)):
            end()
        elif kind.work == "watch":
            Task(self._replica.call_later, self._watch(members[0], kind), ended)
        elif kind.work == "write" and not kind.is_blocked and self._may_delegate(members):
            Task(self._replica.call_later, self._delegate(members, kind), ended)
        else:
            Task(
                self._replica.call_later,
                self._read(members) if kind.work == "read" else self._commit(members, kind),
                ended,
            )

    def _may_delegate(self, members: list[Member]) -> bool:
        is_worthwhile = self._declined_at < self._replica.clock.monotonic() - DELEGATING_S < self._waited_at
        is_worthwhile |= self._latency.delay_s > 0
        return is_worthwhile and sum([member.size for member in members]) <= DELEGATED_BYTES_MAX

    async def _delegate(self, members: list[Member], kind: Kind) -> list[list[Member]]:
        """Like :meth:`_commit`, but try the decider's leader first."""
        first = members[0].alone(self._replica)._replace(outcome_timeout_s=members[0].transaction.timeout_s)
        started = self._replica.clock.monotonic()
        try:
            reply = await self._delegator.run(members[0].decider, first, *_joined(members))
        except UnknownOutcomeError:
            self._coordinator.counters.unknown += 1
            raise
        if reply == NOT_STARTED and self._latency.delay_s:
            return self._regroup(members, kind, ())
        if reply is None or not reply.startswith((b"*", *_IN_DOUBT)):
            self._declined_at = self._replica.clock.monotonic()
            return await self._commit(members, kind)
        self._latency.on_reply(self._replica.clock.monotonic() - started)
        for member in members:
            self._coordinator.counters.add(1, has_several_shards=len(member.shards) > 1)
        _finish_all(members, reply)
        return []

    def _without_excluded(self, members: list[Member], kind: Kind) -> list[Member]:
        """End the transactions that are overdue. While a shard is old or down, start each of the others by itself."""
        now, latency, left = self._replica.clock.monotonic(), self._latency, []
        are_up = self._view.all_have_leaders or latency.delay_s > 0  # a congested leader can seem to be down
        may_group = self._replica.state.number is not None and self._coordinator.can_pack() and are_up
        for member in members:
            if member.deadline < now:
                self._queues.refuse(member, BUSY)
            elif not may_group and kind.work != "watch":
                Task(self._replica.call_later, self._coordinator.run(member.alone(self._replica)), member.finish)
            elif (
                kind.is_blocked
                or latency.silent.isdisjoint(member.shards)
                or (member.raw and self._view.all_have_leaders)
            ):
                left.append(member)
            else:
                self._queues.add(member, [kind._replace(is_blocked=True)])
        return left

    async def _commit(self, members: list[Member], kind: Kind) -> list[list[Member]]:
        """Run a group as a transaction. Return the groups that take its place."""
        is_alone, stopped = len(members) == 1, dict[bytes, tuple[Member, bytes]]()
        if (group := members[0].alone(self._replica) if is_alone else self._as_transaction(members)) is None:
            return _halves(members)
        if not (kind.is_alone or members[0].raw):
            on_progress = self._queues.timer(kind, members)
            group = group._replace(on_refused=partial(_note_if_stopped, stopped, members), on_progress=on_progress)
        started = self._replica.clock.monotonic()
        if not kind.is_alone:
            group = group._replace(queued_s=started - members[0].arrived)
        try:
            reply, failure = await self._coordinator.run(group), None
            self._latency.on_reply(took_s := self._replica.clock.monotonic() - started)
        except QueuedError as error:
            self._coordinator.counters.retries += 1
            if not error.stuck:
                self._latency.on_reply(self._replica.clock.monotonic() - started)
            elif kind.is_blocked:  # a lock that is in doubt is reported at once
                await self._replica.sleep(max(started + RETRY_S - self._replica.clock.monotonic(), 0))
            return self._regroup(members, kind, error.stuck or ())
        except RaftKVError as error:
            reply, failure = b"", error.with_traceback(None)
        if is_alone or (failure is not None and not failure.definite):
            for member in members:
                member.finish(reply, failure)
        elif reply.startswith((b"*", *_IN_DOUBT)):
            _finish_all(members, reply)
        elif failure is not None:
            return _halves(members)
        else:
            for member in members:  # a runaway script must not cost the others their time
                member.deadline += took_s
            if reply not in stopped:
                return [[member] for member in members]
            self._queues.extend_deadlines(took_s)  # it has run on this node, and held up those too
            runaway, own = stopped[reply]
            runaway.finish(own, None)
            return [[member for member in members if member is not runaway]]
        return []

    def _regroup(self, members: list[Member], kind: Kind, locks: tuple[Claim, ...]) -> list[list[Member]]:
        """Return members to a queue, so that others join them before they get the locks. If some ``locks`` have stayed in
        the way, only the members that need those return, and to a queue that delays no other transaction.
        """
        if not locks:
            for member in reversed(members):
                self._queues.add(member, [kind], in_front=True)
            return []
        free = []
        for member in members:
            member.claim = member.claim or claim_of(self._replica.machine.keyspace, *member.transaction[:2], LATEST)
            if len(members) > 1 and not any(map(member.claim.conflicts_with, locks)):
                free.append(member)
            elif kind.work == "delegated":  # only its own node can divide it
                member.finish(None, BusyError(BUSY))
            else:
                self._queues.add(member, [kind._replace(is_blocked=True)])
        return [free] if len(free) < len(members) else _halves(members)

    def _as_transaction(self, members: list[Member]) -> Transaction | None:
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
            delegations=tuple([item for member in members for item in member.transaction.delegations]),
        )

    async def _read(self, members: list[Member]) -> list[list[Member]]:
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
                member.shards = self._shards_of(member)
                self._queues.add(member, [Kind(database, proto, "read with locks")])
        for member in reversed(again):
            self._queues.add(member, [Kind(database, proto, "read")], in_front=True)
        return [[], *_halves(large)]  # the next round need not wait for those


def _finish_all(members: list[Member], reply: bytes) -> None:
    """Pass on the reply of a group that has committed."""
    if reply.startswith(_IN_DOUBT):
        for member in members:
            member.finish(reply, None)
    else:
        for member, own in zip(members, _by_member(reply[reply.index(b"\n") + 1 :], members), strict=True):
            member.finish(_reply_to(member, own), None)


def _note_if_stopped(
    stopped: dict[bytes, tuple[Member, bytes]], members: list[Member], position: int, refusal: CommandError
) -> None:
    """Map a group's reply to the member whose script has met its limit, and to that member's reply."""
    if SCRIPT_STOPPED in refusal.message:
        member = [member for member in members for _ in range(member.count)][position]
        stopped[encode(refusal, 2)] = member, reply_for(member.transaction, refusal)


def _halves(members: list[Member]) -> list[list[Member]]:
    return [members[: len(members) // 2], members[len(members) // 2 :]]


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


def _joined(members: list[Member]) -> tuple[bytes, int]:
    return b"".join([member.raw for member in members]), sum([member.count for member in members])


def _by_member(replies: bytes, members: list[Member]) -> list[bytes]:
    found = split_replies(replies, [member.count for member in members])
    assert found is not None, "a group has one reply for each command"
    return found


def _reply_to(member: Member, replies: bytes) -> bytes:
    """Return the reply that a transaction would have had alone, given those to its commands in a group."""
    transaction = member.transaction
    if is_packed(transaction.commands):
        return b"*%d\r\n%b" % (member.count, replies)
    if member.count > len(transaction.commands):
        replies = merge_by_key(transaction.commands, replies, member.count)
    return b"*%d\r\n%b" % (len(transaction.commands), replies) if transaction.is_multi else replies

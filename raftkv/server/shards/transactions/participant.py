"""Serves the calls of coordinators on a shard's leader: it queues their orders for locks, and logs them."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from random import Random
from typing import Any, Final

import msgspec

from raftkv.access.scripts import unwrap_script
from raftkv.branches.shards import check_branch
from raftkv.commands.slots import data_command
from raftkv.commands.traits import Growth
from raftkv.errors import CommandError, RaftKVError
from raftkv.machine.batch import WATCH, Group
from raftkv.machine.packed import declarations_in, is_packed
from raftkv.machine.shards import transaction_orders as orders
from raftkv.machine.shards.guard import SlotError
from raftkv.machine.shards.outcomes import SMALL_REPLY_BYTES
from raftkv.machine.shards.transaction_orders import Outcome, Part, TransactionId, transaction_group
from raftkv.machine.shards.transactions import NoRoomError, claim_of_part
from raftkv.machine.stepper import quarantined_error
from raftkv.protocol.decoder import ReplyParser
from raftkv.protocol.encoder import encode_command
from raftkv.protocol.replies import Raw
from raftkv.rules import versioned
from raftkv.server.shards.replica import Replica
from raftkv.server.shards.rpc import Rpc
from raftkv.server.shards.tasks import Steps, gather
from raftkv.server.shards.transactions.lock_queue import LockQueue, Purpose
from raftkv.server.shards.transactions.messages import (
    FETCH,
    MORE_LOCKS_S,
    QUEUE_S,
    SUBMIT,
    WATCH_KEYS,
    Answer,
    Batch,
    Fetch,
    Registration,
    Submission,
)
from raftkv.server.shards.transactions.reads import read_last, read_prepared
from raftkv.server.shards.transactions.request import Caller
from raftkv.server.shards.transactions.streaming import Readers
from raftkv.server.shards.transactions.values import read_values

_OUTCOME: Final = msgspec.msgpack.Decoder(Outcome)


class Participant:
    """This shard's end of the calls in :mod:`raftkv.server.shards.transactions.messages`."""

    def __init__(self, replica: Replica, rpc: Rpc, is_in_doubt: Callable[[object], bool]) -> None:
        self._replica = replica
        self.queue = LockQueue(replica, is_in_doubt)
        self.check_caller: Callable[[Caller], None] = lambda _caller: None
        """Raises RaftKVError unless this shard has the same copy of a user."""
        self.can_send: Callable[[int], bool] = lambda _size: True
        """Whether an answer of some size fits beside those that other nodes have yet to take."""
        self.has_maxmemory: Callable[[], bool] = lambda: False
        """The log learns of a new limit only with the next write, so the state machine may not know it yet."""
        self._rng = Random(replica.run_id)  # noqa: S311 -- for commands such as SRANDMEMBER
        self._readers = Readers(replica.machine)
        rpc.register_steps(FETCH, self._fetch)
        rpc.register_steps(SUBMIT, self._submit)
        rpc.register_steps(WATCH_KEYS, self._watch)

    async def _submit(self, submission: Submission) -> Answer:
        try:
            return await self._answer(submission)
        except NoRoomError as error:
            return Answer(error.outcome)

    def _check_size(self, allowance: int, size: int) -> None:
        if 0 < allowance < size:
            raise NoRoomError("large")
        if allowance and size > SMALL_REPLY_BYTES and not self.can_send(size):
            raise NoRoomError("aborted")

    async def _answer(self, submission: Submission) -> Answer:
        order, machine = submission.order, self._replica.machine
        if not isinstance(order, orders.Prepare | orders.Decide):
            return Answer(await self._commit(order))
        await self._check_version(machine.cluster_version)
        if submission.caller is not None:
            self.check_caller(submission.caller)
        if machine.quarantine.strikes and (refused := [*filter(machine.quarantine.refuses, order.part.commands)]):
            raise quarantined_error(refused, machine.keyspace, machine.cluster_version)
        if machine.refusal is not None and (refusal := machine.runner.transaction_refusal(order.part.commands)):
            raise refusal  # the order itself would take space on the full disk
        is_limited = machine.runner.growth.ceiling is not None or self.has_maxmemory()
        if submission.is_group and is_limited and _may_amplify(order.part):
            raise CommandError("each of these transactions needs its own check of maxmemory")
        if isinstance(order, orders.Prepare) and machine.transactions.lacks_room(order):
            return Answer(Outcome("full"))  # apply checks again, but waiting should not fill the log
        check_size = partial(self._check_size, submission.allowance)
        allowance = 0 if submission.may_read else submission.allowance  # with one, every replica tries the part
        commit = partial(self._commit, order, allowance, despite_oom=submission.despite_oom, branch=submission.branch)
        if isinstance(order, orders.Prepare) and order.round == orders.OPEN and order.at_ms and order.part.keys:
            outcome = await self._lock_more(order, commit, submission.waited_ms / 1000)
        elif order.id in machine.transactions.prepared:  # it has its locks already
            outcome = await commit()
        else:
            purpose = Purpose.LOCK if isinstance(order, orders.Prepare) else Purpose.RUN
            claim = claim_of_part(machine.keyspace, order.part)
            blockers = machine.transactions.locks.blockers(claim)
            wait_s = QUEUE_S + submission.delay_ms / 1000
            release = await self.queue.acquire(claim, purpose, wait_s, submission.waited_ms / 1000)
            if release is None:
                stuck = [held for holder, held in blockers.items() if holder in machine.transactions.prepared]
                return Answer(Outcome("locked"), stuck=tuple(map(claim.overlap, stuck)))
            try:
                if submission.may_read and isinstance(order, orders.Decide):
                    now_ms = await self._replica.barrier()
                    check_branch(machine.keyspace, order.part.database, submission.branch)
                    if (replies := read_last(machine, order, claim, now_ms, self._rng, check_size)) is not None:
                        return Answer(Outcome("aborted", time_ms=now_ms), replies=replies)
                    if submission.allowance:
                        return Answer(Outcome("unread"))
                outcome = await commit()
            finally:
                release()
        return (
            await self._answer_prepared(submission, order, outcome) if outcome.state == "prepared" else Answer(outcome)
        )

    async def _lock_more(self, order: orders.Prepare, commit: Callable[[], Steps[Outcome]], waited_s: float) -> Outcome:
        part, (least_s, most_s) = order.part, MORE_LOCKS_S
        claim = claim_of_part(self._replica.machine.keyspace, Part(part.database, keys=part.keys, writes=part.writes))
        release = await self.queue.acquire(claim, Purpose.LOCK, min(max(waited_s, least_s), most_s), holder=order.id)
        if release is None:
            return Outcome("locked")
        try:
            return await commit()
        finally:
            release()

    async def _answer_prepared(
        self, submission: Submission, order: orders.Prepare | orders.Decide, outcome: Outcome
    ) -> Answer:
        transaction, at_ms = order.id, order.at_ms or outcome.time_ms  # the coordinator may keep its time
        machine, check_size = self._replica.machine, partial(self._check_size, submission.allowance)
        if submission.may_read:
            replies = read_prepared(machine, transaction, self._rng, check_size)
            return Answer(Outcome("unread") if replies is None and submission.allowance else outcome, replies=replies)
        if submission.query:
            answer = await self._read(transaction, submission.query, outcome, at_ms)
            check_size(len(answer.values) + sum(map(len, outcome.replies or ())))
            return answer
        trial = machine.transactions.trials.get(transaction)
        return Answer(outcome, revision=machine.catalog.revision, reply_bytes=0 if trial is None else trial.reply_bytes)

    @versioned
    async def _check_version(self, _version: int) -> None:
        """Raise CommandError if this shard is too old to take part in transactions."""

    async def _commit(
        self, order: orders.TransactionOrder, allowance: int = 0, *, despite_oom: bool = False, branch: int = 0
    ) -> Outcome:
        group = transaction_group(order, allowance, despite_oom=despite_oom, branch=branch)
        return _OUTCOME.decode(_decoded(await self._replica.commit_group(group)))

    async def _read(self, transaction: TransactionId, query: bytes, outcome: Outcome, at_ms: int) -> Answer:
        """Read outside the log. While this replica has the locks, it has the values that they protect."""
        machine = self._replica.machine
        if transaction not in machine.transactions.prepared or machine.index < outcome.index:
            await self._replica.barrier()  # a deposed leader gets the result before it applies
        if transaction not in machine.transactions.prepared or not machine.shards.is_valid:
            return Answer(Outcome("aborted"))
        return Answer(outcome, read_values(machine, query, at_ms), revision=machine.catalog.revision)

    async def _fetch(self, fetch: Fetch) -> Batch:
        if not fetch.first and fetch.id not in self._replica.machine.transactions.prepared:
            await self._replica.barrier()
        return self._readers.next_batch(fetch)

    # ------------------------------------------------------------ WATCH
    async def _watch(self, registrations: list[Registration]) -> list[Outcome]:
        if registrations:
            await self._check_version(self._replica.machine.cluster_version)
        found = await gather(self._replica.call_later, map(self._watch_slot, registrations))
        if errors := [item for item in found if isinstance(item, RaftKVError)]:
            raise errors[0]
        return [item for item in found if isinstance(item, Outcome)]

    async def _watch_slot(self, registration: Registration) -> Outcome:
        replica, keys = self._replica, registration.keys
        if not keys or registration.database >= replica.machine.database_count:
            raise CommandError(f"database {registration.database} does not exist on shard {replica.state.number}")
        if registration.caller is not None:
            self.check_caller(registration.caller)
        try:
            index = _decoded(await replica.commit_group(Group(WATCH, registration.database, 1, encode_command(keys))))
        except RaftKVError as error:
            if error.code != SlotError.code:
                raise
            slot, state = replica.machine.keyspace.placement[registration.database](keys[0]), replica.state
            return Outcome("locked" if state.is_moving(slot) else "moved", slot=slot, shard=state.map.owner(slot))
        return Outcome("committed", index=index)


def _may_amplify(part: Part) -> bool:
    """Return whether a part can add far more data than its arguments."""
    commands = part.commands
    called = declarations_in(commands[0]) if is_packed(commands) else map(data_command, map(unwrap_script, commands))
    return any(command is not None and command.growth in {Growth.AMPLIFYING, Growth.SCRIPT} for command in called)


def _decoded(result: object) -> Any:
    """Return the result of a record, which arrives encoded if this node has had to forward it. Raises its error."""
    if type(result) is Raw:
        (result,) = ReplyParser().feed(result)
    if isinstance(result, RaftKVError):
        raise result
    return result

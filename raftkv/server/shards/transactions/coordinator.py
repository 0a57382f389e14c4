"""Takes a client's transaction through two-phase commit. Any node can, and its failure loses nothing.

Shards are locked in ascending order, so transactions cannot deadlock. The last one is normally the decider, and needs no
lock: it runs its part in the entry that decides. ``Decide`` is never sent twice, because a refusal is not always
logged. If its answer is lost, ``Resolve`` gives the outcome. An attempt that has aborted is followed by another, under a new ID.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final

from msgspec.structs import replace
from xxhash import xxh3_64_digest, xxh3_64_intdigest

from raftkv.branches.creation import IN_USE, Proposal
from raftkv.commands.registry import Argv
from raftkv.commands.slots import HASH_TAG_ADVICE
from raftkv.errors import (
    NEEDS_OTHER_SLOTS,
    BusyError,
    LimitError,
    NoLeaderError,
    OutOfMemoryError,
    RaftKVError,
    UnknownOutcomeError,
)
from raftkv.machine.alarms import any_takes_space
from raftkv.machine.batch import WatchedKey
from raftkv.machine.packed import is_packed, unpacked
from raftkv.machine.shards import transaction_orders as orders
from raftkv.machine.shards.guard import SlotError
from raftkv.machine.shards.outcomes import SMALL_REPLY_BYTES
from raftkv.machine.shards.transaction_orders import Decision, Outcome, Part, TransactionId
from raftkv.machine.shards.transaction_sums import marked
from raftkv.machine.shards.transactions import claim_of_part
from raftkv.machine.stepper import QUARANTINED, aborted_error
from raftkv.machine.transactions import DISCARDED, discarded
from raftkv.protocol.decoder import ReplyParser
from raftkv.protocol.encoder import encode
from raftkv.protocol.replies import NIL_ARRAY
from raftkv.routing.retries import Retries
from raftkv.serialization import encode_msgpack
from raftkv.server.shards.gossip import Gossip
from raftkv.server.shards.messages import VERSION
from raftkv.server.shards.replica import Replica
from raftkv.server.shards.rpc import Rpc, is_unsupported
from raftkv.server.shards.tasks import Operation, Steps, Task, gather
from raftkv.server.shards.transactions.allowances import Allowance, Allowances
from raftkv.server.shards.transactions.attempts import (
    Attempt,
    ChangedError,
    LargeError,
    Origin,
    QueuedError,
    RestartError,
    RetryError,
    Timeouts,
    UnreadError,
    is_script,
)
from raftkv.server.shards.transactions.calls import UnsupportedError
from raftkv.server.shards.transactions.completion import LOST, RETRY_S, Completion
from raftkv.server.shards.transactions.exploration import Findings
from raftkv.server.shards.transactions.latency import Latency
from raftkv.server.shards.transactions.messages import (
    CALL_S,
    FETCH,
    SUBMIT,
    WATCH_KEYS,
    Answer,
    Batch,
    Fetch,
    Registration,
    Submission,
    too_old,
)
from raftkv.server.shards.transactions.packed_plan import PackedPlan, check_can_wait
from raftkv.server.shards.transactions.plan import TransactionPlan
from raftkv.server.shards.transactions.recovery import PATIENCE_MS
from raftkv.server.shards.transactions.replies import assemble, computed_reply, constant_layout
from raftkv.server.shards.transactions.request import Caller, Pop, Transaction, Watch
from raftkv.server.shards.transactions.streaming import Pieces, Stored, batches_of
from raftkv.server.shards.transactions.values import decode_values
from raftkv.server.shards.view import ClusterView
from raftkv.util.callbacks import ignore
from raftkv.versions import OPEN_ROUNDS, PACKED_COMMANDS, TRANSACTION_SUMS

BYTES_PER_S: Final = 4 * 1024 * 1024
WORD_BYTES: Final = 100
"""The slowest progress that the timeouts allow for, and what each word of a command counts besides its bytes."""
TRANSFER_S_MAX: Final = 2.0
"""The most that they allow for large replies."""
RENEW_S: Final = PATIENCE_MS / 4000
PAUSES_S: Final = (*(0.002 * failures for failures in range(25)), RETRY_S)
REGISTRATION_S: Final = 0.002
"""What the timeouts allow for each slot of a WATCH."""
HINTS_MAX: Final = 1024
DELEGATED_REPLY_BYTES: Final = 256 * 1024
"""The most that the replies to delegated groups may take, because they enter the log."""
VALUE_SHARE: Final = 4
"""A value that is carried separately counts this fraction of its size, for storing it or computing with it."""
_NO_LAYOUT: Final = constant_layout(b"")
"""Is logged if no retry can ask for the reply."""
_REDEFINING: Final = frozenset(b"FLUSHALL FLUSHDB CLEAR SWAPDB FT.DROP FT.DROPINDEX BRANCH.CREATE BRANCH.DROP".split())
_OF_BRANCHES: Final = frozenset({b"BRANCH.CREATE", b"BRANCH.MERGE", b"BRANCH.DROP"})
_TRANSIENT: Final = frozenset({NoLeaderError.code, BusyError.code, UnknownOutcomeError.code})
BUSY: Final = (
    "the keys stayed locked or moving until request_timeout_ms had passed; nothing was done, try again. RAFT.SHARDS "
    "STATUS lists the open moves and the transactions in doubt"
)
_TOO_MANY_ROUNDS: Final = (
    "the script was stopped at script_time_limit_s, because it needed too many rounds between shards; nothing was done. "
    "Do less in one call, or " + HASH_TAG_ADVICE.replace("them", "its keys")
)
_RESERVED: Final = (
    "other transactions kept the free memory of shard {} reserved until request_timeout_ms had passed; nothing was done, "
    "try again or raise maxmemory. RAFT.SHARDS STATUS lists the transactions in doubt"
)


@dataclass(slots=True)
class TransactionCounters:
    """What this process has coordinated."""

    one_shard: int = 0
    several_shards: int = 0
    retries: int = 0
    unknown: int = 0

    def add(self, count: int, *, has_several_shards: bool) -> None:
        if has_several_shards:
            self.several_shards += count
        else:
            self.one_shard += count


class TransactionCoordinator:
    """Runs the transactions of one node's clients."""

    def __init__(self, replica: Replica, view: ClusterView, rpc: Rpc, gossip: Gossip, completion: Completion) -> None:
        self._replica, self._view, self._rpc, self._gossip, self._completion = replica, view, rpc, gossip, completion
        self._origin = Origin(xxh3_64_digest(replica.run_id))
        self._offset_ms = 0
        """The latest time of any shard, minus this node's monotonic time. Its own wall clock may be wrong."""
        self.counters = TransactionCounters()
        self.allowances = Allowances(replica)
        self.latency = Latency(replica)
        self.publish_catalog: Callable[[], Steps[None]] | None = None
        """Waits until all shards have the indexes that a transaction has left on shard 0."""

    async def run(self, transaction: Transaction) -> bytes:
        """Return the encoded reply. Raises RaftKVError, which is definite unless the transaction may have committed."""
        size = _size_of(transaction.commands)
        allowance = Allowance(self.allowances, size)
        try:
            return await self._run(transaction, size, allowance)
        finally:
            allowance.release()

    async def _run(self, transaction: Transaction, size: int, allowance: Allowance) -> bytes:
        clock, extra_s = self._replica.clock, size / BYTES_PER_S
        retries = Retries(PAUSES_S, clock.monotonic, clock.monotonic() + transaction.timeout_s + 2 * extra_s)
        timeouts = Timeouts(clock.monotonic(), retries.deadline)
        hints: dict[int, int] = {}
        findings = Findings(transaction.has_left_slots)
        is_lookup = transaction.once is not None and not transaction.commands
        refusal: RaftKVError | None = ChangedError("") if is_lookup else None
        may_read, is_cramped, is_first = True, False, True
        if 0 < allowance.size < size:
            await allowance.wait_for(allowance.size, retries.deadline)
        while True:
            if is_cramped:
                try:
                    await allowance.grow(transaction, retries.deadline)
                except LimitError as error:
                    refusal = discarded(error)
                    if transaction.session is None and transaction.once is None:
                        return reply_for(transaction, refusal)
            transfer_s = min(allowance.size / BYTES_PER_S, TRANSFER_S_MAX) if allowance.is_large else 0
            slow_s = self.latency.delay_s + extra_s + transfer_s + timeouts.script_s(clock.monotonic()) + timeouts.run_s
            attempt = self._begin(transaction, timeouts, slow_s, hints, findings)
            attempt.allowance, attempt.may_read, is_cramped = allowance.size, may_read, False
            try:
                return await (self._attempt(attempt) if refusal is None else self._refuse(attempt, refusal))
            except LargeError:
                if transaction.delegations:
                    raise
                is_cramped = True
            except UnreadError:
                may_read = False
            except RestartError:
                timeouts.deadline += clock.monotonic() - attempt.began
            except RetryError as error:
                if _returns_to_queue(transaction, error, is_first=is_first):
                    raise
                retries.deadline = timeouts.deadline
                if retries.left_s() <= 0 or (transaction.is_group and not isinstance(error, QueuedError)):
                    raise BusyError(error.message) from None
            except RaftKVError as error:
                if not error.definite or error.code in _TRANSIENT or refusal is not None:
                    self.counters.unknown += not error.definite
                    raise
                if _may_overcome(transaction, error, findings):
                    continue
                needs_upgrade = isinstance(error, UnsupportedError) or error.message.endswith(NEEDS_OTHER_SLOTS)
                if needs_upgrade and await self._is_upgrade_complete(attempt):
                    continue
                error.with_traceback(None)  # or a cycle with this frame would keep the attempt's values
                refusal = self._original_error(transaction, error) if timeouts.is_unanswered else error
                runs_again = transaction.result is not None and isinstance(refusal, ChangedError)
                if runs_again or (transaction.session is None and transaction.once is None):
                    return reply_for(transaction, refusal)
            finally:
                is_first = False
                self._end(attempt)
            self.counters.retries += 1
            await self._replica.sleep(retries.backoff_s())

    def _original_error(self, transaction: Transaction, error: RaftKVError) -> RaftKVError:
        """Return the error of an unanswered attempt, if the next one has met the quarantine that its abort began."""
        if QUARANTINED not in error.message:
            return error
        machine = self._replica.machine
        return aborted_error(transaction.commands, machine.keyspace, machine.cluster_version)

    # ------------------------------------------------------------ attempts
    def _begin(
        self, transaction: Transaction, timeouts: Timeouts, extra_s: float, hints: dict[int, int], findings: Findings
    ) -> Attempt:
        now = self._replica.clock.monotonic()
        return Attempt(transaction, *self.open_id(), timeouts, extra_s, hints, findings, now)

    def open_id(self) -> tuple[Origin, TransactionId]:
        """Return a new ID, whose outcome the shards keep until it is removed from ``Origin.open``."""
        origin, now = self._origin, self._replica.clock.monotonic()
        origin.last += 1
        origin.open[origin.last] = None
        self._learn_time(self._replica.machine.stamp_ms)
        return origin, TransactionId(origin.name, origin.last, int(1000 * now) + self._offset_ms)

    def _learn_time(self, time_ms: int) -> None:
        if time_ms:
            offset_ms = time_ms - int(1000 * self._replica.clock.monotonic())
            self._offset_ms = max(self._offset_ms, offset_ms) if self._offset_ms else offset_ms

    def _abort(self, attempt: Attempt, locked: list[int]) -> None:
        while locked:  # if this fails, the shard's leader resolves the transaction
            Task(self._replica.call_later, self._completion.insist(locked.pop(), orders.Abort(attempt.id), 0))

    def _end(self, attempt: Attempt) -> None:
        self._abort(attempt, attempt.locked)
        if not attempt.is_confirming:
            self._let_go(attempt, not attempt.keeps_outcomes)

    def _let_go(self, attempt: Attempt, is_finished: bool) -> None:
        """Let the shards drop an attempt's outcomes if no retry can need them, and otherwise leave them to expire."""
        if is_finished:
            del attempt.origin.open[attempt.id.sequence]
            for shard in attempt.keepers:
                self._completion.forget(shard, attempt.id)
        elif attempt.origin is self._origin:  # the shards keep the old origin's outcomes until they expire
            self._origin = Origin(xxh3_64_digest(self._origin.name))

    def _owner(self, hints: dict[int, int], slot: int) -> int:
        listed = self._view.directory.shard(hints[slot]) if slot in hints else None
        return self._view.owner(slot) if listed is None or listed.state == "retired" else listed.number

    def _plan(self, attempt: Attempt) -> TransactionPlan:
        transaction, hints = attempt.transaction, attempt.hints
        if is_packed(transaction.commands):
            check_can_wait(self._replica.machine, attempt.began - attempt.timeouts.began)
            if self.can_pack() and not attempt.findings.has_left_slots:
                redirects = {slot: self._owner(hints, slot) for slot in hints}
                return PackedPlan(transaction, self._view, redirects, self._replica.machine)
            transaction = transaction._replace(commands=unpacked(transaction.commands))
        attempt.old_shards = self._old_shards()
        if len(commands := transaction.commands) == 1 and commands[0][0].upper() in _OF_BRANCHES:
            transaction = transaction._replace(commands=[self._branch_command(attempt, commands[0])])
        owner, watches = partial(self._owner, hints) if hints else self._view.owner, transaction.watches
        home = watches[-1].shard if watches else self._replica.state.number or 0
        shards = [shard.number for shard in self._view.directory.live_shards]
        may_explore = self._replica.state.number is not None and not attempt.old_shards
        findings, seed = attempt.findings if may_explore else None, xxh3_64_intdigest(encode_msgpack(attempt.id))
        return TransactionPlan(transaction, owner, shards, home, self._replica.machine, findings, seed)

    def _branch_command(self, attempt: Attempt, argv: Argv) -> Argv:
        """Return a change of the branches as the shards run it."""
        if self._replica.state.number is None:
            return argv
        if attempt.old_shards:
            raise UnsupportedError("branches need cluster version 11 on every shard; upgrade or start their nodes")
        if not self.can_pack():
            raise RetryError("this node has not heard from every shard; nothing was done")
        database = attempt.findings.free_database or self._replica.machine.database_count - 1
        proposal = Proposal(database, attempt.id.started_ms) if argv[0].upper() == b"BRANCH.CREATE" else ()
        return [*argv, *(b"%d" % number for number in proposal)]

    def can_pack(self) -> bool:
        """Return whether all shards know packed commands."""
        view = self._view
        return PACKED_COMMANDS.issuperset(view.cluster_version(shard.number) for shard in view.directory.live_shards)

    def _old_shards(self) -> list[int]:
        """Return the shards that are known to lack open rounds, and ask those whose version is unknown."""
        view, old = self._view, []
        for shard in view.directory.live_shards:
            if not view.has_heard_version(shard.number):
                self._gossip.refresh(shard.number)
            elif view.cluster_version(shard.number) not in OPEN_ROUNDS:
                old.append(shard.number)
        return old

    async def _require_versions(self, attempt: Attempt, shards: Iterable[int]) -> None:
        """End an attempt that uses a shard of unknown version, because its plan has assumed that the shard is not old."""
        for shard in shards:
            if not self._view.has_heard_version(shard):
                self._abort(attempt, attempt.locked)
                if not await self._ask_version(shard):
                    await self._await_leader(shard, 0 if attempt.transaction.is_group else attempt.deadline)
                raise RetryError(f"this node has not heard from shard {shard}; nothing was done")

    async def _is_upgrade_complete(self, attempt: Attempt) -> bool:
        """Return whether the shards that the attempt's plan took for old have been upgraded since their last reports."""
        for shard in attempt.old_shards:
            self._abort(attempt, attempt.locked)
            await self._ask_version(shard)
            if self._view.cluster_version(shard) not in OPEN_ROUNDS:
                return False
        return bool(attempt.old_shards)

    async def _ask_version(self, shard: int) -> bool:
        """Return whether the shard has answered."""
        try:
            self._view.learn_version(shard, await self._rpc.request(shard, VERSION, None, CALL_S))
        except RaftKVError as error:
            if not is_unsupported(error):
                return False
            self._view.learn_version(shard, 0)
        return True

    def _decider(self, transaction: Transaction, hints: dict[int, int]) -> int | None:
        """Return the shard that knows the client's request, if it has one."""
        if transaction.once is not None:
            return self._owner(hints, transaction.once.slot)
        if transaction.pop is not None:
            slot_of = self._replica.machine.keyspace.placement[transaction.database]
            return self._owner(hints, slot_of(transaction.pop.keys[-1]))
        return None if transaction.session is None else self._replica.state.number or 0

    async def _attempt(self, attempt: Attempt) -> bytes:
        transaction = attempt.transaction
        if self._replica.state.number is None and any(item.shard for item in transaction.watches):
            raise ChangedError("")  # that shard has retired, and this one can no longer lock
        plan = self._plan(attempt)
        if transaction.pop is not None and not transaction.commands:
            return await self._lock_for_pop(attempt, plan, transaction.pop)
        parts, attempt.is_despite_oom = _with_watches(plan.parts, transaction), plan.is_despite_oom
        fixed = self._decider(transaction, attempt.hints)
        attempt.decider = decider = max(parts) if fixed is None else fixed
        await self._require_versions(attempt, [decider, *parts])
        if plan.skips_hooks and await self._is_upgrade_complete(attempt):
            raise RestartError("")
        if transaction.delegations:
            if decider != self._replica.state.number or not self.can_pack():  # their nodes would ask this shard
                raise RetryError(BUSY)
            attempt.allowance = min(attempt.allowance or DELEGATED_REPLY_BYTES, DELEGATED_REPLY_BYTES)
        if decider not in parts and transaction.session is not None:
            keyspace = self._replica.machine.keyspace
            slots = [claim_of_part(keyspace, parts[shard]).slots for shard in sorted(parts)]
            is_placed = not all(map(keyspace.placement.slots.isdisjoint, slots))
            # A client would come back if it knows no rules, or if a plugin has left its key on this shard unused.
            if not ((is_placed or transaction.result is not None) and decider in self._view.owners()):
                raise SlotError(min(slots[-1], default=0))
        if all(self._view.cluster_version(shard) in TRANSACTION_SUMS for shard in (decider, *parts)):
            attempt.id = marked(attempt.id)
        else:
            attempt.allowance = 0  # earlier releases know none
        if attempt.may_read and plan.only_reads and fixed is None and plan.is_final and not transaction.watches:
            attempt.read = {}
        answers: dict[int, Answer] = {}
        # A decider that is already down must not leave all keys of the other shards in doubt.
        prepares_all = not plan.is_final or (plan.locks_everything and len(parts) > 1)
        for shard in sorted(parts):
            if prepares_all or shard != decider or shard != max(parts):
                answers[shard] = await self._prepare(attempt, plan, shard, parts[shard], is_open=plan.is_open)
        if plan.locks_everything and plan.needs_same_catalog and len({item.revision for item in answers.values()}) > 1:
            raise RetryError("a change of the indexes has not reached every shard; nothing was done, try again")
        if not plan.is_final:
            if plan.may_miss_code(max(answer.revision for answer in answers.values())):
                await self._replica.barrier()
            await self._compute(attempt, plan, answers)
            parts = _with_watches(plan.parts, transaction)
            await self._prepare_all(attempt, plan, {shard: part for shard, part in parts.items() if shard != decider})
        if 0 < attempt.allowance < sum(attempt.used.values()):  # the final round asks all shards at once
            raise LargeError("")
        others = tuple(shard for shard in sorted(parts) if shard != decider)
        own = parts.get(decider) or Part(transaction.database)
        if transaction.once is not None and not (others or own.commands):  # or it would only look the key up
            own = replace(own, commands=[[b"SELECT", b"%d" % own.database]])
        reply = await self._decide(attempt, own, others, plan.layout(), plan.at_ms)
        if others and self.publish_catalog and any(argv[0].upper() in _REDEFINING for argv in own.commands):
            with suppress(RaftKVError):  # it has committed, and a shard that has failed since catches up later
                await self.publish_catalog()
        return reply

    async def _lock_for_pop(self, attempt: Attempt, plan: TransactionPlan, pop: Pop) -> bytes:
        attempt.decider, attempt.allowance = self._decider(attempt.transaction, attempt.hints) or 0, 0
        answers = [await self._prepare(attempt, plan, *item, is_open=False) for item in sorted(plan.parts.items())]
        if [value.key for value in decode_values(answer.values for answer in answers)] == pop.keys[-1:]:
            others, attempt.locked = [shard for shard in attempt.locked if shard != attempt.decider], []
            with suppress(RaftKVError):  # the leaders then release the locks
                is_logged: bool = await Operation(partial(pop.hand_over, str(attempt.id).encode()))
                if not is_logged:
                    await self._completion.insist(attempt.decider, orders.Resolve(attempt.id), 0)
                attempt.locked = others
        return b""

    async def _compute(self, attempt: Attempt, plan: TransactionPlan, answers: dict[int, Answer]) -> None:
        """Run the commands here, with as many open rounds as they need, until the plan has its final parts."""
        clock, base_s = self._replica.clock, attempt.extra_s
        attempt.heard, transaction = dict.fromkeys(answers, attempt.began), attempt.transaction
        deadline = attempt.began + (transaction.script_limit_s or transaction.timeout_s)
        while True:
            started = clock.monotonic()
            plan.complete(answers)
            attempt.timeouts.on_run(took_s := clock.monotonic() - started)
            size = sum(_size_of(part.commands) for part in plan.parts.values())
            size += max(plan.value_bytes, sum(shipment.size for shipment in plan.shipments)) // VALUE_SHARE
            attempt.extra_s = max(attempt.extra_s, base_s + took_s + size / BYTES_PER_S)
            attempt.used.clear()
            if 0 < attempt.allowance < max(plan.result_bytes // 2, plan.value_bytes, len(plan.layout())):
                raise LargeError("")
            if plan.must_restart:
                raise RestartError("")
            if not plan.is_final and clock.monotonic() > deadline:
                raise LimitError(_TOO_MANY_ROUNDS)
            deadline += await self._carry_values(attempt, plan)
            if plan.is_final:
                return
            try:
                answers = await self._open_round(attempt, plan, plan.parts, took_s)
            except RaftKVError as error:
                if error.code in _TRANSIENT or not attempt.findings.note_refusal(error):
                    raise
                raise RestartError("") from None

    async def _open_round(
        self, attempt: Attempt, plan: TransactionPlan, parts: dict[int, Part], next_s: float
    ) -> dict[int, Answer]:
        """Send ``parts``. An empty part renews the locks of each other shard that could lose patience in ``next_s``."""
        now = self._replica.clock.monotonic()
        idle = [shard for shard, at in attempt.heard.items() if now + next_s - at > RENEW_S]
        parts = dict.fromkeys(idle, Part(attempt.transaction.database)) | parts
        attempt.heard |= dict.fromkeys(parts, now)
        return await self._prepare_all(attempt, plan, parts, is_open=True)

    async def _carry_values(self, attempt: Attempt, plan: TransactionPlan) -> float:
        """Fetch and stage the large values that a plan needs next. Return the time taken, which no timeout counts."""
        clock, fetch = self._replica.clock, partial(self._fetch, attempt)
        started = clock.monotonic()
        for key_ref in plan.to_fetch:
            pieces: list[bytes] = []
            async for _, batch in batches_of(Stored(key_ref), attempt.id, fetch):
                pieces += batch.pieces
                await self._keep_locks(attempt, plan)
            plan.add_fetched(key_ref, Pieces(batch.type_number, pieces))
        for shard, name, size, source in plan.shipments:
            if (shard, name) not in attempt.staged:
                attempt.staged.add((shard, name))
                async for first, batch in batches_of(source, attempt.id, fetch):
                    await self._keep_locks(attempt, plan)
                    order = orders.Stage(attempt.id, name, batch.type_number, size, first, batch.pieces)
                    await self._submit_undecided(attempt, shard, Submission(order))
        return clock.monotonic() - started

    async def _keep_locks(self, attempt: Attempt, plan: TransactionPlan) -> None:
        attempt.timeouts.on_transfer(self._replica.clock.monotonic() - attempt.began)
        await self._open_round(attempt, plan, {}, 0)

    async def _fetch(self, attempt: Attempt, fetch: Fetch) -> Batch:
        shard = self._owner(attempt.hints, self._replica.machine.keyspace.placement[fetch.database](fetch.key))
        try:
            return await self._rpc.request(shard, FETCH, fetch, CALL_S + attempt.extra_s)
        except RaftKVError as error:
            raise RetryError(f"{error.message}; nothing was done") if error.code in _TRANSIENT else error from None

    async def _refuse(self, attempt: Attempt, refusal: RaftKVError) -> bytes:
        """End a request that did not run. An earlier attempt may have, which only the decider can rule out."""
        # Only the request is looked up, so neither a dropped branch nor a moved watch may stop that.
        attempt.transaction = transaction = attempt.transaction._replace(branch=0, watches=())
        attempt.decider, attempt.allowance = self._decider(transaction, attempt.hints) or 0, 0
        return await self._decide(attempt, Part(0), (), constant_layout(reply_for(transaction, refusal)), 0)

    # ------------------------------------------------------------ phase one
    async def _prepare_all(
        self, attempt: Attempt, plan: TransactionPlan, parts: dict[int, Part], *, is_open: bool = False
    ) -> dict[int, Answer]:
        """Send a later round, whose shards are asked at once."""
        steps = (self._prepare(attempt, plan, shard, part, is_open=is_open) for shard, part in parts.items())
        answers = {}
        for shard, result in zip(parts, await gather(self._replica.call_later, steps), strict=True):
            if isinstance(result, RaftKVError):
                try:
                    raise result
                finally:
                    del result  # or a cycle with this frame would keep the attempt's values
            answers[shard] = result
        return answers

    async def _prepare(
        self, attempt: Attempt, plan: TransactionPlan, shard: int, part: Part, *, is_open: bool
    ) -> Answer:
        transaction = attempt.transaction
        await self._require_versions(attempt, [shard])
        if is_open and self._view.cluster_version(shard) not in OPEN_ROUNDS:
            raise RetryError(f"shard {shard} has not reached cluster version 11; nothing was done")
        held_s = self._replica.clock.monotonic() - attempt.began if plan.at_ms else 0
        order = orders.Prepare(
            attempt.id,
            attempt.origin.finished_below,
            part,
            transaction.proto,
            attempt.decider,
            PATIENCE_MS + int(3000 * attempt.extra_s + 1000 * held_s),
            orders.OPEN if is_open else 2 if plan.at_ms else 1,
            plan.at_ms,
            self._view.directory.revision,
        )
        submission = Submission(order, plan.queries.get(shard, b""), transaction.caller, attempt.read is not None)
        return await self._submit_undecided(attempt, shard, submission)

    async def _submit_undecided(self, attempt: Attempt, shard: int, submission: Submission) -> Answer:
        """Send an order before the decision, and raise an error unless the shard is prepared afterwards."""
        if is_first := shard not in attempt.locked:
            attempt.locked.append(shard)
        try:
            answer = await self._submit(attempt, shard, submission, attempt.locked)
        except RaftKVError as error:
            if error.definite:
                raise
            if attempt.timeouts.script_s_max:  # the next attempt would wait long for this shard, with the others locked
                self._abort(attempt, attempt.locked)
                with suppress(NoLeaderError):
                    await self._await_leader(shard, attempt.deadline)
            raise RetryError(f"{error.message}; nothing was done") from None
        if answer.outcome.state in {"locked", "full"} and is_first and shard in attempt.locked:
            attempt.locked.remove(shard)  # it holds nothing, and Abort would cost a log entry for each wait
        if answer.outcome.state != "prepared":
            raise self._setback(attempt, shard, answer)
        return answer

    async def _submit(self, attempt: Attempt, shard: int, submission: Submission, locked: list[int]) -> Answer:
        """Send an order once. If its shard is down, release the ``locked`` ones and wait for it."""
        sent_at = self._replica.clock.monotonic()
        waited_ms = max(0, int(1000 * (sent_at - attempt.timeouts.began + (attempt.transaction.queued_s or 0))))
        left = attempt.allowance and max(attempt.allowance - sum(attempt.used.values()) + attempt.used.get(shard, 0), 1)
        submission = replace(
            submission,
            waited_ms=waited_ms,
            allowance=left,
            despite_oom=attempt.is_despite_oom,
            branch=attempt.transaction.branch,
            is_group=attempt.transaction.is_group,
            delay_ms=int(1000 * min(self.latency.delay_s, attempt.extra_s)),
        )
        try:
            answer = await self._rpc.request(
                shard, SUBMIT, submission, CALL_S + attempt.extra_s, attempt.outcome_deadline
            )
        except RaftKVError as error:
            if is_unsupported(error):
                raise too_old(shard) from None
            if (
                "slots are moving" in error.message and self._view.directory.autopilot
            ):  # no client can foresee its plans
                raise RetryError(error.message) from None
            if not error.definite:
                attempt.timeouts.on_unanswered(attempt.transaction)
                self.latency.silent.add(shard)
            is_unlogged = attempt.read is not None and attempt.allowance  # so no decision can be in doubt
            if not (error.code == NoLeaderError.code if error.definite else is_unlogged):
                raise
            self._abort(attempt, locked)
            await self._await_leader(shard, 0 if attempt.transaction.is_group else attempt.deadline)
            raise RetryError(f"{error.message}; nothing was done") from None
        self._learn_time(answer.outcome.time_ms)
        self.latency.silent.discard(shard)
        if answer.outcome.state in {"prepared", "committed", "aborted"} and answer.replies is None:
            self.latency.on_order(shard, self._replica.clock.monotonic() - sent_at)
        attempt.used[shard] = answer.reply_bytes + len(answer.values) + sum(map(len, answer.replies or ()))
        if attempt.read is not None:
            attempt.read = None if answer.replies is None else attempt.read | {shard: answer.replies}
        return answer

    async def _await_leader(self, shard: int, deadline: float) -> None:
        while any(item.number == shard for item in self._view.directory.live_shards):
            await self._replica.sleep(RETRY_S)
            try:
                await self._rpc.request(shard, WATCH_KEYS, [], CALL_S)
            except RaftKVError as error:
                if self._replica.clock.monotonic() >= deadline:
                    raise NoLeaderError(f"{error.message}; nothing was done") from None
            else:
                return

    def _setback(self, attempt: Attempt, shard: int, answer: Answer) -> RaftKVError:
        outcome = answer.outcome
        if outcome.state in {"large", "unread"}:
            return LargeError("") if outcome.state == "large" else UnreadError("")
        if outcome.state == "changed":
            return ChangedError("")
        if outcome.state == "moved":
            self._redirect(shard, outcome, attempt.hints)
            slot_of = self._replica.machine.keyspace.placement[attempt.transaction.database]
            if any(
                item.shard == shard and slot_of(item.key.key) == outcome.slot for item in attempt.transaction.watches
            ):
                return ChangedError("")
        if outcome.state in {"locked", "moved"}:
            return QueuedError(BUSY, answer.stuck)
        return RetryError(_RESERVED.format(shard) if outcome.state == "full" else BUSY)

    def _redirect(self, shard: int, outcome: Outcome, hints: dict[int, int]) -> None:
        if len(hints) >= HINTS_MAX:
            hints.clear()
        hints[outcome.slot] = outcome.shard
        self._gossip.refresh(shard)
        self._gossip.refresh(outcome.shard)

    # ------------------------------------------------------------ the decision, and phase two
    async def _decide(self, attempt: Attempt, part: Part, others: tuple[int, ...], layout: bytes, at_ms: int) -> bytes:
        transaction, decider = attempt.transaction, attempt.decider
        session, once, delegations = transaction.session, transaction.once, transaction.delegations
        has_request = bool(session or once or delegations)
        order = orders.Decide(
            attempt.id,
            attempt.origin.finished_below,
            part,
            transaction.proto,
            others,
            layout if has_request else _NO_LAYOUT,
            decider in attempt.locked,
            at_ms,
            self._view.directory.revision,
            session,
            once,
            delegations,
        )
        if transaction.pop is not None and (reply := computed_reply(layout)).startswith(b"*"):
            return await self._decide_in_pop(attempt, order, transaction.pop, reply)
        submission, is_answered = Submission(order, b"", transaction.caller, attempt.read is not None), True
        locked, attempt.locked = attempt.locked, []  # nothing may abort them while the outcome is open
        attempt.keeps_outcomes = has_request
        try:
            answer = await self._submit(attempt, decider, submission, locked)
        except RaftKVError as error:
            if error.definite:
                attempt.locked, attempt.keeps_outcomes = locked, False
                raise
            answer, is_answered = Answer(await self._resolve(attempt)), False
        if (outcome := answer.outcome).state == "committed":
            if not outcome.index and (session or once):  # it has been confirmed meanwhile, so its reply is stored
                attempt.keeps_outcomes = False
                raise RetryError(BUSY)
            found = outcome.index, outcome.replies or [], delegations, outcome.commit_time
            decision = Decision(attempt.id, others, layout, session, once, (), *found)
            return _for_client(transaction, await self._finish(attempt, decision), outcome.index, is_cached=False)
        attempt.locked, attempt.keeps_outcomes = locked, False
        if is_answered and attempt.read is not None:  # nothing was decided, so the locks end with Abort
            self.counters.add(transaction.members, has_several_shards=bool(others))
            return assemble(layout, attempt.read)
        if outcome.state == "repeated":
            return _for_client(transaction, await self._repeat(attempt, outcome), outcome.index, is_cached=True)
        if outcome.state == "aborted" and is_answered and once is not None and not (others or part.commands):
            return assemble(layout, {})  # the idempotency key is unknown, and an error is not cached
        raise self._setback(attempt, decider, answer)

    async def _decide_in_pop(self, attempt: Attempt, order: orders.Decide, pop: Pop, reply: bytes) -> bytes:
        """Let the pop's own entry apply the decision, so that its shard answers for the element from then on."""
        if ReplyParser().feed(reply)[0][0] == pop.keys[-1]:
            locked, attempt.locked = attempt.locked, []
            with suppress(RaftKVError):  # the leaders then end the transaction
                lock = orders.deciding_lock(order, reply, despite_oom=attempt.is_despite_oom)
                await Operation(partial(pop.hand_over, lock))
                if (outcome := await self._resolve(attempt)).state == "committed":
                    found = outcome.index, outcome.replies or [], (), outcome.commit_time
                    await self._finish(attempt, Decision(attempt.id, order.others, _NO_LAYOUT, None, None, (), *found))
                else:
                    attempt.locked = locked
        return b""

    async def _resolve(self, attempt: Attempt) -> Outcome:
        """Find the outcome of a ``Decide`` that was not answered."""
        call_s = CALL_S + attempt.extra_s
        return await self._completion.resolve(attempt.decider, attempt.id, attempt.outcome_deadline, call_s)

    async def _finish(self, attempt: Attempt, decision: Decision) -> bytes:
        if not decision.delegations:  # their own nodes count those
            self.counters.add(attempt.transaction.members, has_several_shards=bool(decision.others))
        reply = await self._completion.commit(
            attempt.decider, decision, attempt.outcome_deadline, CALL_S + attempt.extra_s
        )
        if attempt.allowance and len(reply) > SMALL_REPLY_BYTES:
            attempt.keepers = attempt.decider, *decision.others
        attempt.is_confirming = has_request = attempt.keeps_outcomes
        if decision.others or has_request:
            done = partial(self._let_go, attempt) if has_request else ignore
            self._completion.confirm(attempt.decider, decision, reply, done)
        return reply

    async def _repeat(self, attempt: Attempt, outcome: Outcome) -> bytes:
        """Return the reply of an earlier attempt, whose coordinator may not have finished it."""
        if (decision := outcome.decision) is None:
            return b"".join(outcome.replies or ())
        reply = await self._completion.commit(attempt.decider, decision, attempt.deadline, CALL_S + attempt.extra_s)
        if reply is LOST:  # it has been confirmed meanwhile, so its reply is stored
            raise RetryError(BUSY)
        self._completion.confirm(attempt.decider, decision, reply, ignore)
        return reply

    # ------------------------------------------------------------ WATCH
    async def watch(
        self,
        database: int,
        keys: Sequence[bytes],
        timeout_s: float = 5.0,
        caller: Caller | None = None,
        *,
        once: bool = False,
    ) -> list[Watch]:
        """Register keys in the logs of their shards. Raises a definite RaftKVError."""
        missing: defaultdict[int, list[bytes]] = defaultdict(list)
        slot_of = self._replica.machine.keyspace.placement[database]
        for key in dict.fromkeys(keys):
            missing[slot_of(key)].append(key)
        replica, hints, watches = self._replica, dict[int, int](), list[Watch]()
        problem, deadline = BUSY, replica.clock.monotonic() + timeout_s
        async for _ in replica.attempts(RETRY_S, 0 if once else deadline):
            asked: defaultdict[int, list[Registration]] = defaultdict(list)
            for slot, found in missing.items():
                asked[self._owner(hints, slot)].append(Registration(database, found, caller))
            for (shard, own), result in zip(asked.items(), await self._register(asked, deadline), strict=True):
                if isinstance(result, RaftKVError):
                    if result.code not in _TRANSIENT:
                        raise too_old(shard) if is_unsupported(result) else result
                    self.latency.silent.add(shard)
                    problem = result.message
                    continue
                self.latency.silent.discard(shard)
                for registration, outcome in zip(own, result, strict=True):
                    if outcome.state == "committed":
                        found = missing.pop(slot_of(registration.keys[0]))
                        watches += [Watch(shard, WatchedKey(database, key, outcome.index)) for key in found]
                    elif outcome.state == "moved":
                        self._redirect(shard, outcome, hints)
            if not missing:
                return watches
        raise BusyError(problem)

    async def _register(
        self, asked: dict[int, list[Registration]], deadline: float
    ) -> list[list[Outcome] | RaftKVError]:
        """Send each shard its registrations, and return its outcomes or its error."""
        calls = [
            self._rpc.request(shard, WATCH_KEYS, own, CALL_S + len(own) * REGISTRATION_S, deadline)
            for shard, own in asked.items()
        ]
        if len(calls) != 1:
            return await gather(self._replica.call_later, calls)
        try:
            return [await calls[0]]  # this saves a task and a turn of the event loop
        except RaftKVError as error:
            return [error]


def _with_watches(parts: dict[int, Part], transaction: Transaction) -> dict[int, Part]:
    if not transaction.watches:
        return parts
    watched: defaultdict[int, list[WatchedKey]] = defaultdict(list)
    for shard, key in transaction.watches:
        watched[shard].append(key)
    empty = Part(transaction.database)
    return parts | {shard: replace(parts.get(shard, empty), watches=tuple(keys)) for shard, keys in watched.items()}


def _size_of(commands: list[list[bytes]]) -> int:
    return sum(WORD_BYTES * len(argv) + sum(map(len, argv)) for argv in commands)


def _returns_to_queue(transaction: Transaction, error: RetryError, *, is_first: bool) -> bool:
    """A single transaction stays after its first attempt, or it would lose what that has found out."""
    has_waited = isinstance(error, QueuedError) and error.stuck is not None
    return has_waited and transaction.queued_s is not None and (is_first or transaction.is_group)


def _may_overcome(transaction: Transaction, refusal: RaftKVError, findings: Findings) -> bool:
    """Return whether another attempt can overcome a refusal: with the scripts on this node, or another database."""
    number = refusal.message.removeprefix(f"{DISCARDED}{IN_USE} ")
    if number.isdecimal() and [argv[0].upper() for argv in transaction.commands] == [b"BRANCH.CREATE"]:
        findings.free_database = int(number)
        return True
    if refusal.message.endswith(NEEDS_OTHER_SLOTS) and not findings.has_left_slots:
        findings.has_left_slots = True
        return True
    commands = transaction.commands
    only_hooks_add = findings.has_left_slots and not any_takes_space(commands)
    may_go_on = not transaction.is_multi and (only_hooks_add or any(map(is_script, commands)))
    if may_go_on and refusal.message.startswith(f"{DISCARDED}{OutOfMemoryError.code} ") and not findings.is_full:
        findings.has_left_slots = findings.is_full = findings.guesses_freely = True
        return True
    return False


def reply_for(transaction: Transaction, refusal: RaftKVError) -> bytes:
    """Return the reply to a transaction that did not run."""
    if isinstance(refusal, ChangedError):
        return encode(NIL_ARRAY, transaction.proto)
    if refusal.code == "EXECABORT" and not transaction.is_multi:
        return b"-%b\r\n" % encode(refusal, 2)[:-2].partition(DISCARDED.encode())[2]
    return encode(refusal, 2)


def _for_client(transaction: Transaction, reply: bytes, index: int, *, is_cached: bool) -> bytes:
    if transaction.once is None:
        return reply
    return b"*3\r\n:%d\r\n:%d\r\n%b" % (index, is_cached, reply)

"""A shard's part in transactions across slots: two-phase commit, with the decision in one participant's log.

``Prepare`` locks the keys of a part, runs it to see whether it is refused, and rolls it back. ``Commit`` then runs it as
it ran then (:mod:`.trials`), and cannot be refused. Nothing has changed or seen the keys in between, so that equals running
it at the moment of the decision.
The decider keeps a decision until every participant has committed. So if it has none, the transaction was never decided,
and ``Resolve`` ensures that it never will be.
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from itertools import chain
from typing import Final, Protocol

import msgspec
from xxhash import xxh3_64_intdigest

from raftkv.access.scripts import unwrap_script
from raftkv.branches.shards import check_branch, is_dropped
from raftkv.branches.table import branch_id
from raftkv.commands import atomicity
from raftkv.commands.args import parse_int
from raftkv.commands.effects import Cause, Effect, with_causes
from raftkv.commands.registry import Argv, Context
from raftkv.commands.request_memory import new_budget
from raftkv.commands.slots import data_command
from raftkv.commands.traits import Growth
from raftkv.commands.unlocked_reads import pack_reply
from raftkv.errors import CommandError, InvariantError, UnknownOutcomeError
from raftkv.history.state import History
from raftkv.history.versions import CommitTime
from raftkv.hooks.table import HookTable, hooks_checksum
from raftkv.machine.alarms import any_takes_space, takes_space
from raftkv.machine.batch import SessionRequest
from raftkv.machine.blocked_clients import BlockedClients
from raftkv.machine.growth import ARGUMENT_OVERHEAD_BYTES
from raftkv.machine.idempotency import IdempotencyCache, reused_key_error
from raftkv.machine.packed import PACKED, count_in, is_packed, unpacked, writes_in
from raftkv.machine.runner import Runner, reply_too_large
from raftkv.machine.sessions import Sessions
from raftkv.machine.shards import admission
from raftkv.machine.shards import transaction_orders as orders
from raftkv.machine.shards.directory import Natural, ShardNumber, Slot
from raftkv.machine.shards.locks import EVERYTHING, Claim, Locks, claim_of
from raftkv.machine.shards.outcomes import SMALL_REPLY_BYTES, Origin, Outcomes, large_size
from raftkv.machine.shards.staged_values import Staged, StagedValues
from raftkv.machine.shards.state import ShardState
from raftkv.machine.shards.transaction_orders import Decision, Outcome, Part, TransactionId
from raftkv.machine.shards.transaction_sums import EMPTY_SUM, IdSum, is_marked
from raftkv.machine.shards.transfer import UNREADABLE
from raftkv.machine.shards.trials import Trial, limits_of, reads_of
from raftkv.machine.transactions import DISCARDED, admit_transaction, discarded, may_be_refused, run_admitted
from raftkv.machine.watches import Watches
from raftkv.protocol.decoder import ReplyParser
from raftkv.protocol.encoder import encode, encode_commands
from raftkv.protocol.replies import NIL_ARRAY, Reply
from raftkv.protocol.sizes import exceeds, payload_bytes
from raftkv.rules import versioned
from raftkv.serialization import encode_msgpack
from raftkv.store.jobs import JobLimits
from raftkv.store.keyspace import Keyspace
from raftkv.store.slots import FOREIGN, FROZEN
from raftkv.versions import LATEST

REPLY_BYTES_MAX: Final = 64 * 1024 * 1024
"""The most that the replies of one part may take, as every replica encodes and keeps them."""
_SKIPPED: Final[Argv] = [b"(ABORTED)"]
"""An unknown command, which keeps the place of an aborted one."""


class Prepared(msgspec.Struct, array_like=True):
    """A part that waits for its decision."""

    order: orders.Prepare
    time_ms: int
    """The time at which it runs."""
    out_of_memory: bool
    slots: list[Slot] | None
    """With the next two fields, the :class:`Claim`. None stands for all slots."""
    keys: list[bytes] | None
    writes: bool
    put_backs: list[tuple[Natural, list[Argv]]] = []
    """The undelivered elements that return to its keys afterwards: a database, and the commands that undo one pop."""
    reserved_bytes: Natural = 0
    """About how much memory it will add, or 0 if memory was not limited."""

    @property
    def is_final(self) -> bool:
        """Whether no further round can add writes to the part."""
        return self.order.round > 1 or (self.order.round == 1 and not self.order.part.keys)


class _Packed(msgspec.Struct, array_like=True):
    prepared: list[Prepared] = []
    decisions: list[Decision] = []
    origins: dict[bytes, Origin] = {}
    decided: dict[ShardNumber, Natural] = {}
    committed: dict[ShardNumber, Natural] = {}
    decided_sums: dict[ShardNumber, IdSum] = {}
    committed_sums: dict[ShardNumber, IdSum] = {}
    trials: list[Trial] = []
    staged: list[Staged] = []


class NoRoomError(CommandError):
    """A part is declined because of the size of its replies, but another attempt may have room for them."""

    def __init__(self, state: orders.State) -> None:
        super().__init__(state)
        self.outcome = Outcome(state)


class Host(Protocol):
    """The parts of the state machine that a transaction across slots uses."""

    keyspace: Keyspace
    runner: Runner
    watches: Watches
    sessions: Sessions
    blocked: BlockedClients
    idempotency: IdempotencyCache
    shards: ShardState


def claim_of_part(keyspace: Keyspace, part: Part, version: int = LATEST) -> Claim:
    """Return what a part locks."""
    if part.commands and part.commands[-1] == orders.LOCK_ALL:
        return EVERYTHING
    keys = [*part.keys, *(watched.key for watched in part.watches)]
    return claim_of(keyspace, part.database, part.commands, version, keys, writes=part.writes)


@versioned
def _named_slots(context: Context, part: Part) -> frozenset[int]:
    """Return the slots of the keys that a part names beside its commands for whole databases."""
    keyspace, version = context.keyspace, context.version
    keyed = [
        argv
        for argv in part.commands
        if argv != orders.LOCK_ALL and claim_of(keyspace, part.database, (argv,), version) is not EVERYTHING
    ]
    return claim_of_part(keyspace, msgspec.structs.replace(part, commands=keyed), version).slots


class TransactionState:
    """Implements :class:`raftkv.machine.components.Component`. An order's result is an encoded :class:`Outcome`."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self.locks = Locks()
        self.prepared: dict[TransactionId, Prepared] = {}
        self.trials: dict[TransactionId, Trial] = {}
        """Those of the prepared parts that needed one."""
        self.staged = StagedValues()
        self.decisions: dict[TransactionId, Decision] = {}
        """The transactions that this shard has decided, until they are confirmed."""
        self.outcomes = Outcomes()
        self.decided, self.committed = Counter[int](), Counter[int]()
        """The number of decisions by other participant, and of committed parts by decider. They show whether the
        snapshots of several shards hold whole transactions (:mod:`raftkv.offline.cuts`).
        """
        self.decided_sums: dict[int, IdSum] = {}
        self.committed_sums: dict[int, IdSum] = {}
        """The checksums of the same transactions, which differ if both shards have lost equally many."""
        self._claims: dict[Hashable, Claim] = {}
        self._by_request: dict[Hashable, Decision] = {}
        self._large_decisions: dict[tuple[bytes, int], int] = {}
        """Like :attr:`Outcomes.large`. A decision shares its replies with an outcome, but may outlive it."""
        self.listeners: list[Callable[[], None]] = []
        """Called after locks were released or decisions confirmed. They must not change replicated state."""
        self.around_order: Callable[[Context], AbstractContextManager[object]] = nullcontext
        """Set by the catalog, whose indexes a part may change."""

    def uses(self, slots: range) -> bool:
        """Return whether a lock or an unconfirmed decision keeps any of ``slots`` from moving."""
        decided = (decision.slots for decision in self.decisions.values())
        return any(slot in slots for slot in chain(self.locks.by_slot, *decided))

    def lacks_room(self, order: orders.Prepare, version: int = LATEST) -> bool:
        """Return whether a part must wait, because it adds data and other parts have reserved all free memory.

        ``Commit`` cannot be refused, so otherwise any number of parts could pass the same check of memory.
        """
        growth = self._host.runner.growth
        if growth.ceiling is None:
            return False
        reserved = sum(item.reserved_bytes for transaction, item in self.prepared.items() if transaction != order.id)
        is_taken = reserved > max(growth.ceiling - growth.grown, 0)
        return is_taken and _unmeasured_bytes(self._host.keyspace, order.part, version) > 0

    def defer_put_back(self, database: int, undo: Sequence[Argv]) -> bool:
        """If a transaction has locked a key of ``undo``, keep the commands until it ends, and return True."""
        blockers = {*self.locks.blockers(claim_of(self._host.keyspace, database, undo, LATEST))}
        first = next((item for transaction, item in self.prepared.items() if transaction in blockers), None)
        if first is not None:
            first.put_backs.append((database, [*undo]))
        return first is not None

    def hand_over(self, context: Context, lock: bytes) -> bool:
        """Abort the transaction that holds the keys for a blocking pop. Return False unless this shard is its decider,
        and it has not ended.
        """
        own = (name for name, item in self.prepared.items() if item.order.decider == self._host.shards.number)
        found = next((transaction for transaction in own if str(transaction).encode() == lock), None)
        if found is not None:
            self._abort(context, found)
        return found is not None

    def decide_pop(self, context: Context, lock: bytes) -> Reply:
        """Decide the transaction that has run a blocking pop. Return the pop's reply, or nil unless it commits now."""
        try:
            reply, args = orders.decode_deciding_lock(lock)
            order = orders.decode_order(args[0] if args else b"")
            if not isinstance(order, orders.Decide) or order.id not in self.prepared:
                return NIL_ARRAY
            outcome = msgspec.msgpack.decode(self.apply(context, args), type=Outcome)
        except CommandError as error:
            return _cause_of(error)
        return ReplyParser().feed(reply)[0] if outcome.state == "committed" else NIL_ARRAY

    # ------------------------------------------------------------ orders
    @versioned
    def _can_take_part(self, _context: Context) -> bool:
        return self._host.shards.directory_number is not None

    def apply(self, context: Context, args: Argv) -> bytes:
        args, branch = (args[:-2], parse_int(args[-1])) if args[-2:-1] == [orders.IN_BRANCH] else (args, 0)
        despite_oom = args[2:] == [orders.DESPITE_OOM]
        order = orders.decode_order(args[0] if len(args) in {1, 2} or despite_oom else b"")
        if not self._can_take_part(context):
            raise CommandError("a transaction across slots needs a shard of cluster version 10; upgrade this shard")
        if branch and isinstance(order, orders.Prepare | orders.Decide):
            check_branch(context.keyspace, order.part.database, branch)
        try:
            memory = _memory_not_full(context, self._host.runner) if despite_oom else nullcontext()
            with memory, self.around_order(context):
                outcome = self._apply(context, order, parse_int(args[1], low=1) if args[1:] else 0)
        except NoRoomError as error:
            outcome = error.outcome
        return encode_msgpack(orders.as_stored(outcome))

    def _apply(self, context: Context, order: orders.TransactionOrder, allowance: int) -> Outcome:
        match order:
            case orders.Prepare():
                outcome = self._prepare(context, order, allowance)
            case orders.Decide():
                outcome = self._decide(context, order, allowance)
            case orders.Commit():
                with _decided_at(context.keyspace, order.commit_time):
                    outcome = self._commit(context, order.id)
            case orders.Abort():
                outcome = self._abort(context, order.id)
            case orders.Resolve():
                outcome = self._ending_of(context, order.id) or self._abort(context, order.id)
            case orders.Confirm():
                outcome = self._confirm(context, order)
            case orders.Stage():
                outcome = self._stage(context, order)
            case orders.Forget():
                for transaction in order.finished:
                    self.outcomes.forget(transaction)
                outcome = Outcome("committed", time_ms=context.now_ms)
        return outcome

    def _ending_of(self, context: Context, transaction: TransactionId) -> Outcome | None:
        if (decision := self.decisions.get(transaction)) is not None:
            return Outcome(
                "committed", decision.replies, context.now_ms, decision.index, commit_time=decision.commit_time
            )
        if (decision := self._by_request.get(transaction)) is not None:
            return Outcome("repeated", index=decision.index, decision=decision)
        return None if transaction in self.prepared else self.outcomes.find(transaction, context.now_ms)

    def _prepare(self, context: Context, order: orders.Prepare, allowance: int) -> Outcome:
        self.outcomes.acknowledge(order.id, order.finished_below, context.now_ms)
        known, is_open = self.prepared.get(order.id), order.round == orders.OPEN
        if known is not None and order.round <= known.order.round != orders.OPEN:
            return Outcome("prepared", time_ms=known.time_ms)
        if (ending := self._ending_of(context, order.id)) is not None:
            return ending
        if known is None and order.round > 1:
            return Outcome("aborted")
        self._step_into(order.part)
        claim, time_ms = self._claim(context, order), order.at_ms or context.now_ms
        if is_open and order.part.keys:
            time_ms = max(time_ms, context.now_ms)
        if (refusal := self._admit(context, order, claim, time_ms)) is not None:
            return refusal
        if self.lacks_room(order, context.version):
            return Outcome("full")
        put_backs = [] if known is None else known.put_backs
        prepared = Prepared(order, time_ms, context.out_of_memory, None, None, claim.writes, put_backs)
        self._lock(prepared, claim)
        measured, replies = self._try_part(context, order, time_ms, allowance)
        if not self._lock_undeclared(context.keyspace, prepared, claim):
            return self._abort(context, order.id)
        if self._host.runner.growth.ceiling is not None:
            prepared.reserved_bytes = measured + _unmeasured_bytes(context.keyspace, order.part, context.version)
        if is_open:
            return Outcome("prepared", [*map(pack_reply, replies)] or None, time_ms, context.index)
        return Outcome("prepared", time_ms=time_ms)

    def _stage(self, context: Context, order: orders.Stage) -> Outcome:
        if (prepared := self.prepared.get(order.id)) is None or prepared.is_final:
            return Outcome("aborted")
        own, others = self.staged.needed_bytes(order)
        try:
            if (refusal := self._host.runner.refusal) is not None:
                raise CommandError(refusal.message, code=refusal.code)
            if (memory := new_budget(context)) is not None:
                memory.require(own)
                if own + others > memory.limit:
                    return Outcome("full")
            self.staged.add(order)
        except CommandError as error:
            self._abort(context, order.id)
            raise discarded(error) from None
        return Outcome("prepared", time_ms=context.now_ms)

    def _decide(self, context: Context, order: orders.Decide, allowance: int) -> Outcome:
        self.outcomes.acknowledge(order.id, order.finished_below, context.now_ms)
        if (ending := self._ending_of(context, order.id)) is not None:
            return ending
        try:
            return self._try_decide(context, order, allowance)
        except CommandError:
            self._abort(context, order.id)
            raise

    def _try_decide(self, context: Context, order: orders.Decide, allowance: int) -> Outcome:
        """Commit the transaction, or else abort it, so that no copy of the order can commit it later."""
        self._step_into(order.part)
        claim, time_ms, once = self._claim(context, order), order.at_ms or context.now_ms, order.once
        refusal = self._earlier_attempt(context, order)
        if refusal is not None and 0 < allowance < large_size((refusal.decision or refusal).replies):
            refusal = Outcome("large")
        is_lookup = once is not None and not (order.others or order.part.commands)
        if refusal is None and (is_lookup or order.is_prepared != (order.id in self.prepared)):
            refusal = Outcome("aborted")
        if not self._are_open(context, order.delegations):
            refusal = Outcome("aborted")
        if (refusal := refusal or self._admit(context, order, claim, time_ms)) is not None:
            self._abort(context, order.id)
            return refusal
        if once is not None:
            self._host.idempotency.make_space(once.capacity, context.now_ms)
        self.trials.pop(order.id, None)
        history = History.find(context.keyspace) if order.others and is_marked(order.id) else None
        commit_time = None if history is None else history.commit_time
        with self._reply_room(context, allowance) as room, _decided_at(context.keyspace, commit_time):
            replies = self._run(context, order, time_ms, {}, room, out_of_memory=context.out_of_memory)
        for shard in order.others:
            self.decided[shard] += 1
            _add_to_sum(context, self.decided_sums, shard, order.id)
        if order.others or order.session or once or order.delegations:
            slots = tuple(sorted(claim.slots if once is None else claim.slots | {once.slot}))
            request = order.layout, order.session, once
            self._keep(
                Decision(
                    order.id, order.others, *request, slots, context.index, replies, order.delegations, commit_time
                )
            )
        return Outcome("committed", replies, context.now_ms, context.index, commit_time=commit_time)

    def _are_open(self, context: Context, delegations: Sequence[orders.Delegation]) -> bool:
        """Return False if one has ended, because its node may then have run the commands by itself."""
        for item in delegations:
            self.outcomes.acknowledge(item.id, item.finished_below, context.now_ms)
            if self._ending_of(context, item.id) is not None:
                return False
        return True

    def _earlier_attempt(self, context: Context, order: orders.Decide) -> Outcome | None:
        """Look for another attempt at the client's request. Raises CommandError."""
        session, once = order.session, order.once
        stored = None if session is None else self._host.sessions.find(session, context.now_ms)
        if (decision := self._by_request.get(_request_of(order))) is not None:
            if once is not None and decision.once is not None and once.fingerprint != decision.once.fingerprint:
                raise reused_key_error()
            return Outcome("repeated", index=decision.index, decision=decision)
        if stored is not None:
            return Outcome("repeated", [stored[order.proto - 2]])
        if once is None:
            return None
        if (found := self._host.idempotency.find(once.name, once.fingerprint)) is not None:
            return Outcome("repeated", [found[1]], index=found[0])
        return self._unserved(context, frozenset({once.slot}))

    def _commit(self, context: Context, transaction: TransactionId) -> Outcome:
        prepared = self.prepared.get(transaction)
        if prepared is None:
            ending = self._ending_of(context, transaction)
            return Outcome("committed", None if ending is None else ending.replies, context.now_ms)
        order = prepared.order
        self.committed[order.decider] += 1
        _add_to_sum(context, self.committed_sums, order.decider, transaction)
        stepper, commands = self._host.runner.stepper, order.part.commands
        aborted = {} if stepper is None else stepper.admit_each(commands)
        if aborted and (order.part.all_or_nothing or len(commands) in aborted):  # the cause may be any of the commands
            aborted = dict.fromkeys(range(len(commands)), aborted[min(aborted)])
        watchdog = context.watchdog
        if transaction in self.trials:  # its scripts have ended once, and aborting one now would divide the transaction
            context.watchdog = None
        replies = self._run(
            context, order, prepared.time_ms, aborted, REPLY_BYTES_MAX, out_of_memory=prepared.out_of_memory
        )
        context.watchdog = watchdog
        return Outcome("committed", replies, context.now_ms, context.index)

    def _abort(self, context: Context, transaction: TransactionId) -> Outcome:
        if transaction not in self.decisions:
            self._end(context, transaction, None)
        return Outcome("aborted", time_ms=context.now_ms)

    def _confirm(self, context: Context, order: orders.Confirm) -> Outcome:
        host, now_ms = self._host, context.now_ms
        for transaction, reply in order.finished:
            if (decision := self.decisions.pop(transaction, None)) is None:
                continue
            self._large_decisions.pop((transaction.origin, transaction.sequence), None)
            self._by_request.pop(_request_of(decision), None)
            for name, own in decision.delegated_replies(reply).items() if decision.delegations else ():
                self._by_request.pop(name, None)
                self.outcomes.record(name, [own], now_ms)
            if decision.session is not None:
                host.sessions.store_late_reply(decision.session, (reply, reply), now_ms)
                host.sessions.mark_sent(decision.session.session, decision.session.sequence)
            if (once := decision.once) is not None:
                host.idempotency.add(
                    once.name, once.fingerprint, once.window_ms, once.slot, reply, decision.index, now_ms
                )
        self._notify()
        return Outcome("committed", time_ms=now_ms)

    # ------------------------------------------------------------ parts
    def _claim(self, context: Context, order: orders.Prepare | orders.Decide) -> Claim:
        claim, held = claim_of_part(context.keyspace, order.part, context.version), self._claims.get(order.id)
        is_open = isinstance(order, orders.Prepare) and order.round == orders.OPEN
        if held is not None and claim.keys is None and claim.slots <= held.slots and not is_open:
            # Computed effects use only the keys that were locked for them, since no copied series has a compaction rule.
            # Claiming their whole slots now would bypass the queue, and fail for as long as other keys there are busy.
            claim = claim._replace(keys=held.keys)
        return claim if held is None else claim.union(held)

    def _admit(
        self, context: Context, order: orders.Prepare | orders.Decide, claim: Claim, time_ms: int
    ) -> Outcome | None:
        """Return or raise whatever keeps a part from running at ``time_ms``."""
        host, keyspace, part = self._host, context.keyspace, order.part
        if keyspace.slot_states is None:  # the order was sent before Unshard
            if isinstance(order, orders.Prepare):
                return Outcome("locked")
            if order.session or order.once or order.delegations:  # a retry would no longer look for the decision
                raise CommandError(
                    "the cluster has just become unsharded; nothing was done, try again", code="TRYAGAIN"
                )
        admission.check_databases(keyspace, part, has_keys=bool(claim.slots))
        own = claim_of_part(keyspace, part, context.version) if claim.is_everything else claim
        if is_whole := own is EVERYTHING:
            if keyspace.rebalancing:
                raise CommandError(
                    "a command for whole databases cannot run while slots are moving; wait for the rebalance to end",
                    code="TRYAGAIN",
                )
            if order.revision != host.shards.directory.revision:  # the coordinator may have left out a shard
                return Outcome("locked")
        if (unserved := self._unserved(context, _named_slots(context, part) if is_whole else own.slots)) is not None:
            return unserved
        if self.locks.refuses(keyspace, claim, order.id):
            return Outcome("locked")
        if (ran := _hooks_ran(part)) is not None and ran[1] != hooks_checksum(keyspace):  # a change is on its way
            return Outcome("locked")
        admission.check_time(context, host.shards.number, claim.keys, time_ms)
        if host.runner.refusal is not None and (isinstance(order, orders.Prepare) or order.is_prepared):
            admission.check_scripts(part, host.runner.refusal)
        # Memory is freed first, because that may evict keys and so is no part of the transaction.
        host.runner.growth.admit(context, part.commands)
        now_ms, keyspace.now_ms, context.db_index = keyspace.now_ms, time_ms, part.database
        try:
            if is_whole:
                admission.check_whole_databases(context, part)
            refusal = admit_transaction(host, context, part.commands, part.watches, part.all_or_nothing)
        finally:
            keyspace.now_ms = now_ms
        if isinstance(refusal, CommandError):
            raise refusal
        return Outcome("changed") if refusal is NIL_ARRAY else None

    def _unserved(self, context: Context, slots: frozenset[int]) -> Outcome | None:
        states, shards = context.keyspace.slot_states, self._host.shards
        slot = min((slot for slot in slots if states and states[slot] in (FROZEN, FOREIGN)), default=None)
        if slot is None:
            return None
        return Outcome("locked" if shards.is_moving(slot) else "moved", slot=slot, shard=shards.map.owner(slot))

    def _step_into(self, part: Part) -> None:
        """Raise the error if a command of the part was aborted or is quarantined. From here on, a failure counts against
        the commands. If it counted against the order, the quarantine would come to refuse all orders, even ``Commit``.
        """
        stepper = self._host.runner.stepper
        if stepper is not None and part.commands and (refusal := stepper.admit(part.commands)) is not None:
            raise refusal

    @contextmanager
    def _reply_room(self, context: Context, allowance: int) -> Iterator[int]:
        """Yield the size that the replies of an undecided part may have, and raise NoRoomError in place of its refusal
        if it can get more. The replies that this shard keeps for all coordinators share half of its spare RAM.
        """
        room, is_crowded = min(allowance or REPLY_BYTES_MAX, REPLY_BYTES_MAX), False
        if (memory := new_budget(context)) is not None:
            kept = sum((self.outcomes.large | self._large_decisions).values())
            kept += sum([trial.kept_bytes for trial in self.trials.values()])
            if (free := max(memory.spare // 2 - kept, SMALL_REPLY_BYTES)) < room:
                room, is_crowded = free, kept > memory.spare // 32
        try:
            yield room
        except CommandError as error:
            if (is_crowded or room == allowance) and error.message == f"{DISCARDED}{reply_too_large(room)}":
                raise NoRoomError("full" if is_crowded else "large") from None
            raise

    def _commands_of(self, order: orders.Prepare | orders.Decide) -> Sequence[Argv]:
        """Return the commands of a part, with all that their arguments do not say. Raises CommandError."""
        part = order.part
        if _hooks_ran(part) is None:
            return with_causes(part.commands, part.causes)
        effects = [Effect(argv, part.causes.get(at) or Cause(argv[0])) for at, argv in enumerate(part.commands)]
        for at, effect in enumerate(effects):
            effect.changed = []
            if at in part.causes and effect[0] == b"RESTORE" and len(effect) > 3:
                effect.value = self.staged.source_of(order.id, effect[3], is_last=at + 2 == len(effects))
        return effects

    def _run(
        self,
        context: Context,
        order: orders.Prepare | orders.Decide,
        time_ms: int,
        aborted: Mapping[int, CommandError],
        room: int,
        *,
        out_of_memory: bool,
    ) -> list[bytes]:
        """Run a part under the conditions in which it was admitted, end the transaction, and return the replies.

        ``aborted`` has the errors of the commands that have failed on every replica and are skipped, by position.
        """
        runner, part = self._host.runner, order.part
        commands, trial = self._commands_of(order), self.trials.get(order.id)
        if aborted:
            commands = [_SKIPPED if at in aborted else argv for at, argv in enumerate(commands)]
            if trial is not None:
                trial.forget_replies()
        waiting = prepared.put_backs if (prepared := self.prepared.get(order.id)) else []
        branches = {database: branch_id(context.keyspace, database) for database, _ in waiting} if waiting else {}
        found = self._execute(context, order, commands, time_ms, trial, room, out_of_memory=out_of_memory)
        if isinstance(found, CommandError) and isinstance(order, orders.Prepare):
            if _affects_writes(context, part):
                # The other parts commit. This one is from cluster version 10, or lacks a command of its trial.
                with _limits_lifted(context):
                    found = self._execute(context, order, commands, time_ms, trial, room, out_of_memory=False)
            else:  # the whole transaction only reads
                found = [_cause_of(found)] * len(commands)
        if isinstance(found, CommandError):
            raise found
        if (ran := _hooks_ran(part)) is not None and (hooks := HookTable.find(context.keyspace)) is not None:
            hooks.failures.adopt(context, ran[2])
        if runner.stepper is not None and isinstance(order, orders.Prepare):
            runner.stepper.enter(len(found))
            found = [aborted.get(at, reply) for at, reply in enumerate(found)]
        if exceeds(found, REPLY_BYTES_MAX):
            found = _without_large_replies(context, part, found)
        replies = [bytes(encode(reply, order.proto)) for reply in found]  # msgpack refuses Raw
        if branches:  # an undelivered element does not return to a branch that the part has dropped
            waiting[:] = [
                item for item in waiting if not is_dropped(context.keyspace, item[0], branches.get(item[0], 0))
            ]
        self._end(context, order.id, replies)
        runner.growth.settle(context, part.commands)
        if runner.serve_blocked is not None:
            runner.serve_blocked(context)
        return replies

    def _execute(
        self,
        context: Context,
        order: orders.Prepare | orders.Decide,
        commands: Sequence[Argv],
        time_ms: int,
        trial: Trial | None,
        room: int,
        *,
        out_of_memory: bool,
        is_trial: bool = False,
    ) -> list[Reply] | CommandError:
        keyspace, runner, part = context.keyspace, self._host.runner, order.part
        checks_time = admission.is_far_ahead(context, time_ms) and (is_trial or isinstance(order, orders.Decide))
        savepoint = atomicity.begin(context) if checks_time else None
        before = keyspace.now_ms, context.out_of_memory, runner.guard, runner.refusal
        keyspace.now_ms, context.out_of_memory, runner.guard = time_ms, out_of_memory, None
        context.db_index = part.database
        is_shared = isinstance(order, orders.Prepare) or bool(order.others)
        context.has_other_parts = is_shared and is_marked(order.id)
        if lifts_alarm := not is_trial and runner.refusal is not None and order.id in self.prepared:
            runner.set_refusal(None)
        try:
            reads = nullcontext(commands) if trial is None else reads_of(trial, context, commands)
            limits = nullcontext() if trial is None or context.is_decided else limits_of(trial, context, runner.growth)
            with _random_values(context, order.id), limits, reads as repeatable:
                found = run_admitted(
                    self._host,
                    context,
                    repeatable,
                    encode_commands(repeatable),
                    all_or_nothing=part.all_or_nothing,
                    reply_bytes_max=room,
                )
        finally:
            keyspace.now_ms, context.out_of_memory, runner.guard, refusal = before
            context.has_other_parts = False
            if lifts_alarm:
                runner.set_refusal(refusal)
        if savepoint is not None:
            try:  # the keys had no deadlines when the part was admitted
                admission.check_time(context, self._host.shards.number, self._claim(context, order).keys, time_ms)
            except CommandError as error:
                found = error
            atomicity.end(savepoint, is_refused=isinstance(found, CommandError))
        return found

    def _try_part(
        self, context: Context, order: orders.Prepare, time_ms: int, allowance: int
    ) -> tuple[int, list[Reply]]:
        """Run a part that has its locks, roll it back, and return the growth that was counted and the replies. If it is
        refused, abort it and raise the error.
        """
        first_round = self.trials.pop(order.id, None)
        try:
            commands = self._commands_of(order)
        except CommandError:
            self._abort(context, order.id)
            raise
        if not _needs_trial(context, order, allowance) or (savepoint := atomicity.begin(context)) is None:
            return 0, []
        growth, library = self._host.runner.growth, context.keyspace.library
        grown_before, free = growth.grown, None if growth.ceiling is None else growth.ceiling - growth.grown
        trial = Trial(order.id, context.keyspace.job_limits, free, slots=first_round.slots if first_round else [])
        reporters = context.monitor, context.on_denied, context.on_caught_error
        context.monitor = context.on_denied = context.on_caught_error = None
        with self._reply_room(context, allowance) as room:
            is_full = context.out_of_memory
            found = self._execute(context, order, commands, time_ms, trial, room, out_of_memory=is_full, is_trial=True)
            context.monitor, context.on_denied, context.on_caught_error = reporters
            added, time_us = max(growth.grown - grown_before, 0), library.time_us
            savepoint.roll_back()
            if isinstance(found, CommandError):
                self._abort(context, order.id)
                raise found
        trial.reply_bytes = payload_bytes(found)
        self.trials[order.id], library.time_us = trial, time_us  # no other script may get the same time
        if _hooks_ran(order.part) is not None:
            found[-1] = [argv.changed for argv in commands if isinstance(argv, Effect)]
        return added, found

    def _lock_undeclared(self, keyspace: Keyspace, prepared: Prepared, claim: Claim) -> bool:
        """Lock what the trial has used beyond ``claim``. Return False if that is taken."""
        order = prepared.order
        trial = self.trials.get(order.id)
        if trial is None or claim.is_everything or order.decider == self._host.shards.number:  # Decide can be refused
            return True
        if trial.reverts:  # history is not trimmed while all slots are locked
            claim = EVERYTHING
        elif trial.slots:
            claim = claim.union(Claim(frozenset(trial.slots), None, claim.writes))
        else:
            return True
        if self.locks.refuses(keyspace, claim, order.id) or (trial.reverts and keyspace.rebalancing):
            return False
        self._lock(prepared, claim)
        return True

    def _end(self, context: Context, transaction: TransactionId, replies: list[bytes] | None) -> None:
        self.outcomes.record(transaction, replies, context.now_ms)
        if (prepared := self.prepared.pop(transaction, None)) is not None:
            self.trials.pop(transaction, None)
            self.staged.drop(transaction)
            self.locks.release(context.keyspace, transaction, self._claims.pop(transaction))
            if prepared.put_backs:
                for database, undo in prepared.put_backs:
                    self._host.runner.put_back(context, database, undo)
                self._host.blocked.serve(context)
            self._notify()

    def _lock(self, prepared: Prepared, claim: Claim) -> None:
        transaction = prepared.order.id
        prepared.slots = None if claim.is_everything else sorted(claim.slots)
        prepared.keys = None if claim.keys is None else sorted(claim.keys)
        self.prepared[transaction], self._claims[transaction] = prepared, claim
        self.locks.acquire(self._host.keyspace, transaction, claim)

    def _keep(self, decision: Decision) -> None:
        self.decisions[decision.id] = decision
        if size := large_size(decision.replies):
            self._large_decisions[decision.id.origin, decision.id.sequence] = size
        if (request := _request_of(decision)) is not None:
            self._by_request[request] = decision
        for item in decision.delegations:
            self._by_request[item.id] = decision

    def _notify(self) -> None:
        for listener in self.listeners:
            listener()

    def needed_keys(self, args: Argv) -> Iterator[tuple[int, bytes]]:
        """Implement :class:`raftkv.machine.components.ReadsKeys`."""
        try:
            order = orders.decode_order(args[0] if args else b"")
            if isinstance(order, orders.Commit) and order.id in self.prepared:
                order = self.prepared[order.id].order
            if isinstance(order, orders.Prepare | orders.Decide) and order.part.database < self._database_count:
                for argv in map(unwrap_script, unpacked(order.part.commands)):
                    command = data_command(argv)
                    yield from ((order.part.database, key) for key in (command.values_read(argv) if command else ()))
        except CommandError:
            return

    @property
    def _database_count(self) -> int:
        return len(self._host.keyspace.databases)

    # ------------------------------------------------------------ snapshots
    @property
    def _sums(self) -> tuple[dict[int, IdSum], ...]:
        """Empty sums are left out, which gives the digests and snapshots of cluster version 10."""
        sums = self.decided_sums, self.committed_sums
        return sums if any(sums) or self.trials or self.staged.all else ()

    @property
    def checksum(self) -> int:
        """It leaves out the replies, because the wording of errors may differ between releases."""
        state = [*self.prepared.values()], [*self.decisions], self.decided, self.committed, *self._sums
        state += tuple((item.id, item.name, len(item.pieces)) for item in self.staged.all)
        return xxh3_64_intdigest(encode_msgpack(state)) if any(state) else 0

    def packed(self) -> bytes:
        counts = dict(self.decided), dict(self.committed), *self._sums
        trials, staged = [*self.trials.values()], self.staged.all
        rest = (trials, staged) if staged else (trials,) if trials else ()
        decisions = [*map(orders.as_stored, self.decisions.values())]
        state = [*self.prepared.values()], decisions, self.outcomes.by_origin, *counts, *rest
        return encode_msgpack(state) if any(state) else b""

    def restore(self, packed: bytes, keyspace: Keyspace) -> None:
        try:
            state = msgspec.msgpack.decode(packed, type=_Packed) if packed else _Packed()
            staged = StagedValues(state.staged)
        except UNREADABLE as error:
            raise InvariantError(f"the transactions of the snapshot are damaged: {error}") from error
        if state.prepared and keyspace.slot_states is None:
            raise InvariantError("the snapshot has prepared transactions, but is not that of a shard")
        if any(item.order.part.database >= len(keyspace.databases) for item in state.prepared):
            raise InvariantError("the transactions of the snapshot are damaged: one uses a missing database")
        for table in (self.locks.by_slot, self.prepared, self.decisions, self._claims, self._by_request):
            table.clear()
        self._large_decisions.clear()
        self.staged = staged
        self.outcomes, self.trials = Outcomes(state.origins), {trial.id: trial for trial in state.trials}
        self.decided, self.committed = Counter(state.decided), Counter(state.committed)
        self.decided_sums, self.committed_sums = state.decided_sums, state.committed_sums
        for item in state.prepared:
            slots = EVERYTHING.slots if item.slots is None else frozenset(item.slots)
            self._lock(item, Claim(slots, None if item.keys is None else frozenset(item.keys), item.writes))
        for decision in state.decisions:
            self._keep(decision)
        self._notify()


def _cause_of(error: CommandError) -> CommandError:
    """Return the error for which a transaction was discarded."""
    if not error.message.startswith(DISCARDED):
        return error
    code, _, message = error.message.removeprefix(DISCARDED).partition(" ")
    return CommandError(message, code=code)


def _hooks_ran(part: Part) -> Argv | None:
    """Return the last command of a part if it is :data:`orders.HOOKS_RAN`."""
    last = part.commands[-1] if part.commands else []
    return last if len(last) == 3 and last[0] == orders.HOOKS_RAN else None


def has_writes(part: Part, version: int = LATEST) -> bool:
    """Return whether a part has a command that may write."""
    return any(_may_write(argv, version) for argv in part.commands)


def _may_write(argv: Argv, version: int) -> bool:
    if argv[0] == PACKED:
        return writes_in(argv)
    return (command := data_command(unwrap_script(argv), version)) is not None and command.write


@versioned
def _unmeasured_bytes(_keyspace: Keyspace, part: Part, version: int) -> int:
    """Return the size of the commands that may add data. Apply does not count what a plain command adds."""
    if is_packed(part.commands):
        (packed,) = part.commands
        return len(packed[1]) + 3 * ARGUMENT_OVERHEAD_BYTES * count_in(packed) if any_takes_space(part.commands) else 0
    return sum(
        sum(map(len, argv)) + ARGUMENT_OVERHEAD_BYTES * len(argv)
        for argv in part.commands
        if (command := data_command(argv, version)) is not None
        and (takes_space(command) or command.growth is Growth.SCRIPT)
    )


@versioned
def _without_large_replies(context: Context, part: Part, replies: list[Reply]) -> list[Reply]:
    """Replace the largest replies of a committed part by errors, until the rest fit. A write's error is not definite."""
    reason = f"the replies from one shard exceed {REPLY_BYTES_MAX} bytes; read less at once"
    unread, applied = CommandError(reason), UnknownOutcomeError(f"the command was applied, but {reason}")
    kept, total = replies.copy(), 0
    for size, at in sorted((payload_bytes(reply), at) for at, reply in enumerate(replies)):
        if (total := total + size) > REPLY_BYTES_MAX:
            kept[at] = applied if _may_write(part.commands[at], context.version) else unread
    return kept


def _needs_trial(context: Context, order: orders.Prepare, allowance: int) -> bool:
    """Return whether the coordinator asks for a part's replies, or else whether the part might be refused, and a write
    or the coordinator's memory depends on that.
    """
    part = order.part
    if order.round == orders.OPEN:
        return bool(order.at_ms and part.commands)
    if admission.is_far_ahead(context, order.at_ms) and has_writes(part, context.version):
        return True
    return may_be_refused(context, part.commands, REPLY_BYTES_MAX) and (allowance > 0 or _affects_writes(context, part))


def _affects_writes(context: Context, part: Part) -> bool:
    return part.all_or_nothing or has_writes(part, context.version)


@versioned
def _random_values(context: Context, transaction: TransactionId) -> AbstractContextManager[None]:
    """Let a part draw the same values in its trial and when it commits."""
    return context.seeded(xxh3_64_intdigest(encode_msgpack(transaction)))


@contextmanager
def _decided_at(keyspace: Keyspace, commit_time: CommitTime | None) -> Iterator[None]:
    """Let history show the changes of the block from the ``commit_time`` of their decision."""
    if (history := History.find(keyspace)) is not None:
        history.decided = commit_time
    try:
        yield
    finally:
        if history is not None:
            history.decided = None


@contextmanager
def _memory_not_full(context: Context, runner: Runner) -> Iterator[None]:
    was_full, context.out_of_memory = runner.full, False
    runner.set_full(full=False)
    try:
        yield
    finally:
        context.out_of_memory = was_full or runner.full
        runner.set_full(full=context.out_of_memory)


@contextmanager
def _limits_lifted(context: Context) -> Iterator[None]:
    """Let nothing refuse a part. A limit on work fails only its own command, and values still go to the tier."""
    keyspace, context.is_decided = context.keyspace, True
    if (limits := keyspace.job_limits) is not None:
        keyspace.job_limits = JobLimits(False, limits.admitted, sys.maxsize, limits.command_bytes_max)
    try:
        yield
    finally:
        keyspace.job_limits, context.is_decided = limits, False


@versioned
def _add_to_sum(_context: Context, sums: dict[int, IdSum], shard: int, transaction: TransactionId) -> None:
    if is_marked(transaction):
        sums[shard] = sums.get(shard, EMPTY_SUM).plus(transaction)


def _request_of(item: orders.Decide | Decision) -> Hashable:
    session: SessionRequest | None = item.session
    if session is not None:
        return session.session, session.sequence
    return None if item.once is None else item.once.name

"""Decides what each shard does for a transaction, and how their replies become the client's.

Most transactions take one round: each command goes to the shard of its keys, whole or split (:mod:`.splitting`).
A command such as RENAME may need values from several shards. The first round then only locks and reads
(:mod:`.gathering`), the coordinator runs the command (:mod:`.evaluation`), and the final round commits its effects.
Scripts and hooks find their keys as they run, which may take further rounds between those two (:mod:`.exploration`).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import closing, nullcontext
from itertools import starmap
from typing import TYPE_CHECKING

from msgspec.structs import replace

from raftkv.commands.blocking import PUT_BACK
from raftkv.commands.cluster_wide import deletes_documents
from raftkv.commands.slots import is_flush
from raftkv.commands.traits import KeyRef
from raftkv.commands.unlocked_reads import UNLOCKED_GROUPS, unpack_reply
from raftkv.errors import CommandError
from raftkv.hooks.table import HookTable, hooks_checksum
from raftkv.machine.shards.transaction_orders import HOOKS_RAN, LOCK_ALL, Part
from raftkv.protocol.encoder import encode
from raftkv.server.shards.transactions.calls import Call, Resolver, UnsupportedError
from raftkv.server.shards.transactions.evaluation import Evaluation, Inputs
from raftkv.server.shards.transactions.exploration import Exploration, Findings, Run, Tried
from raftkv.server.shards.transactions.gathering import Gathering, check_may_precede, used_keys
from raftkv.server.shards.transactions.messages import Answer
from raftkv.server.shards.transactions.parts import PartsBuilder
from raftkv.server.shards.transactions.replies import Merged, Step, encode_layout
from raftkv.server.shards.transactions.request import Transaction
from raftkv.server.shards.transactions.streaming import Pieces, Shipment
from raftkv.server.shards.transactions.values import Detail, Need, Value, decode_values, encode_query, within_limits

if TYPE_CHECKING:
    from raftkv.machine.machine import StateMachine


class TransactionPlan:
    """The parts of one attempt at a transaction."""

    def __init__(
        self,
        transaction: Transaction,
        owner: Callable[[int], int],
        shards: Sequence[int],
        home: int,
        machine: StateMachine,
        findings: Findings | None = None,
        seed: int = 0,
    ) -> None:
        """``owner`` returns the shard of a slot, and ``machine`` is the coordinator's, which is only read. ``findings``
        is None while a shard is below cluster version 11, and scripts are then confined to their declared keys.

        Raises CommandError if the transaction cannot run across shards.
        """
        self._transaction, self._machine, self._all_shards = transaction, machine, shards
        self._resolver = Resolver(owner, shards, machine.keyspace.placement, transaction.database)
        self._calls = self._resolver.resolve_all(transaction, machine.keyspace)
        calls = [call for call in self._calls if isinstance(call, Call)]
        self._shards = sorted({shard for call in calls for shard in call.shards} or {home})
        self._steps: list[Step] = []
        self.parts: dict[int, Part]
        """By shard, without watches. A transaction that needs no shard has an empty part on ``home``."""
        self.queries: dict[int, bytes] = {}
        """By shard, the query for :func:`.values.read_values`."""
        self.to_fetch: list[KeyRef] = []
        """The values to pass to :meth:`add_fetched` before the next :meth:`complete`."""
        self.shipments: list[Shipment] = []
        """The values that the parts need."""
        self.is_final = True
        """Whether the parts are those that commit. Until then, each round's answers go to :meth:`complete`."""
        self.at_ms = 0
        """The time at which the commands run, once a round has been answered."""
        self.result_bytes = self.value_bytes = 0
        """The sizes of the effects and replies that :meth:`complete` has computed, and of the values that it keeps."""
        self.only_reads = all(call.command is not None and "readonly" in call.command.flags for call in calls)
        self.locks_everything = any(call.command and call.shards and not call.keys for call in calls)
        self.needs_same_catalog = any(call.command and deletes_documents(call.command, call.argv) for call in calls)
        if self.needs_same_catalog and findings is None:
            raise UnsupportedError(
                "an index can be dropped with its keys only when every shard has cluster version 11; nothing was done. "
                "Delete the keys, then use FT.DROPINDEX without DD"
            )
        self.skips_hooks = findings is None and self._has_hooks_to_run(calls)
        """Whether the hooks will see only each shard's part of a command."""
        self._seed, self._time_us = seed, 0
        self._has_request = transaction.session is not None or transaction.once is not None
        self._exploration: Exploration | None = None
        self._computed: set[int] = set()
        self._asked: dict[KeyRef, Need] = {}
        self._large: Mapping[tuple[int, bytes], Shipment] = {}
        self._failures = b""
        self._is_stuck = False
        self._hooks = None if findings is None else hooks_checksum(machine.keyspace)
        spanning = [call for call in calls if call.spans_shards]
        if (pop := transaction.pop) is not None and not calls:
            needs = [Need(transaction.database, key, Detail.EXISTENCE) for key in pop.keys]
            self.parts = {}
            self._ask_for({(need.database, need.key): need for need in needs}, pop.keys[-1:])
        elif findings is not None and (
            findings.has_left_slots
            or any(call.finds_keys for call in spanning)
            or (spanning and any(map(_needs_shards, calls)))
            or self._has_hooks_to_run(calls)
        ):
            self._explore(findings)
        elif not spanning:
            builder = self._new_builder()
            self._steps = [_place(builder, call) for call in self._calls]
            self.parts = builder.parts()
        else:
            gathering = Gathering(self._calls, machine.keyspace)
            needs_more = any(need.detail is Detail.WHOLE for need in gathering.needs.values())
            if findings is not None and (needs_more or any(call.is_script for call in self._at(gathering.computed))):
                self._explore(findings)
            else:
                self._computed = gathering.computed
                placed = [call for call in calls if not call.spans_shards]
                self._plan_first_round(placed, gathering.needs, gathering.written)

    @property
    def is_open(self) -> bool:
        """Whether any number of rounds may precede the final one (:mod:`.exploration`)."""
        return self._exploration is not None

    @property
    def is_despite_oom(self) -> bool:
        """Whether the script runs under the rules for full memory, so that the shards must accept its writes."""
        return self._exploration is not None and self._exploration.findings.is_full

    @property
    def must_restart(self) -> bool:
        """Whether the hooks have changed, or a script needs all slots, which only a first round can lock."""
        if self._hooks not in {None, hooks_checksum(self._machine.keyspace)}:
            return True
        exploration = self._exploration
        return exploration is not None and exploration.findings.reads_all_keys > exploration.has_all_slots

    def _has_hooks_to_run(self, calls: list[Call]) -> bool:
        """Return whether a write is divided among shards, none of which could then show it to a hook as it is."""
        if (hooks := HookTable.find(self._machine.keyspace)) is None:
            return False
        if not all(map(_may_run_here, writes := [*filter(_is_write, calls)])):
            return False
        is_divided = any(len(set(call.shards)) > 1 for call in writes)
        return is_divided and any(hooks.gate.may_see(key) for call in writes for key in call.keys)

    def _new_builder(self) -> PartsBuilder:
        transaction = self._transaction
        return PartsBuilder(transaction.database, self._shards, all_or_nothing=transaction.result is not None)

    def _at(self, positions: Iterable[int]) -> list[Call]:
        return [call for at in sorted(positions) if isinstance(call := self._calls[at], Call)]

    def _explore(self, findings: Findings) -> None:
        """Plan to run the scripts here, except those that follow all commands that must. With hooks, all writes must."""
        calls = {at: call for at, call in enumerate(self._calls) if isinstance(call, Call)}
        for call in calls.values():
            if call.command is not None and call.command.checks_writes and call.shards and not call.keys:
                raise UnsupportedError(  # only the shards know its keys, and they would skip the hooks
                    f"a hook of this {call.command.name} uses keys outside the slot of its own; nothing was done. "
                    "Change the keys by name instead"
                )
        must = {
            at
            for at, call in calls.items()
            if call.spans_shards
            or (call.is_script and (findings.has_left_slots or self._hooks))
            or (self._hooks and call.keys and _is_write(call))
        }
        last = max(must, default=0)
        self._computed = must | {
            at for at, call in calls.items() if at <= last and (call.is_script or _needs_shards(call))
        }
        findings.reads_all_keys |= any(call.shards and not call.keys for call in self._at(self._computed))
        self._exploration = Exploration(findings)
        for call in self._at(range(last)):
            if not is_flush(call.command):
                check_may_precede(call)
        declared = (ref for call in self._at(self._computed) for ref, _ in used_keys(call, self._machine.keyspace))
        needs = {key_ref: Need(*key_ref, findings.detail) for key_ref in declared} | findings.needs
        if findings.reads_all_keys:  # this round only locks all slots
            self._shards, needs = sorted(self._all_shards), {}
        written = () if self.only_reads else {key for _, key in needs}
        self._plan_first_round(self._at(calls.keys() - self._computed), needs, written)
        if findings.reads_all_keys:
            self.parts = {
                shard: replace(part, commands=[*part.commands, LOCK_ALL]) for shard, part in self.parts.items()
            }

    def _plan_first_round(self, placed: list[Call], needs: dict[KeyRef, Need], written: Collection[bytes]) -> None:
        builder = self._new_builder()
        for call in placed:
            _place(builder, call)
        self.parts = builder.parts()
        self._ask_for(needs, written)

    def _ask_for(self, needs: dict[KeyRef, Need], written: Collection[bytes], locked: Collection[KeyRef] = ()) -> None:
        """Add the locks and queries for ``needs`` to the next round."""
        by_shard: dict[int, dict[KeyRef, Need]] = {}
        for key_ref, need in needs.items():
            by_shard.setdefault(self._resolver.shard_of(need.key), {})[key_ref] = need
        self.is_final, self._asked, self._shards = False, needs, sorted({*self._shards, *by_shard})
        self.queries = {shard: encode_query([*own.values()]) for shard, own in by_shard.items()}
        for shard, own in by_shard.items():
            keys = [*dict.fromkeys(key_ref[1] for key_ref in own if key_ref not in locked)]
            part = self.parts.get(shard) or Part(self._transaction.database)
            self.parts[shard] = replace(part, keys=keys, writes=any(key in written for key in keys))

    def may_miss_code(self, revision: int) -> bool:
        """Return whether the coordinator's replica may lack a hook, a function or a stored script of the shards, which
        have that ``revision`` of the catalog.
        """
        machine = self._machine
        if machine.catalog.revision < revision or not machine.shards.is_valid:
            return True
        scripts = (call.unwrapped for call in self._calls if isinstance(call, Call) and call.is_script)
        cache = machine.keyspace.library.scripts
        return any(argv[0].upper().startswith(b"EVALSHA") and argv[1].lower() not in cache for argv in scripts)

    def add_fetched(self, key_ref: KeyRef, pieces: Pieces) -> None:
        assert self._exploration is not None
        self._exploration.fetched[key_ref] = pieces

    def complete(self, answers: dict[int, Answer]) -> None:
        """Take the answers to a round, and replace the parts by those of the next. Raises CommandError."""
        if self.must_restart:
            return
        values = decode_values(answer.values for shard, answer in answers.items() if shard in self.queries)
        exploration, time_ms = self._exploration, max((item.outcome.time_ms for item in answers.values()), default=0)
        has_expired = any(value.expire_at_ms is not None and value.expire_at_ms <= time_ms for value in values)
        if time_ms > self.at_ms and (has_expired or not self._is_stuck):  # a key named after the time needs it to stop
            self.at_ms, self._time_us = time_ms, self._machine.keyspace.library.time_us
        for shard, answer in answers.items():
            if exploration is not None and (replies := answer.outcome.replies) is not None:
                changes = unpack_reply(replies[-1]) if self._hooks else ()
                exploration.tried[shard] = Tried(self.parts[shard].commands, replies, answer.outcome.time_ms, changes)
        answers.clear()
        builder = self._new_builder()
        if exploration is None:
            within = within_limits({(item.database, item.key): item for item in values}, self._asked)
            self._evaluate(builder, within, {}, None)
            self.parts = builder.parts()
        else:
            exploration.add(self._asked, values)
            if self._catch_up(exploration):
                self.value_bytes = exploration.held_bytes(self.to_fetch)
                return
            run = Run(exploration, self.at_ms)
            try:
                self._evaluate(builder, exploration.values, exploration.fetched, run)
            except CommandError:
                if not run.has_guessed:
                    raise
            exploration.findings.needs, self.to_fetch = run.used, [*run.to_fetch]
            self.value_bytes += exploration.held_bytes(self.to_fetch)
            if run.has_guessed:
                self._plan_open_round(exploration, run, builder)
                return
            exploration.clear()
            self._set_parts(builder.parts())
        self.queries, self.is_final = {}, True

    def _catch_up(self, exploration: Exploration) -> bool:
        """Plan a round for what an earlier run has asked for, and return whether there is any."""
        findings = exploration.findings
        unread = {key_ref: need for key_ref, need in findings.needs.items() if key_ref not in exploration.needs}
        self.parts, self.to_fetch = {}, [] if self._has_request else exploration.worth_fetching()
        if not unread:
            untried, findings.untried = findings.untried, {}
            self.parts = {shard: part for shard, part in untried.items() if shard in self._shards}
        self._ask_for(unread, () if self.only_reads else {key for _, key in unread})
        return bool(self.parts or self.to_fetch)

    def _set_parts(self, parts: dict[int, Part]) -> None:
        """Take the parts that a run with open rounds has built, and find the values that they need."""
        self.parts, self.shipments, failures = parts, [], self._failures
        for shard, part in parts.items():
            restores = [argv for at, argv in enumerate(part.commands) if at in part.causes and argv[0] == b"RESTORE"]
            self.shipments += filter(None, (self._large.get((shard, argv[3])) for argv in restores))
            if restores or (self._hooks and (part.commands or failures)):
                parts[shard] = replace(part, commands=[*part.commands, [HOOKS_RAN, self._hooks or b"", failures]])
                failures = b""
        self._large = {}

    def _evaluate(
        self, builder: PartsBuilder, values: Mapping[KeyRef, Value], fetched: Mapping[KeyRef, Pieces], run: Run | None
    ) -> None:
        proto = self._transaction.proto
        inputs = Inputs(self.at_ms, self._time_us, self._seed, proto, self.is_despite_oom, self._has_request)
        last = max(self._computed, default=0)
        with closing(Evaluation(self._machine, self._resolver, builder, inputs, run)) as evaluation:
            evaluation.load(values.values(), fetched)
            self._large, self._failures, self.value_bytes = evaluation.replacements.shipments, b"", 0

            def step(at: int, call: Call | bytes) -> Step:
                self._transaction.on_progress(at)
                if isinstance(call, Call) and call.command is not None:
                    is_earlier_write = at < last and call.command.write and bool(call.keys)
                    if at in self._computed or (is_earlier_write and not evaluation.leaves_to_shard(call)):
                        try:
                            return evaluation.run(call)
                        except CommandError as error:
                            self._transaction.on_refused(at, error)
                            raise
                return _place(builder, call)

            with nullcontext() if self._transaction.result is None else evaluation.postponing_hooks():
                self._steps = [*starmap(step, enumerate(self._calls))]
            self._transaction.on_progress(len(self._calls))
            self.value_bytes = evaluation.replacements.held_bytes
            self._failures = evaluation.failures.pack() if evaluation.failures.counts else b""
            self.result_bytes = evaluation.result_bytes

    def _plan_open_round(self, exploration: Exploration, run: Run, builder: PartsBuilder) -> None:
        self._failures = b""
        self._set_parts(
            {
                shard: replace(part, commands=commands)
                for shard, part in builder.parts().items()
                if (commands := run.to_try(shard, part.commands))
            }
        )
        # New keys advance the time, which outdates the trials of the same round.
        if not self.shipments and (self.must_restart or (run.wanted and run.is_long)):
            exploration.findings.untried, self.parts = self.parts, {}
        self._is_stuck, exploration.findings.guessed = exploration.is_stuck(run), run.guessed
        self._ask_for(run.wanted, () if self.only_reads else {key for _, key in run.wanted}, exploration.needs)

    def layout(self) -> bytes:
        """Return how to build the reply from those of the final parts (:mod:`.replies`)."""
        transaction = self._transaction
        result = [encode(transaction.result, 2)] if transaction.result and transaction.session else []
        return encode_layout([*self._steps, *result], is_multi=transaction.is_multi)


def _is_write(call: Call) -> bool:
    return call.command is not None and call.command.write


def _needs_shards(call: Call) -> bool:
    """Return whether a write can change the copies of values, but only together with the shards."""
    return is_flush(call.command) or (call.command is not None and call.command.name == "FT.DEL")


def _may_run_here(call: Call) -> bool:
    """No hook may refuse RAFT.PUTBACK, which only its shards can ensure."""
    assert call.command is not None
    is_plain = bool(call.keys) and call.command.group not in UNLOCKED_GROUPS and call.argv[0] != PUT_BACK
    return is_plain or call.is_script or _needs_shards(call)


def _place(builder: PartsBuilder, call: Call | bytes) -> Step:
    """Add a call to the parts of the shards that have its keys, and return its reply."""
    if isinstance(call, bytes):
        return call
    if call.split is None:
        step = Merged([builder.add(builder.highest_shard, call.database, call.argv)])
    else:
        step = builder.add_split(call.database, call.split, writes=call.command is not None and call.command.write)
    return b":0\r\n" if call.command is None else step

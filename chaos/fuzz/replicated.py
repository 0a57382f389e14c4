"""Applies a log to four differently configured replicas, which must produce the same replies and the same state."""

from __future__ import annotations

import re
import sys
from collections.abc import Sequence
from random import Random
from types import SimpleNamespace
from typing import Any, Final, NamedTuple

from chaos.fuzz.cases import Step
from chaos.fuzz.checks import (
    check_digest_cache,
    check_equal,
    check_redis_formats,
    check_replies,
    check_same_full_state,
    state_of,
)
from chaos.fuzz.indexes import advance_builds, check_indexes, restart_builds
from chaos.fuzz.spilling import EagerTier
from raftkv.commands.registry import Argv
from raftkv.errors import AbortedError, DroppedBranchError, Position
from raftkv.fast import MemoryAccounting, split_replies
from raftkv.machine.batch import FENCE, ORDER, PLAIN, TXN, WATCH, Group, commands_in
from raftkv.machine.cold_keys import ColdKeys
from raftkv.machine.events import KeyspaceNotifier
from raftkv.machine.machine import StateMachine, reply_bytes
from raftkv.machine.nested_groups import nest
from raftkv.machine.origins import Skipped
from raftkv.machine.results import SMALL_RESULT_BYTES
from raftkv.machine.stepper import ABORTED, HOOK_ABORTED, QUARANTINED, SCRIPT_ABORTED
from raftkv.protocol.encoder import encode, encode_commands, encode_many
from raftkv.store.pieces import LARGE_BYTES
from raftkv.versions import LATEST, V4, V8

_ABORT_REPLIES: Final = re.compile(
    "|".join(
        map(re.escape, (AbortedError(ABORTED).message, AbortedError(QUARANTINED).message, SCRIPT_ABORTED, HOOK_ABORTED))
    ).encode()
)
"""The internal errors that are expected once a case has aborted a command."""
_NODE_LOCAL: Final = re.compile(rb"USAGE|IDLETIME|FREQ|\bTIME\b", re.IGNORECASE)
"""Finds the reads whose replies may differ between any two nodes, also inside a script."""
_FULL_DIGEST_INTERVAL: Final = 16
_LARGE_BYTES: Final = (LARGE_BYTES, 0, 500)
"""The sizes above which a snapshot stores a value in pieces."""


class _Pipeline(NamedTuple):
    """Stands in for the client connection that sent a pipeline and wants its replies already encoded as RESP.
    Implements :class:`raftkv.machine.results.Requester`, and if ``is_shared`` the pipelines of several clients.
    """

    rows: list[Any]
    sizes: list[int]
    database: int
    proto: int
    is_shared: bool = False
    parsed: list[Argv] | None = None
    group: Group | None = None
    max_reply_bytes: int = 1 << 30
    counts: dict[bytes, int] | None = None


def _is_pipeline(group: Group) -> bool:
    return group.kind == PLAIN and group.run is None


def _has_rows(group: Group, result: Any) -> bool:
    """A pipeline that a fence refuses has one error as its result."""
    return _is_pipeline(group) and not isinstance(result, DroppedBranchError)


def _requester(group: Group, proto: int, rng: Random) -> _Pipeline:
    """Return the sender of a group. Half of the pipelines are cut into the rows of a shared batch."""
    pipeline = _Pipeline([group.data], [group.commands], group.database, proto)
    if not _is_pipeline(group) or not group.commands or rng.random() < 0.5:
        return pipeline
    commands, rows, sizes = commands_in(group), [], []
    while commands:
        sizes.append(min(rng.choice((1, 1, 2, 6)), len(commands)))
        rows.append(encode_commands(commands[: sizes[-1]]))
        del commands[: sizes[-1]]
    return pipeline._replace(rows=rows, sizes=sizes, is_shared=True)


def _joined(requester: _Pipeline, result: Any) -> bytes:
    """Return the encoded replies of a pipeline, after checking that each row has only its own."""
    rows = [getattr(row, "replies", row) for row in result]
    if requester.is_shared:
        check_equal("a row has another row's replies", split_replies(b"".join(rows), requester.sizes), rows)
    return b"".join(rows)


def _encoded(group: Group, result: Any, proto: int) -> bytes:
    if _has_rows(group, result):
        return encode_many(result, proto)
    return bytes(result[proto - 2]) if group.run is not None and type(result) is tuple else encode(result, proto)


def _apply(machine: StateMachine, step: Step, entry: bytes, *, stepwise: bool = False) -> list[tuple[Group, Any]]:
    """Apply a log entry to ``machine``, and return a (request, result) pair for each request in the entry.

    Return an empty list if the state machine skips the entry as a duplicate of a batch that a follower forwarded
    earlier.
    """
    aborted = [Position(1 if step.forwarded else 0, 0)] if step.abort else []  # the batch itself is group 0
    results: Any = machine.apply(step.position, entry, aborted, (lambda _position: None) if stepwise else None)
    if step.forwarded:
        (results,) = results
    return [] if isinstance(results, Skipped) else list(zip(step.groups, results, strict=True))


def _apply_as_leader(machine: StateMachine, step: Step, entry: bytes, proto: int) -> list[bytes]:
    rng = Random(step.position)  # noqa: S311 -- seeded on purpose
    requesters: list[Any] = [[_requester(group, proto, rng)] for group in step.groups]
    machine.prepare(entry, [[SimpleNamespace(owners=requesters)]] if step.forwarded else requesters)
    results = _apply(machine, step, entry)
    machine.forget(entry)
    return [
        _joined(requester, result[0]) if _has_rows(group, result) else _encoded(group, result, proto)
        for (group, result), (requester,) in zip(results, requesters, strict=False)
    ]


def _nested(group: Group, shard: int) -> Group:
    """Return a transaction or a WATCH as it enters the log in a shared batch."""
    if group.kind not in {TXN, WATCH} or group.run is not None or not group.commands:
        return group
    return Group(PLAIN, group.database, 1, nest(group, b"", shard))


def _prefetched(machine: StateMachine, entry: bytes) -> set[int]:
    """Return the records that a node would fetch before it applies ``entry``."""
    cold = ColdKeys(machine)
    cold.add_entry(entry)
    return {stub.record for stub in cold.stubs()}


class Replicas:
    """Four state machines that apply the same log through different code paths.

    * ``leader`` runs pipelines, shared batches, transactions and session requests through the fast path, accounts for
      memory and serves reads between entries.
    * ``observed`` runs every command through its Python function, with keyspace notifications and MONITOR on. It
      applies half of the entries one command at a time, as a node does to find out which command of an entry fails.
    * ``follower`` discards large results and the replies to pipelines. Before each entry that the fuzz case marks with a
      fault, its state is replaced with another replica's snapshot, either as after a restart or in place. It gets most
      transactions as RAFT.GROUP.
    * ``tiered`` works like the leader, but from cluster version 8 on all its values are spilled after every entry and
      read. It is replaced like the follower, and has keyspace notifications on for a third of the entries.

    They build new indexes at different speeds: ``observed`` at once, ``leader`` and ``tiered`` by a few keys per entry,
    starting over now and then, and ``follower`` only when a command needs the index.
    """

    def __init__(self) -> None:
        self.leader, self.observed = StateMachine(), StateMachine()
        self.follower = StateMachine(collect_replies=False)
        self.observed.observe(KeyspaceNotifier(lambda: self.observed.keyspace, lambda *_: None), wanted=True)
        # MONITOR must see the reads of scripts too, so none of them runs in C.
        self.observed.monitor = SimpleNamespace(clients=[None], script_called=lambda *_: None)
        self.leader.keyspace.databases[0].ledger = MemoryAccounting(1)
        self._has_aborted = False
        self._start_tiered(EagerTier(accounts=True))
        self.keys_missed: set[bytes] = set()
        """The keys whose cold values the last entry read, although a node would not have prefetched them."""

    def _start_tiered(self, tier: EagerTier) -> None:
        self.tiered = StateMachine()
        self.tiered.tier = self._tier = tier
        self._notifier = KeyspaceNotifier(lambda: self.tiered.keyspace, lambda *_: None)

    def _spill(self) -> None:
        if self.tiered.cluster_version >= V8:
            self._tier.spill(self.tiered.keyspace)

    def apply(self, step: Step) -> None:
        """Apply one entry on all replicas and compare their replies and states."""
        if step.fault:
            source = (self.leader, self.observed, self.tiered)[step.position % 3]
            self.check_round_trips(source, in_place=step.position % 4 < 2)
        self._has_aborted |= step.abort
        entry, index, proto = step.entry(), step.position, 2 + step.position % 2
        results = _apply(self.observed, step, entry, stepwise=index % 4 < 2)
        expected = [_encoded(group, result, proto) for group, result in results]
        raw = b"".join(expected)
        check_replies(_ABORT_REPLIES.sub(b"", raw) if self._has_aborted else raw, integers=step.version >= V4)
        check_equal("the leader replies differently", expected, _apply_as_leader(self.leader, step, entry, proto))
        shard = self.follower.shards.number or 0
        nested = (
            step._replace(groups=[_nested(group, shard) for group in step.groups]) if self._may_nest(step) else step
        )
        has_budget = self.follower.keyspace.job_limits is not None
        followed = _apply(self.follower, nested, nested.entry())
        has_budget |= self.follower.keyspace.job_limits is not None
        for (group, result), (_, whole), reply in zip(followed, results, expected, strict=True):
            is_dropped = has_budget and result is None and reply_bytes(group, whole) > SMALL_RESULT_BYTES
            if not (_is_pipeline(group) or is_dropped):
                check_equal("the follower replies differently", reply, _encoded(group, result, proto))
        self._tier.forget_reads(expected=_prefetched(self.tiered, entry))
        self.tiered.tier_turn_bytes = 0 if index % 4 == 1 else 1 << 30  # spilling at once hides what was not prefetched
        self.tiered.keyspace.loads.allowance = self.tiered.tier_turn_bytes
        self.tiered.observe(self._notifier, wanted=index % 3 == 0)
        check_equal("a tiered replica replies differently", expected, _apply_as_leader(self.tiered, step, entry, proto))
        self.keys_missed = self._tier.keys_read()
        self._spill()
        for argv in step.reads:
            self._compare_read(step, argv, proto)
        state = state_of(self.observed)
        check_equal("a tiered replica's state differs", state, state_of(self.tiered))
        self._build_indexes(index)
        if index % _FULL_DIGEST_INTERVAL == 0:
            check_same_full_state("a tiered replica's full digest differs", self.observed, self.tiered)
        check_equal("the leader's state differs", state, state_of(self.leader))
        check_equal("the follower's state differs", state, state_of(self.follower))
        hashes = [machine.keyspace.write_hash for machine in (self.leader, self.follower, self.tiered)]
        check_equal("the hashes of computed writes differ", [self.observed.keyspace.write_hash] * 3, hashes)
        for database in self.leader.keyspace.databases:
            if database.ledger is not None and not database.is_copy:
                check_equal("memory accounting has other keys", database.size, len(database.ledger))

    def _may_nest(self, step: Step) -> bool:
        """A nested WATCH leaves a locked slot to the general path. Unlike a plain one, a fence also refuses it."""
        may_refuse = self.follower.keyspace.locked_slots or any(group.kind in {ORDER, FENCE} for group in step.groups)
        may_differ = may_refuse and any(group.kind == WATCH for group in step.groups)
        return step.version == LATEST and not (self._has_aborted or may_differ) and step.position % 3 > 0

    def _build_indexes(self, index: int) -> None:
        advance_builds(self.observed, 1 << 30)
        for machine, keys, period in ((self.leader, 1, 4), (self.tiered, 3, 13)):
            advance_builds(machine, keys)
            check_indexes("a replica's indexes differ", self.observed, machine)
            if index % period == 0 and machine.cluster_version >= V8:
                restart_builds(machine)

    def _compare_read(self, step: Step, argv: Argv, proto: int) -> None:
        resident, tiered = (
            encode_many(machine.read(0, [argv], step.timestamp_ms + 50, Random(step.position)), proto)  # noqa: S311 -- seeded on purpose
            for machine in (self.leader, self.tiered)
        )
        check_replies(resident + tiered)
        if not _NODE_LOCAL.search(b" ".join(argv)):
            check_equal("a tiered replica reads differently", resident, tiered)
        self._spill()

    def check_round_trips(self, source: StateMachine, *, in_place: bool = False) -> None:
        """Check that the state of ``source`` survives being saved and loaded: as a snapshot, as an RDB file, and
        through DUMP and RESTORE.

        The snapshot replaces the states of the follower and the tiered replica.
        """
        for machine in (self.leader, self.observed, self.follower, self.tiered):
            check_digest_cache(machine)
        check_same_full_state("the follower's full digest differs", source, self.follower)
        check_same_full_state("a tiered replica's full digest differs", source, self.tiered)
        check_redis_formats(source.keyspace)
        snapshot, state = [*source.dump(_LARGE_BYTES[source.index % len(_LARGE_BYTES)])], state_of(source)
        if in_place:
            _reload(self.follower, snapshot)
            _reload(self.tiered, snapshot)
        else:
            self.follower = StateMachine(collect_replies=False)
            self.follower.load(snapshot)
            resident_bytes, page_bytes = (0, 1 << 20)[source.index % 2], (0, 1, 600)[source.index % 3]
            self._start_tiered(EagerTier(resident_bytes, accounts=source.index % 5 > 0, page_bytes=page_bytes))
            self.tiered.load(snapshot)
        for machine in (self.follower, self.tiered):
            check_equal("snapshot round trip differs", state, state_of(machine))
            check_same_full_state("snapshot round trip differs", self.leader, machine)
            check_indexes("an index differs from one that is rebuilt", self.observed, machine)
        self._spill()


def _reload(machine: StateMachine, snapshot: list[bytes]) -> None:
    """Replace the state in place, as a node does after a failed apply."""
    scratch = machine.scratch()
    scratch.load(snapshot)
    machine.discard().keyspace.release(sys.maxsize)
    machine.take_over(scratch)


def run(steps: Sequence[Step]) -> None:
    """Apply the generated log entries ``steps`` to four replicas, and compare their replies and states.

    Raises CheckError if a check fails. Exceptions from the code under test propagate.
    """
    replicas = Replicas()
    for step in steps:
        replicas.apply(step)
    replicas.check_round_trips(replicas.leader)

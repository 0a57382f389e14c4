"""Applies log entries to the keyspace. The same entries give the same state and replies on every replica.

Apply reads no clock and no random source: time is the entry's timestamp (which never goes back), and randomness comes
from a generator seeded by the entry's index. A :class:`~raftkv.errors.CommandError` is an ordinary reply. Any other
exception leaves :meth:`StateMachine.apply` as an :class:`~raftkv.errors.ApplyFailedError`, after which the state must
be discarded and rebuilt (:mod:`raftkv.consensus.repair.apply_recovery`).
"""

from __future__ import annotations

import math
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import chain
from random import Random
from typing import Any, Final, TypeAlias

import raftkv.access.scripts
import raftkv.branches
import raftkv.commands
import raftkv.history
import raftkv.hooks
import raftkv.schemas  # noqa: F401 -- these imports register commands and extensions
from raftkv.branches.table import BranchHeader, find_branch, has_branch, headers_of
from raftkv.commands.nested_groups import GROUP
from raftkv.commands.registry import Argv, Context, DenialCallback, Monitor, Publish, ScriptSampler, Watchdog
from raftkv.commands.request_memory import ELEMENT_BYTES
from raftkv.errors import (
    HOUSEKEEPING,
    SESSIONS_FULL,
    ApplyFailedError,
    ColdReadError,
    CommandError,
    DroppedBranchError,
    InvariantError,
    MissingDatabaseError,
    Position,
    UnknownOutcomeError,
)
from raftkv.machine.alarms import Alarm, Alarms
from raftkv.machine.alarms import command_of as alarm_command_of
from raftkv.machine.authors import NO_AUTHOR
from raftkv.machine.batch import (
    ALARM,
    DIGEST,
    FENCE,
    FORWARDED,
    IN_ORDER,
    MODES,
    OPEN,
    ORDER,
    PLAIN,
    TICK,
    TXN,
    WAITING,
    WATCH,
    Group,
    SessionRequest,
    commands_in,
    groups,
    timestamp_of,
)
from raftkv.machine.blocked_clients import ORIGIN_SHARE, BlockedClients
from raftkv.machine.catalog import CATALOG, Catalog
from raftkv.machine.components import Component, target_component
from raftkv.machine.database_use import DATABASE_USE, DatabaseUseState
from raftkv.machine.digest_verifier import DigestVerifier
from raftkv.machine.expiry import Expiry
from raftkv.machine.idempotency import RECEIPTS, IdempotencyCache, is_idempotent
from raftkv.machine.lineage import LINEAGE, LineageState
from raftkv.machine.memory import MEMORY, MemoryState
from raftkv.machine.modes import EventualPlaceholder, make_eventual
from raftkv.machine.modes import check as modes_of
from raftkv.machine.nested_groups import run_nested
from raftkv.machine.origins import ORIGINS, ForwardingSessions
from raftkv.machine.plugins import PLUGINS, Plugins
from raftkv.machine.quarantine import QUARANTINE, Quarantine
from raftkv.machine.results import CUT_SHARE, SMALL_RESULT_BYTES, PerRequestResults, Requester, are_logged_as
from raftkv.machine.runner import SCALAR_COMMANDS, Observer, Runner, reply_too_large
from raftkv.machine.script_clock import SCRIPT_CLOCK, ScriptClock
from raftkv.machine.sessions import (
    DROPPED_REPLY,
    FAST_REPLY_BYTES,
    NOT_STORED,
    REPLIES_MAX,
    RESULT,
    SESSIONS,
    SessionControl,
    Sessions,
    reply_pair,
)
from raftkv.machine.settings import SETTINGS, KeyspaceSettings
from raftkv.machine.shards.guard import SlotError
from raftkv.machine.shards.orders import SHARDS
from raftkv.machine.shards.placing import PLACEMENT, PlacementState
from raftkv.machine.shards.remainder import Remainder
from raftkv.machine.shards.state import ShardState
from raftkv.machine.shards.transaction_orders import TRANSACTIONS
from raftkv.machine.shards.transactions import TransactionState
from raftkv.machine.snapshot import VERSION, SnapshotHeader, StagedSnapshot, encode_header
from raftkv.machine.stepper import HOUSEKEEPING_COMMAND, Stepper
from raftkv.machine.tier import Tier
from raftkv.machine.transactions import run_transaction
from raftkv.machine.users import USERS, Users
from raftkv.machine.watches import ChangeListener, Watches
from raftkv.protocol.encoder import encode, encode_short
from raftkv.protocol.replies import NIL_ARRAY, Reply
from raftkv.protocol.sizes import SMALL, exceeds, payload_bytes
from raftkv.rules import versioned
from raftkv.store.cold import BATCH_BYTES
from raftkv.store.digest import StateDigest
from raftkv.store.dump import dump
from raftkv.store.extensions import extensions_of, sharding_veto
from raftkv.store.keyspace import Keyspace
from raftkv.store.pieces import LARGE_BYTES
from raftkv.versions import (
    EXTENSIONS,
    LUA_LOCKS,
    PORTABLE_ARITHMETIC,
    REPAIR,
    REQUEST_BUDGET,
    TIERING,
    TIMED_WAKEUPS,
    V1,
    VALUE_PIECES,
)

SESSION_REPLY_BYTES_MAX: Final = 64 * 1024 * 1024
"""The largest reply that a session stores, as every replica encodes and keeps it. A larger one becomes an error."""
PIPELINE_REPLY_BYTES_MAX: Final = 4 * SESSION_REPLY_BYTES_MAX
"""The largest replies that the first attempt of a pipeline in a session can get. Only a retry needs the stored ones."""
_PIPELINE_TOO_LARGE: Final = encode(
    UnknownOutcomeError(
        "the commands were applied, but their replies are too large to keep; request less data at once"
    ),
    2,
)
_REPLY_LOST: Final = encode(UnknownOutcomeError("internal error: the command may have been applied"), 2)
_SAME_IN_RESP3: Final = frozenset({str, int, bytes})
_RUNS_LUA: Final = re.compile(rb"(?<![a-z])(?:eval|evalsha|fcall|hook\.add)(?![a-z])", re.IGNORECASE)
"""Finds these commands however they are wrapped, and also arguments that only look like them."""

GroupResult: TypeAlias = object
"""The result of applying one group, by kind.

PLAIN: see :meth:`StateMachine._apply_plain`.
TXN: one reply. RUN: (RESP2, RESP3) bytes or an error. OPEN: the session ID. WATCH, TICK, FENCE: the
log index. WAITING: the log index, or the number of clients affected. ALARM: the number of alarms raised or cleared.
MODES: the number of eventual databases, or an error. ORDER: the component's reply. FORWARDED: the results of the nested
groups, or the reason why they were skipped. A group of any kind that did not run has an AbortedError, a
MissingDatabaseError or a DroppedBranchError.
"""


def _noop() -> None:
    return None


@versioned
def _pipeline_cut(_context: Context, sent_max: int) -> int:
    """Return the size of the replies at which a pipeline stops."""
    return sent_max // CUT_SHARE + 1


def _as_temporary(error: CommandError, room: int) -> CommandError:
    """Reword the refusal of a reply above ``room`` bytes, given that other replies take the room for the moment."""
    cause = reply_too_large(room).message
    return (
        CommandError(error.message.replace(cause, SESSIONS_FULL), code=error.code) if cause in error.message else error
    )


_SHORT_RESULT_BYTES: Final = SMALL_RESULT_BYTES // 20
"""A result that encodes to this size is small even if its elements are empty. Encoding it costs less than measuring."""


def reply_bytes(group: Group, result: GroupResult) -> int:
    """Return the size of the result of a client's transaction or session request, and 0 for any other."""
    if type(result) is tuple and group.run is not None:
        return len(result[0] or result[1])
    if type(result) is not list or encode_short(result, 2, _SHORT_RESULT_BYTES) is not None:
        return 0
    if group.kind != TXN and not (group.kind == ORDER and is_idempotent(group)):
        return 0
    size = 0
    for item in result:
        if (kind := type(item)) is bytes:
            size += len(item)
        elif kind not in SMALL:
            size += payload_bytes(item) + (ELEMENT_BYTES * len(item) if isinstance(item, (list, dict)) else 0)
    return size


class StateMachine:
    """The replicated state machine: the databases, client sessions, watches, blocked clients and alarms."""

    def __init__(self, *, digest_interval: int = 4096, collect_replies: bool = True) -> None:
        """Pass ``collect_replies=False`` if replies are needed only for entries that requests on this node are waiting
        for (see :meth:`prepare`).
        """
        self.keyspace = Keyspace()
        self.keyspace.on_all_changed, self.keyspace.on_grown = self._all_changed, self._grown
        self.sessions = Sessions()
        self.runner = Runner()
        self.runner.run_nested = partial(run_nested, self)
        self.watches = Watches(self.keyspace, authors=self.runner.authors)
        self.index = 0
        """The index of the last entry applied. The Raft engine's internal entries do not count."""
        self.applied_index: Callable[[], int] = int
        """Returns the index of the last entry applied, including the internal ones. Only reads may use it."""
        self.stamp_ms = 0
        """The newest entry timestamp applied, which is the state machine's current time."""
        self.cluster_version = V1
        """The highest version of any entry applied (:mod:`raftkv.versions`)."""
        self.native_locks = False
        """Whether the cluster once ran release 7ed8c9e, which changes how EVALSHA is applied in entries of version 1.

        See :mod:`raftkv.server.writes.lineage`.
        """
        self.on_computed_writes: Callable[[int, int], None] = lambda _index, _hash: None
        """Called with the index of an entry in which scripts or hooks have written, and the hash of those writes."""
        self.has_used_own_arithmetic = False
        """Whether an entry has made computed writes at a cluster version at which they can depend on the machine."""
        self._digest = StateDigest(self.keyspace)
        self.verifier = DigestVerifier(self._digest, digest_interval)
        self.expired_keys = 0
        self.alarms = Alarms()
        self._expiry = Expiry(self.runner.report_removed, self.runner.growth)
        self.blocked = BlockedClients(self.keyspace, self.runner, self.sessions)
        self.on_alarms: Callable[[], None] = _noop
        """Called when the set of alarms may have changed."""
        self._alarms_changed()
        self.eventual: tuple[int, ...] = ()
        """The numbers of the eventual databases, which are stored elsewhere (:mod:`raftkv.machine.modes`)."""
        self.on_modes: Callable[[], None] = _noop
        """Called when the set of eventual databases may have changed."""
        self.on_upgrade: Callable[[], object] = _noop
        """Called during the apply of an entry that raises the cluster version."""
        self.on_copies: Callable[[], None] = _noop
        """Called when the set of databases that are copies of others, such as branches, may have changed."""
        self._published_index = 0
        self.publish: Publish | None = None
        """Delivers a script's PUBLISH to this node's subscribers only, since every node runs the script."""
        self.refused: DenialCallback | None = None
        self.script_sampler: ScriptSampler | None = None
        self.monitor: Monitor | None = None
        self.on_caught_error: Callable[[str], None] | None = None
        """Counts the errors that scripts catch. Only the node that proposed an entry calls it, so each counts once."""
        self.watchdog: Watchdog | None = None
        self.local_watchdog: Watchdog | None = None
        """These time the scripts in log entries, and those that run on this node alone."""
        self.tier: Tier | None = None
        self.spills = True
        """Whether ``tier`` is called after each entry. A node clears this while tiering is off."""
        self.tier_turn_bytes = BATCH_BYTES
        """``tier`` is also called between commands, whenever they have loaded more than this."""
        self.users = Users()
        self.memory = MemoryState(self.runner)
        self.components: dict[bytes, Component] = {USERS: self.users, MEMORY: self.memory}
        self.components[SCRIPT_CLOCK] = ScriptClock(self.keyspace)
        self.components[DATABASE_USE] = DatabaseUseState(self.keyspace)
        self.components[QUARANTINE] = self.quarantine = Quarantine()
        self._collect_replies = collect_replies
        self.components[RECEIPTS] = self.idempotency = IdempotencyCache(partial(run_transaction, self))
        self.components[ORIGINS] = self.origins = ForwardingSessions(self._run_groups)
        self.components[PLUGINS] = self.plugins = Plugins()
        self.components[SHARDS] = self.shards = ShardState(self)
        self.components[SESSIONS] = SessionControl(lambda: self.sessions)
        self.components[TRANSACTIONS] = self.transactions = TransactionState(self)  # it is restored after the slots
        self.components[PLACEMENT] = self.placing = PlacementState(self)
        self.components[SETTINGS] = self.settings = KeyspaceSettings(self.memory, lambda: bool(self.shards.number))
        self.components[CATALOG] = self.catalog = Catalog(self)
        self.components[LINEAGE] = self.lineage = LineageState()
        self._group: Group | None = None
        self._ordinal = -1
        """The group being applied, and its position in the entry. Groups nested in a FORWARDED group count too."""
        self._fenced_database: int | None = None
        """The database of that group, if it follows a FENCE."""
        self._prepared: dict[int, tuple[bytes, Sequence[Sequence[Requester]]]] = {}

    def _alarms_changed(self) -> None:
        self.runner.set_refusal(self.alarms.refusal())
        self.on_alarms()

    @property
    def created_databases(self) -> dict[str, int]:
        return self.settings.databases

    @property
    def database_count(self) -> int:
        """The number of databases. It never goes down."""
        return len(self.keyspace.databases)

    @property
    def may_tier(self) -> bool:
        """Whether every member can handle values on disk, in snapshots and in digests."""
        return self.cluster_version in TIERING

    @property
    def refusal(self) -> CommandError | None:
        """The error returned to commands that may grow the data while a NOSPACE alarm is active. None without
        an alarm.
        """
        return self.runner.refusal

    # ------------------------------------------------------------ apply
    def prepare(self, entry: bytes, requests: Sequence[Sequence[Requester]]) -> None:
        """Register the client requests that wait for the replies of log entry ``entry``. ``requests`` has one sequence
        for each :class:`Group` of commands in the entry.

        The requests stay registered until :meth:`forget` is called. :meth:`apply` cannot be relied on to unregister the
        requests: the entry may never be applied, or a copy read from the log may be applied instead.
        """
        self._prepared[id(entry)] = (entry, requests)

    def forget(self, entry: bytes) -> None:
        """Drop the client requests that :meth:`prepare` registered for ``entry``, once the entry's outcome is known."""
        self._prepared.pop(id(entry), None)

    def apply(
        self,
        index: int,
        entry: bytes,
        aborted: Sequence[Position] = (),
        on_step: Callable[[Position], None] | None = None,
    ) -> list[GroupResult]:
        """Apply one log entry. An entry is a batch of command groups (:class:`Group`), such as pipelines and
        transactions. Return one result per group.

        The commands at the ``aborted`` positions are skipped and get an error reply. With ``on_step``, commands run one
        at a time and each position is reported before its command runs.

        Raises InvariantError, with the state unchanged, if the entry cannot be decoded or was already applied. Raises
        ColdReadError if the disk tier fails, and ApplyFailedError for any other failure.
        """
        before = self.index
        if index <= before:
            msg = f"entry {index} would be applied after entry {before}"
            raise InvariantError(msg)
        stamp_ms = timestamp_of(entry)
        found = groups(memoryview(entry))
        keyspace, runner = self.keyspace, self.runner
        self.index = self.watches.index = self.blocked.index = index
        if entry[1] > self.cluster_version:
            self.cluster_version = entry[1]
            keyspace.set_cluster_version(entry[1])
            self.on_upgrade()
        if stamp_ms > self.stamp_ms:  # noqa: PLR1730 -- max() costs a call for every entry
            self.stamp_ms = stamp_ms
        keyspace.now_ms = self.stamp_ms
        keyspace.local, keyspace.write_hash = False, 0
        stepper = runner.failed = None
        if aborted or on_step is not None or self.quarantine.strikes:
            stepper = runner.stepper = self._stepper(entry, aborted, on_step)
        self._ordinal = -1
        if self.spills and self.tier is not None:
            keyspace.loads.reset()
            runner.after_command = self._limit_loads
        try:
            results = self._apply_entry(entry, found)
        except ColdReadError:
            raise  # not the entry's fault, so it must not be aborted
        except Exception as error:
            self.index, runner.authors.current, keyspace.savepoint = before, NO_AUTHOR, None
            raise ApplyFailedError(index, self._locate() if stepper is None else stepper.position, error) from error
        finally:
            runner.stepper = runner.after_command = self._group = None
        if keyspace.write_hash:
            self.has_used_own_arithmetic |= entry[1] not in PORTABLE_ARITHMETIC
            self.on_computed_writes(index, keyspace.write_hash)
        if self.spills and self.tier is not None:
            keyspace.loads.input_bytes += len(entry)
            self.tier.after_entry(self)
        return results

    def may_depend_on_arithmetic(self, entry: bytes) -> bool:
        """Return whether an entry that is yet to be applied may run Lua code whose results depend on the machine."""
        has_hooks = self.keyspace.write_gate is not None
        return entry[1] not in PORTABLE_ARITHMETIC and (has_hooks or _RUNS_LUA.search(entry) is not None)

    def _limit_loads(self) -> None:
        """Keep an entry that touches many cold values from having them all in memory at once."""
        if self.tier is not None and self.keyspace.loads.total_bytes > self.tier_turn_bytes:
            self.keyspace.loads.reset()
            self.tier.after_entry(self)

    def _limit_writes(self) -> None:
        """Keep a script from filling the memory with values that could be on disk."""
        if self.tier is not None and self.keyspace.loads.written_bytes > self.tier_turn_bytes:
            self.keyspace.loads.written_bytes = 0
            self.tier.after_entry(self)

    def _publish(self, name: bytes, channel: bytes, message: bytes) -> None:
        if self.publish is not None:
            self._published_index = self.index
            self.keyspace.after_commit(self.publish, name, channel, message)

    @property
    def is_applying(self) -> bool:
        """Whether ``tier`` is being called in the middle of an entry, when apply cannot pause."""
        return self.runner.after_command is not None

    def _stepper(
        self, entry: bytes, aborted: Sequence[Position], on_step: Callable[[Position], None] | None
    ) -> Stepper | None:
        """Return a :class:`Stepper` to apply the entry one command at a time, or None if its commands can run
        in bulk.
        """
        quarantine = self.quarantine
        quarantine.collect(self.stamp_ms)
        if aborted:
            quarantine.expect_records(self.index, len(aborted))
        elif on_step is None and not (quarantine.may_concern(entry) or quarantine.refuses(HOUSEKEEPING_COMMAND)):
            return None
        return Stepper(quarantine, self.keyspace, entry[1], self.stamp_ms, aborted, on_step, self._is_retry)

    def _is_retry(self, kind: int, commands: Sequence[Argv]) -> bool:
        args = commands[0]
        if kind == WAITING:
            return self.blocked.is_retry(args)
        return args[0] == RECEIPTS and args[1] in self.idempotency.by_name

    def _locate(self) -> Position | None:
        """Find the command that raised an unexpected exception, and return its position in the log entry.

        Return None if it is not known which command failed. Also return None if the same command occurs twice in one
        pipeline or transaction, because the position is then ambiguous.
        """
        failed, group = self.runner.failed, self._group
        if failed is None or group is None or group.kind not in {PLAIN, TXN}:
            return None
        try:
            commands = commands_in(group)
        except (InvariantError, MemoryError):
            return None
        if any(argv[0] == GROUP for argv in commands):  # each command in it has a position of its own
            return None
        return Position(self._ordinal, commands.index(failed)) if commands.count(failed) == 1 else None

    def _apply_entry(self, entry: bytes, found: list[Group]) -> list[GroupResult]:
        keyspace, runner, version = self.keyspace, self.runner, entry[1]
        limits, sessions = keyspace.job_limits, self.sessions
        spare = limits.request_bytes_max if limits is not None and version in REQUEST_BUDGET else 0
        if spare != sessions.spare_bytes:
            sessions.set_spare(spare)
        self.blocked.origin_bytes_max = spare and (spare // ORIGIN_SHARE or 1)
        stepper = runner.stepper
        housekeeping = stepper is None or stepper.admit_housekeeping()
        has_backlog = False
        if housekeeping:
            if keyspace.overdue():
                self.expired_keys += self._expiry.before(keyspace, version)
                has_backlog = self._expiry.has_backlog
            self._expire_state()
        known = None
        needs_replies = self._collect_replies
        if self._prepared:
            if (prepared := self._prepared.get(id(entry))) is not None:
                known, needs_replies = prepared[1], True
            elif not needs_replies:
                # This node's own entry may be a copy from the disk. The replies to any other could fill the memory.
                needs_replies = any(entry == own for own, _ in self._prepared.values())
        gate = None if runner.refusal is None and not runner.observers else runner
        context = Context(keyspace, 0, self.index, None, gate, version, self._publish, self.refused)
        context.growth, context.make_room = runner.growth, runner.after_command and self._limit_writes
        context.out_of_memory, context.monitor, context.follow_ups = runner.full, self.monitor, runner
        context.script_sampler = self.script_sampler
        context.watchdog = self.watchdog
        if known is not None:
            context.on_caught_error = self.on_caught_error
        context.native_locks = self.native_locks and self.cluster_version not in LUA_LOCKS
        if runner.serve_blocked is not None and housekeeping:
            runner.serve_blocked(context)  # clients blocked on a key that has expired
        results = self._run_groups(context, found, known, needs_replies)
        if spare:
            sessions.trim()
        if stepper is not None:
            stepper.move_to(HOUSEKEEPING)
        if has_backlog:
            self.expired_keys += self._expiry.after(keyspace)
            if runner.serve_blocked is not None:
                runner.serve_blocked(context)
        if keyspace.extensions:
            for extension in extensions_of(keyspace):
                extension.end_entry(self.index)
                if housekeeping:
                    extension.housekeep(self.index)
        if version not in REPAIR and housekeeping:
            checksum = sum([component.checksum for component in self.components.values()])
            self.verifier.after_entry(self.index, self.blocked.checksum + checksum)
        if self.origins.local_results:
            is_computed = context.has_run_lua or bool(keyspace.write_hash)
            self.origins.finish(awaits_leader=is_computed or self._published_index == self.index)
        if self.settings.has_changed:
            self.settings.announce()
        return results

    def _run_groups(
        self, context: Context, found: list[Group], owners: Sequence[Sequence[Requester]] | None, needs_replies: bool
    ) -> list[GroupResult]:
        """Apply groups in order. ``owners`` has the requests that wait for each, if this node has them."""
        runner, databases = self.runner, self.keyspace.databases
        results: list[GroupResult] = []
        has_authors = runner.authors.of_request is not None and bool(owners)
        fences: dict[int, BranchHeader | None] = {}
        while (at := len(results)) < len(found):
            self._group = group = found[at]
            self._ordinal += 1
            if group.database >= len(databases):  # everything below relies on this check
                results.append(MissingDatabaseError(group.database))
                continue
            context.db_index, context.sender_retries = group.database, group.run is not None
            if group.kind == FENCE:
                fences[group.database] = find_branch(self.keyspace, group.database, group.numbers[0])
                results.append(self.index)
            elif fences and group.database in fences and (group.kind in {PLAIN, TXN, WAITING} or is_idempotent(group)):
                own = None if owners is None else [owners[at]]
                results.append(self._run_fenced(context, group, fences[group.database], own, needs_replies))
            elif group.kind == PLAIN and group.run is None and runner.stepper is None:  # this case only saves calls
                results.append(self._apply_plain(context, group, None if owners is None else owners[at], needs_replies))
                runner.authors.current = NO_AUTHOR
            elif group.run is not None and not has_authors and (done := self._run_new_requests(found, at)):
                self._ordinal += len(done) - 1
                results += done
            else:
                requests = None if owners is None else owners[at]
                result = self._apply_group(context, group, requests, needs_replies)
                if self.keyspace.job_limits is not None and (size := reply_bytes(group, result)) > SMALL_RESULT_BYTES:
                    if requests is not None:
                        result = runner.defer(result, size, requests[0] if requests else None)
                    elif not needs_replies:
                        result = None
                results.append(result)
                runner.authors.current = NO_AUTHOR
        return results

    def _run_fenced(
        self,
        context: Context,
        group: Group,
        branch: BranchHeader | None,
        owners: Sequence[Sequence[Requester]] | None,
        needs_replies: bool,
    ) -> GroupResult:
        """Apply a client's commands for ``branch``. Once that is gone, only a retry passes, to get its stored reply."""
        if branch is None or not has_branch(self.keyspace, branch):
            if not self.may_have_run(group):
                return DroppedBranchError()
            self.runner.set_dropped(group.database)  # a pipeline would still run the commands that a lock has refused
        self._ordinal -= 1  # the call below counts the group again
        self._fenced_database = group.database
        try:
            return self._run_groups(context, [group], owners, needs_replies)[0]
        finally:
            self._fenced_database = None
            self.runner.set_dropped(None)

    def may_have_run(self, group: Group) -> bool:
        """Return whether an earlier attempt of a group may have been applied. Such a group runs no command."""
        if group.run is not None and self.sessions.may_have_run(group.run):
            return True
        is_deduplicated = group.kind == WAITING or (group.kind == ORDER and is_idempotent(group))
        return is_deduplicated and self._is_retry(group.kind, commands_in(group))

    def _run_new_requests(self, found: list[Group], at: int) -> list[tuple[bytes, bytes]]:
        """Run the session requests from ``found[at]`` on that the fast path can handle, and return their results."""
        runner, group = self.runner, found[at]
        if group.kind != PLAIN or group.commands != 1:
            return []
        if runner.stepper is not None or runner.refusal is not None or runner.full:
            return []
        sessions = self.sessions.by_id, self.stamp_ms, REPLIES_MAX, SCALAR_COMMANDS
        database = self.keyspace.databases[group.database]
        if not self.sessions.spare_bytes:
            return database.run_sessions(found, at, sessions)
        results = database.run_sessions(found, at, sessions, FAST_REPLY_BYTES)
        self.sessions.note_fast_replies(results)
        return results

    def confirm_abort(self, index: int) -> bool:
        """Apply a log record that declares a command of the earlier entry ``index`` aborted.

        Return False if this state machine did not skip that command when it applied entry ``index``.
        """
        return self.quarantine.confirm(index)

    def _expire_state(self) -> None:
        now_ms = self.stamp_ms
        if self.sessions.by_id:
            self.sessions.collect(now_ms)
        if self.idempotency.by_name:
            self.idempotency.collect(now_ms)
        if self.transactions.outcomes.by_origin:
            self.transactions.outcomes.collect(now_ms)
        if self.watches.by_key:
            self.watches.collect(now_ms)
        if self.blocked.by_origin and self.blocked.next_expiry_ms is not None:
            self.blocked.expire_timeouts(now_ms)
            if self.cluster_version in TIMED_WAKEUPS:
                self.blocked.wake(now_ms)

    def _apply_group(
        self, context: Context, group: Group, requests: Sequence[Requester] | None, needs_replies: bool
    ) -> GroupResult:
        """Apply one group, according to its kind."""
        runner, kind, run, ordinal = self.runner, group.kind, group.run, self._ordinal
        aborted = None if runner.stepper is None else runner.stepper.admit_group(ordinal, group)
        if kind == FORWARDED:  # never skipped as a whole, because a resent copy of it would then be applied
            return self.origins.run(context, group, requests, needs_replies)
        if aborted is not None:
            return aborted
        if kind == PLAIN and run is None:
            return self._apply_plain(context, group, requests, needs_replies)
        if run is not None and group.numbers:
            return self._apply_pipeline(context, group, run, is_awaited=requests is not None)
        if requests and runner.authors.of_request is not None and (author_of := self._author_finder()) is not None:
            runner.authors.current = author_of(requests[0])
        commands = commands_in(group)
        if run is not None:
            return self._apply_run(context, group, run, commands)
        if kind == TXN:
            return run_transaction(self, context, group, commands)
        if kind == OPEN:
            return self.sessions.open(self.index, ordinal, group.numbers[0], self.stamp_ms, self.shards.number or 0)
        if kind == WATCH:
            return self.watch(context, commands[0])
        if kind == WAITING:
            affected = self.blocked.apply(context, commands, ordinal)
            if self.shards.outgoing is not None:
                self.shards.deliveries_changed()
            return affected
        if kind == DIGEST:
            self.verifier.compare(*group.numbers)
            return None
        if kind == TICK:
            return self.index
        if kind == ALARM:
            changed = self.alarms.apply(alarm_command_of(commands), self.stamp_ms)
            self._alarms_changed()
            return changed
        if kind == MODES:
            return self._change_modes(modes_of(commands, self.database_count))
        if kind == ORDER:
            return self._apply_order(context, commands)
        msg = f"group of kind {kind} in entry {self.index}"
        raise InvariantError(msg)

    def _apply_plain(
        self, context: Context, group: Group, requests: Sequence[Requester] | None, needs_replies: bool
    ) -> GroupResult:
        """Apply independent commands, and return the results of each request. Without ``requests``, return a list of
        replies if they are needed, and otherwise None.
        """
        runner = self.runner
        if requests is None:
            if needs_replies:
                return runner.run(context, commands_in(group))
            runner.run_encoded(context, group.data, group.commands, 0, 0)
            return None
        if not are_logged_as(requests, group):  # a bug in the server must not make this replica diverge
            runner.run_encoded(context, group.data, group.commands, 0, 0)
            if runner.on_reply_error is not None:
                runner.on_reply_error(InvariantError(f"a request differs from its commands in entry {self.index}"))
            return PerRequestResults([_REPLY_LOST * size for size in request.sizes] for request in requests)
        results, author_of = PerRequestResults(), None if runner.authors.of_request is None else self._author_finder()
        for request in requests:
            if author_of is not None:
                runner.authors.current = author_of(request)
            results.append(runner.run_rows(context, request)[0])
        return results

    def _author_finder(self) -> Callable[[Any], int] | None:
        """Return the function that names the author of a request, or None if the next group's changes get no author."""
        of_request = self.runner.authors.of_request
        # A command may overwrite an expired key that has yet to be removed, and that one change then stands for both.
        return None if of_request is None or self.keyspace.overdue() else of_request

    def _apply_order(self, context: Context, commands: list[Argv]) -> Reply:
        try:
            reply: Reply = target_component(self.components, commands).apply(context, commands[0][1:])
        except CommandError as error:
            reply = error.with_traceback(None)
        if self.blocked.at_locks:
            self.blocked.run_unlocked(context)
        return reply

    def watch(self, context: Context, keys: Argv) -> int | CommandError:
        """Apply WATCH, and return the index from which the keys are watched."""
        if self.runner.guard is not None:
            try:
                self.runner.guard.check_keys(context, keys)
            except CommandError as error:
                return error.with_traceback(None)
        for key in keys:
            self.watches.register(context.db_index, key, self.index, self.stamp_ms)
        return self.index

    def _change_modes(self, wanted: Iterable[int]) -> GroupResult:
        try:
            self.eventual = make_eventual(self.keyspace, self.eventual, wanted)
        except CommandError as error:
            return error.with_traceback(None)
        self.on_modes()
        return len(self.eventual)

    def _apply_run(self, context: Context, group: Group, run: SessionRequest, commands: list[Argv]) -> GroupResult:
        try:
            known = self.sessions.find(run, self.stamp_ms)
        except CommandError as error:
            return error.with_traceback(None)
        if known is not None:
            return known
        room = self.sessions.room(SESSION_REPLY_BYTES_MAX, self.stamp_ms)
        if group.kind == ORDER:
            reply = self._apply_order(context, commands)
        elif group.kind != TXN:
            reply = self.runner.run_one(context, commands[0], room)
        elif not commands or commands[-1][0] != RESULT or context.version not in EXTENSIONS:
            reply = run_transaction(self, context, group, commands, room)
        elif (reply := run_transaction(self, context, group, commands[:-1], room)) is NIL_ARRAY:
            return encode(reply, 2), encode(reply, 3)  # not stored: the node computes the transaction again
        elif not isinstance(reply, CommandError):
            reply += commands[-1][1:]
        if isinstance(reply, SlotError) and (unstored := self._lock_refusal(group, commands, reply)) is not None:
            return unstored, unstored
        if room < SESSION_REPLY_BYTES_MAX and isinstance(reply, CommandError) and self.sessions.is_crowded(room):
            reply = _as_temporary(reply, room)
        if type(reply) not in SMALL and exceeds((reply,), SESSION_REPLY_BYTES_MAX):
            # Encoding the reply could exhaust memory on every replica at the same entry.
            reply = CommandError(
                f"the command was applied, but a session does not keep replies above {SESSION_REPLY_BYTES_MAX} bytes; "
                "read large values without a session"
            )
        resp2 = encode(reply, 2)
        encoded = (resp2, resp2) if type(reply) in _SAME_IN_RESP3 else reply_pair(resp2, encode(reply, 3))
        self.sessions.store_reply(run, encoded)
        return encoded

    def _lock_refusal(self, group: Group, commands: list[Argv], refusal: SlotError) -> bytes | None:
        """Return the reply to a session request that only a lock has refused. It is not stored, so that the client's node
        can repeat the request in its turn, before the client's later ones.
        """
        is_computed = group.kind == ORDER or (bool(commands) and commands[-1][0] == RESULT)
        if is_computed or int(refusal.message) not in self.keyspace.locked_slots:
            return None
        return encode(refusal, 2)[:-2] + NOT_STORED

    def _apply_pipeline(self, context: Context, group: Group, run: SessionRequest, *, is_awaited: bool) -> GroupResult:
        """Apply a pipeline in a session, or what locks have left of it. Its replies are kept in one RESP version only."""
        try:
            known = self.sessions.find(run, self.stamp_ms)
        except CommandError as error:
            return error.with_traceback(None)
        proto = group.numbers[0]
        earlier = b"" if known is None else known[proto - 2]
        if earlier == DROPPED_REPLY:
            return (earlier * group.commands,) * 2
        rest = Remainder(group, earlier)
        if known is not None and not (earlier and rest.count):
            return known
        kept_max = self.sessions.room(SESSION_REPLY_BYTES_MAX, self.stamp_ms)
        sent_max = min(PIPELINE_REPLY_BYTES_MAX, self.sessions.spare_bytes or PIPELINE_REPLY_BYTES_MAX)
        # Beyond the room, sizes are estimates. The margin keeps those from deciding what a replica stores.
        cut = _pipeline_cut(context, sent_max)
        room = max(sent_max if is_awaited else 0, 2 * kept_max, 2 * cut)
        replies, size, _, _ = self.runner.run_encoded(
            context, rest.data, rest.count, proto, room, cut=cut, in_order=IN_ORDER in group.numbers
        )
        fits = size + len(earlier) <= kept_max
        replies = rest.merged(replies, self.keyspace.locked_slots if fits else ()) if replies else b""
        kept = replies if fits else _PIPELINE_TOO_LARGE * group.commands
        self.sessions.store_reply(run, (kept, b"") if proto == 2 else (b"", kept))
        return (replies if replies and (fits or is_awaited) else kept,) * 2

    def sharding_veto(self) -> str | None:
        """Return why this group cannot become a shard, with the remedy, or None if it can."""
        return sharding_veto(self.keyspace) or self.plugins.sharding_veto()

    def reset_for_new_cluster(self) -> None:
        """Drop the state that is tied to the old cluster, so that a new cluster can start from this data.

        Client sessions and watches are dropped because they refer to indexes of the old log. Blocked clients are
        dropped because their connections are gone, and alarms because the nodes that raised them will never clear them.
        The quarantine of aborted commands is lifted too.
        """
        self.alarms = Alarms()
        self._alarms_changed()
        self.quarantine.restore(b"", self.keyspace)
        self.sessions = Sessions()
        self.watches = Watches(self.keyspace, authors=self.runner.authors)
        self.watches.update_hooks()
        for database in self.keyspace.databases:
            database.awaited = None
        self.blocked = BlockedClients(self.keyspace, self.runner, self.sessions, self.blocked.listener)

    # ------------------------------------------------------------ reads
    def read_context(self, now_ms: int, rng: Random) -> Context:
        """Return a context for read-only commands. ``now_ms`` decides which keys have expired.

        ``now_ms`` may be later than :attr:`stamp_ms`, the timestamp of the newest applied entry. A read could then
        report a key as expired, although a write with an earlier timestamp is still in flight and will find the key
        alive. So the caller must discard the replies if the read found an expired key whose deadline
        (:attr:`Keyspace.observed_expiry_ms`) is later than :attr:`stamp_ms`.
        """
        keyspace = self.keyspace
        keyspace.now_ms = now_ms if now_ms > self.stamp_ms else self.stamp_ms  # noqa: FURB136 -- cheaper than max()
        keyspace.observed_expiry_ms = 0
        keyspace.local = True
        if keyspace.loads.total_bytes:
            keyspace.loads.reset()
        context = Context(keyspace, 0, self.index, rng, None if self.runner.refusal is None else self.runner)
        context.on_denied, context.monitor, context.on_caught_error = self.refused, self.monitor, self.on_caught_error
        context.script_sampler = self.script_sampler
        context.applied_index, context.growth = self.applied_index, self.runner.growth
        context.watchdog = self.local_watchdog
        return context

    def run(self, context: Context, database: int, commands: Sequence[Argv]) -> list[Reply]:
        """Run read-only commands on the current state."""
        context.db_index = database
        return self.runner.run(context, commands)

    def read(self, database: int, commands: Sequence[Argv], now_ms: int, rng: Random) -> list[Reply]:
        """Run read-only commands in a new :meth:`read_context`."""
        return self.run(self.read_context(now_ms, rng), database, commands)

    @property
    def next_expiry_ms(self) -> int | None:
        """A lower bound on the time of the next expiry, blocking timeout or other housekeeping, or None for never."""
        keyspace = self.keyspace
        if not (self.quarantine.strikes or self.blocked.by_origin or keyspace.extensions or keyspace.expiring()):
            return None
        due = [self.quarantine.next_expiry_ms]
        if not self.quarantine.refuses(HOUSEKEEPING_COMMAND):
            due += [self.blocked.next_expiry_ms, *(database.next_expiry_ms for database in keyspace.expiring())]
            due += [extension.next_due_ms for extension in extensions_of(keyspace)]
        soonest = min((item for item in due if item is not None), default=None)
        # A key that cannot be removed yet stays due, and must not keep the leader ticking.
        if soonest is not None and (keyspace.locked_slots or self._expiry.is_stalled):
            return max(soonest, self.stamp_ms + 1)
        return soonest

    def digest(self) -> tuple[str, int]:
        """Return the hex digest of the whole state and its log index. The cost depends on what changed since the last
        call.
        """
        return self._digest.full(), self.index

    # ------------------------------------------------------------ change listeners
    def listen(self, listener: ChangeListener, *, wanted: bool) -> None:
        """Add or remove a listener for key changes. Writes take a slower path while any listener is registered."""
        others = [change_listener for change_listener in self.watches.listeners if change_listener is not listener]
        self.watches.listeners = [*others, listener] if wanted else others
        self.watches.update_hooks()

    def find_authors(self, of_request: Callable[[Any], int] | None) -> None:
        """Turn :meth:`author` on, with a function that returns the ID of a request's client, or off with None."""
        self.runner.authors.of_request = of_request

    def author(self) -> int:
        """Return the client of this node that made the change that listeners are being told of, or NO_AUTHOR."""
        return self.runner.authors.reported

    def observe(self, observer: Observer, *, wanted: bool, removals_only: bool = False) -> None:
        """Add or remove an observer: a listener for some keys that is also notified of the commands that change them.
        With ``removals_only``, it is instead told of every key that expires or is evicted, and of nothing else.

        Call this again whenever the observer's prefixes have changed.
        """
        runner, sees_commands = self.runner, wanted and not removals_only
        self.keyspace.filter_keys(observer, observer.prefixes() if sees_commands else {}, observer.changed)
        others = [item for item in runner.observers if item is not observer]
        runner.observers = [*others, observer] if sees_commands else others
        others = [item for item in runner.removal_observers if item is not observer]
        runner.removal_observers = [*others, observer] if wanted and removals_only else others

    def _all_changed(self, database: int) -> None:
        if database == self._fenced_database:  # the group drops its own branch, or creates the next one
            is_branch = any(header.database == database for header in headers_of(self.keyspace))
            self.runner.set_dropped(None if is_branch else database)
            self.keyspace.on_rollback(self.runner.set_dropped, database if is_branch else None)
        self.watches.all_changed(database)
        changed = self.keyspace.databases[database]
        tables = [*map(changed.bucket, changed.used_slots())]  # at the commit, the database may no longer have them
        for observer in self.runner.observers:
            observer.all_changed(database, chain.from_iterable(tables))
        self.keyspace.after_commit(self._copies_changed, database, tables)

    def _copies_changed(self, database: int, tables: Iterable[Iterable[bytes]]) -> None:
        self.blocked.dismiss(database, "the branch was dropped")  # a new branch has no blocked clients
        for listener in self.watches.listeners:
            listener.all_changed(database, chain.from_iterable(tables))
        self.on_copies()

    def _grown(self) -> None:
        self.watches.update_hooks()
        self._filter_for_observers()

    def _filter_for_observers(self) -> None:
        for observer in self.runner.observers:
            self.keyspace.filter_keys(observer, observer.prefixes(), observer.changed)

    def _keyspace_replaced(self) -> None:
        self.keyspace.on_all_changed, self.keyspace.on_grown = self._all_changed, self._grown
        self._filter_for_observers()
        for listener in (*self.watches.listeners, *self.runner.observers):
            listener.replaced()

    # ------------------------------------------------------------ snapshots
    def dump(self, large_bytes: int = LARGE_BYTES) -> Iterator[bytes]:
        """Yield a snapshot of the whole state, in chunks. Values above ``large_bytes`` are stored in pieces."""
        yield encode_header(self._state())
        self.keyspace.now_ms = self.stamp_ms  # and not the time of the last read, which no other replica knows
        yield from dump(self.keyspace, large_bytes if self.cluster_version in VALUE_PIECES else math.inf)

    def _state(self) -> SnapshotHeader:
        alarms = [(alarm.node, alarm.kind, alarm.reason, alarm.since_ms) for alarm in self.alarms.active]
        return SnapshotHeader(
            VERSION,
            self.index,
            self.stamp_ms,
            self.sessions.packed(),
            self.watches.packed(),
            self.verifier.round_of(self.index),
            alarms,
            list(self.eventual),
            *self.keyspace.library.state(),
            self.blocked.packed(),
            {name: packed for name, component in self.components.items() if (packed := component.packed())},
            self.cluster_version,
        )

    def load(self, chunks: Iterable[bytes], check: Callable[[StagedSnapshot], None] = lambda _: None) -> None:
        """Replace the state with a snapshot from :meth:`dump`. Raise InvariantError if it is damaged or unsupported.

        ``check`` is called after each chunk, and may raise an exception to abandon the load.
        """
        staging = self.stage()
        try:
            for chunk in chunks:
                staging.feed(chunk)
                check(staging)
            staging.finish()
        except Exception:
            staging.release(sys.maxsize)  # an older snapshot may be loaded next, and needs the room in the disk tier
            raise
        self.adopt(staging)

    def stage(self) -> StagedSnapshot:
        """Return an empty :class:`StagedSnapshot`, which loads a snapshot without touching the live state. Feed it the
        output of :meth:`dump`, finish it, and pass it to :meth:`adopt`.
        """
        return StagedSnapshot(self.tier)

    def adopt(self, staging: StagedSnapshot) -> None:
        """Replace the state with a fully loaded snapshot. ``staging`` receives the old keyspace, which the caller must
        release.
        """
        state, keyspace = staging.state, staging.keyspace
        assert state is not None
        staging.keyspace, self.keyspace = self.keyspace, keyspace
        self.sessions = Sessions()
        self.sessions.restore(state.sessions)
        self.watches = Watches(keyspace, self.watches.listeners, self.runner.authors)
        self.watches.restore(state.watches)
        keyspace.library.restore(state.scripts, state.functions)
        self.blocked = BlockedClients(keyspace, self.runner, self.sessions, self.blocked.listener)
        self.blocked.restore(state.waiting)
        if self.blocked.listener is not None:
            self.blocked.listener.replaced()
        known = [number for number in state.eventual if isinstance(keyspace.databases[number], EventualPlaceholder)]
        self.eventual = make_eventual(keyspace, known, state.eventual)  # a rebuilt keyspace has them already
        self.on_modes()
        self.index, self.stamp_ms, self.cluster_version = state.index, state.stamp_ms, state.cluster_version
        self._digest = StateDigest(keyspace)
        self.verifier.restart(self._digest, state.index)
        for name, part in self.components.items():
            part.restore(state.parts.get(name, b""), keyspace)
        keyspace.set_cluster_version(state.cluster_version)
        self._keyspace_replaced()
        self.on_copies()
        self.alarms = Alarms(tuple(Alarm(*alarm) for alarm in state.alarms))
        self._alarms_changed()

    # ------------------------------------------------------------ after a failed apply
    def discard(self) -> StagedSnapshot:
        """After a failed apply, detach the half-changed keyspace and return it for the caller to free.

        ACL users and settings stay in force.
        """
        staging = StagedSnapshot()
        staging.keyspace.grow(self.database_count)  # clients keep the databases that they have selected
        staging.keyspace, self.keyspace = self.keyspace, staging.keyspace
        self._digest = StateDigest(self.keyspace)
        if self.blocked.listener is not None:
            self.blocked.listener.replaced()
        self._keyspace_replaced()
        return staging

    @classmethod
    def for_replay(cls) -> StateMachine:
        """Return an empty machine that computes no digests and encodes no replies."""
        return cls(digest_interval=0, collect_replies=False)

    def scratch(self) -> StateMachine:
        """Return an empty state machine without listeners, in which to rebuild the state.

        The new machine copies ``native_locks`` from this one. That flag makes redis-py's lock scripts run in Python
        instead of Lua, as they did in old releases.
        """
        machine = StateMachine.for_replay()
        machine.native_locks, machine.tier = self.native_locks, self.tier
        return machine

    def take_over(self, scratch: StateMachine) -> None:
        """Replace this machine's state with that of ``scratch``, which must not be used afterwards."""
        staging = StagedSnapshot()
        staging.state, staging.keyspace = scratch._state(), scratch.keyspace
        self.adopt(staging)

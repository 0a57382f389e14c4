"""Runs a write command together with its hooks. This is the keyspace's write gate while any hook exists.

1. BEFORE hooks see the arguments, for each key that the command names and may change. They can replace or refuse them.
   For a key that it reaches otherwise, as a merge or MOVE does, they can only refuse.
2. The command runs inside a savepoint, and the key filter reports which keys it really changed.
3. CHECK hooks see the new values of those keys. A command that declares ``checks_writes`` submits them beforehand.
4. AFTER hooks run for those keys. Their writes pass through all four steps, but the AFTER hooks that they set off wait
   in a queue until the running one has ended. A hook ON XADD also gets entries that arrive otherwise (:mod:`.streams`).

If a CHECK hook refuses, or raftkv refuses an AFTER hook, the command is rolled back (:mod:`raftkv.commands.atomicity`).

All of this is one atomic step of one log entry, so an AFTER hook runs exactly once for each write, on every replica.
Only CHECK hooks uphold an invariant: the arguments that a BEFORE hook sees do not reveal what RENAME or a merge stores.

If a command or its hooks use several shards, a copy of the gate runs on the coordinator (:class:`Shards`). The shards then
run only the CHECK hooks again.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from copy import copy
from functools import partial
from typing import Final, NamedTuple, Protocol

from raftkv.commands import atomicity
from raftkv.commands.args import printable_arg
from raftkv.commands.effects import Effect
from raftkv.commands.registry import Argv, Command, CommandRunner, Context, Reactions, lookup
from raftkv.commands.traits import KeyRef
from raftkv.commands.write_sets import KeyWrite
from raftkv.errors import CommandError, LimitError, RefusedError
from raftkv.hooks.arguments import as_executed, destination, key_modes, key_spans
from raftkv.hooks.checks import violation, why_unchecked
from raftkv.hooks.failures import FailureLog
from raftkv.hooks.hook import AFTER, BEFORE, CHECK, LUA, Hook, HookIndex, RejectedError
from raftkv.hooks.limits import DEPTH_MAX
from raftkv.hooks.lua import LuaCalls, ReadCallback
from raftkv.hooks.outcomes import KEYSPACE_STEPS, Outcome, outcome_of
from raftkv.hooks.streams import Arrivals, stream_at
from raftkv.protocol.replies import Reply
from raftkv.rules import versioned
from raftkv.store.keyspace import Keyspace
from raftkv.store.stream import Stream
from raftkv.work import COMMAND_HOOKS, HOOK_CALL, HOOK_LOOP, WorkBudget

_BUILT_IN_STEPS: Final = 200
_QUEUE_STEPS: Final = 500


class _Reaction(NamedTuple):
    """A call of an AFTER hook that is due."""

    hook: Hook
    database: int
    key: bytes
    args: Argv
    causes: tuple[Hook, ...]
    """The hooks whose writes led to this call, in order. Empty if a client's write set it off."""


class _Write(NamedTuple):
    """A command whose handler is running."""

    command: Command
    argv: Argv
    changed: dict[KeyRef, None]
    replaced: dict[KeyRef, Stream]
    """The former streams at the keys that have hooks ON XADD and get a whole new value."""


class Shards(CommandRunner, Protocol):
    """A coordinator, whose keyspace has only copies of some keys."""

    def perform(self, ctx: Context, argv: Argv, changed: dict[KeyRef, None]) -> Reply:
        """Run a write in place of its handler, and add the keys that it changes to ``changed``. Raises CommandError."""
        ...

    def is_remote(self, key_ref: KeyRef) -> bool:
        """Return whether only a shard has the value of a key."""
        ...

    def copy_values(self, ctx: Context, argv: Argv) -> None:
        """Bring the whole values of a command's keys into the keyspace. Raises CommandError."""
        ...


@versioned
def _has_keys(_ctx: Context, command: Command) -> bool:
    """Return whether a write names its keys or submits them. The others, like FLUSHDB, delete whole databases."""
    return bool(command.keys[0] or command.key_finder) or command.checks_writes


def _expired_keys(ctx: Context, command: Command, argv: Argv) -> list[bytes]:
    """Return the keys of a call that have expired but are still stored."""
    db = ctx.db
    return [key for key in command.keys_of(argv) if db.stored(key) is not None and key not in db]


def _changes_of(argv: Argv) -> list[KeyRef] | None:
    """Return where to report the changes of a command whose BEFORE and AFTER hooks run on a coordinator."""
    return argv.changed if type(argv) is Effect else None


def _truncate(reactions: deque[_Reaction] | list[_Reaction], length: int) -> None:
    while len(reactions) > length:
        reactions.pop()


class HookGate:
    """Implements :class:`raftkv.commands.write_gate.WriteGate`. Between commands, it holds only caches."""

    def __init__(self, keyspace: Keyspace, failures: FailureLog) -> None:
        self._lua = LuaCalls(keyspace)
        self._failures = failures
        self._before = self._checks = self._after = HookIndex()
        self._has_stream_hooks = False
        self._budget = WorkBudget(COMMAND_HOOKS, None)
        """That of the client's command, which the commands of its AFTER hooks share."""
        self._current: _Write | None = None
        """None outside handlers, as during expiry and eviction."""
        self._postponed: list[_Reaction] | None = None
        """The calls that wait for the end of the running transaction, if it is all or nothing."""
        self._running: tuple[Hook, ...] = ()
        """The causes of the running AFTER hook, and then that hook. Empty if none is running."""
        self._queue: deque[_Reaction] = deque()
        """The rest of the running chain, which is an AFTER hook and all those that its writes set off."""
        self._has_loop = False
        """Whether a hook of the running chain has set itself off, directly or through others."""
        self._shards: Shards | None = None

    def for_coordinator(self, shards: Shards, failures: FailureLog) -> HookGate:
        """Return a gate with the same hooks and interpreters, for one run of a transaction across shards."""
        gate = copy(self)
        gate._shards, gate._failures, gate._queue = shards, failures, deque()
        return gate

    def may_see(self, key: bytes, *, before_only: bool = False) -> bool:
        """Return whether a key of this name has a BEFORE or AFTER hook in any database."""
        indexes = [self._before] if before_only else [self._before, self._after]
        return any(index.find(database, key) for index in indexes for database in index.prefixes)

    def set_hooks(self, hooks: Sequence[tuple[int, Hook]]) -> None:
        """Replace the hooks, which are given with their databases and in the order in which they run."""
        self._before, self._checks, self._after = (
            HookIndex(row for row in hooks if row[1].phase == phase) for phase in (BEFORE, CHECK, AFTER)
        )
        self._has_stream_hooks = any(hook.phase == AFTER and "XADD" in hook.commands for _, hook in hooks)
        self._lua.forget_programs()

    def key_changed(self, database: int, key: bytes) -> None:
        """Handle a report of the key filter."""
        if self._current is not None:
            self._current.changed[database, key] = None

    def run(self, ctx: Context, argv: Argv) -> Reply:
        command = lookup(argv)
        if "write" not in command.flags or not _has_keys(ctx, command):  # a script's commands come here one by one
            return command.function(ctx, argv)
        if not self._running:
            self._budget = WorkBudget(COMMAND_HOOKS, ctx)
        watchdog = ctx.time_together()
        try:
            return self._write(ctx, command, argv)
        finally:
            ctx.watchdog = watchdog

    def _write(self, ctx: Context, command: Command, sent: Argv) -> Reply:
        argv = sent
        is_repeated = _changes_of(sent) is not None or (ctx.is_undo and not self._running)
        if self._before.prefixes and not is_repeated:  # or it would transform twice
            try:
                argv = self._transform(ctx, command, sent)
            except RefusedError as error:
                self._refuse(ctx, sent, error)
        savepoint = atomicity.begin(ctx) if self._checks.prefixes or self._after.prefixes else None
        try:
            reply = self._execute(ctx, command, argv, is_rewritten=argv is not sent)
        except CommandError as error:
            if atomicity.end(savepoint, is_refused=isinstance(error, RefusedError)) and ctx.follow_ups is not None:
                ctx.follow_ups.discard_events()
            raise
        atomicity.end(savepoint, is_refused=False)
        return reply

    @versioned
    def _execute(self, ctx: Context, command: Command, argv: Argv, *, is_rewritten: bool) -> Reply:
        expired = _expired_keys(ctx, command, argv) if ctx.db_index in self._after.prefixes else ()
        changed: dict[KeyRef, None] = {}
        write, reported = _Write(command, argv, changed, {}), _changes_of(argv)
        if self._has_stream_hooks and not command.checks_writes and reported is None:
            named = [(ctx.db_index, key) for key, mode in key_modes(command, argv) if mode == "OW"]
            self._note_replaced(ctx, write, [target] if (target := destination(ctx, command, argv)) else named)
        self._current = write
        try:
            reply = command.function(ctx, argv) if self._shards is None else self._shards.perform(ctx, argv, changed)
        finally:
            self._current = None
        if changed and self._needs_check(command):
            self._check_result(ctx, write)
        for key in expired:
            if key not in ctx.db and self._has_value((ctx.db_index, key)):  # no client could see that removal
                changed.pop((ctx.db_index, key), None)
        if reported is not None:
            reported += changed
            return reply
        reactions = [*self._reactions_to(ctx, command, argv, reply, changed)] if changed else []
        if write.replaced:
            reactions += self._reactions_to_entries(ctx, write)
        if self._running:
            self._budget.charge(_QUEUE_STEPS * len(reactions))  # which bounds the queue
            self._has_loop |= any(reaction.hook in self._running for reaction in reactions)
            ctx.keyspace.on_rollback(_truncate, self._queue, len(self._queue))
            self._queue += reactions
            reactions = []
        elif self._postponed is not None:
            ctx.keyspace.on_rollback(_truncate, self._postponed, len(self._postponed))
            self._postponed += reactions
            reactions = []
        if reactions or is_rewritten:  # observers must be told of the command that really ran; a coordinator has none
            react = partial(self._react, ctx, reactions)
            if (
                refusal := react() if ctx.follow_ups is None else ctx.follow_ups.follow_up(ctx, argv, react)
            ) is not None:
                raise refusal
        return reply

    def _has_value(self, key_ref: KeyRef) -> bool:
        return self._shards is None or not self._shards.is_remote(key_ref)

    def _refuse(self, ctx: Context, argv: Argv, error: RefusedError) -> None:
        """Raise the refusal of a BEFORE or CHECK hook, or only record it if the write must not be lost."""
        is_undo = ctx.is_undo and not self._running
        if not (is_undo or ctx.is_decided):
            raise error
        if isinstance(error, RejectedError):  # otherwise the check is over its budget
            what = "an undelivered element was put back" if is_undo else "a transaction across shards has committed"
            kept = CommandError(f"{what} although {error.message}")
            self._failures.add(ctx, ctx.db_index, error.hook, error.key, argv, kept)

    # ------------------------------------------------------------ transactions
    @contextmanager
    def postponing(self, ctx: Context) -> Iterator[Reactions]:
        reactions: list[_Reaction] = []
        self._postponed = reactions
        try:
            yield partial(self._react, ctx, reactions)
        finally:
            self._postponed, self._budget = None, WorkBudget(COMMAND_HOOKS, None)

    # ------------------------------------------------------------ BEFORE
    def _transform(self, ctx: Context, command: Command, sent: Argv, on_read: ReadCallback | None = None) -> Argv:
        argv = self._rewrite(ctx, command, sent, on_read)
        if (target := destination(ctx, command, argv)) is not None and target[0] != ctx.db_index:
            self._ask_before(ctx, command, argv, target, on_read)
        return argv

    @versioned
    def _ask_before(
        self, ctx: Context, command: Command, argv: Argv, key_ref: KeyRef, on_read: ReadCallback | None = None
    ) -> None:
        """Let the hooks of a key that is not among the command's keys in the selected database refuse it."""
        database, key = key_ref
        for hook in self._before.find(database, key):
            if hook.runs_on(command):
                args = [argv[0].upper(), *argv[1:]]
                self._lua.before(
                    ctx, hook, key, command, args, self._budget, on_read=on_read, database=database, runner=self._shards
                )

    def _rewrite(self, ctx: Context, command: Command, sent: Argv, on_read: ReadCallback | None) -> Argv:
        if not any(self._before.find(ctx.db_index, key) for key in command.keys_of(sent)):
            return sent
        argv = [sent[0].upper(), *sent[1:]]
        if (spans := key_spans(command, argv)) is not None:
            for key, span in spans:
                argv[span] = self._transform_for(ctx, command, key, [argv[0], *argv[span]], on_read)[1:]
        else:
            for key in dict.fromkeys(key for key, mode in key_modes(command, argv) if mode != "RO"):
                argv = self._transform_for(ctx, command, key, argv, on_read)
        return sent if argv[1:] == sent[1:] else argv

    def _transform_for(
        self, ctx: Context, command: Command, key: bytes, args: Argv, on_read: ReadCallback | None
    ) -> Argv:
        for hook in self._before.find(ctx.db_index, key):
            if hook.runs_on(command):
                args = self._lua.before(
                    ctx, hook, key, command, args, self._budget, on_read=on_read, runner=self._shards
                )
        return args

    # ------------------------------------------------------------ CHECK
    def check_writes(self, ctx: Context, db_index: int, writes: Sequence[KeyWrite]) -> None:
        try:
            self._check_writes(ctx, db_index, writes)
        except RefusedError as error:
            self._refuse(ctx, [] if self._current is None else self._current.argv, error)

    def _check_writes(self, ctx: Context, db_index: int, writes: Sequence[KeyWrite]) -> None:
        if (write := self._current) is not None:
            if not write.command.keys_of(write.argv):
                for key, _, _ in writes:
                    self._ask_before(ctx, write.command, write.argv, (db_index, key))
            if write.command.group != "history":  # a revert brings back only entries that the stream has had
                self._note_replaced(ctx, write, [(db_index, key) for key, value, _ in writes if type(value) is Stream])
        if db_index in self._checks.prefixes:
            self._check(ctx, outcome_of(ctx, db_index, writes, self._checks))

    def steps_of(self, ctx: Context, db_index: int, write: KeyWrite) -> int:
        entries = len(write.value) if type(write.value) is Stream else 0
        after = sum(1 + entries * ("XADD" in hook.commands) for hook in self._after.find(db_index, write.key))
        steps = HOOK_CALL.units * (len(self._before.find(db_index, write.key)) + after)
        if self._checks.find(db_index, write.key):
            budget, self._budget = self._budget, WorkBudget(COMMAND_HOOKS, None)
            try:
                with suppress(CommandError):  # the write itself will report it
                    self._check(ctx, outcome_of(ctx, db_index, [write], self._checks))
                steps += KEYSPACE_STEPS + 2 * self._budget.spent  # this run of the checks, and the real one
            finally:
                self._budget = budget
        return steps

    def _needs_check(self, command: Command) -> bool:
        return bool(self._checks.prefixes) and not command.checks_writes and command.removes is None

    @versioned
    def _check_result(self, ctx: Context, write: _Write) -> None:
        checked = [ref for ref in write.changed if self._checks.find(*ref) and self._has_value(ref)]
        try:
            self._check(ctx, Outcome(ctx.keyspace, checked))
        except RefusedError as error:
            self._refuse(ctx, write.argv, error)

    def _check(self, ctx: Context, outcome: Outcome) -> None:
        for database, key in outcome.changed:
            db = outcome.keyspace.databases[database]
            if (value := db.peek(key)) is None:
                continue
            for hook in self._checks.find(database, key):
                if hook.kind != LUA:
                    self._budget.spend(_BUILT_IN_STEPS)
                    reason, steps = violation(hook, value)
                    self._budget.charge(steps)
                elif (reason := why_unchecked(value)) is None:
                    self._lua.check(ctx, hook, outcome.keyspace, database, key, self._budget)
                if reason is not None:
                    raise RejectedError(hook, key, reason)

    # ------------------------------------------------------------ AFTER
    def _reactions_to(
        self, ctx: Context, command: Command, argv: Argv, reply: Reply, changed: Iterable[KeyRef]
    ) -> Iterator[_Reaction]:
        due = [(hook, *ref) for ref in changed for hook in self._after.find(*ref) if hook.runs_on(command)]
        if not due:
            return
        args = [argv[0].upper(), *as_executed(ctx, command, argv, reply)[1:]]
        spans = dict(key_spans(command, args) or ())  # if a key is repeated, the last write counts
        for hook, database, key in due:
            yield _Reaction(hook, database, key, [args[0], *args[spans[key]]] if key in spans else args, self._running)

    def _stream_hooks(self, command: Command, key_ref: KeyRef) -> list[Hook]:
        """Return the hooks ON XADD that are not told of ``command`` itself."""
        return [hook for hook in self._after.find(*key_ref) if "XADD" in hook.commands and not hook.runs_on(command)]

    @versioned
    def _note_replaced(self, ctx: Context, write: _Write, key_refs: Iterable[KeyRef]) -> None:
        for database, key in key_refs:
            if self._stream_hooks(write.command, (database, key)):
                if self._shards is not None:
                    self._shards.copy_values(ctx, write.argv)
                write.replaced[database, key] = stream_at(ctx.keyspace.databases[database], key)

    def _reactions_to_entries(self, ctx: Context, write: _Write) -> Iterator[_Reaction]:
        arrivals = Arrivals(self._budget)
        sources = [key for key, mode in key_modes(write.command, write.argv) if mode != "OW"]
        for (database, key), old in write.replaced.items():
            for hook in self._stream_hooks(write.command, (database, key)) if (database, key) in write.changed else ():
                if database == ctx.db_index and any(map(hook.matches, sources)):
                    continue  # it has seen the entries under their former key
                try:
                    for args in arrivals.as_commands(key, old, stream_at(ctx.keyspace.databases[database], key)):
                        yield _Reaction(hook, database, key, args, self._running)
                except CommandError as error:
                    if (refusal := self._fail(ctx, database, hook, key, write.argv, error)) is not None:
                        raise refusal from None

    def _react(self, ctx: Context, reactions: Sequence[_Reaction]) -> CommandError | None:
        for first in reactions:
            limit = self._budget.spent + HOOK_LOOP.units
            self._has_loop = False
            self._queue.append(first)
            while self._queue:
                hook, database, key, args, causes = self._queue.popleft()
                self._running = (*causes, hook)
                try:
                    self._admit(ctx, limit)
                    self._lua.after(ctx, hook, database, key, args, self._budget)
                except CommandError as error:
                    if (refusal := self._fail(ctx, database, hook, key, args, error)) is not None:
                        self._queue.clear()
                        return refusal
                finally:
                    self._running = ()
        return None

    def _fail(
        self, ctx: Context, database: int, hook: Hook, key: bytes, args: Argv, error: CommandError
    ) -> CommandError | None:
        """Return the refusal of the client's command if an AFTER hook was refused. Record any other error."""
        if (
            isinstance(error, RefusedError)
            and ctx.keyspace.savepoint is not None
            and not (ctx.is_undo or ctx.is_decided)
        ):
            kind = LimitError if isinstance(error, LimitError) else RefusedError
            reason = str(error).removeprefix("ERR ").removeprefix(f"{RejectedError.code} ")
            what = f"{hook} could not finish for key '{printable_arg(key)}', so nothing was written"
            return kind(f"{what}: {reason}", code=RejectedError.code)
        self._failures.add(ctx, database, hook, key, args, error)
        return None

    def _admit(self, ctx: Context, chain_limit: int) -> None:
        if len(self._running) > DEPTH_MAX:
            raise LimitError(
                f"the hook did not run, because {DEPTH_MAX} hooks in a row have set each other off; check whether one "
                "writes to keys that match its own pattern"
            )
        if self._has_loop and self._budget.spent > chain_limit:
            raise HOOK_LOOP.error(ctx.version)

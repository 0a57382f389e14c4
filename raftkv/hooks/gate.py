"""Runs a write command together with its hooks. This is the keyspace's write gate while any hook exists.

1. BEFORE hooks see the arguments, for each key that the command names and may change. They can replace or refuse them.
2. If the command can change a key with CHECK hooks, it first runs on copies (:mod:`.dry_run`), and the hooks see the
   result. A command that declares ``checks_writes`` submits its results itself.
3. The command runs, and the key filter reports which keys it really changed.
4. AFTER hooks run for those keys. Their writes pass through all four steps, but the AFTER hooks that they set off wait
   in a queue until the running one has ended.

A transaction first passes through steps 1 and 2 as a whole (:mod:`.transactions`).

All of this is one atomic step of one log entry, so an AFTER hook runs exactly once for each write, on every replica.
Only CHECK hooks uphold an invariant: the arguments that a BEFORE hook sees do not reveal what RENAME or a merge stores.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, suppress
from functools import partial
from typing import Final, NamedTuple

from raftkv.commands.glob import literal_prefix
from raftkv.commands.registry import Argv, Command, Context, lookup
from raftkv.commands.traits import KeyRef
from raftkv.commands.write_sets import KeyWrite
from raftkv.errors import CommandError
from raftkv.hooks.arguments import as_executed, key_modes, key_spans
from raftkv.hooks.checks import violation, why_unchecked
from raftkv.hooks.dry_run import KEYSPACE_STEPS, Copies, Outcome, dry_run, outcome_of
from raftkv.hooks.failures import FailureLog
from raftkv.hooks.hook import AFTER, BEFORE, CHECK, LUA, Hook, HookIndex, RejectedError
from raftkv.hooks.limits import CALL_STEPS_MAX, CHAIN_STEPS_MAX, DEPTH_MAX, Budget
from raftkv.hooks.lua import LuaCalls, ReadCallback
from raftkv.hooks.transactions import Trial
from raftkv.protocol.replies import Reply
from raftkv.store.library import Library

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


def _expired_keys(ctx: Context, command: Command, argv: Argv) -> list[bytes]:
    """Return the keys of a call that have expired but are still stored."""
    db = ctx.db
    return [key for key in command.keys_of(argv) if db.stored(key) is not None and key not in db]


class HookGate:
    """Implements :class:`raftkv.commands.write_gate.WriteGate`. Between commands, it holds only caches."""

    def __init__(self, library: Library, failures: FailureLog) -> None:
        self._lua = LuaCalls(library)
        self._failures = failures
        self._before = self._checks = self._after = HookIndex()
        self._refusable: tuple[bytes, ...] = ()
        """The prefixes of the keys with BEFORE or CHECK hooks, in any database."""
        self._budget = Budget()
        """That of the client's command, which the commands of its AFTER hooks share."""
        self._changed: dict[KeyRef, None] | None = None
        """The keys that the running handler has changed. None outside handlers, as during expiry and eviction."""
        self._running: tuple[Hook, ...] = ()
        """The causes of the running AFTER hook, and then that hook. Empty if none is running."""
        self._queue: deque[_Reaction] = deque()
        """The rest of the running chain."""
        self._has_loop = False
        """Whether a hook of the running chain has set itself off, directly or through others."""

    def set_hooks(self, hooks: Sequence[tuple[int, Hook]]) -> None:
        """Replace the hooks, which are given with their databases and in the order in which they run."""
        self._before, self._checks, self._after = (
            HookIndex(row for row in hooks if row[1].phase == phase) for phase in (BEFORE, CHECK, AFTER)
        )
        self._refusable = tuple({literal_prefix(hook.pattern): None for _, hook in hooks if hook.phase != AFTER})
        self._lua.forget_programs()

    def key_changed(self, database: int, key: bytes) -> None:
        """Handle a report of the key filter."""
        if self._changed is not None:
            self._changed[database, key] = None

    def run(self, ctx: Context, argv: Argv) -> Reply:
        command = lookup(argv)
        # The commands of a script come here one by one. Other writes without keys can only delete, like FLUSHDB.
        if "write" not in command.flags or not (command.keys[0] or command.key_finder or command.checks_writes):
            return command.function(ctx, argv)
        if self._running:
            return self._write(ctx, command, argv)
        self._budget.spent = 0
        try:
            return self._write(ctx, command, argv)
        finally:
            ctx.gate_steps += self._budget.spent

    def _write(self, ctx: Context, command: Command, sent: Argv) -> Reply:
        argv = sent
        is_undo = ctx.is_undo and not self._running
        if ctx.db_index in self._before.prefixes and not is_undo:  # or it would transform twice
            argv = self._transform(ctx, command, sent)
        if self._checks.prefixes and not command.checks_writes and command.removes is None:
            if is_undo:
                self._report_violation(ctx, command, argv)
            else:
                self._check_command(ctx, command, argv)
        expired = _expired_keys(ctx, command, argv) if ctx.db_index in self._after.prefixes else ()
        changed: dict[KeyRef, None] = {}
        self._changed = changed
        try:
            reply = command.function(ctx, argv)
        finally:
            self._changed = None
        for key in expired:
            if key not in ctx.db:  # removing it changed nothing that a client could see
                changed.pop((ctx.db_index, key), None)
        reactions = [*self._reactions_to(ctx, command, argv, reply, changed)] if changed else []
        if self._running:
            self._budget.spent += _QUEUE_STEPS * len(reactions)  # which bounds the queue
            self._has_loop |= any(reaction.hook in self._running for reaction in reactions)
            self._queue += reactions
            reactions = []
        if reactions or argv is not sent:  # observers must be told of the command that really ran
            assert ctx.follow_ups is not None
            ctx.follow_ups.follow_up(ctx, argv, partial(self._react, ctx, reactions))
        return reply

    # ------------------------------------------------------------ transactions
    def check_transaction(self, ctx: Context, commands: Sequence[Argv]) -> None:
        if not any(word.startswith(self._refusable) for argv in commands for word in argv[1:]):
            return
        self._budget.spent = 0
        with closing(Copies(ctx, self._checks, self._budget)) as copies:
            self._run_trial(Trial(ctx, commands, self._checks, copies))

    def _run_trial(self, trial: Trial) -> None:
        inner = trial.copies.ctx
        for at, (inner.db_index, command, sent, _) in enumerate(trial.steps):
            try:
                argv = self._transform(inner, command, sent, trial.before_read)
                if trial.is_undecided:
                    return
                if trial.run(at, argv):
                    self._check(inner, trial.copies.outcome)
            except CommandError as error:
                if trial.is_undecided:
                    return
                if error.code == RejectedError.code:
                    raise

    # ------------------------------------------------------------ BEFORE
    def _transform(self, ctx: Context, command: Command, sent: Argv, on_read: ReadCallback | None = None) -> Argv:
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
                args = self._lua.before(ctx, hook, key, command, args, self._budget, on_read=on_read)
        return args

    # ------------------------------------------------------------ CHECK
    def check_writes(self, ctx: Context, db_index: int, writes: Sequence[KeyWrite]) -> None:
        if db_index in self._checks.prefixes:
            self._check(ctx, outcome_of(ctx, db_index, writes, self._checks))

    def steps_of(self, ctx: Context, db_index: int, write: KeyWrite) -> int:
        steps = CALL_STEPS_MAX * len(self._after.find(db_index, write.key))
        if self._checks.find(db_index, write.key):
            budget, self._budget = self._budget, Budget()
            try:
                with suppress(CommandError):  # the write itself will report it
                    self.check_writes(ctx, db_index, [write])
                steps += KEYSPACE_STEPS + 2 * self._budget.spent  # this run of the checks, and the real one
            finally:
                self._budget = budget
        return steps

    def _check_command(self, ctx: Context, command: Command, argv: Argv) -> None:
        with dry_run(ctx, command, argv, self._checks, self._budget) as outcome:
            self._check(ctx, outcome)

    def _report_violation(self, ctx: Context, command: Command, argv: Argv) -> None:
        """Check a command that puts an undelivered element back. Refusing it would lose the element."""
        try:
            self._check_command(ctx, command, argv)
        except RejectedError as error:
            kept = CommandError(f"an undelivered element was put back although {error.message}")
            self._failures.add(ctx, ctx.db_index, error.hook, error.key, argv, kept)
        except CommandError:
            pass  # the check is over its budget, or the command will fail by itself

    def _check(self, ctx: Context, outcome: Outcome | None) -> None:
        if outcome is None:
            return
        for database, key in outcome.changed:
            db = outcome.keyspace.databases[database]
            if (value := db.peek(key)) is None:
                continue
            for hook in self._checks.find(database, key):
                if hook.kind != LUA:
                    self._budget.admit(_BUILT_IN_STEPS)
                    reason, steps = violation(hook, value)
                    self._budget.spent += steps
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

    def _react(self, ctx: Context, reactions: Sequence[_Reaction]) -> None:
        for first in reactions:
            limit = self._budget.spent + CHAIN_STEPS_MAX
            self._has_loop = False
            self._queue.append(first)
            while self._queue:
                hook, database, key, args, causes = self._queue.popleft()
                self._running = (*causes, hook)
                try:
                    self._admit(limit)
                    self._lua.after(ctx, hook, database, key, args, self._budget)
                except CommandError as error:
                    self._failures.add(ctx, database, hook, key, args, error)
                finally:
                    self._running = ()

    def _admit(self, chain_limit: int) -> None:
        if len(self._running) > DEPTH_MAX:
            raise CommandError(
                f"the hook did not run, because {DEPTH_MAX} hooks in a row have set each other off; check whether one "
                "writes to keys that match its own pattern"
            )
        if self._has_loop and self._budget.spent > chain_limit:
            raise CommandError(
                "the hook did not run, because hooks that set each other off in a loop have used up their "
                f"{CHAIN_STEPS_MAX} steps"
            )

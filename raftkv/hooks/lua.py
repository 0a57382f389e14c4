"""Calls the Lua functions of hooks, with the rights of the users who added them.

An interpreter cannot be entered twice, and a hook may run in the middle of a script. So hooks have two interpreters of
their own: one for AFTER hooks, and one for the BEFORE and CHECK hooks that their writes pass through. Those only read,
so the nesting ends there.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final, TypeAlias

from raftkv.access.scripts import RestrictedCaller
from raftkv.commands.registry import Argv, Caller, Command, CommandRunner, Context, lookup
from raftkv.commands.scripts.runtime import ScriptRuntime
from raftkv.errors import CommandError, LimitError
from raftkv.hooks.arguments import rewritten, visible_to
from raftkv.hooks.hook import Hook, RejectedError
from raftkv.hooks.revocation import changed_user
from raftkv.protocol.replies import Reply
from raftkv.rules import versioned
from raftkv.scripting import Engine, Program, parse_library_shebang
from raftkv.store.keyspace import Keyspace
from raftkv.versions import V9, V10
from raftkv.work import HOOK_CALL, WorkBudget

_START_STEPS: Final = 1500
_ARG_STEPS: Final = 10
_RIGHTS_STEPS: Final = 30
_BYTES_PER_STEP: Final = 16
_REASON_CHARACTERS_MAX: Final = 512

ReadCallback: TypeAlias = Callable[[Context, Command, Argv], None]
"""Called before each command of a function. It may raise CommandError."""


def _creator(hook: Hook) -> Caller | None:
    return None if hook.rules is None else RestrictedCaller.of(hook.rules)


@dataclass(frozen=True, slots=True)
class _OneKeyReader:
    """Confines a CHECK function to its key, so that its verdict holds whatever happens to other keys."""

    key: bytes
    creator: Caller | None
    rules: None = None
    permit: None = None

    def _is_confined(self, called: Command, argv: Argv) -> bool:
        return called.name == "TIME" or ({*called.keys_of(argv)} == {self.key} and not called.reads_any_key(argv))

    def is_allowed(self, called: Command, argv: Argv) -> bool:
        return self._is_confined(called, argv) and (self.creator is None or self.creator.is_allowed(called, argv))

    def check(self, context: Context, called: Command, argv: Argv) -> None:
        if not self._is_confined(called, argv):
            raise CommandError("a CHECK function can read only the key that it checks; use a BEFORE hook for others")
        if self.creator is not None:
            self.creator.check(context, called, argv)


@dataclass(frozen=True, slots=True)
class _ObservedReader:
    """Announces each command that the creator of a hook may run."""

    on_read: ReadCallback
    creator: Caller | None
    rules: None = None
    permit: None = None

    def is_allowed(self, called: Command, argv: Argv) -> bool:
        return self.creator is None or self.creator.is_allowed(called, argv)

    def check(self, context: Context, called: Command, argv: Argv) -> None:
        if self.creator is not None:
            self.creator.check(context, called, argv)
        self.on_read(context, called, argv)


def _reason(error: CommandError) -> str:
    return str(error).removeprefix("ERR ")[:_REASON_CHARACTERS_MAX]


class LuaCalls:
    """Runs the functions of one keyspace in each of the three phases. It holds no replicated state."""

    def __init__(self, keyspace: Keyspace) -> None:
        self._keyspace = keyspace
        self._runtimes: dict[tuple[int, bool], ScriptRuntime] = {}
        self._programs: dict[tuple[bytes, bytes], Program] = {}
        self._chosen: dict[tuple[bytes, int, bool], ScriptRuntime] = {}

    def forget_programs(self) -> None:
        """Release the source code of functions that may no longer be bound."""
        self._programs.clear()
        self._chosen.clear()

    def before(
        self,
        ctx: Context,
        hook: Hook,
        key: bytes,
        command: Command,
        args: Argv,
        budget: WorkBudget,
        *,
        on_read: ReadCallback | None,
        database: int | None = None,
        runner: CommandRunner | None = None,
    ) -> Argv:
        """Return the command that is to run in place of ``args``. Raises CommandError to refuse it.

        ``database`` is given for a key whose value does not come from the arguments, so that the hook can only refuse.
        ``runner`` runs the function's commands, if the keyspace of ``ctx`` lacks their keys.
        """
        caller = _creator(hook) if on_read is None else _ObservedReader(on_read, _creator(hook))
        inner = _reading_context(ctx, ctx.keyspace, ctx.db_index if database is None else database, caller)
        inner.runner = runner
        result, shown = self._call_with_command(inner, hook, key, command, args, budget, reads=True)
        if isinstance(result, CommandError):
            ctx.keyspace.hash_write([key])
            raise RejectedError(hook, key, _reason(result))
        if result is None or database is not None or (shown is not args and result == shown):
            return args
        if shown is not args:
            raise RejectedError(hook, key, "the user who added the hook may not change a command for others' keys")
        try:
            argv = rewritten(command, args, result)
        except CommandError as error:
            raise RejectedError(hook, key, _reason(error)) from None
        if inner.caller is not None and not inner.caller.is_allowed(command, argv):
            raise RejectedError(hook, key, "the user who added the hook may not run the command that it returned")
        ctx.keyspace.hash_write(argv)
        return argv

    def check(self, ctx: Context, hook: Hook, result: Keyspace, database: int, key: bytes, budget: WorkBudget) -> None:
        """Raise CommandError unless the function accepts the value that ``key`` has in the keyspace ``result``."""
        value_type = result.databases[database].type_at(key)
        assert value_type is not None
        inner = _reading_context(ctx, result, database, _OneKeyReader(key, _creator(hook)))
        verdict = self._call(inner, hook, key, [value_type.name.encode()], budget, reads=True)
        if verdict == 1:  # a script's false and nil are the same reply, so accepting must be explicit
            return
        ctx.keyspace.hash_write([key])
        if isinstance(verdict, CommandError):
            raise RejectedError(hook, key, _reason(verdict))
        if type(verdict) is bytes:
            raise RejectedError(hook, key, verdict[:_REASON_CHARACTERS_MAX].decode(errors="replace"))
        raise RejectedError(hook, key, "the function did not return true")

    def after(self, ctx: Context, hook: Hook, database: int, key: bytes, args: Argv, budget: WorkBudget) -> None:
        """Run the function in the context of the command that set it off. Raises CommandError if it fails."""
        saved = ctx.db_index, ctx.caller, ctx.version, ctx.in_script, ctx.out_of_memory, ctx.examined
        # As for a script that has begun to write, full memory does not stop the second half of an atomic change.
        ctx.db_index, ctx.caller, ctx.version, ctx.out_of_memory = database, _creator(hook), _version_for(ctx), False
        try:
            result, _ = self._call_with_command(ctx, hook, key, lookup(args), args, budget, reads=False)
        finally:
            ctx.db_index, ctx.caller, ctx.version, ctx.in_script, ctx.out_of_memory, ctx.examined = saved
        if isinstance(result, CommandError):
            raise result

    @versioned
    def _call_with_command(
        self, ctx: Context, hook: Hook, key: bytes, command: Command, args: Argv, budget: WorkBudget, *, reads: bool
    ) -> tuple[Reply, Argv]:
        """Call a function with what its creator may see of a command. Return the result, and what it saw."""
        if hook.rules is not None:
            budget.spend(_RIGHTS_STEPS * len(args))
        shown = visible_to(hook, key, command, args)
        keys = command.keys_of(args) if shown is args else sorted({*command.keys_of(args)}.intersection(shown))
        return self._call(ctx, hook, key, shown, budget, keys, reads=reads), shown

    def _call(
        self,
        ctx: Context,
        hook: Hook,
        key: bytes,
        args: Argv,
        budget: WorkBudget,
        keys: Sequence[bytes] = (),
        *,
        reads: bool,
    ) -> Reply:
        """Return the function's result or error. ``keys`` are those in ``args``, and ``ctx.caller`` may be narrowed.

        Raises CommandError if ``budget`` does not allow the call.
        """
        try:
            user = changed_user(self._keyspace, ctx, hook, keys)
        except LimitError as error:
            return error
        ctx.caller = user or ctx.caller
        budget.spend(_START_STEPS + _ARG_STEPS * len(args) + sum(map(len, args)) // _BYTES_PER_STEP)
        program = self._program(hook)
        if (runtime := self._chosen.get(choice := (program.code, ctx.version, reads))) is None:
            runtime = self._chosen[choice] = self._choose(program, ctx.version, reads)
        result = runtime.run(ctx, program, [b"FCALL", hook.source, b"1", key, *args], 1, None, reads=reads)
        assert isinstance(runtime.engine, Engine)
        steps = runtime.engine.steps_spent
        budget.charge(steps)
        if steps > HOOK_CALL.units and isinstance(result, CommandError):
            return HOOK_CALL.error(ctx.version)
        return result if user is None or user.refusal is None else user.refusal

    @versioned
    def _choose(self, program: Program, version: int, reads: bool) -> ScriptRuntime:
        """Return the interpreter for a library. As with FCALL, one that has no room for guards keeps that of version 10."""
        runtime = self._runtime(version, reads)
        try:
            runtime.engine.check(program)
        except CommandError:
            return self._runtime(V10, reads)
        return runtime

    def _runtime(self, version: int, reads: bool) -> ScriptRuntime:
        if (version, reads) not in self._runtimes:
            self._runtimes[version, reads] = ScriptRuntime(version, HOOK_CALL.units)
        return self._runtimes[version, reads]

    def _program(self, hook: Hook) -> Program:
        """Return the function's code. Building the index of FCALL could enter the interpreter of a running script."""
        code = None if hook.library is None else self._keyspace.library.functions.get(hook.library)
        if code is None:
            raise CommandError(f"the library of {hook} is missing; remove the hook with HOOK.DEL")
        program = self._programs.get((code, hook.source))
        if program is None:
            body = parse_library_shebang(code).body
            program = self._programs[code, hook.source] = Program(hook.source, body, hook.source)
        return program


def _version_for(ctx: Context) -> int:
    """Return the cluster version to run a hook in. The entry that undoes a blocking command may have an earlier one."""
    return max(ctx.version, V9)


def _reading_context(ctx: Context, keyspace: Keyspace, database: int, caller: Caller | None) -> Context:
    """Return a context with its own random generator, so that a hook does not change what the command draws."""
    inner = Context(
        keyspace, database, ctx.index, version=_version_for(ctx), caller=caller, work=ctx.work, growth=ctx.growth
    )
    inner.seed, inner.unlocked_reads, inner.watchdog = ctx.seed, ctx.unlocked_reads, ctx.watchdog
    ctx.has_run_lua = True
    return inner

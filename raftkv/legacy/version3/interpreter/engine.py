"""Runs Lua 5.1 scripts deterministically for cluster versions 2 and 3.

``lua/`` holds the library that scripts see. A script is limited by counted steps and memory, never by time.

Most scripts share one Lua state for the lifetime of the node. That shared state differs between replicas, for example
in the amount of garbage. It is therefore never used to decide that a script needs too much memory. A script that
outgrows the shared state is restarted in a private Lua state. The commands that already ran return their recorded
replies, so the script cannot notice the restart. Memory use in a private state is the same on all replicas, so all of
them reach the limit at the same point.

lupa releases the GIL while Lua runs, so a long script blocks the event loop but not the heartbeat thread.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from functools import cache
from pathlib import Path
from typing import Any, Final, NamedTuple

from lupa.lua51 import LuaError

from raftkv.errors import CommandError
from raftkv.legacy.version3.interpreter.source import (
    BYTECODE,
    UNNAMED_CONCAT_ERROR,
    meter_concatenation,
    without_tail_calls,
)
from raftkv.legacy.version3.interpreter.values import ENDED, ERROR, OK, ROW, error_reply, error_text, from_lua, to_lua
from raftkv.protocol.replies import OK as DONE
from raftkv.protocol.replies import Reply
from raftkv.scripting.engine import _sha1, new_lua
from raftkv.scripting.native import replace_unpack
from raftkv.scripting.program import AclCheck, Call, Declaration, Log, Program
from raftkv.scripting.values import command_args, to_integer

STACK_ARGS_MAX: Final = 200
"""Above this count, keys and arguments are passed as tables instead of on the stack."""
COMPILED_MAX: Final = 1000
"""The number of compiled functions that a state caches. The cache is cleared when it is full."""
GC_CHECK_RUNS: Final = 64
"""The number of runs between two checks for garbage in the shared state."""
_FILES: Final = ("strings", "json", "binary", "redis")


class Limits(NamedTuple):
    """Resource limits of a script. They must be the same on all nodes, or replicas would diverge."""

    steps: int = 500_000_000
    shared_kib: int = 24 * 1024
    """Total memory of the shared state, including garbage. A script that needs more is restarted in a private state."""
    own_kib: int = 256 * 1024
    """The memory limit of a script that outgrew the shared Lua state and was restarted in a state of its own."""


LIMITS: Final = Limits()
_REASONS: Final = {
    b"steps": f"the script was stopped after {LIMITS.steps} steps; what it wrote before stays",
    b"memory": f"the script was stopped at {LIMITS.own_kib // 1024} MiB of memory; what it wrote before stays",
}
_RESTART: Final = (ENDED, b"again")
_OK_RESULT: Final = (OK, b"OK")
_PSEUDO_COMMANDS: Final = frozenset({b"\0known", b"\0resp", b"\0log"})
"""Pseudo-commands that implement functions of the ``redis`` table."""


@cache
def _source(name: str) -> bytes:
    return Path(__file__).with_name("lua").joinpath(f"{name}.lua").read_bytes()


def _patched(code: bytes) -> bytes:
    return without_tail_calls(code) if code.startswith(BYTECODE) else meter_concatenation(code, always=True)


class _State:
    """A Lua interpreter instance, loaded with the functions that scripts may call."""

    def __init__(self, call: Callable[..., Any], take: Callable[..., None], *, private: bool) -> None:
        self.lua = new_lua()
        self.disarm = self.lua.eval(b"debug.sethook")
        """Removes the step hook. A run leaves the hook installed, and it would stop the next Lua code that runs."""
        core = self.lua.execute(_source("core"), call, take, _patched, _sha1, *LIMITS, private, name=b"=prelude")
        for part in _FILES:
            self.lua.execute(_source(part), core, name=b"=prelude")
        self.compile = core[b"compile"]
        self.run, self.run_long = core[b"run"], core[b"run_long"]
        self.call, self.call_long = core[b"call"], core[b"run_function"]
        self.examine, self.collect_garbage = core[b"examine"], core[b"tidy"]
        replace_unpack(self.lua, core)
        core[b"settle"]()
        self.compiled: dict[bytes, Any] = {}

    def compile_code(self, program: Program, code: bytes) -> Any:
        """Compile ``code`` to a Lua function. Raise CommandError if it does not compile."""
        try:
            chunk = self.compile(code, b"@user_script" if program.function is None else b"@user_function")
        except MemoryError:
            raise
        except LuaError:
            raise CommandError("the script is too large for this cluster version") from None
        if isinstance(chunk, tuple):
            raise CommandError(chunk[1].decode("utf-8", "surrogateescape"))
        return chunk

    def function(self, program: Program) -> Any:
        """Return the compiled program, from the cache if possible."""
        found = self.compiled.get(program.code)
        if found is None:
            found = self.compile_code(program, meter_concatenation(program.code))
            if len(self.compiled) >= COMPILED_MAX:
                self.compiled.clear()
            self.compiled[program.code] = found
        return found


class Engine:
    """The script interpreter of cluster versions 2 and 3. Each state machine has its own instance."""

    def __init__(self, call: Call, acl_check: AclCheck, log: Log) -> None:
        self._call = call
        self._acl_check = acl_check
        self._log = log
        self._shared: _State | None = None
        self._runs = 0
        self._recorded: list[Reply] = []
        """The replies of this run's commands, kept in case the script is restarted."""
        self._replay: deque[Reply] = deque()
        """The recorded replies that a restarted script has yet to receive."""
        self._suppress_log = False
        self._buffered: list[Any] = []
        """The first part of a long result, which Lua sent in advance."""
        self._resp = 2
        self._fault: BaseException | None = None

    # ------------------------------------------------------------ called by Lua
    def _host_call(self, *values: Any) -> Any:
        """Run a command that a Lua script called, and return the reply as Lua values.

        No exception may propagate into Lua, because the script could catch it and so gain access to a Python object.
        """
        try:
            args = command_args(values)
            if self._replay or not args or args[0] in _PSEUDO_COMMANDS:
                return self._slow_call(args)
            reply = self._call(args)
            self._recorded.append(reply)
            return to_lua(reply, self._resp, self._table)
        except CommandError as error:
            self._recorded.append(error)
            return error_text(error), ERROR
        except BaseException as error:  # noqa: BLE001 -- re-raised after Lua returns
            self._fault = error
            return b"failed", ENDED

    def _slow_call(self, args: Sequence[bytes]) -> Any:
        if not args:
            return b"ERR Please specify at least one argument for this redis lib call", ERROR
        if args[0] not in _PSEUDO_COMMANDS:
            return to_lua(self._replay.popleft(), self._resp, self._table)
        try:
            return self._pseudo_command(args)
        except (ValueError, IndexError, OverflowError):
            # A script can pass a pseudo-command's name to redis.call, with any arguments.
            return b"ERR Unknown Redis command called from script", ERROR

    def _pseudo_command(self, args: Sequence[bytes]) -> Any:
        if args[0] == b"\0known":
            allowed = self._acl_check(list(args[1:]))
            return False if allowed is None else None if allowed else 1  # unknown command, allowed, denied
        if args[0] == b"\0resp":
            self._resp = int(args[1])
        elif not (self._replay or self._suppress_log):
            self._log(int(float(args[1])), args[2])
        return 1

    def _table(self, content: Any) -> Any:
        return self._state().lua.table_from(content)

    def _buffer(self, *values: Any) -> None:
        self._buffered += values

    # ------------------------------------------------------------ runs
    def charge(self, _steps: int) -> None:
        """Ignore the cost of a command, which this interpreter does not count."""

    def check(self, program: Program) -> None:
        """Raise CommandError, with Lua's message, if the program does not compile."""
        self._state().function(program)

    def examine(self, program: Program) -> list[Declaration]:
        """Load a library and return the name, flags and description of each function. Raise CommandError if loading
        fails.
        """
        self._recorded = []
        row = self._finish(program, None, 0, self._enter(self._state(), program, None, 0))
        if isinstance(row, CommandError):
            raise row
        return [(name, flags.split(), text) for name, flags, text in zip(row[::3], row[1::3], row[2::3], strict=True)]

    def run(self, program: Program, args: list[bytes], count: int) -> Reply:
        """Run a script and return its reply, or the error that it raised. The first ``count`` arguments are keys.

        Raise CommandError if the script does not compile.
        """
        self._runs += 1
        if self._runs % GC_CHECK_RUNS == 0:
            self._state().collect_garbage()
        self._recorded = []
        result = self._enter(self._shared or self._state(), program, args, count)
        if type(result) is int or type(result) is bytes:
            return result
        return DONE if result == _OK_RESULT else self._finish(program, args, count, result)

    def _state(self) -> _State:
        if self._shared is None:
            self._shared = _State(self._host_call, self._buffer, private=False)
        return self._shared

    def _enter(self, state: _State, program: Program, args: list[bytes] | None, count: int) -> Any:
        """Call into Lua and return the raw result. If ``args`` is None, only list the functions of the library."""
        chunk = state.compiled.get(program.code) or state.function(program)
        self._resp = 2
        try:
            if program.function is None and args is not None and len(args) <= STACK_ARGS_MAX:
                return state.run(chunk, count, *args)
            if args is None:
                return state.examine(chunk)
            if len(args) > STACK_ARGS_MAX:
                tables = state.lua.table_from(args[:count]), state.lua.table_from(args[count:])
                if program.function is None:
                    return state.run_long(chunk, *tables)
                return state.call_long(chunk, program.function, *tables)
            return state.call(chunk, program.function, count, *args)
        except LuaError as error:
            self._buffered.clear()
            return ERROR, b"ERR " + str(error).encode("utf-8", "surrogateescape"), None, None
        finally:
            state.disarm()
            if self._fault is not None:
                fault, self._fault = self._fault, None
                raise fault

    def _restart(self, state: _State, program: Program, args: list[bytes] | None, count: int) -> Any:
        """Restart the script in the Lua state ``state``. Commands that the script already ran are not executed again:
        their recorded replies are returned.
        """
        self._buffered.clear()
        self._replay = deque(self._recorded)
        shared, self._shared = self._shared, state
        try:
            return self._enter(state, program, args, count)
        finally:
            self._shared = shared
            self._replay.clear()

    def _rerun_with_native_concat(self, program: Program, args: list[bytes] | None, count: int, result: Any) -> Any:
        """Rerun a script whose concatenation failed, to get Lua's own error message, which names the offending
        variable.

        The first run used a replacement for ``..`` that accounts for string lengths and cannot name the variable.
        """
        state = self._state()
        known = state.compiled[program.code]
        state.compiled[program.code] = state.compile_code(program, program.code)
        self._suppress_log = True
        try:
            named = self._restart(state, program, args, count)
        finally:
            state.compiled[program.code] = known
            self._suppress_log = False
        return named if type(named) is tuple and named[0] == ERROR else result

    def _finish(self, program: Program, args: list[bytes] | None, count: int, result: Any) -> Reply:
        if result == _RESTART:
            if self._state().collect_garbage(0) > LIMITS.shared_kib // 2:
                self._shared = None  # the compiled functions alone use too much memory
            result = self._restart(_State(self._host_call, self._buffer, private=True), program, args, count)
        elif type(result) is tuple and result[0] == ERROR and UNNAMED_CONCAT_ERROR in result[1]:
            result = self._rerun_with_native_concat(program, args, count, result)
        if type(result) is not tuple:
            return result if result is None or type(result) is bytes else to_integer(result)
        kind, text, *more = result
        position = more if args is not None and more and more[0] is not None else None
        if kind == OK:
            return text.decode("utf-8", "surrogateescape")
        if kind == ROW:
            buffered, self._buffered = self._buffered, []
            return from_lua(iter([*buffered, *result[1:]]))
        if kind == ENDED:
            return CommandError(f"{_REASONS[text]} script: {program.digest.decode()}")
        return error_reply(
            text if position is None else b"%b script: %b, on @%b:%d." % (text, program.digest, *position)
        )

"""Runs Lua 5.1 scripts deterministically: the same script on the same data has the same effect on every replica.

A script is limited by counted steps and memory. ``lua/`` holds the library that scripts see, and
bytecode.py inserts runtime checks into compiled scripts. Both are part of the meaning of a log entry: changing a cost
or a single instruction moves the point at which a script is stopped, and needs a new cluster version. Time is left to
a :data:`~raftkv.scripting.program.Watchdog`, which cannot change the result of a logged script.

Scripts run in one *shared* Lua state, because creating a state takes milliseconds. The garbage and the stack of that
state depend on this node's history, so the shared state is never used to decide that a script exceeds the memory or
stack limit. A script that reaches a limit in the shared state is restarted in a *private* state, which is identical on
every replica. Commands that the script already ran are not executed again: their recorded replies are replayed.

lupa releases the GIL while Lua runs, so a long script blocks the event loop but not the heartbeat thread.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from functools import cache, partial
from hashlib import sha1
from pathlib import Path
from typing import Any, ClassVar, Final, NamedTuple

from lupa.lua51 import LuaRuntime

from raftkv.errors import SCRIPT_STOPPED, CommandError, LimitError, RefusedError
from raftkv.protocol.replies import OK as OK_REPLY
from raftkv.protocol.replies import Reply
from raftkv.rules import versioned
from raftkv.scripting.arithmetic import instrument, without_folding
from raftkv.scripting.c_library import evaluate, format_unsigned, use_c_locale
from raftkv.scripting.program import (
    CACHED_CODE_BYTES_MAX,
    SEED,
    AclCheck,
    Call,
    Declaration,
    Log,
    MemoryBudget,
    Program,
    Watchdog,
    compiler_bytes,
)
from raftkv.scripting.values import (
    CHARGE,
    ENDED,
    ERROR,
    LONG_BYTES,
    OK,
    ROW,
    Hold,
    c_string,
    command_args,
    error_reply,
    from_lua,
    measure,
    to_integer,
    to_lua,
    watched,
)
from raftkv.versions import redis_version


class Limits(NamedTuple):
    """Resource limits of a script. They must be the same on all nodes, or replicas would diverge."""

    steps: int = 500_000_000
    shared_kib: int = 24 * 1024
    """The memory limit of the Lua state that scripts share, including garbage."""
    private_kib: int = 256 * 1024
    """The limit on the live memory of a script that outgrew the shared Lua state and was restarted in a state of its
    own.
    """


LIMITS: Final = Limits()
_FILES: Final = (
    "core",
    "sampling",
    "holes",
    "base",
    "patterns",
    "standard",
    "json",
    "bit",
    "struct",
    "msgpack",
    "redis",
    "run",
    "version5",
)
_EXTENSIONS: Final = {
    "version6": ("core", "json", "msgpack", "redis", "run"),
    "version11": ("core", "sampling", "base", "patterns", "standard", "msgpack", "redis", "run"),
}
"""The files that each folder extends."""
_SMALL_SPARE_BYTES: Final = 128 * 1024 * 1024
_SMALL_SHARED_KIB: Final = 8 * 1024
"""The shared state's limit on nodes with less spare RAM. A script can use twice that before it asks the budget."""
_HEAP_BYTES_PER_KIB: Final = 1536
"""Lua does not count what the allocator adds to each of its small objects."""
CODE_BYTES_MAX: Final = 16 << 20
"""This bounds the passes over a script's code in which the time is not checked."""
_CODE_BYTE_STEPS: Final = 100
"""The steps that the watchdog is told of for compiling, as ``loadstring`` charges them."""
_COMPILED_MAX: Final = 1000
_STACK_ARGS_MAX: Final = 200
"""Above this count, keys and arguments are passed as tables instead of on the stack."""

_ARG_STEPS: Final = 80
_ITEM_STEPS: Final = 45
BYTES_PER_STEP: Final = 8
_FREE_ARGS: Final = 3
_FREE_BYTES: Final = 128
"""Arguments and replies up to these sizes are covered by the fixed cost of a command (lua/redis.lua)."""
_ITEM_BYTES: Final = 16

Host = dict[bytes, Callable[..., Any]]
"""The functions that the library may call."""

_RESTART: Final = (ENDED, b"restart")
_OK_VALUE: Final = (b"OK", OK)


class ScriptStoppedError(LimitError):
    """A script has used up its steps, its memory or, outside the log, its time."""

    def __init__(self, limit: str, digest: str) -> None:
        super().__init__(f"{SCRIPT_STOPPED} {limit}; what it wrote before stays script: {digest}")
        self._limit, self._digest = limit, digest

    @versioned
    def without_writes(self, _version: int) -> LimitError:
        """Return the error for a script that has been rolled back, or that could only read."""
        return LimitError(
            f"{SCRIPT_STOPPED} {self._limit}, and has written nothing. Do less in one call. script: {self._digest}"
        )


class _OverdueError(Exception):
    """A script outside the log has reached the time limit."""


class Charge(int):
    """The cost, in execution steps, that a Lua script was charged for one command that it called.

    A script that is restarted reuses the recorded replies of its commands instead of running them again. The cost is
    recorded with each reply, so that the restarted script is charged the same.
    """


@cache
def _source(name: str) -> bytes:
    return Path(__file__).with_name("lua").joinpath(f"{name}.lua").read_bytes()


@versioned
def _library(_version: int) -> list[bytes]:
    """Return the Lua sources of the library, in the order in which they run."""
    return [*_extended_by(*_EXTENSIONS), _source("version11/math")]


def _extended_by(*folders: str) -> list[bytes]:
    sources = {name: _source(name) for name in _FILES}
    for folder in folders:
        for name in _EXTENSIONS[folder]:
            sources[name] = sources[name].removesuffix(b"return core\n") + _source(f"{folder}/{name}")
    return [*sources.values()]


@versioned
def _set_redis_version(core: Any, version: int) -> None:
    reported = redis_version(version)
    core[b"redis"][b"REDIS_VERSION"] = reported.encode()
    core[b"redis"][b"REDIS_VERSION_NUM"] = int.from_bytes(map(int, reported.split(".")))


@versioned
def _obeys_watchdog(_version: int) -> bool:
    return True


@versioned
def _check_size(_version: int, code: bytes) -> None:
    if len(code) > CODE_BYTES_MAX:
        raise LimitError(f"the code exceeds {CODE_BYTES_MAX >> 20} MiB. Pass data as arguments, or split the code")


@cache
def _and_table() -> list[int]:
    return [left & right for left in range(256) for right in range(256)]


def _no_attributes(_value: object, _name: object, _setting: object = None) -> str:
    raise AttributeError


def new_lua() -> Any:
    """Return a Lua state from which Python cannot be reached."""
    use_c_locale()
    return LuaRuntime(
        encoding=None,
        register_eval=False,
        register_builtins=False,
        unpack_returned_tuples=True,
        attribute_filter=_no_attributes,
    )


def _sha1(text: bytes) -> bytes:
    return sha1(text).hexdigest().encode()  # noqa: S324 -- Redis identifies scripts by SHA-1; not used for security


class State:
    """A Lua interpreter instance, loaded with the functions that scripts may call."""

    def __init__(
        self, host: Host, check_time: Callable[[], None], version: int, limits: Limits, *, private: bool
    ) -> None:
        lua = new_lua()
        self._prepare(lua)
        self.table, self._check_time = watched(lua.table_from, check_time), check_time
        services = lua.table_from({**host, b"sha1": _sha1})
        services[b"and_table"] = lua.table_from(_and_table())
        first, *others = _library(version)
        core = lua.execute(first, services, *limits, private, name=b"=prelude")
        for source in others:
            lua.execute(source, core, name=b"=prelude")
        _set_redis_version(core, version)
        core[b"seal"]()
        self.lua, self.core, self.limits = lua, core, limits
        self._run, self._run_tables, self._examine = core[b"run"], core[b"run_tables"], core[b"examine"]
        self.settle, self._compile = core[b"settle"], core[b"compile"]
        self._compiled: dict[tuple[bytes, bool], Any] = {}
        self._compiled_bytes = 0

    def _prepare(self, lua: Any) -> None:
        """Change the new Lua state before the library is loaded."""

    def start(self, program: Program, args: list[bytes], count: int) -> Any:
        """Run a program and return the results of lua/run.lua. The first ``count`` arguments are keys."""
        chunk, size = self.chunk(program), sum(map(len, args))
        if len(args) <= _STACK_ARGS_MAX:
            return self._run(chunk, program.function, size, count, *args)
        return self._run_tables(chunk, program.function, size, self.table(args[:count]), self.table(args[count:]))

    def examine(self, program: Program) -> Any:
        """Load a library and return the results of lua/run.lua."""
        return self._examine(self.chunk(program))

    def chunk(self, program: Program) -> Any:
        """Return the compiled program, from the cache if possible. Raise CommandError if it does not compile."""
        key = program.code, program.function is None
        chunk = self._compiled.get(key)
        if chunk is None:
            chunk = self._compile(program.code, b"@user_script" if program.function is None else b"@user_function")
            if isinstance(chunk, tuple):
                self._check_time()  # raises if that is what ended the compiler
                raise CommandError(chunk[1].decode("utf-8", "surrogateescape"))
            bytes_max = CACHED_CODE_BYTES_MAX * (4 if self.limits.shared_kib > _SMALL_SHARED_KIB else 1)
            if len(self._compiled) >= _COMPILED_MAX or self._compiled_bytes + len(program.code) > bytes_max:
                self.forget_chunks()
            self._compiled[key] = chunk
            self._compiled_bytes += len(program.code)
        return chunk

    def forget_chunks(self) -> None:
        """Free all compiled programs."""
        self._compiled.clear()
        self._compiled_bytes = 0
        self.settle()


class Engine:
    """Runs Lua scripts with the semantics of cluster version 4 or 5. Each state machine has its own."""

    _pending_steps_max: ClassVar[float] = 10_000
    """Charges accumulate in Python up to this many steps and are then passed to Lua together."""

    def __init__(self, call: Call, acl_check: AclCheck, log: Log, version: int, steps_max: int | None = None) -> None:
        self._version = version
        self._steps_max = steps_max
        self._call = call
        self._acl_check = acl_check
        self._log = log
        self._shared: State | None = None
        self._private: State | None = None
        """The private state, set while a restarted script runs."""
        self._recorded: list[Reply] = []
        """The replies and charges of this run's commands, kept in case the script is restarted."""
        self._recorded_bytes = 0
        self._replay: deque[Reply] = deque()
        self._lines_logged = self._lines_to_skip = 0
        self._examining = False
        self._pending_steps = 0
        self._buffered: list[Any] = []
        """Values that Lua sent in advance, because they are too many for one call."""
        self._resp = 2
        self._fault: BaseException | None = None
        self.steps_spent = 0
        """The steps of the last run, the same on every replica. It is kept only if ``steps_max`` was given."""
        self.budget: MemoryBudget | None = None
        """The budget that the next run charges for its heap."""
        self.watchdog: Watchdog | None = None
        """Times the next run or check. Interpreters before cluster version 11 ignore it."""
        self._is_overdue: Callable[[float], bool] | None = None
        self._steps_reported = 0.0
        """The steps that the watchdog was last told of, plus those of the replies since."""
        self._is_small = False
        self._heap_bytes = 0
        self._over_budget: LimitError | None = None
        self.on_refusal: Callable[[RefusedError], None] = lambda _error: None
        """Receives the refusals of Lua's library, with a part of their text."""

    # ------------------------------------------------------------ runs
    def check(self, program: Program) -> None:
        """Raise CommandError, with Lua's message, if the program does not compile, and LimitError if it meets a limit."""
        _check_size(self._version, program.code)
        self._is_overdue, self._steps_reported = None, _CODE_BYTE_STEPS * len(program.code)
        try:
            self._shared_state().chunk(program)
        except _OverdueError:
            stopped = ScriptStoppedError("at the time limit", program.digest.decode())
            raise stopped.without_writes(self._version) from None

    def examine(self, program: Program) -> list[Declaration]:
        """Load a library and return the functions that it registers. Raise CommandError if loading fails."""
        self._examining = True
        try:
            row = self.run(program, [], 0)
        finally:
            self._examining = False
        if isinstance(row, CommandError):
            raise row
        return [(name, flags.split(), text) for name, flags, text in zip(row[::3], row[1::3], row[2::3], strict=True)]

    def run(self, program: Program, args: list[bytes], count: int) -> Reply:
        """Run a script and return its reply, or the error that it raised. The first ``count`` arguments are keys.

        Raise CommandError if the script does not compile. Any other exception comes from a command or from this
        process.
        """
        self._recorded_bytes = self._lines_logged = self._pending_steps = self._steps_reported = 0
        self._resp, self._is_overdue = 2, None
        # A stored library is examined again at any time, and must declare the same functions.
        if self.budget is not None and self.budget.spare < _SMALL_SPARE_BYTES and not self._examining:
            if not self._is_small:
                self._shared, self._is_small = None, True
        elif self._is_small:
            self._shared, self._is_small = None, False
        try:
            state = self._shared or self._shared_state()
            result = state.examine(program) if self._examining else state.start(program, args, count)
            if self._fault is not None:
                self._raise_fault()
            if self._steps_max is not None:
                self.steps_spent = int(state.core[b"spent"]())
            kind = type(result)
            if (kind is int and result < 1 << 62) or kind is list or kind is bytes:
                return result
            if kind is tuple and result[0] == OK:  # this case only saves calls
                return OK_REPLY
            if result == _RESTART:
                result = self._restart(program, args, count)
            return self._reply(program, result)
        except CommandError:
            raise
        except BaseException as error:
            self._shared = None  # the exception may have left it in an inconsistent state
            self._buffered.clear()
            if isinstance(error, _OverdueError):
                return ScriptStoppedError("at the time limit", program.digest.decode())
            raise
        finally:
            if self._recorded:
                self._recorded.clear()

    def charge(self, steps: int) -> None:
        """Add to the cost of the command that the script is running."""
        self._pending_steps += steps
        if self._private is None:
            self._recorded.append(Charge(steps))

    @property
    def _limits(self) -> Limits:
        return Limits(self._steps_max or LIMITS.steps, self._shared_kib, LIMITS.private_kib)

    @property
    def _shared_kib(self) -> int:
        return min(LIMITS.shared_kib, _SMALL_SHARED_KIB) if self._is_small else LIMITS.shared_kib

    def _host(self) -> Host:
        return {
            b"call": self._command,
            b"take": self._buffer,
            b"call_taken": lambda: self._command(*self._pop_buffered()),
            b"may_taken": lambda: self._call_guarded(self._check_acl, self._pop_buffered()),
            b"log": lambda level, text: self._call_guarded(self._write_log, level, text),
            b"seed": lambda: 0 if self._examining else self._command(SEED),
            b"poll": self._poll,
            b"check_time": partial(self._call_guarded, self._check_time),
            b"set_resp": self._set_resp,
            b"refused": lambda text: self.on_refusal(RefusedError(text.decode())),
            b"hold_heap": self._hold_heap,
            b"fits": self._fits,
            b"without_folding": without_folding,
            b"instrument": partial(self._call_guarded, instrument, self._version, self._check_time),
            b"compiler_bytes": partial(self._call_guarded, compiler_bytes),
            b"find": partial(self._call_guarded, bytes.find),
            b"evaluate": partial(self._call_guarded, evaluate),
            b"format_unsigned": partial(self._call_guarded, format_unsigned),
        }

    def _new_state(self, *, private: bool) -> State:
        return State(self._host(), self._check_time, self._version, self._limits, private=private)

    def _shared_state(self) -> State:
        if self._shared is None:
            self._shared = self._new_state(private=False)
        return self._shared

    def _check_time(self) -> None:
        """Raise if the script must end. Timing starts at the first call, so a short script reads no clock."""
        self._raise_fault()
        if self._is_overdue is None:
            if self.watchdog is None or not _obeys_watchdog(self._version):
                return
            self._is_overdue = self.watchdog()
        if self._is_overdue(self._steps_reported):
            raise _OverdueError

    def _raise_fault(self) -> None:
        fault, self._fault = self._fault, None
        if fault is not None:
            raise fault

    def _restart(self, program: Program, args: list[bytes], count: int) -> Any:
        if self._shared_state().settle() > self._shared_kib // 2:
            self._shared = None  # the compiled scripts alone use too much memory
        self._buffered.clear()
        self._replay.extend(self._recorded)
        self._recorded.clear()
        self._lines_to_skip = self._lines_logged
        self._resp, self._pending_steps, self._over_budget = 2, 0, None
        try:
            state = self._private = self._new_state(private=True)
            result = state.examine(program) if self._examining else state.start(program, args, count)
        finally:
            self._private, self._lines_to_skip = None, 0
            self._replay.clear()
            self._hold_heap(0)
        self._raise_fault()
        if self._steps_max is not None:
            self.steps_spent = int(state.core[b"spent"]())
        return result

    def _reply(self, program: Program, result: Any) -> Reply:
        if type(result) is not tuple:
            return to_integer(result) if isinstance(result, int | float) else result
        kind = result[0]
        if kind == OK:
            return OK_REPLY
        buffered = self._pop_buffered()
        if kind == ROW:
            return self._convert(from_lua, iter([*buffered, *result[1:]]))
        if kind == ERROR:
            _, text, source, line = result
            text = c_string(text)
            if source is not None and not self._examining:
                text = b"%b script: %b, on %b:%d." % (text, program.digest, source, line)
            return self._convert(error_reply, text)
        if result[1] == b"host":
            raise MemoryError("Lua could not allocate memory")
        refusal, self._over_budget = self._over_budget, None
        if refusal is not None:
            return refusal
        steps, _, memory_kib = self._limits
        limit = f"after {steps} steps" if result[1] == b"steps" else f"at {memory_kib // 1024} MiB of memory"
        return ScriptStoppedError(limit, program.digest.decode())

    def _convert(self, convert: Callable[[Any, Hold], Reply], result: object) -> Reply:
        """Convert a script's result within the budget. If a transaction keeps the reply, it counts that by itself."""
        if (budget := self.budget) is None or self._examining:
            return convert(result, None)
        held = budget.held
        try:
            return convert(result, budget.hold)
        except LimitError as error:
            return error.with_traceback(None)
        finally:
            budget.held = held

    # ------------------------------------------------------------ called by Lua
    # No exception may escape from these methods, since the script could catch it. It is re-raised after Lua returns.
    def _command(self, *values: Any) -> Any:
        try:
            size = 0
            for value in values:
                if type(value) is not bytes:
                    args = command_args(values)
                    size = sum(map(len, args))
                    break
                size += len(value)
            else:
                args = list(values)
            if size > _FREE_BYTES or not 0 < len(args) <= _FREE_ARGS:
                self._charge_for(args, size)
            reply = self._next_recorded_reply() if self._replay else self._execute(args)
            if self._pending_steps < self._pending_steps_max:
                kind = type(reply)
                if kind is int or (kind is bytes and len(reply) <= _FREE_BYTES):
                    return reply
                if reply is OK_REPLY:
                    return _OK_VALUE
                if reply is None and self._resp == 2:
                    return False
            return self._deliver(reply)
        except CommandError as error:
            return to_lua(error, 2, list)
        except BaseException as error:  # noqa: BLE001 -- raised again by _raise_fault
            self._fault = error
            return b"host", ENDED

    def _charge_for(self, args: Sequence[bytes], size: int) -> None:
        if not args:
            raise CommandError("Please specify at least one argument for this redis lib call")
        self._pending_steps += len(args) * _ARG_STEPS + size // BYTES_PER_STEP

    def _execute(self, args: list[bytes]) -> Reply:
        try:
            reply = self._call(args)
        except CommandError as error:
            reply = CommandError(error.message, code=error.code)  # without the frames that its traceback holds
        if self._private is None:
            self._recorded.append(reply)
        return reply

    def _next_recorded_reply(self) -> Reply:
        while type(reply := self._replay.popleft()) is Charge:
            self._pending_steps += reply
        return reply

    def _deliver(self, reply: Reply) -> tuple[Any, ...]:
        """Pass a command's reply to the running Lua script: count the reply's size against the script's step limit,
        check the memory limits, and convert the reply to Lua values.
        """
        items, size = measure(reply)
        self._pending_steps += items * _ITEM_STEPS + size // BYTES_PER_STEP
        memory = size + items * _ITEM_BYTES
        self._recorded_bytes += memory
        if self._private is None and self._recorded_bytes > self._shared_kib * 1024:
            # Too many replies are recorded. Restart the script in a private Lua state, where none need to be.
            return b"restart", ENDED
        if memory > LIMITS.private_kib * 1024 or (memory > self._shared_kib * 1024 and not self._fits(memory)):
            return b"memory", ENDED
        self._steps_reported += self._pending_steps
        values = to_lua(reply, self._resp, (self._private or self._shared_state()).table)
        if self._pending_steps < self._pending_steps_max and size <= LONG_BYTES:
            return values
        steps, self._pending_steps = self._pending_steps, 0
        return (steps, CHARGE, memory, *values)

    def _fits(self, size: int) -> bool:
        try:
            if self.budget is not None and size > 0:
                self.budget.require(size)
        except LimitError as error:
            self._over_budget = error.with_traceback(None)
            return False
        return True

    def _hold_heap(self, kib: float) -> bool:
        """Set the size that the budget holds for the heap, and return whether that fits."""
        more = int(max(kib, 0) * _HEAP_BYTES_PER_KIB) - self._heap_bytes
        if (fits := self._fits(more)) and self.budget is not None:
            self.budget.hold(more)
            self._heap_bytes += more
        return fits

    def _call_guarded(self, function: Callable[..., Any], *arguments: Any) -> Any:
        try:
            return function(*arguments)
        except CommandError as error:
            return to_lua(error, 2, list)
        except BaseException as error:  # noqa: BLE001 -- raised again by _raise_fault
            self._fault = error
            return b"host", ENDED

    def _poll(self, steps: float, _unused: None) -> bytes | None:
        """Return why the script must end, if it must."""
        self._steps_reported = steps
        return b"host" if self._call_guarded(self._check_time) else None

    def _check_acl(self, values: list[Any]) -> tuple[Any, ...]:
        args = command_args(values)
        self._charge_for(args, sum(map(len, args)))
        allowed = self._acl_check(args)
        if allowed is None:
            raise CommandError("Invalid command passed to redis.acl_check_cmd()")
        steps, self._pending_steps = self._pending_steps, 0
        return steps, CHARGE, 0, bool(allowed)

    def _write_log(self, level: int, text: bytes) -> None:
        if self._lines_to_skip:
            self._lines_to_skip -= 1
        else:
            self._lines_logged += 1
            self._log(level, text)

    def _buffer(self, *values: Any) -> None:
        self._buffered += values

    def _pop_buffered(self) -> list[Any]:
        buffered, self._buffered = self._buffered, []
        return buffered

    def _set_resp(self, version: int) -> None:
        self._resp = version

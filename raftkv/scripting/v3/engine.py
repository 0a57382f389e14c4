"""Runs scripts in Lua 5.1: the same script on the same data does the same on every replica.

What a script may use is in ``lua/``: core.lua begins with why. It spends steps and memory that are counted, not timed.
Most scripts share one state of Lua for as long as the node lives. That state has a past, which no other replica shares:
how much garbage it holds, for example. So it never decides that a script needs too much. A script that gets
too large for it is run again from its beginning in a state of its own, and is told there what its commands have answered
already; it notices nothing. There every byte is the same on all replicas, and the limit, too.

Lua is embedded by lupa, which frees the interpreter's lock while Lua runs: a long script keeps the event loop,
but not the thread that tells the other members that this node lives.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from functools import cache
from hashlib import sha1
from pathlib import Path
from typing import Any, Final, NamedTuple

from lupa.lua51 import LuaError, LuaRuntime

from raftkv.errors import CommandError
from raftkv.protocol.replies import OK as DONE
from raftkv.protocol.replies import Reply
from raftkv.scripting.program import Call, Declaration, Log, May, Program
from raftkv.scripting.v3.source import BYTECODE, NAMELESS, counted, without_tail_calls
from raftkv.scripting.v3.values import ENDED, ERROR, LONG_BYTES, OK, ROW, error_text, failure, into, out_of, whole

WORDS_MAX: Final = 200
"""More keys and arguments go as tables, and not on the stack."""
COMPILED_MAX: Final = 1000
"""Functions that a state keeps; all are compiled anew when there are more."""
TIDY_RUNS: Final = 64
"""After so many scripts the shared state looks whether there is garbage to collect."""
_PARTS: Final = ("strings", "json", "binary", "redis")


class Limits(NamedTuple):
    """They are the same on all nodes, or replicas would differ."""

    steps: int = 500_000_000
    shared_kib: int = 24 * 1024
    """All scripts together, until garbage is collected; whoever needs more gets a state of its own."""
    own_kib: int = 256 * 1024
    """In that."""


LIMITS: Final = Limits()
_REASONS: Final = {
    b"steps": f"the script was stopped after {LIMITS.steps} steps; what it wrote before stays",
    b"memory": f"the script was stopped at {LIMITS.own_kib // 1024} MiB of memory; what it wrote before stays",
}
_BEGIN_AGAIN: Final = (ENDED, b"again")
_DONE: Final = (b"OK", OK)
_DONE_AT_THE_END: Final = (OK, b"OK")
_OWN: Final = frozenset({b"\0known", b"\0resp", b"\0log"})
"""What is no command, but of `redis`."""


@cache
def _text(name: str) -> bytes:
    return Path(__file__).with_name("lua").joinpath(f"{name}.lua").read_bytes()


def _hidden(_value: object, _name: object, _setting: object = None) -> str:
    raise AttributeError


def _patched(code: bytes) -> bytes:
    return without_tail_calls(code) if code.startswith(BYTECODE) else counted(code, always=True)


def _sha1(text: bytes) -> bytes:
    return sha1(text).hexdigest().encode()  # noqa: S324 -- the name that Redis gives a script, no protection


class _State:
    """One state of Lua with all that scripts may use."""

    def __init__(self, call: Callable[..., Any], take: Callable[..., None], *, alone: bool) -> None:
        self.lua = LuaRuntime(
            encoding=None,
            register_eval=False,
            register_builtins=False,
            unpack_returned_tuples=True,
            attribute_filter=_hidden,
        )
        self.disarm = self.lua.eval(b"debug.sethook")
        """Removes the step hook. A run leaves it armed, and it would stop whatever Lua code came next."""
        core = self.lua.execute(_text("core"), call, take, _patched, _sha1, *LIMITS, alone, name=b"=prelude")
        for part in _PARTS:
            self.lua.execute(_text(part), core, name=b"=prelude")
        self.compile = core[b"compile"]
        self.run, self.run_long = core[b"run"], core[b"run_long"]
        self.call, self.call_long = core[b"call"], core[b"run_function"]
        self.examine, self.tidy = core[b"examine"], core[b"tidy"]
        core[b"settle"]()
        self.compiled: dict[bytes, Any] = {}

    def made(self, program: Program, code: bytes) -> Any:
        """The function that ``code`` is. Raises CommandError when it does not compile."""
        try:
            made = self.compile(code, b"@user_script" if program.function is None else b"@user_function")
        except MemoryError:
            raise
        except LuaError:
            raise CommandError("the script is too large for this cluster version") from None
        if isinstance(made, tuple):
            raise CommandError(made[1].decode("utf-8", "surrogateescape"))
        return made

    def function(self, program: Program) -> Any:
        """:meth:`made` of a program, kept."""
        found = self.compiled.get(program.code)
        if found is None:
            found = self.made(program, counted(program.code))
            if len(self.compiled) >= COMPILED_MAX:
                self.compiled.clear()
            self.compiled[program.code] = found
        return found


class Engine:
    """Of one state machine."""

    def __init__(self, call: Call, may: May, log: Log) -> None:
        """``may`` tells whether a command is allowed (None: there is none); ``log`` gets what scripts say, by Redis' levels."""
        self._call = call
        self._may = may
        self._log = log
        self._shared: _State | None = None
        self._runs = 0
        self._answered: list[Reply] = []
        """What the commands of this run have answered, in case that it has to begin again."""
        self._again: deque[Reply] = deque()
        """What is answered again, without running a command."""
        self._again_silently = False
        self._taken: list[Any] = []
        """The beginning of a long row of replies."""
        self._resp = 2
        self._fault: BaseException | None = None

    # ------------------------------------------------------------ what Lua calls
    def _host_call(self, *words: Any) -> Any:
        """A command of a script. No exception may leave: it would be an object in the script's reach."""
        try:
            for word in words:
                if type(word) is not bytes:
                    words = _as_text(words)
                    break
            if self._again or not words or words[0] in _OWN:
                return self._unusual(words)
            reply = self._call(list(words))
            self._answered.append(reply)
            kind = type(reply)
            if kind is int or (kind is bytes and len(reply) < LONG_BYTES):
                return reply
            return _DONE if reply is DONE else into(reply, self._resp, self._table)
        except CommandError as error:
            self._answered.append(error)
            return error_text(error), ERROR
        except BaseException as error:  # noqa: BLE001 -- raised again when Lua is left
            self._fault = error
            return b"failed", ENDED

    def _unusual(self, words: Sequence[bytes]) -> Any:
        if not words:
            return b"ERR Please specify at least one argument for this redis lib call", ERROR
        if words[0] not in _OWN:
            return into(self._again.popleft(), self._resp, self._table)
        try:
            return self._own(words)
        except (ValueError, IndexError, OverflowError):  # a script can pass these names to redis.call, with anything
            return b"ERR Unknown Redis command called from script", ERROR

    def _own(self, words: Sequence[bytes]) -> Any:
        if words[0] == b"\0known":
            allowed = self._may(list(words[1:]))
            return False if allowed is None else None if allowed else 1  # no such command, not refused, refused
        if words[0] == b"\0resp":
            self._resp = int(words[1])
        elif not (self._again or self._again_silently):
            self._log(int(float(words[1])), words[2])
        return 1

    def _table(self, content: Any) -> Any:
        return self._state().lua.table_from(content)

    def _take(self, *values: Any) -> None:
        self._taken += values

    # ------------------------------------------------------------ runs
    def check(self, program: Program) -> None:
        """Raise CommandError, with Lua's words, when it does not compile."""
        self._state().function(program)

    def examine(self, program: Program) -> list[Declaration]:
        """Name, flags and description of each function of a library. Raises CommandError."""
        self._answered = []
        row = self._finish(program, None, 0, self._enter(self._state(), program, None, 0))
        if isinstance(row, CommandError):
            raise row
        return [(name, flags.split(), text) for name, flags, text in zip(row[::3], row[1::3], row[2::3], strict=True)]

    def run(self, program: Program, words: list[bytes], count: int) -> Reply:
        """The script's reply; an error that it raised is one, too. The first ``count`` words are keys.

        Raises CommandError when it does not compile.
        """
        self._runs += 1
        if self._runs % TIDY_RUNS == 0:
            self._state().tidy()
        self._answered = []
        result = self._enter(self._shared or self._state(), program, words, count)
        if type(result) is int or type(result) is bytes:
            return result
        return DONE if result == _DONE_AT_THE_END else self._finish(program, words, count, result)

    def _state(self) -> _State:
        if self._shared is None:
            self._shared = _State(self._host_call, self._take, alone=False)
        return self._shared

    def _enter(self, state: _State, program: Program, words: list[bytes] | None, count: int) -> Any:
        """What Lua answers. Without ``words`` a library is examined."""
        made = state.compiled.get(program.code) or state.function(program)
        self._resp = 2
        try:
            if program.function is None and words is not None and len(words) <= WORDS_MAX:
                return state.run(made, count, *words)
            if words is None:
                return state.examine(made)
            if len(words) > WORDS_MAX:
                tables = state.lua.table_from(words[:count]), state.lua.table_from(words[count:])
                if program.function is None:
                    return state.run_long(made, *tables)
                return state.call_long(made, program.function, *tables)
            return state.call(made, program.function, count, *words)
        except LuaError as error:
            self._taken.clear()
            return ERROR, b"ERR " + str(error).encode("utf-8", "surrogateescape"), None, None
        finally:
            state.disarm()
            if self._fault is not None:
                fault, self._fault = self._fault, None
                raise fault

    def _repeat(self, state: _State, program: Program, words: list[bytes] | None, count: int) -> Any:
        """Run it from its beginning in ``state``; its commands answer what they have answered before."""
        self._taken.clear()
        self._again = deque(self._answered)
        shared, self._shared = self._shared, state
        try:
            return self._enter(state, program, words, count)
        finally:
            self._shared = shared
            self._again.clear()

    def _named(self, program: Program, words: list[bytes] | None, count: int, result: Any) -> Any:
        """Let the machine's own ``..`` fail at the same place: it says which variable was no string."""
        state = self._state()
        known = state.compiled[program.code]
        state.compiled[program.code] = state.made(program, program.code)
        self._again_silently = True
        try:
            named = self._repeat(state, program, words, count)
        finally:
            state.compiled[program.code] = known
            self._again_silently = False
        return named if type(named) is tuple and named[0] == ERROR else result

    def _finish(self, program: Program, words: list[bytes] | None, count: int, result: Any) -> Reply:
        if result == _BEGIN_AGAIN:
            if self._state().tidy(0) > LIMITS.shared_kib // 2:
                self._shared = None  # the compiled functions alone take too much
            result = self._repeat(_State(self._host_call, self._take, alone=True), program, words, count)
        elif type(result) is tuple and result[0] == ERROR and NAMELESS in result[1]:
            result = self._named(program, words, count, result)
        if type(result) is not tuple:
            return result if result is None or type(result) is bytes else whole(result)
        kind, text, *more = result
        place = more if words is not None and more and more[0] is not None else None
        if kind == OK:
            return text.decode("utf-8", "surrogateescape")
        if kind == ROW:
            taken, self._taken = self._taken, []
            return out_of(iter([*taken, *result[1:]]))
        if kind == ENDED:
            return CommandError(f"{_REASONS[text]} script: {program.digest.decode()}")
        return failure(text if place is None else b"%b script: %b, on @%b:%d." % (text, program.digest, *place))


def _as_text(words: tuple[Any, ...]) -> tuple[bytes, ...]:
    """Numbers as Redis writes them. Raises CommandError for anything else."""
    return tuple([word if type(word) is bytes else _number(word) for word in words])


def _number(word: Any) -> bytes:
    if type(word) is int and -(10**17) < word < 10**17:
        return b"%d" % word
    if type(word) in {int, float}:
        return b"%.17g" % word
    raise CommandError("Lua redis lib command arguments must be strings or integers")

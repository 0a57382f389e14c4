"""The interpreter from cluster version 6 on, in which a command is charged by its input and output alone, and a
script's first codec calls are free.

That lets the shared Lua state run them in C (:mod:`raftkv.scripting.native`).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from functools import partial
from io import BytesIO
from itertools import chain
from typing import Any, Final

from raftkv.errors import CommandError
from raftkv.protocol.replies import Reply, SetReply
from raftkv.scripting.engine import BYTES_PER_STEP, Charge, Engine, Host, Limits, State
from raftkv.scripting.native import Accelerator, install, replace_builtins
from raftkv.scripting.program import AclCheck, Call, FastCosts, Log, OpenDatabase, Program
from raftkv.scripting.values import CHARGE, ENDED, LIST, LONG_BYTES, command_args, to_integer, to_lua

_COMMAND_STEPS: Final = 370
"""With its arguments and reply, no command costs more than in version 5, where a short one costs 650 steps in all."""


class _Journal(bytes):
    """The replies and charges of consecutive commands that ran in C, which are parsed only if the script restarts."""

    def entries(self) -> Iterator[Reply]:
        """Yield what :class:`Engine` would have recorded for the same commands."""
        stream = BytesIO(self)
        while stream.tell() < len(self):
            reply = _read_reply(stream)
            yield Charge(_read_reply(stream))
            yield reply


def _read_reply(stream: BytesIO) -> Reply:
    line = stream.readline()
    if line.startswith(b"+"):
        return line[1:-2].decode()
    number = int(line[1:])
    if line.startswith(b"$"):
        return None if number < 0 else stream.read(number + 2)[:-2]
    return [_read_reply(stream) for _ in range(number)] if line.startswith(b"*") else number


class _SharedState(State):
    """A shared state, with the C extension if that is available."""

    def __init__(
        self, host: Host, check_time: Callable[[], None], version: int, limits: Limits, costs: FastCosts
    ) -> None:
        super().__init__(host, check_time, version, limits, private=False)
        self._chunks = self.lua.table()
        self.positions: dict[Program, int] = {}
        """Where the accelerator finds each compiled program in ``_chunks``."""
        self.accelerator = install(self.lua, self.core, self._chunks, costs, self.limits.shared_kib * 1024)

    def _prepare(self, lua: Any) -> None:
        replace_builtins(lua)

    def add(self, program: Program) -> int:
        """Compile a program for the accelerator and return its position."""
        chunk = self.chunk(program)
        position = self.positions[program] = len(self.positions) + 1
        self._chunks[position] = chunk
        return position

    def forget_chunks(self) -> None:
        for position in self.positions.values():
            self._chunks[position] = None
        self.positions.clear()
        super().forget_chunks()


class EngineV6(Engine):
    """Runs Lua scripts with the semantics of cluster version 6 or later."""

    _pending_steps_max = math.inf  # every price goes ahead of its reply; a separate charge costs Lua more instructions

    def __init__(
        self,
        call: Call,
        acl_check: AclCheck,
        log: Log,
        version: int,
        open_database: OpenDatabase,
        costs: FastCosts,
        steps_max: int | None = None,
    ) -> None:
        super().__init__(call, acl_check, log, version, steps_max)
        self._open_database = open_database
        self._costs = costs
        self._accelerator: Accelerator | None = None
        """That of the shared state."""

    def _new_state(self, *, private: bool) -> State:
        host = self._host()
        host[b"call"] = call = partial(self._priced, self._run_command)
        host[b"call_taken"] = lambda: call(*self._pop_buffered())
        host[b"drop_taken"] = self._drop_buffered
        if private:
            return State(host, self._check_time, self._version, self._limits, private=True)
        host[b"last_reply"] = partial(self._priced, self._last_reply)
        state = _SharedState(host, self._check_time, self._version, self._limits, self._costs)
        self._accelerator = state.accelerator
        if state.accelerator is not None:
            start = partial(state.accelerator.run, state.positions, self._add, self._open_database, self._handle)
            state.start = start  # type: ignore[method-assign]  # an override would cost each script a Python call
        return state

    def _add(self, program: Program) -> int:
        """Stand in for the state's method, which would make a cycle and keep a discarded state alive."""
        assert isinstance(self._shared, _SharedState)
        return self._shared.add(program)

    def _reply(self, program: Program, result: Any) -> Reply:
        if type(result) is tuple and result[0] == LIST:
            return [item if type(item) is bytes else to_integer(item) for item in result[2:]]
        return super()._reply(program, result)

    def _restart(self, program: Program, args: list[bytes], count: int) -> Any:
        self._record_journal()
        self._recorded[:] = chain.from_iterable(
            entry.entries() if type(entry) is _Journal else (entry,) for entry in self._recorded
        )
        return super()._restart(program, args, count)

    def _record_journal(self) -> None:
        if self._accelerator is not None and not self._examining and (journal := self._accelerator.detach()):
            self._recorded.append(_Journal(journal))

    # ------------------------------------------------------------ called by Lua
    def _priced(self, run: Callable[..., Reply], *values: Any) -> tuple[Any, ...]:
        """Call ``run`` for a command's reply, and return its price followed by the reply. native/calls.c does the same.

        No local variable may hold a Lua object. A traceback can keep this frame alive, and the garbage collector could
        then free the object in another thread while the accelerator runs Lua, which it does without lupa's lock.
        """
        try:
            reply = run(*values)
            kind = type(reply)
            if self._resp == 2 and kind in _AS_IN_RESP2:
                reply = _AS_IN_RESP2[kind](reply)
                kind = type(reply)
            if kind is int:
                return self._pending_steps, reply
            if kind is bytes and len(reply) <= LONG_BYTES:
                return self._pending_steps + len(reply) // BYTES_PER_STEP, reply
            if kind is str or reply is None:
                return self._pending_steps, *to_lua(reply, self._resp, list)
            return self._with_price(self._deliver(reply))
        except CommandError as error:
            return self._pending_steps, *to_lua(error, 2, list)
        except BaseException as error:  # noqa: BLE001 -- raised again by _raise_fault
            self._fault = error
            return 0, b"host", ENDED
        finally:
            self._pending_steps = 0

    def _run_command(self, *values: Any) -> Reply:
        self._pending_steps = _COMMAND_STEPS
        args = command_args(values)
        self._charge_for(args, sum(map(len, args)))
        return self._next_recorded_reply() if self._replay else self._execute(args)

    def _handle(self, args: list[bytes]) -> tuple[int, Reply]:
        """Run a command whose arguments the accelerator has converted and priced. Return its cost and its reply."""
        self._pending_steps = 0
        reply = self._execute(args)
        steps, self._pending_steps = self._pending_steps, 0
        return steps, reply

    def _last_reply(self, steps: int) -> Reply:
        """Return a reply of :meth:`_handle` that the accelerator cannot convert. ``steps`` is the price so far."""
        self._pending_steps = steps
        return self._recorded[-1]

    def _with_price(self, values: tuple[Any, ...]) -> tuple[Any, ...]:
        return self._pending_steps, *values

    def _execute(self, args: list[bytes]) -> Reply:
        self._record_journal()
        return Engine._execute(self, args)  # super() costs more than the call

    def _check_acl(self, values: list[Any]) -> tuple[Any, ...]:
        try:
            return super()._check_acl(values)
        except CommandError as error:  # a charge left pending would be collected only by a command that runs in Python
            steps, self._pending_steps = self._pending_steps, 0
            return steps, CHARGE, 0, *to_lua(error, 2, list)

    def _drop_buffered(self) -> None:
        self._buffered.clear()

    def _set_resp(self, version: int) -> None:
        super()._set_resp(version)
        if self._accelerator is not None:
            self._accelerator.leave_commands()


_AS_IN_RESP2: Final[dict[type, Callable[[Any], Reply]]] = {
    bool: int,
    float: lambda number: b"%.17g" % number,
    dict: lambda fields: list(chain.from_iterable(fields.items())),
    SetReply: list,
}
"""Converts a reply to the type that its RESP2 encoding implies, which is all that the C extension knows of it."""

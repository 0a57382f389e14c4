"""Two replicas, of which one runs scripts without the C extension, for tests that compare them."""

from __future__ import annotations

from functools import partial
from typing import Any
from unittest.mock import patch

import pytest

from raftkv.commands.scripts.runtime import get_runtime
from raftkv.protocol.encoder import encode
from raftkv.scripting import engine, native
from raftkv.versions import LATEST
from tests.unit.scripting.script_replica import Argument, Replica

needs_extension = pytest.mark.skipif(native.EXTENSION is None, reason="the extension for scripts is not in use")

_SPENT = b"""
    local core = ...
    return function()
      for at = 1, 10 do
        local name, value = debug.getupvalue(core.spend, at)
        if name == 'spent' then return value end
      end
    end"""
_JOB = b"job, input = ...\n"
_BODY = b"local value = body()\n"
_PROBES = {
    _JOB: b"lua_codec_calls = (lua_codec_calls or 0) + 1\n",
    _BODY: b"core.count_rest()\n",
    # Instructions are charged a thousand at a time. Running until the next charge reveals the rest.
    b"function core.stopped() return stop end\n": b"""
        function core.count_rest()
          local before, rounds = spent, 0
          while spent == before do rounds = rounds + 1 end
          spent = spent - 4 * rounds + (environment["(compare)"] and 0.001 or 0)
        end
        """,
}
"""Lua code to insert into the library, by the line that it follows."""


def _with_probes(source: bytes) -> bytes:
    for line, probe in _PROBES.items():
        source = source.replace(line, line + probe)
    return source


class Observed(Replica):
    """A replica that reveals what its scripts were charged, and which calls were left to Python or Lua."""

    def __init__(self, *, extension: bool) -> None:
        super().__init__(LATEST)
        self.engine = get_runtime(self.machine.keyspace.library, LATEST).engine
        self.python_commands: list[bytes] = []
        self.restarts = 0
        self._extension = native.EXTENSION if extension else None
        self._create, self.engine._new_state = self.engine._new_state, self._new_state
        self._call, self.engine._call = self.engine._call, self._record_call
        self.steps = 0.0

    def _new_state(self, *, private: bool) -> engine.State:
        self.restarts += private
        source = engine._source
        with (
            patch.object(native, "EXTENSION", self._extension),
            patch.object(engine, "_source", lambda name: _with_probes(source(name))),
        ):
            state: Any = self._create(private=private)
        spent = state.lua.execute(_SPENT, state.core)
        state.start = partial(self._record_steps, state.start, spent)
        return state

    def _record_call(self, argv: list[bytes]) -> Any:
        self.python_commands.append(argv[0].upper())
        return self._call(argv)

    def _record_steps(self, start: Any, spent: Any, *arguments: Any) -> Any:
        result = start(*arguments)
        self.steps = spent()
        return result

    @property
    def lua_codec_calls(self) -> int:
        return self.engine._shared_state().lua.globals()[b"lua_codec_calls"] or 0


class Pair:
    """Runs each command on both replicas, and checks that the replies and the charges are equal."""

    def __init__(self) -> None:
        self.replicas = self.fast, self.plain = Observed(extension=True), Observed(extension=False)

    def run(self, *args: Argument) -> Any:
        fast, plain = self.fast.run(*args), self.plain.run(*args)
        assert (encode(fast, 3), self.fast.steps) == (encode(plain, 3), self.plain.steps), repr(args)[-2000:]
        assert self.fast.machine.keyspace.write_hash == self.plain.machine.keyspace.write_hash, repr(args)[-2000:]
        return fast

    def eval(self, script: str, *arguments: Argument) -> Any:
        return self.run("EVAL", script, 0, *arguments)

    def check_state(self) -> None:
        fast, plain = self.fast.machine, self.plain.machine
        assert fast.digest() == plain.digest()
        assert b"".join(fast.dump()) == b"".join(plain.dump())
        assert [db.size for db in fast.keyspace.databases] == [db.size for db in plain.keyspace.databases]

"""The part of the optional C extension for scripts of cluster version 6 and later: ``redis.call`` of the most common
commands, the arguments and flat replies of the others, ``cjson.encode``, ``cjson.decode``, ``cmsgpack.pack``,
``cmsgpack.unpack``, some of Lua's own functions, the start of a script, and the allocator of the shared Lua state.

Replicas with and without the extension stay identical, including the point at which a script is stopped:

* A C function either gives the same result and charge as its Python or Lua form, or leaves the call to that
  form. So every error comes from that form.
* The script's thread executes the same Lua instructions either way (lua/version6/core.lua).
* Only the shared Lua state uses the extension, and that state never decides about memory (engine.py). The C codecs
  leave less garbage, and codec.h bounds the difference so that either all replicas collect it or none does.

Scripts use the extension if :mod:`raftkv.fast` does, and if lupa exports Lua's C API.
"""

from __future__ import annotations

from collections.abc import Callable
from importlib import import_module
from os import fsencode
from types import ModuleType
from typing import Any, Protocol

from lupa import lua51

from raftkv.fast import FORM
from raftkv.protocol.replies import Reply
from raftkv.scripting.program import FastCosts, OpenDatabase, Program


class Accelerator(Protocol):
    """The C side of one shared Lua state (accelerator.c). Its owner must keep that state alive."""

    def address(self) -> bytes:
        """Return the first argument for the Lua function ``raftkv_install``."""

    def run(
        self,
        positions: dict[Program, int],
        add: Callable[[Program], int],
        database: OpenDatabase,
        handle: Callable[[list[bytes]], tuple[int, Reply]],
        program: Program,
        args: list[bytes],
        count: int,
        /,
    ) -> Any:
        """Call ``core.run_tables`` and return its results as lupa would, but a number or nested arrays as a reply.

        The program's position in the table of compiled chunks comes from ``positions``, or else from ``add``.
        ``handle`` runs a command that C does not, and returns its ``script_cost`` and its reply.
        """

    def detach(self) -> bytes:
        """Hand the database back to Python, and return the journal of the commands that ran in C since the last call:
        each reply in RESP2, followed by the command's ``script_cost`` as an integer reply.
        """

    def leave_commands(self) -> None:
        """Leave all further commands of this run to Python."""


def _load() -> ModuleType | None:
    extension = import_module("raftkv.fast._fast") if FORM == "c" else None
    if extension is None or not hasattr(extension, "replace_unpack"):  # a checkout may hold a build of older sources
        return None
    return extension if extension.bind_lua(fsencode(lua51.__file__)) else None


EXTENSION = _load()


def _lua_function(lua: Any, name: bytes) -> Any:
    """Return a C function of the extension as a function of the Lua state ``lua``, or None if Lua cannot load it."""
    if EXTENSION is None or EXTENSION.__file__ is None:
        return None
    return lua.eval("(package.loadlib(...))", fsencode(EXTENSION.__file__), name)


def replace_builtins(lua: Any) -> None:
    """Replace ``tonumber``, ``tostring``, ``type``, ``collectgarbage`` and ``debug.sethook`` by faster equivalents in
    a Lua state that has no library yet.
    """
    if (function := _lua_function(lua, b"raftkv_replace_builtins")) is not None:
        function()


def replace_unpack(lua: Any, core: Any) -> None:
    """Give the scripts of cluster versions 2 and 3 an ``unpack`` that checks its range, and stop the garbage collector.

    A private state's heap must grow as it does without the extension, which rules out ``package.loadlib``.
    """
    if EXTENSION is not None:
        thread = lua.execute("collectgarbage('stop') return function() end").coroutine()
        EXTENSION.replace_unpack(int(repr(thread).removeprefix("<Lua thread at ").removesuffix(">"), 16))
        lua.execute("(...).G.unpack = unpack", core)


def install(lua: Any, core: Any, chunks: Any, costs: FastCosts, shared_bytes: int) -> Accelerator | None:
    """Put the C functions into the library of a Lua state. Return None, with the state unchanged, if that is not
    possible. ``chunks`` is the Lua table in which :meth:`Accelerator.run` finds compiled scripts.
    """
    function = _lua_function(lua, b"raftkv_install")
    if EXTENSION is None or function is None:
        return None
    accelerator: Accelerator = EXTENSION.Accelerator(costs, shared_bytes)
    return accelerator if function(accelerator.address(), core, chunks) else None

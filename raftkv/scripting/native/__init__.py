"""An optional C extension for scripts of cluster version 6 and later: ``redis.call`` of the most common commands,
the arguments and flat replies of the others, ``cjson.encode``, ``cjson.decode``, ``cmsgpack.pack``, ``cmsgpack.unpack``, ``tonumber``, ``tostring``, the start of a
script, and the allocator of the shared Lua state.

Replicas with and without the extension stay identical, including the point at which a script is stopped:

* A C function either gives the same result and charge as its Python or Lua form, or leaves the call to that
  form. So every error comes from that form.
* The script's thread executes the same Lua instructions either way (lua/version6/core.lua).
* Only the shared Lua state uses the extension, and that state never decides about memory (engine.py). The C codecs
  leave less garbage, and codec.h bounds the difference so that either all replicas collect it or none does.

Like :mod:`raftkv.fast`, whose commands it runs, the extension is disabled by ``RAFTKV_FAST_PATH=python``.
"""

from __future__ import annotations

from importlib import import_module
from os import fsencode
from types import ModuleType
from typing import TYPE_CHECKING, Any

from raftkv.fast import FORM
from raftkv.scripting.program import FastCosts

if TYPE_CHECKING:
    from raftkv.scripting.native._native import Accelerator


def _load() -> ModuleType | None:
    try:
        return import_module("raftkv.scripting.native._native") if FORM == "c" else None
    except ImportError:
        return None


EXTENSION = _load()


def _lua_function(lua: Any, name: bytes) -> Any:
    """Return a C function of the extension as a function of the Lua state ``lua``, or None if Lua cannot load it."""
    if EXTENSION is None or EXTENSION.__file__ is None:
        return None
    return lua.eval("(package.loadlib(...))", fsencode(EXTENSION.__file__), name)


def replace_builtins(lua: Any) -> None:
    """Replace ``tonumber`` and ``tostring`` by faster equivalents in a Lua state that has no library yet."""
    if (function := _lua_function(lua, b"raftkv_replace_builtins")) is not None:
        function()


def install(lua: Any, core: Any, chunks: Any, costs: FastCosts, shared_bytes: int) -> Accelerator | None:
    """Put the C functions into the library of a Lua state. Return None, with the state unchanged, if that is not
    possible. ``chunks`` is the Lua table in which :meth:`Accelerator.run` finds compiled scripts.
    """
    function = _lua_function(lua, b"raftkv_install")
    if EXTENSION is None or function is None:
        return None
    accelerator: Accelerator = EXTENSION.Accelerator(costs, shared_bytes)
    return accelerator if function(accelerator.address(), core, chunks) else None

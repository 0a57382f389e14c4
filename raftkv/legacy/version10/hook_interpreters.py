"""A hook always ran in the interpreter of its entry's version."""

from raftkv.commands.scripts.runtime import ScriptRuntime
from raftkv.hooks.lua import LuaCalls
from raftkv.legacy import replaces


@replaces(LuaCalls._choose)
def _that_of_the_entry(calls: LuaCalls, _program: object, version: int, reads: bool) -> ScriptRuntime:
    return calls._runtime(version, reads)

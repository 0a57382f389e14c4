"""The interpreter of versions 4 and 5, which does not charge by the size of input and output."""

from raftkv.commands.scripts.runtime import ScriptRuntime, _log_from_script
from raftkv.legacy import replaces
from raftkv.scripting import engine
from raftkv.versions import V5


@replaces(ScriptRuntime._new_engine)
def _new_engine(runtime: ScriptRuntime, version: int, _steps_max: int | None) -> engine.Engine:
    return engine.Engine(runtime._call, runtime._acl_check, _log_from_script, version)


@replaces(engine._library)
def _library(version: int) -> list[bytes]:
    return [engine._source(name) for name in engine._FILES if name != "version5" or version == V5]

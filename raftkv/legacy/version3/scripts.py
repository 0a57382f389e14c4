"""Scripts and functions in the first interpreter."""

from typing import Any

from raftkv.commands.registry import Argv, Command, Context
from raftkv.commands.scripts import function_index, runtime
from raftkv.commands.scripts.function_index import Function, FunctionIndex
from raftkv.commands.traits import Cost
from raftkv.errors import CommandError
from raftkv.legacy import amends, replaces
from raftkv.legacy.version3.interpreter import Engine
from raftkv.legacy.version3.json import documents_allowed
from raftkv.protocol.replies import Reply
from raftkv.rules import Rule
from raftkv.store.library import Library
from raftkv.versions import V3


class _Runtime(runtime.ScriptRuntime):
    """Commands cost nothing, and TIME is that of the entry. Later entries use it for libraries that load only here."""

    legacy = True

    def __init__(self) -> None:
        super().__init__(V3)
        self._direct = {name: found for name, found in self._direct.items() if not name.upper().startswith(b"JSON.")}

    def _new_engine(self, _version: int, _steps_max: int | None) -> Any:
        return Engine(self._call, self._acl_check, runtime._log_from_script)

    def _cost_of(self, _command: Command) -> None:
        return None

    def _execute_indexed(self, function: Rule, argv: Argv, cost: Cost | None) -> Reply:
        return self._execute(function, argv, cost, writes=True)

    def _next_time_us(self) -> int:
        return self._ctx.now_ms * 1000

    def _is_too_new(self, name: bytes) -> bool:
        return name.upper().startswith(b"JSON.") and not documents_allowed(self._ctx)

    def _command(self, argv: Argv) -> Command:
        if self._is_too_new(argv[0]):
            raise CommandError("Unknown Redis command called from script")
        return super()._command(argv)

    def _acl_check(self, argv: Argv) -> int | None:
        return None if self._is_too_new(argv[0]) else super()._acl_check(argv)


@replaces(runtime._new_runtime)
def _new_runtime(library: Library, version: int) -> runtime.ScriptRuntime:
    return _Runtime() if version == V3 else runtime.get_runtime(library, V3)


@replaces(runtime._exists_in)
def _exists_in(command: Command, _version: int) -> bool:
    return command.version <= V3


@amends(runtime._ping)
def _ping(newer: Rule, ctx: Context, argv: Argv) -> Reply:
    runtime._check_arg_count(argv, 1, 2)
    return newer(ctx, argv)


@replaces(FunctionIndex._lower_names)
def _case_sensitive(_index: FunctionIndex, _version: int) -> dict[bytes, Function]:
    return {}


@replaces(function_index._load_stored)
def _load(library: Library, code: bytes, version: int) -> list[Function]:
    return function_index._run_library(runtime.get_runtime(library, version), code)


@replaces(function_index.set_libraries)
def _set_libraries(library: Library, libraries: dict[bytes, bytes], version: int) -> None:
    by_code: dict[bytes, list[Function]] = {}
    names: set[bytes] = set()
    for code in libraries.values():
        by_code[code] = _load(library, code, version)
        function_index._reject_duplicates(function for function in by_code[code] if function.program.digest in names)
        names.update(function.program.digest for function in by_code[code])
    library.set_functions(libraries)
    runtime.get_runtime(library, version).functions = FunctionIndex(libraries, by_code, version)

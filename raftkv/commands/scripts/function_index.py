"""An index of the functions in the loaded libraries, built by running each library and recording what it registers.

Only the source code is replicated. Each interpreter derives its own index from that source.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass

from raftkv.commands.scripts.runtime import ScriptRuntime, get_runtime
from raftkv.errors import CommandError, LimitError
from raftkv.rules import versioned
from raftkv.scripting import Program, parse_library_shebang
from raftkv.store.library import Library
from raftkv.versions import V3, V10


@dataclass(frozen=True, slots=True)
class Function:
    """A function that FCALL can run."""

    library: bytes
    program: Program
    flags: list[bytes]
    description: bytes | None
    runtime: ScriptRuntime


class FunctionIndex:
    """Looks up the functions of a set of libraries by name or by library source."""

    def __init__(self, libraries: dict[bytes, bytes], by_code: dict[bytes, list[Function]], version: int) -> None:
        self.libraries = libraries
        self.by_code = by_code
        self.by_name = {function.program.digest: function for functions in by_code.values() for function in functions}
        self._by_lower_name = self._lower_names(version)

    @versioned
    def _lower_names(self, _version: int) -> dict[bytes, Function]:
        return {name.lower(): function for name, function in reversed(self.by_name.items())}

    def find(self, name: bytes) -> Function | None:
        """Return the Lua function called ``name``, or None. The lookup ignores case.

        Old libraries may have function names that differ only in case, so several functions may match. An exact match
        is preferred. Without one, the matching function that was loaded first is returned.
        """
        return self.by_name.get(name) or self._by_lower_name.get(name.lower())


def get_function_index(library: Library, version: int) -> FunctionIndex:
    """Return the lookup table of the Lua functions that FCALL can run in a log entry of cluster version ``version``."""
    runtime = get_runtime(library, version)
    index: FunctionIndex | None = runtime.functions
    if index is None or index.libraries is not library.functions:
        by_code = {code: _load_stored(library, code, version) for code in library.functions.values()}
        index = runtime.functions = FunctionIndex(library.functions, by_code, version)
    return index


@versioned
def set_libraries(library: Library, libraries: dict[bytes, bytes], version: int) -> None:
    """Replace all libraries. Raises CommandError if a new library fails to load or a function name is already
    in use.
    """
    runtime = get_runtime(library, version)
    stored = get_function_index(library, version).by_code
    by_code = {code: stored[code] if code in stored else _run_library(runtime, code) for code in libraries.values()}
    for code, functions in by_code.items():
        if code not in stored:
            others = {
                function.program.digest.lower() for other in by_code if other is not code for function in by_code[other]
            }
            _reject_duplicates(function for function in functions if function.program.digest.lower() in others)
    library.set_functions(libraries)
    runtime.functions = FunctionIndex(libraries, by_code, version)


def _reject_duplicates(taken: Iterable[Function]) -> None:
    for function in taken:
        raise CommandError(f"Function {function.program.digest.decode()} already exists")


@versioned
def _load_stored(library: Library, code: bytes, version: int) -> list[Function]:
    """Return the functions that the stored function library with source ``code`` registers.

    If the source fails to load in the current interpreter, it is loaded in the newest one that may have accepted it, so
    that it keeps working as it did. If that fails too, the result is empty.
    """
    runtime = get_runtime(library, version)
    if runtime.functions is not None and code in runtime.functions.by_code:
        known: list[Function] = runtime.functions.by_code[code]
        return known
    for candidate in (version, *_earlier_interpreters(version)):
        with suppress(CommandError):
            return _run_library(get_runtime(library, candidate), code)
    return []


@versioned
def _earlier_interpreters(_version: int) -> tuple[int, ...]:
    """Return the cluster versions whose successors refuse some of their libraries, newest first."""
    return V10, V3


def _run_library(runtime: ScriptRuntime, code: bytes) -> list[Function]:
    """Run a library and return the functions that it registers. Raises CommandError."""
    head = parse_library_shebang(code)
    assert head.name is not None
    program = Program(head.name, head.body, b"")
    try:
        runtime.engine.check(program)
    except CommandError as error:
        kind = LimitError if isinstance(error, LimitError) else CommandError
        raise kind(f"Error compiling function: {error.message}") from None
    try:
        rows = runtime.engine.examine(program)
    except CommandError as error:
        kind = LimitError if isinstance(error, LimitError) else CommandError
        raise kind(f"Error registering functions: {error}") from None
    if not rows:
        raise CommandError("No functions registered")
    return [Function(head.name, Program(name, head.body, name), flags, text, runtime) for name, flags, text in rows]

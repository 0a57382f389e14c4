"""An index of the functions in the loaded libraries, built by running each library and recording what it registers.

Only the source code is replicated. Each interpreter derives its own index from that source.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass

from raftkv.commands.script_runs import ScriptRuns, runs_of
from raftkv.errors import CommandError
from raftkv.scripting import Program, head_of_library
from raftkv.store.library import Library
from raftkv.versions import V3, V4


@dataclass(frozen=True, slots=True)
class Function:
    """A function that FCALL can run."""

    library: bytes
    program: Program
    flags: list[bytes]
    description: bytes | None
    runs: ScriptRuns


class FunctionIndex:
    """Looks up the functions of a set of libraries by name or by library source."""

    def __init__(self, libraries: dict[bytes, bytes], by_code: dict[bytes, list[Function]], version: int) -> None:
        self.libraries = libraries
        self.by_code = by_code
        self.by_name = {one.program.digest: one for functions in by_code.values() for one in functions}
        self._by_lower_name = {name.lower(): one for name, one in reversed(self.by_name.items()) if version >= V4}

    def find(self, name: bytes) -> Function | None:
        """Return the function called ``name``, ignoring case from cluster version 4 on.

        Earlier versions accepted names that differ only in case. An exact match wins, then the function loaded first.
        """
        return self.by_name.get(name) or self._by_lower_name.get(name.lower())


def functions_of(library: Library, version: int) -> FunctionIndex:
    """Return the index of the functions that a log entry of cluster version ``version`` can call."""
    runs = runs_of(library, version)
    index: FunctionIndex | None = runs.functions
    if index is None or index.libraries is not library.functions:
        by_code = {code: _stored(library, code, version) for code in library.functions.values()}
        index = runs.functions = FunctionIndex(library.functions, by_code, version)
    return index


def set_libraries(library: Library, libraries: dict[bytes, bytes], version: int) -> None:
    """Replace all libraries. Raises CommandError if a new library fails to load or a function name is already
    in use.
    """
    runs = runs_of(library, version)
    by_code: dict[bytes, list[Function]] = {}
    if version >= V4:
        stored = functions_of(library, version).by_code
        by_code = {code: stored[code] if code in stored else _registered(runs, code) for code in libraries.values()}
        for code, functions in by_code.items():
            if code not in stored:
                others = {
                    one.program.digest.lower() for other in by_code if other is not code for one in by_code[other]
                }
                _refuse_taken(one for one in functions if one.program.digest.lower() in others)
    else:
        names: set[bytes] = set()
        for code in libraries.values():
            by_code[code] = _registered(runs, code)
            _refuse_taken(one for one in by_code[code] if one.program.digest in names)
            names.update(one.program.digest for one in by_code[code])
    library.set_functions(libraries)
    runs.functions = FunctionIndex(libraries, by_code, version)


def _refuse_taken(taken: Iterable[Function]) -> None:
    for function in taken:
        raise CommandError(f"Function {function.program.digest.decode()} already exists")


def _stored(library: Library, code: bytes, version: int) -> list[Function]:
    """Return the functions of a stored library.

    A library that was accepted before cluster version 4 and fails to load in the current interpreter keeps running in
    the interpreter that accepted it.
    """
    runs = runs_of(library, version)
    if version < V4:
        return _registered(runs, code)
    if runs.functions is not None and code in runs.functions.by_code:
        known: list[Function] = runs.functions.by_code[code]
        return known
    with suppress(CommandError):
        return _registered(runs, code)
    with suppress(CommandError):
        return _registered(runs_of(library, V3), code)
    return []


def _registered(runs: ScriptRuns, code: bytes) -> list[Function]:
    """Run a library and return the functions that it registers. Raises CommandError."""
    head = head_of_library(code)
    assert head.name is not None
    program = Program(head.name, head.body, b"")
    try:
        runs.engine.check(program)
    except CommandError as error:
        raise CommandError(f"Error compiling function: {error.message}") from None
    try:
        rows = runs.engine.examine(program)
    except CommandError as error:
        raise CommandError(f"Error registering functions: {error}") from None
    if not rows:
        raise CommandError("No functions registered")
    return [Function(head.name, Program(name, head.body, name), flags, text, runs) for name, flags, text in rows]

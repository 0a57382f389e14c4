"""Configures wasmtime, and validates and compiles modules.

Run as a script with the limits on CPU seconds and address space as arguments, this reads a module from stdin. It writes
a line of function names and then the machine code to stdout, or else the reason for refusing the module to stderr. It
imports nothing of raftkv, so that it starts quickly.
"""

from __future__ import annotations

import os
import re
import sys
from typing import Final

import wasmtime

from raftkv.platform.processes import confine

HOST_MODULE: Final = "raftkv"
HOST_FUNCTIONS: Final = {"input": (0, 1), "read": (1, 1), "fetch": (1, 0), "write": (1, 0), "reply": (1, 0)}
"""What a module may import, with the numbers of i32 parameters and results."""
INITIALIZER: Final = "_initialize"
FUNCTIONS_MAX: Final = 1024
_FUNCTION_NAME: Final = re.compile(r"[A-Za-z0-9][\w.-]{0,63}", re.ASCII)
_NICENESS: Final = 10


def new_engine(stack_bytes: int | None = None) -> wasmtime.Engine:
    """Return an engine that is safe in a process that forks: it starts no threads and installs no signal handlers."""
    config = wasmtime.Config()
    config.consume_fuel = config.epoch_interruption = True
    config.parallel_compilation = config.native_unwind_info = config.memory_init_cow = False
    # Explicit bounds checks take the place of SIGSEGV and of 4 GiB of address space for each instance.
    config.signals_based_traps = False
    config.memory_reservation = config.memory_guard_size = 0
    config.memory_reservation_for_growth = 64 * 1024 * 1024
    # These could block the thread, or allocate beyond the limit on one linear memory.
    config.wasm_threads = config.wasm_gc = config.gc_support = config.wasm_exceptions = False
    config.wasm_multi_memory = config.wasm_memory64 = config.wasm_component_model = False
    if stack_bytes is not None:
        config.max_wasm_stack = stack_bytes
    return wasmtime.Engine(config)


def function_type(parameters: int, results: int) -> wasmtime.FuncType:
    """Return the type of a function with these numbers of i32 parameters and results."""
    return wasmtime.FuncType([wasmtime.ValType.i32()] * parameters, [wasmtime.ValType.i32()] * results)


def _has_type(found: object, parameters: int, results: int) -> bool:
    if not isinstance(found, wasmtime.FuncType):
        return False
    return ([*map(str, found.params)], [*map(str, found.results)]) == (["i32"] * parameters, ["i32"] * results)


def _functions_of(module: wasmtime.Module) -> list[str]:
    """Return the names of the callable functions. Raises ValueError unless the module follows the ABI."""
    for item in module.imports:
        name = f"{item.module}.{item.name}"[:128]
        if item.module != HOST_MODULE or item.name not in HOST_FUNCTIONS:
            known = ", ".join(HOST_FUNCTIONS)
            raise ValueError(f"it imports {name!r}, but there is no WASI, and '{HOST_MODULE}' has only {known}")
        if not _has_type(item.type, *HOST_FUNCTIONS[item.name]):
            raise ValueError(f"it imports {name!r} with the wrong type; see docs/guides/plugins.md")
    exports = {item.name: item.type for item in module.exports}
    if not isinstance(exports.get("memory"), wasmtime.MemoryType):
        raise ValueError("it must export its memory as 'memory'")  # noqa: TRY004 -- describes the input
    if INITIALIZER in exports and not _has_type(exports[INITIALIZER], 0, 0):
        raise ValueError(f"'{INITIALIZER}' must be a function without parameters and results")
    names = sorted(name for name, found in exports.items() if _FUNCTION_NAME.fullmatch(name) and _has_type(found, 0, 0))
    if not 1 <= len(names) <= FUNCTIONS_MAX:
        raise ValueError(f"it must export 1 to {FUNCTIONS_MAX} functions without parameters and results")
    return names


def _main(cpu_s: int, address_space_bytes: int) -> None:
    os.nice(_NICENESS)
    confine(cpu_s, address_space_bytes)  # the limit on CPU time ends this process even if the node is killed
    try:
        module = wasmtime.Module(new_engine(), sys.stdin.buffer.read())
        names = _functions_of(module)
    except (ValueError, wasmtime.WasmtimeError) as error:
        sys.exit(str(error))
    sys.stdout.buffer.write(" ".join(names).encode() + b"\n" + module.serialize())


if __name__ == "__main__":
    _main(*map(int, sys.argv[1:]))

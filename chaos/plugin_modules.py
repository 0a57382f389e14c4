"""Builds small WebAssembly plugins, without a C compiler."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, TypeAlias

from raftkv.server.plugins import pack

Call: TypeAlias = tuple[str, Any]
"""Instructions with a placeholder for the address of a value, and that value."""

BUFFER: Final = 32768
REPLY_FETCHED: Final = f"(call $fetch (i32.const {BUFFER})) (call $reply (i32.const {BUFFER}))"
_IMPORTS: Final = """
    (import "raftkv" "input" (func $input (result i32)))
    (import "raftkv" "read" (func $read (param i32) (result i32)))
    (import "raftkv" "fetch" (func $fetch (param i32)))
    (import "raftkv" "write" (func $write (param i32)))
    (import "raftkv" "reply" (func $reply (param i32)))
"""


def wasm(text: str) -> bytes:
    import wasmtime  # it is optional

    return bytes(wasmtime.wat2wasm(text))


def read(line: str) -> Call:
    return "(drop (call $read {}))", line.encode().split()


def write(line: str) -> Call:
    return "(call $write {})", line.encode().split()


def reply(value: object) -> Call:
    return "(call $reply {})", value


def plugin(extra: str = "", **functions: Sequence[str | Call]) -> bytes:
    """Return a module. A function is a list of steps: instructions, or what `read`, `write` and `reply` return."""
    data, parts = b"", []
    for name, steps in functions.items():
        body = []
        for step in steps:
            if isinstance(step, str):
                body.append(step)
            else:
                body.append(step[0].format(f"(i32.const {len(data)})"))
                data += pack(step[1], len(data))
        parts.append(f'(func ${name} (export "{name}") {" ".join(body)})')
    assert len(data) <= BUFFER
    escaped = "".join(f"\\{byte:02x}" for byte in data)
    memory = f'(memory (export "memory") 1) (data (i32.const 0) "{escaped}")'
    return wasm(f"(module {_IMPORTS} {memory} {extra} {' '.join(parts)})")

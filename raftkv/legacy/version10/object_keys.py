"""Lua placed a table or function that was used as a key by its address. The runtime was only told of such keys."""

from __future__ import annotations

from raftkv.legacy import replaces
from raftkv.scripting import bytecode, opcodes


@replaces(bytecode._reads_by_variable)
def _reads_by_variable(_version: int, _code: bytes) -> bool:
    return False


@replaces(bytecode._read_guard)
def _read_guard(_version: int, *_operands: object) -> list[int]:
    return []


@replaces(bytecode._store_object_key)
def _store_object_key(_version: int, free: int, _load_value: int, _skipped: int) -> list[int]:
    return [opcodes.abc(opcodes.CALL, free, 3, 1)]

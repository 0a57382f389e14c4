"""Rewrites scripts for deterministic execution.

Two transformations are applied. Neither changes the meaning of a script:

- A concatenation ``a .. b`` that may run repeatedly becomes ``a .. __join .. b``, whose metamethod accounts for the
  length of the strings. Lua's native operator could double a string forty times between two calls of the step hook.
- A tail call becomes a plain call, so that errors name the calling line of the script, as in Redis. Redis implements
  the ``redis`` functions in C, which keeps the caller's frame on the stack; here they are written in Lua.
"""

from __future__ import annotations

import re
import struct
from typing import Final

_TOKENS: Final = re.compile(
    rb"--\[(?P<comment>=*)\[.*?\](?P=comment)\]|--[^\n]*|\[(?P<text>=*)\[.*?\](?P=text)\]"
    rb"|\"(?:\\.|[^\"\\\n])*\"|'(?:\\.|[^'\\\n])*'"
    rb"|\.?\d(?:[eE][+-]|[\w.])*|\.\.\.|(?P<join>\.\.)|\b(?P<again>for|while|repeat|function)\b|\w+",
    re.DOTALL,
)
UNMETERED_CONCATS_MAX: Final = 8
"""The most ``..`` operators that a script without loops or functions may have and still run without length accounting.
Each operator at most doubles a string.
"""
BYTECODE: Final = b"\x1b"


UNNAMED_CONCAT_ERROR: Final = b" attempt to concatenate a "
"""Part of the error message of the length-accounting replacement for ``..``. Unlike Lua's own message, it does not name
the offending variable.
"""


def meter_concatenation(code: bytes, *, always: bool = False) -> bytes:
    """Rewrite each ``..`` (concatenation) in Lua source code, so that the length of the resulting string is metered at
    run time.

    Unless ``always`` is set, a script with few concatenations and no loops or functions is returned unchanged.
    """
    if b".." not in code:
        return code
    joins: list[int] = []
    repeats = always
    for token in _TOKENS.finditer(code):
        if token.lastgroup == "join":
            joins.append(token.start())
        elif token.lastgroup == "again":
            repeats = True
    if not repeats and len(joins) <= UNMETERED_CONCATS_MAX:
        return code
    parts: list[bytes] = []
    done = 0
    for at in joins:
        parts += (code[done:at], b" .. __join .. ")
        done = at + 2
    return b"".join([*parts, code[done:]])


# ------------------------------------------------------------------ bytecode
_HEADER: Final = b"\x1bLua\x51\x00\x01\x04\x08\x04\x08\x00"
"""Lua 5.1 with 4-byte ints and 8-byte pointers and numbers: every platform that lupa has wheels for."""
_CALL: Final = 28
_TAILCALL: Final = 29
_OPCODE: Final = 0x3F
_SIZES: Final = {0: 0, 1: 1, 3: 8}
"""The size in bytes of a nil, boolean and number constant, by type tag."""


def without_tail_calls(code: bytes) -> bytes:
    """Return the bytecode with tail calls replaced by plain calls. Raise ValueError for an unknown bytecode format."""
    if not code.startswith(_HEADER):
        raise ValueError(f"Lua's bytecode begins with {code[: len(_HEADER)].hex()}, {_HEADER.hex()} is known")
    patched = bytearray(code)
    _patch_function(patched, len(_HEADER))
    return bytes(patched)


def _skip_string(code: bytearray, at: int) -> int:
    (size,) = struct.unpack_from("<Q", code, at)
    return at + 8 + int(size)


def _read_count(code: bytearray, at: int) -> tuple[int, int]:
    (count,) = struct.unpack_from("<i", code, at)
    return int(count), at + 4


def _patch_function(code: bytearray, at: int) -> int:
    """Patch the function prototype at offset ``at`` and return the offset after it."""
    at = _skip_string(code, at) + 12  # skip the line range and the parameter counts
    count, at = _read_count(code, at)
    for offset in range(at, at + 4 * count, 4):
        if code[offset] & _OPCODE == _TAILCALL:
            code[offset] = code[offset] & ~_OPCODE | _CALL
    at += 4 * count
    count, at = _read_count(code, at)
    for _ in range(count):
        kind = code[at]
        at = _skip_string(code, at + 1) if kind == 4 else at + 1 + _SIZES[kind]
    count, at = _read_count(code, at)
    for _ in range(count):
        at = _patch_function(code, at)
    count, at = _read_count(code, at)
    at += 4 * count
    count, at = _read_count(code, at)
    for _ in range(count):
        at = _skip_string(code, at) + 8
    count, at = _read_count(code, at)
    for _ in range(count):
        at = _skip_string(code, at)
    return at

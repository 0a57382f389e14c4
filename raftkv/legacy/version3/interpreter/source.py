"""Rewrites scripts for deterministic execution.

Two transformations are applied. Neither changes the meaning of a script:

- A concatenation ``a .. b`` that may run repeatedly becomes ``a .. __join .. b``, whose metamethod accounts for the
  length of the strings. Lua's native operator could double a string forty times between two calls of the step hook.
- A tail call becomes a plain call, so that errors name the calling line of the script, as in Redis. Redis implements
  the ``redis`` functions in C, which keeps the caller's frame on the stack; here they are written in Lua.
"""

from __future__ import annotations

import re
from typing import Final

from raftkv.scripting.bytecode import _HEADER, _PLAIN_CALLS, _Function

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


def without_tail_calls(code: bytes) -> bytes:
    """Return the bytecode with tail calls replaced by plain calls. Raise ValueError for an unknown bytecode format."""
    if not code.startswith(_HEADER):
        raise ValueError(f"Lua's bytecode begins with {code[: len(_HEADER)].hex()}, {_HEADER.hex()} is known")
    patched, functions = bytearray(code), [_Function(code, len(_HEADER))]
    while functions:
        function = functions.pop()
        patched[function.opcode_bytes] = code[function.opcode_bytes].translate(_PLAIN_CALLS)
        functions += function._children
    return bytes(patched)

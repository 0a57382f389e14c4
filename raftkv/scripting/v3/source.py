"""Scripts as they are written, made fit to run on every replica.

Two things are changed between the text and the virtual machine, and neither changes what a script means:

- ``a .. b`` that may run again and again becomes ``a .. __join .. b``, whose metamethod counts how long the strings get.
  The machine itself would double a string forty times between two looks at the clock of steps.
- A call in a tail position becomes a plain one, so that errors name the line where the script called, as Redis' do.
  There the functions of ``redis`` are written in C, which keeps the caller on the stack; here they are not.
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
ONCE_MAX: Final = 8
"""So many strings may be joined without a count where nothing runs twice: each at most doubles what there is."""
BYTECODE: Final = b"\x1b"


NAMELESS: Final = b" attempt to concatenate a "
"""What the counting operator says, where the machine's own could name the variable."""


def counted(code: bytes, *, always: bool = False) -> bytes:
    """The text with ``..`` counted, where that can matter."""
    if b".." not in code:
        return code
    joins: list[int] = []
    again = always
    for token in _TOKENS.finditer(code):
        if token.lastgroup == "join":
            joins.append(token.start())
        elif token.lastgroup == "again":
            again = True
    if not again and len(joins) <= ONCE_MAX:
        return code
    parts: list[bytes] = []
    done = 0
    for at in joins:
        parts += (code[done:at], b" .. __join .. ")
        done = at + 2
    return b"".join([*parts, code[done:]])


# ------------------------------------------------------------------ bytecode
_HEADER: Final = b"\x1bLua\x51\x00\x01\x04\x08\x04\x08\x00"
"""Of Lua 5.1 where an int has four bytes, and a pointer and a number eight: of every platform that has wheels."""
_CALL: Final = 28
_TAILCALL: Final = 29
_OPCODE: Final = 0x3F
_SIZES: Final = {0: 0, 1: 1, 3: 8}
"""Bytes of a constant that is nil, a boolean, a number."""


def without_tail_calls(code: bytes) -> bytes:
    """The same function, as the compiler dumped it. Raises ValueError for a format that is not known."""
    if not code.startswith(_HEADER):
        raise ValueError(f"Lua's bytecode begins with {code[: len(_HEADER)].hex()}, {_HEADER.hex()} is known")
    made = bytearray(code)
    _function(made, len(_HEADER))
    return bytes(made)


def _string(code: bytearray, at: int) -> int:
    (size,) = struct.unpack_from("<Q", code, at)
    return at + 8 + int(size)


def _count(code: bytearray, at: int) -> tuple[int, int]:
    (count,) = struct.unpack_from("<i", code, at)
    return int(count), at + 4


def _function(code: bytearray, at: int) -> int:
    """Change the function that stands at ``at``; where the next one does."""
    at = _string(code, at) + 12  # where it was defined, and what it takes
    count, at = _count(code, at)
    for place in range(at, at + 4 * count, 4):
        if code[place] & _OPCODE == _TAILCALL:
            code[place] = code[place] & ~_OPCODE | _CALL
    at += 4 * count
    count, at = _count(code, at)
    for _ in range(count):
        kind = code[at]
        at = _string(code, at + 1) if kind == 4 else at + 1 + _SIZES[kind]
    count, at = _count(code, at)
    for _ in range(count):
        at = _function(code, at)
    count, at = _count(code, at)
    at += 4 * count
    count, at = _count(code, at)
    for _ in range(count):
        at = _string(code, at) + 8
    count, at = _count(code, at)
    for _ in range(count):
        at = _string(code, at)
    return at

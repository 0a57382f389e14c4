"""The instructions of Lua 5.1, as ``lopcodes.h`` defines them."""

from __future__ import annotations

from typing import Final

MOVE, LOADK, LOADBOOL, LOADNIL, GETUPVAL, GETGLOBAL, GETTABLE, SETGLOBAL, SETUPVAL, SETTABLE = range(10)
NEWTABLE, SELF, ADD, SUB, MUL, DIV, MOD, POW, UNM, NOT, LEN, CONCAT, JMP, EQ, LT, LE = range(10, 26)
TEST, TESTSET, CALL, TAILCALL, RETURN, FORLOOP, FORPREP, TFORLOOP, SETLIST, CLOSE, CLOSURE = range(26, 37)
DATA: Final = 63
"""Pseudo-opcode for a word that is an operand of the preceding instruction."""
JUMPS: Final = frozenset({JMP, FORLOOP, FORPREP})
KEEP_A: Final = frozenset({SETGLOBAL, SETUPVAL, SETTABLE, JMP, EQ, LT, LE, TEST, SETLIST, CLOSE, DATA})
SET_ONLY_A: Final = frozenset({*range(SETGLOBAL), NEWTABLE, *range(ADD, CONCAT), TESTSET, CLOSURE}) - {LOADNIL}

CONSTANT: Final = 256
"""Operands from this value upwards refer to a constant, not to a register."""
NO_JUMP: Final = 131071
_BX_MAX: Final = 262143


class TooComplexError(Exception):
    """With the runtime checks inserted, a function would exceed the limits of the Lua 5.1 bytecode format."""


def jump_target(pc: int, word: int) -> int:
    """Return the position to which the instruction at ``pc`` jumps."""
    return pc + 1 + (word >> 14) - NO_JUMP


def operands_of(op: int, word: int) -> tuple[int, ...]:
    """Return the operands B and C, only B for ``UNM``, or the start, limit and step for ``FORPREP``."""
    a, b = word >> 6 & 255, word >> 23
    return (a, a + 1, a + 2) if op == FORPREP else (b,) if op == UNM else (b, word >> 14 & 511)


def abc(op: int, a: int, b: int, c: int = 0) -> int:
    """Encode an instruction with up to three operands."""
    return op | a << 6 | c << 14 | b << 23


def abx(op: int, a: int, bx: int) -> int:
    """Encode an instruction with one wide operand. Raises TooComplexError."""
    if not 0 <= bx <= _BX_MAX:
        raise TooComplexError
    return op | a << 6 | bx << 14


def if_set(register: int, block: list[int]) -> list[int]:
    """Return instructions that run ``block`` unless a register is ``nil`` or ``false``."""
    return [abc(TEST, register, 0), skip(len(block)), *block]


def skip(count: int) -> int:
    """Encode a jump over the next ``count`` instructions."""
    return abx(JMP, 0, NO_JUMP + count)


def when(op: int, left: int, right: int, block: list[int], *, holds: bool = True) -> list[int]:
    """Return instructions that run ``block`` if a comparison has the result ``holds``."""
    return [abc(op, not holds, left, right), skip(len(block)), *block]

"""Rewrites the arithmetic of compiled Lua 5.1 functions, so that it is charged and equal on every processor.

IEEE 754 fixes the results of ``+``, ``-``, ``*`` and ``/``. This module covers what it leaves open:

- The sign of a new NaN depends on the processor. A result that may be one is replaced by the NaN of x86-64.
- C compilers for ARM fuse the multiplication and subtraction in ``a - floor(a / b) * b``, Lua's ``%``. They become
  separate instructions, unless the product is known to be exact.
- ``^`` calls the C library, so it is redirected to lua/version11/math.lua.
- Lua's compiler evaluates ``%`` and ``^`` of two constants by itself, which :func:`without_folding` prevents.
- An operand may be a numeral of any length, whose conversion is charged.
- The iterator of ``ipairs`` converts its index to an integer, so scripts get one that checks it. Loops need no check.

A guard is omitted where ranges.py proves that it has nothing to do.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable
from typing import Final

from raftkv.rules import versioned
from raftkv.scripting import bytecode
from raftkv.scripting.bytecode import _NUMBER, _Function
from raftkv.scripting.opcodes import (
    ADD,
    CALL,
    CONSTANT,
    DIV,
    EQ,
    FORPREP,
    LOADK,
    LT,
    MOD,
    MOVE,
    MUL,
    POW,
    SUB,
    TFORLOOP,
    UNM,
    abc,
    abx,
    if_set,
    jump_target,
    operands_of,
    skip,
    when,
)
from raftkv.scripting.ranges import EXACT, RangeAnalysis, is_exact_divisor
from raftkv.scripting.values import LONG_BYTES

_ARITHMETIC: Final = frozenset({*range(ADD, UNM + 1), FORPREP})
_SETS_METATABLES: Final = re.compile(rb"\0\0(?:setmetatable|_G|load(?:string)?)\0")
_CATCHES: Final = re.compile(rb"\0\0(?:x?pcall|coroutine)\0")
"""The globals through which a script can set a metatable or catch an error, as constants in a dump."""
_MARKER: Final = b"(unfolded 9f3c51e07ab2d846)"
"""A second operand that keeps the compiler from evaluating ``%`` or ``^``. It is removed from the bytecode, so it must be a
string that no script has.
"""
_TOKENS: Final = re.compile(
    rb"--\[(?P<comment>=*)\[.*?\](?P=comment)\]|--[^\r\n]*|\[(?P<text>=*)\[.*?\](?P=text)\]"
    rb"|\"(?:\\.|[^\"\\])*+\"|'(?:\\.|[^'\\])*+'"
    rb"|(?:2 *\^ *\d\d?|10 *\^ *1?\d)(?![\w.]|\s*(?:\^|--))"  # exact in any C library
    rb"|\.?\d[\d.]*(?:[eE][+-]?)?\w*"
    rb"|(?P<variable>\w++\s*+[%^]|[%^](?=\s*[A-Za-z_#]))|\w+|(?P<operator>[%^])",
    re.DOTALL,
)


@versioned
def instrument(version: int, check_time: Callable[[], None], dump: bytes, is_nested: bool = False) -> bytes | None:
    """Like :func:`bytecode.instrument`. ``is_nested`` is for ``loadstring``, whose code can get any value."""
    return bytecode.instrument(version, dump, _GeneralFunction if is_nested else _PlainFunction, check_time)


def without_folding(code: bytes, dump: bytes) -> bytes | None:
    """Return equivalent source code in which Lua's compiler cannot evaluate ``%`` or ``^``, or None if it evaluated none
    for ``dump``. It may keep evaluating exact powers such as ``2^32``.
    """
    operators = 0

    def rewrite(token: re.Match[bytes]) -> bytes:
        nonlocal operators
        operators += bool(token["operator"] or token["variable"])
        return b'%b"%b"%b' % (token[0], _MARKER, token[0]) if token["operator"] else token[0]

    rewritten = _TOKENS.sub(rewrite, code)
    return None if not operators or operators == _operators_in(_Function.parse(dump)) else rewritten


def _operators_in(function: _Function) -> int:
    return function._ops.count(MOD) + function._ops.count(POW) + sum(map(_operators_in, function._children))


class _GeneralFunction(_Function):
    """A function whose operands may have metamethods, so only the original instruction may operate on unknown ones."""

    rewritten = _Function.rewritten | _ARITHMETIC | {TFORLOOP}
    has_metamethods = True
    relays_jumps = True
    long_bytes = LONG_BYTES

    def _insert_guards(self, version: int, check_time: Callable[[], None]) -> None:
        if _MARKER in self._texts:
            self._remove_markers(self._texts[_MARKER])
        super()._insert_guards(version, check_time)

    def _remove_markers(self, index: int) -> None:
        """Replace ``a % marker`` by ``a``, and ``marker ^ b`` by ``b``."""
        registers = set()  # used if an operand cannot name the constant
        for pc, (op, word) in enumerate(zip(self._ops, self._code, strict=True)):
            a, b, c = word >> 6 & 255, word >> 23, word >> 14 & 511
            marker, kept = (c, b) if op == MOD else (b, c)
            if op == LOADK and word >> 14 == index:
                registers.add(a)
            elif op in {MOD, POW} and (marker in registers or marker == CONSTANT + index):
                registers.discard(marker)
                self._code[pc] = skip(0) if kept == a else self._load(a, kept)  # a move would hide its name in errors
                self._ops[pc] = self._code[pc] & 63

    def _operand_guards(self, version: int, check_time: Callable[[], None]) -> dict[int, list[int]]:
        self._ranges = RangeAnalysis(self._numbers, self._captured, has_metamethods=self.has_metamethods)
        if not _ARITHMETIC.isdisjoint(self._ops):
            self._ranges.run(self._ops, self._code, self.rewritten, check_time)
        guards = super()._operand_guards(version, check_time)
        for pc, op in enumerate(self._ops):
            if op == TFORLOOP:
                guards[jump_target(pc + 1, self._code[pc + 1]) - 1] = self._ipairs_in_c(self._code[pc] >> 6 & 255)
        return guards

    def _ipairs_in_c(self, iterator: int) -> list[int]:
        """Give a loop the C form of the iterator of ``ipairs``. Only a loop that starts at 0 keeps its index in range."""
        free = self._registers
        load, zero = self._operand(0.0, free)
        replace = [*load, *when(EQ, iterator + 2, zero, [self._global(iterator, b"(ipairs in C)")])]
        return [self._global(free, b"(ipairs)"), *when(EQ, free, iterator, replace)]

    def _operand_guard(self, version: int, pc: int, known: dict[int, int]) -> list[int]:
        op, word = self._ops[pc], self._code[pc]
        if op == TFORLOOP:
            return []
        bounds = self._ranges.operands.get(pc, {})
        known = known | dict.fromkeys(bounds, _NUMBER)
        if op not in _ARITHMETIC:
            return super()._operand_guard(version, pc, known)
        a, b, c = word >> 6 & 255, word >> 23, word >> 14 & 511
        operands = dict.fromkeys(operands_of(op, word))
        unknown = [operand for operand in operands if self._operand_type(operand, known) != _NUMBER]
        if op == FORPREP:
            return [word for operand in unknown for word in self._charge_by_type(operand)]
        if op == POW or (op == MOD and unknown and self.has_metamethods):
            words = [*self._call_instead(b"(power)" if op == POW else b"(remainder)", a, b, c), word]
        else:
            words = [word for operand in unknown for word in self._charge(operand)]
            if self._is_portable(op, b, c, bounds):
                words.append(word)
            elif op == MOD:
                words += self._remainder(word, a, b, c)
            else:
                words += [word, *self._replace_nan(a)]
        *guard, self._code[pc] = words
        return guard

    def _is_portable(self, op: int, left: int, right: int, bounds: dict[int, float]) -> bool:
        """Return whether every processor computes the same. All pass a single NaN operand on, with its sign."""
        constant = self._ranges.finite_constant
        if op == MOD:
            return is_exact_divisor(constant(right)) and bounds.get(left, math.inf) < EXACT
        if op == UNM or constant(left) or constant(right):
            return True
        finite = [bounds.get(operand, math.inf) < math.inf for operand in (left, right)]
        return all(finite) if op == MUL else op != DIV and any(finite)

    def _operand(self, value: bytes | float, register: int) -> tuple[list[int], int]:
        """Return the instructions that make a constant available, in ``register`` if necessary, and its operand."""
        index = self._constant(value)
        return ([], CONSTANT + index) if index < CONSTANT else ([abx(LOADK, register, index)], register)

    def _replace_nan(self, register: int) -> list[int]:
        return when(EQ, register, register, [self._global(register, b"(nan)")], holds=False)

    # ------------------------------------------------------------ numerals
    def _charge_call(self, operand: int) -> list[int]:
        free = self._registers
        return [self._global(free, b"(numeral)"), self._load(free + 1, operand), abc(CALL, free, 2, 1)]

    def _charge_by_type(self, operand: int) -> list[int]:
        free = self._registers
        load, string = self._operand(b"string", free + 1)
        call = [self._global(free, b"(type)"), self._load(free + 1, operand), abc(CALL, free, 2, 2)]
        return [*call, *load, *when(EQ, free, string, self._charge_call(operand))]

    _charge = _charge_by_type

    # ------------------------------------------------------------ % and ^
    def _call_instead(self, name: bytes, result: int, left: int, right: int) -> list[int]:
        """Call a function, and skip the next instruction if that returns a result."""
        free = self._registers
        call = [self._global(free, name), self._load(free + 1, left), self._load(free + 2, right)]
        return [*call, abc(CALL, free, 3, 2), *if_set(free, [abc(MOVE, result, free), skip(1)])]

    def _remainder(self, word: int, result: int, left: int, right: int) -> list[int]:
        quotient, other = self._registers, self._registers + 1
        load, one = self._operand(1.0, other)
        general = [
            abc(DIV, quotient, left, right),
            *load,
            abc(MOD, other, quotient, one),
            *when(EQ, other, other, [abc(SUB, quotient, quotient, other)]),  # floor, which keeps an infinity
            abc(MUL, quotient, quotient, right),
            abc(SUB, result, left, quotient),
            *self._replace_nan(result),
        ]
        if not is_exact_divisor(self._ranges.finite_constant(right)):
            return general
        load, bound = self._operand(EXACT * EXACT, other)
        return [
            abc(MUL, quotient, left, left),
            *load,
            *when(LT, quotient, bound, [*general, skip(1)], holds=False),
            word,
        ]


class _CatchingFunction(_GeneralFunction):
    """A function of a script that sets no metatables. Its arithmetic gives numbers, and can be repeated."""

    has_metamethods = False


class _PlainFunction(_CatchingFunction):
    """A function of a script that catches no errors either, so a conversion that fails need not be charged."""

    @classmethod
    def parse(cls, dump: bytes) -> _Function:
        if _SETS_METATABLES.search(dump):
            return _GeneralFunction.parse(dump)
        return _CatchingFunction.parse(dump) if _CATCHES.search(dump) else super().parse(dump)

    def _charge(self, operand: int) -> list[int]:
        """A numeral differs from its sum with 0. For other types, the sum raises the instruction's own error."""
        free = self._registers
        load, zero = self._operand(0.0, free)
        return [
            *load,
            abc(ADD, free, operand, zero),
            *when(EQ, free, operand, self._charge_call(operand), holds=False),
        ]

"""Rewrites the arithmetic of compiled Lua 5.1 functions, so that it is charged and equal on every processor.

IEEE 754 fixes the results of ``+``, ``-``, ``*`` and ``/``. This module covers what it leaves open:

- The sign of a new NaN depends on the processor. A result that may be one is replaced by the NaN of x86-64.
- C compilers for ARM fuse the multiplication and subtraction in ``a - floor(a / b) * b``, Lua's ``%``. They become
  separate instructions, unless the product is known to be exact.
- ``^`` calls the C library, so it is redirected to lua/version11/standard.lua.
- Lua's compiler evaluates ``%`` and ``^`` of two constants by itself, which :func:`without_folding` prevents.
- An operand may be a numeral of any length, whose conversion is charged.
- The iterator of ``ipairs`` converts its index to an integer, so scripts get one that checks it. Loops need no check.
"""

from __future__ import annotations

import math
import re
from bisect import bisect_right
from typing import Final

from raftkv.rules import versioned
from raftkv.scripting import bytecode
from raftkv.scripting.bytecode import (
    _ADD,
    _CALL,
    _CONSTANT,
    _DIV,
    _EQ,
    _FORPREP,
    _JMP,
    _LOADK,
    _LT,
    _MOD,
    _MOVE,
    _MUL,
    _NO_JUMP,
    _NUMBER,
    _POW,
    _SUB,
    _TFORLOOP,
    _UNM,
    _abc,
    _abx,
    _Function,
    _if_set,
    _target,
)

_ARITHMETIC: Final = frozenset({*range(_ADD, _UNM + 1), _FORPREP})
_EXACT: Final = 2.0**52
"""If a dividend and an integer divisor are both below this, the product in ``%`` is an integer that a double holds."""
_NOT_PLAIN: Final = re.compile(rb"\0\0(?:setmetatable|x?pcall|coroutine|_G|load(?:string)?)\0")
"""The globals through which a script can set a metatable or catch an error, as constants in a dump."""
_MARKER: Final = b"(unfolded)"
"""A second operand that keeps the compiler from evaluating ``%`` or ``^``. It is removed from the bytecode."""
_TOKENS: Final = re.compile(
    rb"--\[(?P<comment>=*)\[.*?\](?P=comment)\]|--[^\r\n]*|\[(?P<text>=*)\[.*?\](?P=text)\]"
    rb"|\"(?:\\.|[^\"\\])*+\"|'(?:\\.|[^'\\])*+'"
    rb"|(?:2 *\^ *\d\d?|10 *\^ *1?\d)(?![\w.]|\s*(?:\^|--))"  # exact in any C library
    rb"|\.?\d[\d.]*(?:[eE][+-]?)?\w*"
    rb"|(?P<variable>\w++\s*+[%^]|[%^](?=\s*[A-Za-z_#]))|\w+|(?P<operator>[%^])",
    re.DOTALL,
)


@versioned
def instrument(version: int, dump: bytes, is_nested: bool = False) -> bytes | None:
    """Like :func:`bytecode.instrument`. ``is_nested`` is for ``loadstring``, whose code can get any value."""
    return bytecode.instrument(version, dump, _GeneralFunction if is_nested else _PlainFunction)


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
    return function._ops.count(_MOD) + function._ops.count(_POW) + sum(map(_operators_in, function._children))


def _skip(count: int) -> int:
    return _abx(_JMP, 0, _NO_JUMP + count)


def _when(op: int, left: int, right: int, block: list[int], *, holds: bool = True) -> list[int]:
    """Return instructions that run ``block`` if a comparison has the result ``holds``."""
    return [_abc(op, not holds, left, right), _skip(len(block)), *block]


class _GeneralFunction(_Function):
    """A function whose operands may have metamethods, so only the original instruction may operate on unknown ones."""

    rewritten = _Function.rewritten | _ARITHMETIC | {_TFORLOOP}
    has_metamethods = True

    def _insert_guards(self, version: int) -> None:
        if _MARKER in self._texts:
            self._remove_markers(self._texts[_MARKER])
        super()._insert_guards(version)

    def _remove_markers(self, index: int) -> None:
        """Replace ``a % marker`` by ``a``, and ``marker ^ b`` by ``b``."""
        registers = set()  # used if an operand cannot name the constant
        for pc, (op, word) in enumerate(zip(self._ops, self._code, strict=True)):
            a, b, c = word >> 6 & 255, word >> 23, word >> 14 & 511
            marker, kept = (c, b) if op == _MOD else (b, c)
            if op == _LOADK and word >> 14 == index:
                registers.add(a)
            elif op in {_MOD, _POW} and (marker in registers or marker == _CONSTANT + index):
                registers.discard(marker)
                self._code[pc] = _skip(0) if kept == a else self._load(a, kept)  # a move would hide its name in errors
                self._ops[pc] = self._code[pc] & 63

    def _operand_guards(self, version: int) -> dict[int, list[int]]:
        guards = super()._operand_guards(version)
        for pc, op in enumerate(self._ops):
            if op == _TFORLOOP:
                guards[_target(pc + 1, self._code[pc + 1]) - 1] = self._ipairs_in_c(self._code[pc] >> 6 & 255)
        return guards

    def _ipairs_in_c(self, iterator: int) -> list[int]:
        """Give a loop the C form of the iterator of ``ipairs``. Only a loop that starts at 0 keeps its index in range."""
        free = self._registers
        load, zero = self._operand(0.0, free)
        replace = [*load, *_when(_EQ, iterator + 2, zero, [self._global(iterator, b"(ipairs in C)")])]
        return [self._global(free, b"(ipairs)"), *_when(_EQ, free, iterator, replace)]

    def _operand_guard(self, version: int, pc: int, known: dict[int, int]) -> list[int]:
        op, word = self._ops[pc], self._code[pc]
        if op == _TFORLOOP:
            return []
        if op not in _ARITHMETIC:
            return super()._operand_guard(version, pc, known)
        a, b, c = word >> 6 & 255, word >> 23, word >> 14 & 511
        operands = [a, a + 1, a + 2] if op == _FORPREP else [b] if op == _UNM else [b, c]
        unknown = [operand for operand in dict.fromkeys(operands) if self._operand_type(operand, known) != _NUMBER]
        if op == _FORPREP:
            return [word for operand in unknown for word in self._charge_by_type(operand)]
        if op == _POW or (op == _MOD and unknown and self.has_metamethods):
            words = [*self._call_instead(b"(power)" if op == _POW else b"(remainder)", a, b, c), word]
        else:
            words = [word for operand in unknown for word in self._charge(operand)]
            if op == _MOD:
                words += self._remainder(word, a, b, c)
            elif op == _UNM or self._finite(b) or self._finite(c):  # these only pass a NaN on, with its sign
                words.append(word)
            else:
                words += [word, *self._replace_nan(a)]
        *guard, self._code[pc] = words
        return guard

    def _finite(self, operand: int) -> float:
        """Return the value of a finite constant, and 0 for any other operand."""
        value = self._numbers.get(operand - _CONSTANT, 0.0)
        return value if math.isfinite(value) else 0.0

    def _operand(self, value: bytes | float, register: int) -> tuple[list[int], int]:
        """Return the instructions that make a constant available, in ``register`` if necessary, and its operand."""
        index = self._constant(value)
        return ([], _CONSTANT + index) if index < _CONSTANT else ([_abx(_LOADK, register, index)], register)

    def _replace_nan(self, register: int) -> list[int]:
        return _when(_EQ, register, register, [self._global(register, b"(nan)")], holds=False)

    # ------------------------------------------------------------ numerals
    def _charge_call(self, operand: int) -> list[int]:
        free = self._registers
        return [self._global(free, b"(numeral)"), self._load(free + 1, operand), _abc(_CALL, free, 2, 1)]

    def _charge_by_type(self, operand: int) -> list[int]:
        free = self._registers
        load, string = self._operand(b"string", free + 1)
        call = [self._global(free, b"(type)"), self._load(free + 1, operand), _abc(_CALL, free, 2, 2)]
        return [*call, *load, *_when(_EQ, free, string, self._charge_call(operand))]

    _charge = _charge_by_type

    # ------------------------------------------------------------ % and ^
    def _call_instead(self, name: bytes, result: int, left: int, right: int) -> list[int]:
        """Call a function, and skip the next instruction if that returns a result."""
        free = self._registers
        call = [self._global(free, name), self._load(free + 1, left), self._load(free + 2, right)]
        return [*call, _abc(_CALL, free, 3, 2), *_if_set(free, [_abc(_MOVE, result, free), _skip(1)])]

    def _remainder(self, word: int, result: int, left: int, right: int) -> list[int]:
        quotient, other, divisor = self._registers, self._registers + 1, self._finite(right)
        load, one = self._operand(1.0, other)
        general = [
            _abc(_DIV, quotient, left, right),
            *load,
            _abc(_MOD, other, quotient, one),
            *_when(_EQ, other, other, [_abc(_SUB, quotient, quotient, other)]),  # floor, which keeps an infinity
            _abc(_MUL, quotient, quotient, right),
            _abc(_SUB, result, left, quotient),
            *self._replace_nan(result),
        ]
        if not (divisor.is_integer() and 0 < abs(divisor) < _EXACT):
            return general
        load, bound = self._operand(_EXACT * _EXACT, other)
        return [
            _abc(_MUL, quotient, left, left),
            *load,
            *_when(_LT, quotient, bound, [*general, _skip(1)], holds=False),
            word,
        ]


class _PlainFunction(_GeneralFunction):
    """A function of a script that neither sets metatables nor catches errors. Its arithmetic gives numbers, and can be
    repeated.
    """

    has_metamethods = False

    @classmethod
    def parse(cls, dump: bytes) -> _Function:
        return _GeneralFunction.parse(dump) if _NOT_PLAIN.search(dump) else super().parse(dump)

    def _operand_guards(self, version: int) -> dict[int, list[int]]:
        self._counters = self._find_counters()
        return super()._operand_guards(version)

    def _find_counters(self) -> dict[int, list[range]]:
        """Return by register the scopes of the local variables that only ever hold numbers, as in ``local sum = 0``."""
        rows = enumerate(zip(self._ops, self._code, strict=True))
        joins = {target for pc, (op, word) in rows if op == _JMP and (target := _target(pc, word)) > pc}
        counters: dict[int, list[range]] = {}
        ends: list[int] = []
        for _, start, end in self._locals:
            while ends and ends[-1] <= start:
                ends.pop()
            register, first = len(ends), start - 1
            ends.append(end)
            # In `local a, b = 0, 0`, the loads of the later variables follow.
            while first > 0 and self._ops[first] == _LOADK and self._code[first] >> 6 & 255 > register:
                first -= 1
            if first < 0 or register in self._captured or not joins.isdisjoint(range(first + 1, start + 1)):
                continue
            if any(self._assignments(register, first, first + 1)) and all(
                self._result_type(op, word, {}) == _NUMBER for op, word in self._assignments(register, first, end)
            ):
                counters.setdefault(register, []).append(range(start, end))
        return counters

    def _operand_guard(self, version: int, pc: int, known: dict[int, int]) -> list[int]:
        word = self._code[pc]
        for operand in (word >> 23, word >> 14 & 511):
            scopes = self._counters.get(operand, [])
            if (after := bisect_right(scopes, pc, key=lambda scope: scope.start)) and pc in scopes[after - 1]:
                known[operand] = _NUMBER
        return super()._operand_guard(version, pc, known)

    def _result_type(self, op: int, word: int, known: dict[int, int]) -> int:
        return _NUMBER if _ADD <= op <= _UNM else super()._result_type(op, word, known)

    def _charge(self, operand: int) -> list[int]:
        """A numeral differs from its sum with 0. For other types, the sum raises the instruction's own error."""
        free = self._registers
        load, zero = self._operand(0.0, free)
        return [
            *load,
            _abc(_ADD, free, operand, zero),
            *_when(_EQ, free, operand, self._charge_call(operand), holds=False),
        ]

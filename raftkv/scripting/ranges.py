"""Range analysis: finds the operands of a Lua function that are always numbers, and bounds their absolute values.

A register with a finite bound holds neither an infinity nor NaN. One with an infinite bound holds any number, and one
without a bound any value. Rounding is monotonic, so bounds can be computed in floating point.

This is a forward data-flow analysis, with widening at backward jumps. It assumes that every instruction can also fall
through to the next one, which loses little and leaves no code unreachable.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Container, Mapping
from typing import Final, TypeAlias

from raftkv.scripting.opcodes import (
    ADD,
    CONCAT,
    CONSTANT,
    DIV,
    FORLOOP,
    FORPREP,
    JUMPS,
    KEEP_A,
    LEN,
    LOADK,
    LOADNIL,
    MOD,
    MOVE,
    MUL,
    RETURN,
    SET_ONLY_A,
    SUB,
    UNM,
    jump_target,
    operands_of,
)
from raftkv.scripting.values import in_pieces

EXACT: Final = 2.0**52
"""If a dividend and an integer divisor are both below this, the product in ``%`` is an integer that a double holds."""
_COUNT_MAX: Final = 2.0**32
"""The limits on memory and steps keep every length, and the iterations of every loop, far below this."""
_PASSES_BEFORE_WIDENING: Final = 2
_PASSES_MAX: Final = 10
_REGISTERS_PER_INSTRUCTION: Final = 200
"""With the number of passes, this keeps the analysis linear. Beyond either, it gives up and finds nothing."""

Bounds: TypeAlias = dict[int, float]


def is_exact_divisor(number: float) -> bool:
    """Return whether ``%`` by this number rounds no product, if the dividend is below :data:`EXACT`."""
    return number.is_integer() and 0 < abs(number) < EXACT


def _join(first: Bounds, second: Bounds) -> Bounds:
    return {register: max(bound, second[register]) for register, bound in first.items() if register in second}


def _widen(old: Bounds, new: Bounds) -> Bounds:
    return {register: bound if bound == old[register] else math.inf for register, bound in new.items()}


class RangeAnalysis:
    """The analysis of one function. ``captured`` has the registers that closures can change."""

    def __init__(self, constants: Mapping[int, float], captured: Container[int], *, has_metamethods: bool) -> None:
        self._constants = constants
        self._captured = captured
        self._has_metamethods = has_metamethods
        self._bounds: Bounds = {}
        self.operands: dict[int, Bounds] = {}
        """The result: by position, the bounds of an instruction's operands."""

    def finite_constant(self, operand: int) -> float:
        """Return the value of a finite constant, and 0 for any other operand."""
        value = self._constants.get(operand - CONSTANT, 0.0)
        return value if math.isfinite(value) else 0.0

    def run(self, ops: list[int], code: list[int], wanted: Container[int], check_time: Callable[[], None]) -> None:
        """Fill in :attr:`operands` for the instructions with the opcodes ``wanted``."""
        jumps = {pc: jump_target(pc, code[pc]) for pc, op in enumerate(ops) if op in JUMPS}
        targets, work_left = set(jumps.values()), len(code) * _REGISTERS_PER_INSTRUCTION
        at_target: dict[int, Bounds] = {}
        operands: dict[int, Bounds] = {}
        for passes in range(_PASSES_MAX):
            self._bounds, is_stable = {}, True
            for pc, (op, word) in enumerate(zip(in_pieces(ops, check_time), code, strict=True)):
                if (work_left := work_left - len(self._bounds)) < 0:
                    return
                if pc in targets:
                    at_target[pc] = _join(self._bounds, at_target.get(pc, self._bounds))
                    self._bounds = at_target[pc].copy()
                if op in wanted:
                    operands[pc] = self._operand_bounds(op, word)
                self._execute(op, word)
                if (target := jumps.get(pc)) is not None:
                    old = at_target.get(target, self._bounds)
                    new = _join(old, self._bounds)
                    if target <= pc and new != old:
                        new, is_stable = new if passes < _PASSES_BEFORE_WIDENING else _widen(old, new), False
                    at_target[target] = new
            if is_stable:
                self.operands = operands
                return

    def _bound(self, operand: int) -> float | None:
        constant = self._constants.get(operand - CONSTANT)  # the compiler makes no constant of a NaN
        return self._bounds.get(operand) if constant is None else abs(constant)

    def _operand_bounds(self, op: int, word: int) -> Bounds:
        operands = operands_of(op, word)
        return {operand: bound for operand in operands if (bound := self._bound(operand)) is not None}

    def _set(self, register: int, bound: float | None) -> None:
        if bound is None or register in self._captured:
            self._bounds.pop(register, None)
        else:
            self._bounds[register] = bound

    def _execute(self, op: int, word: int) -> None:
        a, b = word >> 6 & 255, word >> 23
        if op in SET_ONLY_A:
            self._set(a, self._result(op, word))
        elif op in {FORPREP, FORLOOP}:
            if op == FORPREP:  # the hidden index keeps the bound of the loop's variable
                start, limit, step = (self._bounds.get(a + at, math.inf) for at in range(3))
                self._set(a, 2 * (start + step) + min(limit, step * _COUNT_MAX))
            self._set(a + 3, self._bounds.get(a, math.inf))
        elif op not in KEEP_A and op != RETURN:
            changed = range(b if op == CONCAT else a, b + 1 if op == LOADNIL else CONSTANT)
            self._bounds = {at: bound for at, bound in self._bounds.items() if at != a and at not in changed}

    def _result(self, op: int, word: int) -> float | None:
        if op in {MOVE, LOADK}:
            return self._bound(word >> 23 if op == MOVE else CONSTANT + (word >> 14))
        if not ADD <= op <= UNM:
            return _COUNT_MAX if op == LEN else None
        operands = operands_of(op, word)
        left, right = self._bound(operands[0]), self._bound(operands[-1])
        if left is None or right is None:
            return None if self._has_metamethods else math.inf
        if math.inf in {left, right}:
            return math.inf
        if op in {ADD, SUB}:
            return left + right
        if op in {MUL, UNM}:
            return left * right if op == MUL else left
        divisor = self.finite_constant(operands[-1])
        if op == DIV and divisor:
            return left / right
        return right if op == MOD and left < EXACT and is_exact_divisor(divisor) else math.inf

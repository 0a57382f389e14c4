"""The expression language of VSIM's FILTER option, such as ``.year >= 1980 and .genre in ["drama", "war"]``.

An expression is compiled to postfix order, so neither compiling nor evaluating it recurses. Evaluation never fails:
operands are converted as in Redis, and an element that lacks a selected attribute does not match.
"""

from __future__ import annotations

import decimal
import math
import operator
import re
from collections.abc import Callable
from typing import Final, NamedTuple

from raftkv.errors import CommandError, LimitError
from raftkv.vectors.attributes import NUMBER, Value, read_members

EXPRESSION_BYTES_MAX: Final = 64 * 1024
WORK_MAX: Final = 2_500_000
"""The work after which a search fails instead of blocking the node for longer. A unit is about 0.4 microseconds."""
_ELEMENT_WORK: Final = 2
_EVALUATION_WORK: Final = 4
_TOKEN_WORK: Final = 4
_POWER_WORK: Final = 500
_BYTES_PER_WORK: Final = 32
_NUMBER_BYTES_MAX: Final = 255
_DECIMAL: Final = decimal.Context(prec=25, Emin=-999, Emax=999, traps=[])

_LITERAL: Final = rb"""-?[0-9][0-9.eE]*|"[^"\\]*(?:\\.[^"\\]*)*"|'[^'\\]*(?:\\.[^'\\]*)*'"""
_OPERAND: Final = re.compile(rb"\s*(%b|\.[\w-]+|null|not|[!(\[])" % _LITERAL, re.DOTALL)
_OPERATOR: Final = re.compile(rb"\s*(\*\*|[<>=!]=|&&|\|\||and|or|in|[-+*/%<>)])")
_LIST_ITEM: Final = re.compile(rb"\s*(?:\]|(%b)\s*(?:,|(?=\])))" % _LITERAL, re.DOTALL)


# ------------------------------------------------------------------ operators
def _number(value: Value) -> float:
    if isinstance(value, float):
        return value
    if isinstance(value, bytes) and len(value) <= _NUMBER_BYTES_MAX and NUMBER.fullmatch(value.lstrip()):
        return float(value)
    return 0.0


def _is_true(value: Value) -> bool:
    return isinstance(value, list) or bool(value)


def _equal(left: Value, right: Value) -> bool:
    if left is None or right is None or (isinstance(left, bytes) and isinstance(right, bytes)):
        return left == right
    return _number(left) == _number(right)


def _is_in(left: Value, right: Value) -> bool:
    if isinstance(right, list):
        return any(_equal(left, item) for item in right)
    return isinstance(left, bytes) and isinstance(right, bytes) and left in right


def _divide(left: float, right: float) -> float:
    return left / right if right else left * math.copysign(math.inf, right)


def _remainder(left: float, right: float) -> float:
    return math.fmod(left, right) if right and math.isfinite(left) else math.nan


def _power(base: float, exponent: float) -> float:
    """Compute a power in decimal arithmetic, because the rounding of the C library's ``pow`` varies by platform."""
    if exponent == 0 or base == 1:
        return 1.0
    convert = _DECIMAL.create_decimal_from_float
    return float(_DECIMAL.power(convert(base), convert(exponent)))


class _Operator(NamedTuple):
    precedence: int
    apply: Callable[[Value, Value], float]


def _numeric(precedence: int, function: Callable[[float, float], float]) -> _Operator:
    return _Operator(precedence, lambda left, right: function(_number(left), _number(right)))


_NOT: Final = _Operator(6, lambda _, right: not _is_true(right))
"""Negation is compiled with a dummy left operand, so that all operators take two."""
_POWER: Final = _numeric(5, _power)
_OPERATORS: Final = {
    b"**": _POWER,
    b"*": _numeric(4, operator.mul),
    b"/": _numeric(4, _divide),
    b"%": _numeric(4, _remainder),
    b"+": _numeric(3, operator.add),
    b"-": _numeric(3, operator.sub),
    b">": _numeric(2, operator.gt),
    b">=": _numeric(2, operator.ge),
    b"<": _numeric(2, operator.lt),
    b"<=": _numeric(2, operator.le),
    b"==": _Operator(2, _equal),
    b"!=": _Operator(2, lambda left, right: not _equal(left, right)),
    b"in": _Operator(2, _is_in),
    **dict.fromkeys((b"and", b"&&"), _Operator(1, lambda left, right: _is_true(left) and _is_true(right))),
    **dict.fromkeys((b"or", b"||"), _Operator(0, lambda left, right: _is_true(left) or _is_true(right))),
}


def _operand_work(left: Value, right: Value) -> int:
    """Return the work of reading two operands. ``in`` may read the left one again for each part of the right one."""
    repeated = min(len(left), _NUMBER_BYTES_MAX) // _BYTES_PER_WORK if isinstance(left, bytes) else 0
    if isinstance(right, list):
        parts = sum(2 + len(item) // _BYTES_PER_WORK if isinstance(item, bytes) else 2 for item in right)
    else:
        parts = len(right) // _BYTES_PER_WORK if isinstance(right, bytes) else 0
    return parts + repeated * (parts + 1)


class _Selector(NamedTuple):
    name: bytes


# ------------------------------------------------------------------ compiling
def _syntax_error(text: bytes, at: int) -> CommandError:
    near = (text[at:].strip() or text)[:128].decode("utf-8", "replace")
    return CommandError(f"syntax error in FILTER expression near: {near}")


def _literal(text: bytes, found: re.Match[bytes]) -> Value:
    token = found[1]
    if token[0] in b"\"'":
        return token[1:-1]  # as in Redis, backslashes stay
    if NUMBER.fullmatch(token) is None:
        raise _syntax_error(text, found.start())
    return float(token)


def _list(text: bytes, at: int) -> tuple[Value, int]:
    items: list[Value] = []
    while found := _LIST_ITEM.match(text, at):
        at = found.end()
        if found[1] is None:
            return items, at
        items.append(_literal(text, found))
    raise _syntax_error(text, at)


def _compile(text: bytes) -> list[Value | _Selector | _Operator]:
    """Translate an expression to postfix order, with the shunting-yard algorithm."""
    program: list[Value | _Selector | _Operator] = []
    waiting: list[list[_Operator]] = [[]]  # one stack for each open parenthesis
    at, end, wants_operand = 0, len(text.rstrip()), True
    while wants_operand or at < end:
        found = (_OPERAND if wants_operand else _OPERATOR).match(text, at)
        if found is None or (found[1] == b")" and len(waiting) == 1):
            raise _syntax_error(text, at)
        token, at = found[1], found.end()
        if token == b"(":
            waiting.append([])
        elif token == b")":
            program += reversed(waiting.pop())
        elif token in {b"!", b"not"}:
            program.append(None)
            waiting[-1].append(_NOT)
        elif wants_operand:
            wants_operand = False
            if token == b"[":
                items, at = _list(text, at)
                program.append(items)
            elif token.startswith(b"."):
                program.append(_Selector(token[1:]))
            else:
                program.append(None if token == b"null" else _literal(text, found))
        else:
            new, stack, wants_operand = _OPERATORS[token], waiting[-1], True
            while stack and stack[-1].precedence >= new.precedence + (new is _POWER):  # ** groups from the right
                program.append(stack.pop())
            stack.append(new)
    if len(waiting) > 1:
        raise _syntax_error(text, 0)
    return program + waiting[0][::-1]


class Filter:
    """A compiled expression, for use in one search."""

    def __init__(self, text: bytes) -> None:
        """Compile ``text``. Raises CommandError."""
        if len(text) > EXPRESSION_BYTES_MAX:
            raise LimitError(f"the FILTER expression is longer than {EXPRESSION_BYTES_MAX} bytes")
        self._program = _compile(text)
        self._names = {step.name for step in self._program if isinstance(step, _Selector)}
        self._verdicts = {b"": False}
        """The results by attribute text, which many elements often share."""
        self.work = len(text) * _TOKEN_WORK
        """The work so far, which is the same on every replica."""

    def accepts(self, attributes: bytes) -> bool:
        """Return whether an element with these attributes matches. Raises CommandError beyond WORK_MAX."""
        self._spend(_ELEMENT_WORK + len(attributes) // _BYTES_PER_WORK)
        verdict = self._verdicts.get(attributes)
        if verdict is None:
            members, tokens = read_members(attributes, self._names)
            self.work += _EVALUATION_WORK + _TOKEN_WORK * tokens + len(self._program) + attributes.count(b"\\")
            verdict = self._verdicts[attributes] = members is not None and self._evaluate(members)
        return verdict

    def _evaluate(self, members: dict[bytes, Value]) -> bool:
        stack: list[Value] = []
        for step in self._program:
            if isinstance(step, _Operator):
                right = stack.pop()
                if work := _operand_work(stack[-1], right) + (_POWER_WORK if step is _POWER else 0):
                    self._spend(work)
                stack[-1] = float(step.apply(stack[-1], right))
            else:
                stack.append(members[step.name] if isinstance(step, _Selector) else step)
        return _is_true(stack[0])

    def _spend(self, work: int) -> None:
        self.work += work
        if self.work > WORK_MAX:
            raise LimitError(
                "the FILTER expression needs too much work: simplify it, or limit the elements to test with FILTER-EF"
            )

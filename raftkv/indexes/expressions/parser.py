"""Compiles an expression into a function of a row.

Operators of equal precedence form one flat chain, so only parentheses, calls, ``!``, signs and ``^`` nest.
"""

from __future__ import annotations

import operator
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple, TypeAlias

from raftkv.documents import powers
from raftkv.errors import CommandError, LimitError, RefusedError, module_error
from raftkv.indexes.expressions.functions import ARITHMETIC, FUNCTIONS
from raftkv.indexes.expressions.values import Value, compare, shown, size_of, to_number
from raftkv.work import WorkBudget

EXPRESSION_BYTES_MAX: Final = 64 * 1024
DEPTH_MAX: Final = 64
"""A level takes up to three stack frames."""

Properties: TypeAlias = Mapping[bytes, Value]
_Node: TypeAlias = Callable[[Properties, WorkBudget], Value]

# No possessive quantifiers: early releases of Python 3.11 match them wrongly, so replicas would disagree.
_TOKEN: Final = re.compile(
    rb"""\s*(?:
        (?P<number>(?:[0-9]+(?:\.[0-9]*)?|\.[0-9]+)(?:[eE][+-]?[0-9]+)?|inf\b)
      | (?P<property>@(?:[\w\x80-\xff]|\\.)+)
      | (?P<string>"(?:[^"\\]|\\.)*"|'(?:[^'\\]|\\.)*')
      | (?P<symbol>[A-Za-z_]\w*)
      | (?P<operator>[=!<>]=|&&|\|\||\S)
      | (?P<end>\Z)
    )""",
    re.VERBOSE | re.DOTALL,
)
_ESCAPE: Final = re.compile(rb"\\([\s!-/:-@\[-`{-~])")
_COMPARISONS: Final = {
    b"==": operator.eq,
    b"!=": operator.ne,
    b"<": operator.lt,
    b"<=": operator.le,
    b">": operator.gt,
    b">=": operator.ge,
}
_OR, _AND, _COMPARISON, _SUM, _PRODUCT, _POWER, _OPERAND = range(1, 8)
_PRECEDENCE: Final = (
    {b"||": _OR, b"&&": _AND, b"+": _SUM, b"-": _SUM, b"^": _POWER}
    | dict.fromkeys(_COMPARISONS, _COMPARISON)
    | dict.fromkeys((b"*", b"/", b"%"), _PRODUCT)
)
_TOKENS_PER_STEP: Final = 2
_COMPARED_BYTES_PER_STEP: Final = 256


class Expression(NamedTuple):
    """A compiled expression."""

    properties: tuple[bytes, ...]
    """The names that it reads, without ``@``, in order of appearance."""
    root: _Node
    steps: int

    def evaluate(self, properties: Properties, work: WorkBudget) -> Value:
        """Return the value for a row, whose truth is Python's. Raises CommandError."""
        work.spend(self.steps)
        return self.root(properties, work)


def parse_expression(text: bytes) -> Expression:
    """Compile an expression, in time proportional to its length. Raises CommandError."""
    if len(text) > EXPRESSION_BYTES_MAX:
        raise LimitError(f"an expression has at most {EXPRESSION_BYTES_MAX} bytes; split it into several")
    return _Parser(text).parse()


def _number(value: Value) -> float:
    number = to_number(value)
    if number is None:
        raise module_error("Could not convert value to a number")
    return number


def _constant(value: Value) -> _Node:
    return lambda _row, _work: value


@dataclass(frozen=True, slots=True)
class _Property:
    name: bytes

    def __call__(self, row: Properties, _work: WorkBudget) -> Value:
        if self.name not in row:
            raise module_error(
                "Could not find the value for a parameter name, consider using EXISTS if applicable "
                f"for {shown(self.name)}"
            )
        return row[self.name]


def _chain(level: int, first: _Node, rest: list[tuple[bytes, _Node]]) -> _Node:
    """Return the node for ``first`` followed by operators of one precedence and their right operands."""

    def logical(row: Properties, work: WorkBudget) -> Value:
        decisive = level == _OR
        for operand in operands:
            if bool(operand(row, work)) == decisive:
                return float(decisive)
        return float(not decisive)

    def comparison(row: Properties, work: WorkBudget) -> Value:
        left = first(row, work)
        for symbol, operand in rest:
            right = operand(row, work)
            work.spend((size_of(left) + size_of(right)) // _COMPARED_BYTES_PER_STEP)
            left = float(_COMPARISONS[symbol](compare(left, right, for_equality=symbol in (b"==", b"!=")), 0))
        return left

    def arithmetic(row: Properties, work: WorkBudget) -> Value:
        left = _number(first(row, work))
        for symbol, operand in rest:
            right = _number(operand(row, work))
            if level == _POWER:
                work.spend(powers.STEPS // 20 if right in (2, 3) else powers.STEPS)
            left = ARITHMETIC[symbol](left, right)
        return left

    operands = [first, *(operand for _, operand in rest)]
    return logical if level < _COMPARISON else comparison if level == _COMPARISON else arithmetic


def _call(name: bytes, args: list[_Node]) -> _Node:
    match name.lower(), args:
        case b"exists", [_Property(wanted)]:
            return lambda row, _work: float(row.get(wanted) is not None)
        case b"exists", [operand]:
            return lambda row, work: float(operand(row, work) is not None)
        case b"case", [condition, if_true, if_false]:
            return lambda row, work: (if_true if condition(row, work) else if_false)(row, work)
        case b"exists", _:
            fewest = most = 1
        case b"case", _:
            fewest = most = 3
        case b"matched_terms", _:
            raise RefusedError("the function matched_terms is not supported; use HIGHLIGHT in FT.SEARCH")
        case known, _ if known in FUNCTIONS:
            function, fewest, most = FUNCTIONS[known]
            if fewest <= len(args) <= most:
                return lambda row, work: function(work, *[arg(row, work) for arg in args])
        case _:
            raise module_error(f"Unknown function name '{shown(name)}'")
    expected = fewest if fewest == most else f"between {fewest} and {most}"
    raise module_error(f"Function '{shown(name)}' expects {expected} arguments, but got {len(args)}")


class _Parser:
    """A precedence-climbing parser with one token of lookahead."""

    def __init__(self, text: bytes) -> None:
        self._tokens = _TOKEN.finditer(text)
        self._properties: dict[bytes, None] = {}
        self._kind, self._word, self._offset, self._count = "", b"", 0, 0
        self._advance()

    def parse(self) -> Expression:
        root = self._expression(_OR, 0)
        if self._kind != "end":
            raise self._syntax_error()
        return Expression(tuple(self._properties), root, self._count // _TOKENS_PER_STEP)

    def _advance(self) -> None:
        found = next(self._tokens)
        self._kind = found.lastgroup or ""
        self._offset = found.start(self._kind)
        self._word = found[self._kind] or self._word
        self._count += 1

    def _takes(self, symbol: bytes) -> bool:
        is_next = self._kind == "operator" and self._word == symbol
        if is_next:
            self._advance()
        return is_next

    def _syntax_error(self) -> CommandError:
        return module_error(f"Syntax error at offset {self._offset} near '{shown(self._word)}'")

    def _precedence(self) -> int:
        return _PRECEDENCE.get(self._word, 0) if self._kind == "operator" else 0

    def _expression(self, lowest: int, depth: int) -> _Node:
        if depth > DEPTH_MAX:
            raise LimitError(f"an expression nests at most {DEPTH_MAX} levels deep; split it into several")
        node = self._operand(depth + 1)
        while (level := self._precedence()) >= lowest:
            rest = []
            while self._precedence() == level:
                symbol = self._word
                self._advance()
                rest.append((symbol, self._expression(min(level + 1, _POWER), depth + 1)))
            node = _chain(level, node, rest)
        return node

    def _operand(self, depth: int) -> _Node:
        if self._takes(b"("):
            inner = self._expression(_OR, depth)
            if not self._takes(b")"):
                raise self._syntax_error()
            return inner
        if self._takes(b"!"):
            negated = self._expression(_COMPARISON, depth)
            return lambda row, work: float(not negated(row, work))
        if (is_negative := self._takes(b"-")) or self._takes(b"+"):  # as in Redis, -2^2 is 4
            return _chain(
                _PRODUCT, _constant(-1.0 if is_negative else 1.0), [(b"*", self._expression(_OPERAND, depth))]
            )
        kind, word = self._kind, self._word
        if kind in ("operator", "end"):
            raise self._syntax_error()
        self._advance()
        if kind == "symbol":
            return self._symbol(word, depth)
        if kind == "property":
            name = _ESCAPE.sub(rb"\1", word[1:])
            self._properties[name] = None
            return _Property(name)
        return _constant(float(word) if kind == "number" else _ESCAPE.sub(rb"\1", word[1:-1]))

    def _symbol(self, name: bytes, depth: int) -> _Node:
        if not self._takes(b"("):
            if name != b"NULL":
                raise module_error(f"Unknown symbol '{shown(name)}'")
            return _constant(None)
        args: list[_Node] = []
        while not self._takes(b")"):
            if args and not self._takes(b","):
                raise self._syntax_error()
            args.append(self._expression(_OR, depth))
        return _call(name, args)

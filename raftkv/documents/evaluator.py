"""Evaluates a parsed JSONPath (RFC 9535) against a document, charging each step to a work budget.

One rule extends the RFC: a comparison may use a path that matches several values, and is true if any of them satisfies
it.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, NamedTuple, TypeAlias

from raftkv.documents.patterns import matches
from raftkv.work import WorkBudget

NUMBERS: Final = (int, float)
_CHARS_PER_STEP: Final = 1024


class Segment(NamedTuple):
    """A path segment: the child segment ``[a, b]`` or the descendant segment ``..[a, b]``."""

    selectors: tuple[Selector, ...]
    descends: bool = False


class Query(NamedTuple):
    """A path inside a filter, relative to the root (``$``) or to the value being tested (``@``)."""

    segments: Segments
    from_root: bool


class Literals(NamedTuple):
    """A single literal, or the list of literals after ``in``."""

    values: tuple[Any, ...]


class Operation(NamedTuple):
    """An operator or function call with its operands."""

    name: str
    operands: tuple[Expression, ...]


Expression: TypeAlias = Query | Literals | Operation
Selector: TypeAlias = str | int | slice | Expression | None
"""A name, an index, a slice, a filter expression, or None for ``*``."""
Segments: TypeAlias = tuple[Segment, ...]


@dataclass(slots=True)
class Location:
    """A matched value and its position in the document, ``container[step]``."""

    value: Any
    container: Any
    step: str | int
    depth: int
    parent: Location | None

    @property
    def identity(self) -> tuple[int, str | int]:
        """A hashable key that is equal for two matches of the same position."""
        return id(self.container), self.step


def is_definite(segments: Segments) -> bool:
    """Return whether a path consists only of single names and indexes, so that it matches at most one value."""
    return all(not descends and len(all_) == 1 and type(all_[0]) in (str, int) for all_, descends in segments)


def equal(one: Any, other: Any, work: WorkBudget, *, exactly: bool = False) -> bool:
    """Compare two values by JSON rules, in which true differs from 1. With ``exactly``, 1.0 also differs from 1."""
    kind = type(one)
    work.spend(1 + len(one) // _CHARS_PER_STEP if kind is str else 1)
    if kind is not type(other):
        return not exactly and kind in NUMBERS and type(other) in NUMBERS and one == other
    if kind is not list and kind is not dict:
        return bool(one == other)
    if len(one) != len(other):
        return False
    for step in one if kind is dict else range(len(one)):
        if isinstance(step, str):
            work.spend(len(step) // _CHARS_PER_STEP)
            if step not in other:
                return False
        if not equal(one[step], other[step], work, exactly=exactly):
            return False
    return True


def _ordered(compare: Callable[[Any, Any], bool], one: Any, other: Any, work: WorkBudget) -> bool:
    if type(one) is str and type(other) is str:
        work.spend(len(one) // _CHARS_PER_STEP)
    elif type(one) not in NUMBERS or type(other) not in NUMBERS:
        return compare(0, 0) and equal(one, other, work)  # values without an order can still satisfy <= and >=
    return compare(one, other)


COMPARISONS: Final[dict[str, Callable[[Any, Any, WorkBudget], bool]]] = {
    "==": equal,
    "<": partial(_ordered, operator.lt),
    "<=": partial(_ordered, operator.le),
    ">": partial(_ordered, operator.gt),
    ">=": partial(_ordered, operator.ge),
    "search": partial(matches, whole=False),
    "match": partial(matches, whole=True),
}


class PathEvaluator:
    """Evaluates paths and filters against one document. Its methods raise CommandError when the work budget
    runs out.
    """

    __slots__ = ("_work", "root")

    def __init__(self, box: list[Any], work: WorkBudget) -> None:
        self.root = Location(box[0], box, 0, 0, None)
        self._work = work

    def find(self, segments: Segments, start: Location | None = None) -> list[Location]:
        """Return the matches of a path in document order, with each value before its descendants."""
        locations = [start or self.root]
        for selectors, descends in segments:
            if descends:
                locations = self._containers(locations)
            self._work.spend(1 + len(locations) * len(selectors))
            parents, locations = locations, []
            for location in parents:
                for selector in selectors:
                    locations += self._select(location, selector)
        return locations

    def _select(self, location: Location, selector: Selector) -> Sequence[Location]:
        value = location.value
        if isinstance(selector, str):
            exists = type(value) is dict and selector in value
            return (Location(value[selector], value, selector, location.depth + 1, location),) if exists else ()
        if isinstance(selector, int):
            exists = type(value) is list and -len(value) <= selector < len(value)
            return (
                (Location(value[selector], value, selector % len(value), location.depth + 1, location),)
                if exists
                else ()
            )
        if isinstance(selector, slice):
            exists = type(value) is list and selector.step != 0
            return self._children(location, range(len(value))[selector]) if exists else ()
        if type(value) is not dict and type(value) is not list:
            return ()
        children = self._children(location, value if type(value) is dict else range(len(value)))
        return (
            children if selector is None else [location for location in children if self.satisfies(selector, location)]
        )

    def _children(self, location: Location, steps: range | dict[str, Any]) -> list[Location]:
        self._work.spend(len(steps))
        value, depth = location.value, location.depth + 1
        each: Iterable[str | int] = steps
        return [Location(value[step], value, step, depth, location) for step in each]

    def _containers(self, locations: list[Location]) -> list[Location]:
        """Return all arrays and objects at or below the given locations."""
        found, stack = [], [location for location in reversed(locations) if type(location.value) in (dict, list)]
        while stack:
            found.append(location := stack.pop())
            value, depth = location.value, location.depth + 1
            self._work.spend(len(value))
            for step in reversed(value if type(value) is dict else range(len(value))):
                if type(child := value[step]) is not dict and type(child) is not list:
                    continue
                stack.append(Location(child, value, step, depth, location))
        return found

    def satisfies(self, test: Expression, location: Location) -> bool:
        """Return whether the value at ``location`` satisfies a filter expression."""
        self._work.spend(1)
        if not isinstance(test, Operation):
            return bool(self._values(test, location))
        name, operands = test
        if name == "!":
            return not self.satisfies(operands[0], location)
        if name == "&&":
            return self.satisfies(operands[0], location) and self.satisfies(operands[1], location)
        if name == "||":
            return self.satisfies(operands[0], location) or self.satisfies(operands[1], location)
        left, right = self._values(operands[0], location), self._values(operands[1], location)
        self._work.spend(len(left) * len(right))
        compare = COMPARISONS[name]
        for one in left:
            for other in right:
                if compare(one, other, self._work):
                    return True
        return False

    def _values(self, operand: Expression, location: Location) -> Sequence[Any]:
        if isinstance(operand, Literals):
            return operand.values
        if isinstance(operand, Query):
            return [location.value for location in self.find(operand.segments, None if operand.from_root else location)]
        self._work.spend(1)
        values = self._values(operand.operands[0], location)
        if operand.name == "count":
            return (len(values),)
        if operand.name == "length":
            return [len(value) for value in values if type(value) in (str, list, dict)]
        return values if len(values) == 1 else ()  # the JSONPath function value()


def outermost(locations: list[Location], work: WorkBudget) -> list[Location]:
    """Drop duplicate locations, and locations nested inside another given location."""
    if len(locations) < 2:
        return locations
    by_identity = {location.identity: location for location in locations}
    found = []
    for location in by_identity.values():
        work.spend(location.depth // 4)
        ancestor = location.parent
        while ancestor is not None and ancestor.identity not in by_identity:
            ancestor = ancestor.parent
        if ancestor is None:
            found.append(location)
    return found

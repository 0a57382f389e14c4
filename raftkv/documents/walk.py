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
from raftkv.documents.work import Work

NUMBERS: Final = (int, float)
_LETTERS_A_STEP: Final = 1024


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
class Place:
    """A matched value and its position in the document, ``container[step]``."""

    value: Any
    holder: Any
    step: str | int
    depth: int
    above: Place | None

    @property
    def identity(self) -> tuple[int, str | int]:
        """A hashable key that is equal for two matches of the same position."""
        return id(self.holder), self.step


def is_definite(segments: Segments) -> bool:
    """Return whether a path consists only of single names and indexes, so that it matches at most one value."""
    return all(not descends and len(all_) == 1 and type(all_[0]) in (str, int) for all_, descends in segments)


def equal(one: Any, other: Any, work: Work, *, exactly: bool = False) -> bool:
    """Compare two values by JSON rules, in which true differs from 1. With ``exactly``, 1.0 also differs from 1."""
    kind = type(one)
    work.spend(1 + len(one) // _LETTERS_A_STEP if kind is str else 1)
    if kind is not type(other):
        return not exactly and kind in NUMBERS and type(other) in NUMBERS and one == other
    if kind is not list and kind is not dict:
        return bool(one == other)
    if len(one) != len(other):
        return False
    for step in one if kind is dict else range(len(one)):
        if isinstance(step, str):
            work.spend(len(step) // _LETTERS_A_STEP)
            if step not in other:
                return False
        if not equal(one[step], other[step], work, exactly=exactly):
            return False
    return True


def _ordered(compare: Callable[[Any, Any], bool], one: Any, other: Any, work: Work) -> bool:
    if type(one) is str and type(other) is str:
        work.spend(len(one) // _LETTERS_A_STEP)
    elif type(one) not in NUMBERS or type(other) not in NUMBERS:
        return compare(0, 0) and equal(one, other, work)  # values without an order can still satisfy <= and >=
    return compare(one, other)


COMPARISONS: Final[dict[str, Callable[[Any, Any, Work], bool]]] = {
    "==": equal,
    "<": partial(_ordered, operator.lt),
    "<=": partial(_ordered, operator.le),
    ">": partial(_ordered, operator.gt),
    ">=": partial(_ordered, operator.ge),
    "search": partial(matches, whole=False),
    "match": partial(matches, whole=True),
}


class Walk:
    """Evaluates paths and filters against one document. Its methods raise CommandError when the work budget
    runs out.
    """

    __slots__ = ("_work", "root")

    def __init__(self, box: list[Any], work: Work) -> None:
        self.root = Place(box[0], box, 0, 0, None)
        self._work = work

    def find(self, segments: Segments, start: Place | None = None) -> list[Place]:
        """Return the matches of a path in document order, with each value before its descendants."""
        places = [start or self.root]
        for selectors, descends in segments:
            if descends:
                places = self._containers(places)
            self._work.spend(1 + len(places) * len(selectors))
            above, places = places, []
            for place in above:
                for selector in selectors:
                    places += self._select(place, selector)
        return places

    def _select(self, place: Place, selector: Selector) -> Sequence[Place]:
        value = place.value
        if isinstance(selector, str):
            there = type(value) is dict and selector in value
            return (Place(value[selector], value, selector, place.depth + 1, place),) if there else ()
        if isinstance(selector, int):
            there = type(value) is list and -len(value) <= selector < len(value)
            return (Place(value[selector], value, selector % len(value), place.depth + 1, place),) if there else ()
        if isinstance(selector, slice):
            there = type(value) is list and selector.step != 0
            return self._children(place, range(len(value))[selector]) if there else ()
        if type(value) is not dict and type(value) is not list:
            return ()
        children = self._children(place, value if type(value) is dict else range(len(value)))
        return children if selector is None else [one for one in children if self.holds(selector, one)]

    def _children(self, place: Place, steps: range | dict[str, Any]) -> list[Place]:
        self._work.spend(len(steps))
        value, depth = place.value, place.depth + 1
        each: Iterable[str | int] = steps
        return [Place(value[step], value, step, depth, place) for step in each]

    def _containers(self, places: list[Place]) -> list[Place]:
        """Return all arrays and objects at or below the given locations."""
        found, ahead = [], places[::-1]
        while ahead:
            place = ahead.pop()
            if type(place.value) in (dict, list):
                found.append(place)
                ahead += reversed(self._select(place, None))
        return found

    def holds(self, test: Expression, place: Place) -> bool:
        """Return whether the value at ``location`` satisfies a filter expression."""
        self._work.spend(1)
        if not isinstance(test, Operation):
            return bool(self._values(test, place))
        name, operands = test
        if name == "!":
            return not self.holds(operands[0], place)
        if name == "&&":
            return self.holds(operands[0], place) and self.holds(operands[1], place)
        if name == "||":
            return self.holds(operands[0], place) or self.holds(operands[1], place)
        left, right = self._values(operands[0], place), self._values(operands[1], place)
        self._work.spend(len(left) * len(right))
        compare = COMPARISONS[name]
        for one in left:
            for other in right:
                if compare(one, other, self._work):
                    return True
        return False

    def _values(self, operand: Expression, place: Place) -> Sequence[Any]:
        if isinstance(operand, Literals):
            return operand.values
        if isinstance(operand, Query):
            return [one.value for one in self.find(operand.segments, None if operand.from_root else place)]
        self._work.spend(1)
        values = self._values(operand.operands[0], place)
        if operand.name == "count":
            return (len(values),)
        if operand.name == "length":
            return [len(one) for one in values if type(one) in (str, list, dict)]
        return values if len(values) == 1 else ()  # value()


def outermost(places: list[Place], work: Work) -> list[Place]:
    """Drop duplicate locations, and locations nested inside another given location."""
    if len(places) < 2:
        return places
    by_identity = {place.identity: place for place in places}
    found = []
    for place in by_identity.values():
        work.spend(place.depth // 4)
        above = place.above
        while above is not None and above.identity not in by_identity:
            above = above.above
        if above is None:
            found.append(place)
    return found

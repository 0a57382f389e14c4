"""The parsed form of an FT.SEARCH query. It names attributes, but does not depend on an index."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple, TypeAlias

Scope: TypeAlias = tuple[bytes, ...] | None
"""The text attributes in which to look for words, or None for all of them."""


class Pattern(NamedTuple):
    """A word or tag, which may have a ``*`` at either end."""

    text: bytes
    any_start: bool = False
    any_end: bool = False


@dataclass(frozen=True, slots=True)
class Everything:
    """``*``."""


@dataclass(frozen=True, slots=True)
class Intersection:
    """``a b``."""

    children: tuple[Clause, ...]


@dataclass(frozen=True, slots=True)
class Union:
    """``a | b``."""

    children: tuple[Clause, ...]


@dataclass(frozen=True, slots=True)
class Negation:
    """``-a``."""

    child: Clause


@dataclass(frozen=True, slots=True)
class Preference:
    """``~a``, which matches every document and raises the score of those that match ``a``."""

    child: Clause


@dataclass(frozen=True, slots=True)
class Weighted:
    """``a => {$weight: 2}``."""

    child: Clause
    weight: float


@dataclass(frozen=True, slots=True)
class Phrase:
    """One word, or consecutive words in quotes. The text keeps its escapes, which the tokenizer resolves."""

    scope: Scope
    text: bytes


@dataclass(frozen=True, slots=True)
class Affix:
    """``wor*``, ``*ord`` or ``*or*``."""

    scope: Scope
    pattern: Pattern


@dataclass(frozen=True, slots=True)
class Tags:
    """``@name:{a | b*}``."""

    name: bytes
    patterns: tuple[Pattern, ...]


@dataclass(frozen=True, slots=True)
class Range:
    """``@name:[low high]``. Both bounds are inclusive: an exclusive one is replaced by the next double."""

    name: bytes
    low: float
    high: float


@dataclass(frozen=True, slots=True)
class Missing:
    """``ismissing(@name)``."""

    name: bytes


@dataclass(frozen=True, slots=True)
class VectorRange:
    """``@name:[VECTOR_RANGE radius $vector]``. The distance is returned as ``alias``, if there is one."""

    name: bytes
    vector: bytes
    radius: float
    alias: bytes | None = None


Clause: TypeAlias = (
    Everything
    | Intersection
    | Union
    | Negation
    | Preference
    | Weighted
    | Phrase
    | Affix
    | Tags
    | Range
    | Missing
    | VectorRange
)


class Nearest(NamedTuple):
    """``=>[KNN k @name $vector AS alias]``."""

    name: bytes
    vector: bytes
    k: int
    alias: bytes


class Query(NamedTuple):
    """A filter, and optionally a nearest-neighbour search among its matches."""

    clause: Clause
    nearest: Nearest | None
    parameter_bytes: int = 0
    """The size of the substituted parameters, other than vectors."""

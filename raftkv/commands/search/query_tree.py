"""The parsed form of an FT.SEARCH query. It names attributes, but does not depend on an index."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple, TypeAlias

Scope: TypeAlias = tuple[bytes, ...] | None
"""The text attributes in which to look for words, or None for all of them.

An operator records the scope in which it is written, but only that of a term affects what matches.
"""


class Pattern(NamedTuple):
    """A word or tag, which may have a ``*`` at either end."""

    text: bytes
    any_start: bool = False
    any_end: bool = False
    is_wildcard: bool = False
    """Whether it is ``w'...'``, whose text keeps its escapes and may have ``*`` and ``?`` anywhere."""


@dataclass(frozen=True, slots=True)
class Everything:
    """``*``."""


@dataclass(frozen=True, slots=True)
class Intersection:
    """``a b``."""

    children: tuple[Clause, ...]
    scope: Scope = None


@dataclass(frozen=True, slots=True)
class Union:
    """``a | b``."""

    children: tuple[Clause, ...]
    scope: Scope = None


@dataclass(frozen=True, slots=True)
class Negation:
    """``-a``."""

    child: Clause
    scope: Scope = None


@dataclass(frozen=True, slots=True)
class Preference:
    """``~a``, which matches every document and raises the score of those that match ``a``."""

    child: Clause
    scope: Scope = None


@dataclass(frozen=True, slots=True)
class Weighted:
    """``a => {$weight: 2}``."""

    child: Clause
    weight: float


@dataclass(frozen=True, slots=True)
class Proximity:
    """``(a b) => {$slop: 1; $inorder: true}``. The children of an intersection must be near each other in a text."""

    child: Clause
    slop: int | None
    """The most words between the children, or None for any number."""
    in_order: bool


@dataclass(frozen=True, slots=True)
class Fuzzy:
    """``%word%``, with one pair of ``%`` for each edit."""

    scope: Scope
    text: bytes
    distance: int


@dataclass(frozen=True, slots=True)
class Phrase:
    """One word, or consecutive words in quotes. The text keeps its escapes, which the tokenizer resolves."""

    scope: Scope
    text: bytes
    is_exact: bool = False
    """Whether it is in quotes, so that its words are not expanded to their stems and synonyms."""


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
    bounds: tuple[bytes, bytes] = field(default=(b"", b""), compare=False)
    """The bounds as they are written."""


@dataclass(frozen=True, slots=True)
class GeoRadius:
    """``@name:[longitude latitude radius unit]``."""

    name: bytes
    longitude: float
    latitude: float
    radius: float
    unit: str
    """One of m, km, mi and ft."""


@dataclass(frozen=True, slots=True)
class GeoRelation:
    """``@name:[WITHIN $shape]``."""

    name: bytes
    relation: str
    """One of WITHIN, CONTAINS, INTERSECTS and DISJOINT."""
    shape: bytes
    """The shape as well-known text."""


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
    epsilon: float | None = None
    parameter: bytes = b""
    """The ``$name`` of the vector."""


Clause: TypeAlias = (
    Everything
    | Intersection
    | Union
    | Negation
    | Preference
    | Weighted
    | Proximity
    | Fuzzy
    | Phrase
    | Affix
    | Tags
    | Range
    | GeoRadius
    | GeoRelation
    | Missing
    | VectorRange
)


class Attributes(NamedTuple):
    """What :class:`Weighted` and :class:`Proximity` add to a clause."""

    weight: float | None = None
    slop: int | None = None
    in_order: bool = False


def without_attributes(clause: Clause) -> tuple[Clause, Attributes]:
    """Split a clause into its core and its attributes."""
    attributes = Attributes()
    if isinstance(clause, Weighted):
        attributes, clause = Attributes(clause.weight), clause.child
    if isinstance(clause, Proximity):
        attributes, clause = Attributes(attributes.weight, clause.slop, clause.in_order), clause.child
    return clause, attributes


def with_attributes(clause: Clause, attributes: Attributes) -> Clause:
    """Reverse :func:`without_attributes`. As in Redis, slop and order affect only an intersection."""
    if isinstance(clause, Intersection) and (attributes.slop is not None or attributes.in_order):
        clause = Proximity(clause, attributes.slop, attributes.in_order)
    return clause if attributes.weight is None else Weighted(clause, attributes.weight)


class Nearest(NamedTuple):
    """``=>[KNN k @name $vector AS alias]``."""

    name: bytes
    vector: bytes
    k: int
    alias: bytes
    effort: int | None = None
    """``EF_RUNTIME``."""
    is_exact: bool = False
    """Whether ``HYBRID_POLICY ADHOC_BF`` asks to compare every candidate."""
    parameter: bytes = b""
    """The ``$name`` of the vector."""
    tuning: tuple[tuple[bytes, bytes], ...] = ()
    """The names and values of the other parameters, as they are written."""


class Query(NamedTuple):
    """A filter, and optionally a nearest-neighbour search among its matches."""

    clause: Clause
    nearest: Nearest | None
    parameter_bytes: int = 0
    """The size of the substituted parameters, other than vectors."""


class Selection(NamedTuple):
    """The options that decide which documents match, and how they score."""

    dialect: int = 1
    filters: tuple[Clause, ...] = ()
    keys: tuple[bytes, ...] | None = None
    verbatim: bool = False
    keeps_stopwords: bool = False
    language: str | None = None
    """The language in lower case, or None for that of the index."""
    scorer: str = "BM25STD"
    slop: int | None = None
    in_order: bool = False
    expander: str = "DEFAULT"
    """What a word also matches: its stem (SBSTEM), its synonyms (SYNONYM) or both (DEFAULT)."""
    payload: bytes | None = None
    """What the HAMMING scorer compares with the payloads of documents."""
    tanh_factor: int = 4
    """What the BM25STD.TANH scorer divides by."""

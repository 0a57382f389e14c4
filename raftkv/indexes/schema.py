"""The schema of a search index: which keys it covers, and what it indexes of them."""

from __future__ import annotations

import re
from collections.abc import Mapping
from types import MappingProxyType
from typing import Final, NamedTuple

from raftkv.documents.paths import Path
from raftkv.vectors.distances import ITEM_BYTES

FIELDS_MAX: Final = 256
PREFIXES_MAX: Final = 64
STOPWORDS_MAX: Final = 1024
DEFINITION_BYTES_MAX: Final = 64 * 1024

TAG, TEXT, NUMERIC, VECTOR, GEO, GEOSHAPE = "TAG", "TEXT", "NUMERIC", "VECTOR", "GEO", "GEOSHAPE"
FLAT, SPHERICAL = "FLAT", "SPHERICAL"
FLAGS: Final = ("CASESENSITIVE", "SORTABLE", "UNF", "NOSTEM", "WITHSUFFIXTRIE", "INDEXEMPTY", "INDEXMISSING", "NOINDEX")
"""The options of a field that take no value, in the order of FT.INFO."""

_NUMBER: Final = re.compile(rb"[+-]?(?:(?:[0-9]+(?:\.[0-9]*)?|\.[0-9]+)(?:e[+-]?[0-9]+)?|inf(?:inity)?)", re.IGNORECASE)
_NUMBER_BYTES_MAX: Final = 512


class VectorOptions(NamedTuple):
    """The parameters of a VECTOR field."""

    algorithm: str
    type: str
    dim: int
    metric: str
    tuning: tuple[tuple[str, bytes], ...] = ()

    @property
    def size(self) -> int:
        """The bytes of one vector."""
        return self.dim * ITEM_BYTES[self.type]


class Field(NamedTuple):
    """One attribute of a schema."""

    identifier: bytes
    """The hash field or the JSON path."""
    name: bytes
    """The name in queries."""
    kind: str
    path: Path | None
    flags: frozenset[str] = frozenset()
    separator: bytes = b""
    """Splits a value into tags, unless it is empty."""
    weight: float = 1.0
    vector: VectorOptions | None = None
    coordinates: str = SPHERICAL
    """The coordinate system of a GEOSHAPE field."""


class Schema(NamedTuple):
    """Which keys a search index covers, and what it indexes of them."""

    on_json: bool
    prefixes: tuple[bytes, ...]
    fields: tuple[Field, ...]
    stopwords: frozenset[bytes]
    score: float
    format: int = 1
    """1 for an index defined below cluster version 10, which keeps its behaviour, and 2 for a later one."""
    language: str = "english"
    language_field: bytes | None = None
    """Like the next two, a hash field, or a valid JSON path that takes one pass over a document."""
    score_field: bytes | None = None
    payload_field: bytes | None = None
    filter: bytes | None = None
    options: frozenset[str] = frozenset()
    """The options without a value, such as NOHL, and INDEXALL if it is enabled."""
    synonyms: Mapping[bytes, tuple[bytes, ...]] = MappingProxyType({})
    """The groups of each folded term. They change without a rebuild, so only queries may depend on them."""


def parse_number(word: bytes) -> float | None:
    """Return the value of a decimal number or of ``inf``, or None if ``word`` is neither."""
    return float(word) if len(word) <= _NUMBER_BYTES_MAX and _NUMBER.fullmatch(word) else None

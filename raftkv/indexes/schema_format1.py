"""Parses FT.CREATE as cluster versions 8 and 9 did.

Logs and snapshots hold these arguments, and scripts can store the errors, so nothing here may change.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence
from typing import Final

from raftkv.documents.evaluator import is_definite
from raftkv.documents.paths import Path, parse_index_path
from raftkv.errors import CommandError, LimitError, RefusedError
from raftkv.indexes.collection import NAME_BYTES_MAX, is_indexable
from raftkv.indexes.schema import (
    DEFINITION_BYTES_MAX,
    FIELDS_MAX,
    FLAGS,
    NUMERIC,
    PREFIXES_MAX,
    STOPWORDS_MAX,
    TAG,
    TEXT,
    VECTOR,
    Field,
    Schema,
    VectorOptions,
    parse_number,
)
from raftkv.indexes.tokens import DEFAULT_STOPWORDS, fold
from raftkv.vectors.distances import DIMENSIONS_MAX, METRICS

_FIELD_OPTIONS: Final = {
    TAG: {*FLAGS, "SEPARATOR"} - {"NOSTEM"},
    TEXT: {*FLAGS, "WEIGHT", "PHONETIC"} - {"CASESENSITIVE"},
    NUMERIC: {"SORTABLE", "UNF", "INDEXMISSING", "NOINDEX"},
    VECTOR: {"INDEXMISSING"},
}
_VECTOR_TUNING: Final = {
    "FLAT": ("INITIAL_CAP", "BLOCK_SIZE"),
    "HNSW": ("INITIAL_CAP", "BLOCK_SIZE", "M", "EF_CONSTRUCTION", "EF_RUNTIME", "EPSILON"),
}


def _shown(word: bytes) -> str:
    return word[:128].decode("ascii", "backslashreplace")


class _Arguments:
    """The arguments that remain to be parsed. Each method names in its error what it expected."""

    def __init__(self, args: Sequence[bytes]) -> None:
        self.rest = deque(args)

    def peek(self) -> str:
        return _shown(self.rest[0].upper()) if self.rest else ""

    def take(self, what: str) -> bytes:
        if not self.rest:
            raise CommandError(f"FT.CREATE ends where {what} is expected")
        return self.rest.popleft()

    def keyword(self, what: str) -> str:
        return _shown(self.take(what).upper())

    def choice(self, what: str, choices: Sequence[str]) -> str:
        word = self.keyword(f"the {what}")
        if word not in choices:
            raise RefusedError(f"{what} {word} is not supported; use one of {', '.join(choices)}")
        return word

    def integer(self, option: str, low: int, high: int) -> int:
        word = self.take(f"the value of {option}")
        if not (word.isdigit() and len(word) < 20 and low <= int(word) <= high):
            raise CommandError(f"{option} needs a whole number from {low} to {high}, not '{_shown(word)}'")
        return int(word)

    def number(self, option: str, high: float) -> float:
        word = self.take(f"the value of {option}")
        number = parse_number(word)
        if number is None or not 0 <= number <= high:
            raise CommandError(f"{option} needs a number from 0 to {high:.0f}, not '{_shown(word)}'")
        return math.fabs(number)

    def counted(self, option: str, low: int, high: int) -> list[bytes]:
        return [self.take(f"an argument of {option}") for _ in range(self.integer(option, low, high))]


def parse_format1(name: bytes, args: Sequence[bytes]) -> Schema:
    """Parse the arguments of FT.CREATE that follow the index ``name``. Raises CommandError."""
    if sum(map(len, args)) > DEFINITION_BYTES_MAX:
        raise LimitError(f"the definition of a search index has at most {DEFINITION_BYTES_MAX} bytes")
    words = _Arguments(args)
    on_json, prefixes, stopwords, score = False, [], DEFAULT_STOPWORDS, 1.0
    while (option := words.keyword("SCHEMA")) != "SCHEMA":
        if option == "ON":
            on_json = words.choice("key type", ("HASH", "JSON")) == "JSON"
        elif option == "PREFIX":
            prefixes = words.counted(option, 0, PREFIXES_MAX)
        elif option == "STOPWORDS":
            stopwords = frozenset(map(fold, words.counted(option, 0, STOPWORDS_MAX)))
        elif option == "SCORE":
            score = words.number(option, 1)
        else:
            raise RefusedError(f"FT.CREATE does not support {option}; its options are ON, PREFIX, SCORE and STOPWORDS")
    if max(map(len, [name, *prefixes])) > NAME_BYTES_MAX:
        raise LimitError(f"the name and the prefixes of a search index have at most {NAME_BYTES_MAX} bytes each")
    fields: dict[bytes, Field] = {}
    while words.rest or not fields:
        if len(fields) == FIELDS_MAX:
            raise LimitError(f"a search index has at most {FIELDS_MAX} fields")
        field = _field(words, on_json=on_json)
        if fields.setdefault(field.name, field) is not field:
            raise CommandError(f"Duplicate field in schema - {_shown(field.name)}")
    return Schema(on_json, tuple(prefixes or [b""]), tuple(fields.values()), stopwords, score)


def _field(words: _Arguments, *, on_json: bool) -> Field:
    name = identifier = words.take("a field")
    if words.peek() == "AS":
        words.take("AS")
        name = words.take("the name after AS")
    kind = words.keyword(f"the type of field '{_shown(name)}'")
    if kind not in _FIELD_OPTIONS:
        raise RefusedError(
            f"type {kind} of field '{_shown(name)}' is not supported; use one of {', '.join(_FIELD_OPTIONS)}"
        )
    path = _path(identifier, kind) if on_json else None
    field = Field(identifier, name, kind, path, separator=b"," if kind == TAG and not on_json else b"")
    if kind == VECTOR:
        field = field._replace(vector=_vector_options(words))
    while (option := words.peek()) in _FIELD_OPTIONS[kind]:
        words.take(option)
        if option == "SEPARATOR":
            field = field._replace(separator=words.take("the value of SEPARATOR"))
            if len(field.separator) != 1:
                raise CommandError("Tag separator must be a single character")
        elif option == "WEIGHT":
            field = field._replace(weight=words.number(option, 1e9))
        elif option == "PHONETIC":
            raise RefusedError("FT.CREATE does not support PHONETIC; text is matched by whole words and prefixes")
        else:
            field = field._replace(flags=field.flags | {option})
    return field


def _path(identifier: bytes, kind: str) -> Path:
    path = parse_index_path(identifier)
    if not is_indexable(path.segments):
        raise RefusedError(
            f"the path '{_shown(identifier)}' is not supported; use only names, positions and *, as in $.tags[*]"
        )
    if kind == VECTOR and not is_definite(path.segments):
        raise RefusedError(f"the path '{_shown(identifier)}' is not supported; a VECTOR field has one vector, so no *")
    return path


def _vector_options(words: _Arguments) -> VectorOptions:
    algorithm = words.choice("vector algorithm", tuple(_VECTOR_TUNING))
    pairs = _Arguments(words.counted(algorithm, 0, 64))
    kind, dim, metric, tuning = "", 0, "", {}
    while pairs.rest:
        option = pairs.keyword("a parameter")
        if option == "TYPE":
            kind = pairs.choice("vector type", ("FLOAT32", "FLOAT64"))
        elif option == "DIM":
            dim = pairs.integer(option, 1, DIMENSIONS_MAX)
        elif option == "DISTANCE_METRIC":
            metric = pairs.choice("distance metric", METRICS)
        elif option not in _VECTOR_TUNING[algorithm]:
            raise RefusedError(f"the vector parameter {option} is not supported for {algorithm}")
        elif option == "EPSILON":
            tuning[option] = b"%g" % pairs.number(option, 1e9)
        else:
            tuning[option] = b"%d" % pairs.integer(option, 0, 1 << 32)
    if not (kind and dim and metric):
        raise CommandError("a VECTOR field needs the parameters TYPE, DIM and DISTANCE_METRIC")
    return VectorOptions(algorithm, kind, dim, metric, tuple(tuning.items()))

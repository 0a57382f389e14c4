"""Parses the arguments of FT.CREATE and FT.ALTER, with the error texts of Redis.

Snapshots store those arguments, so whatever is accepted here must stay accepted, with the same meaning.

Source: https://redis.io/docs/latest/commands/ft.create/
"""

from __future__ import annotations

import math
import re
from collections import deque
from collections.abc import Collection, Sequence
from typing import Any, Final

from raftkv.documents.paths import Path, parse_index_path
from raftkv.errors import CommandError, LimitError, RefusedError, module_error
from raftkv.indexes.collection import NAME_BYTES_MAX
from raftkv.indexes.expressions.document_filter import parse_filter
from raftkv.indexes.schema import (
    DEFINITION_BYTES_MAX,
    FIELDS_MAX,
    FLAT,
    GEO,
    GEOSHAPE,
    NUMERIC,
    PREFIXES_MAX,
    SPHERICAL,
    STOPWORDS_MAX,
    TAG,
    TEXT,
    VECTOR,
    Field,
    Schema,
    VectorOptions,
    parse_number,
)
from raftkv.indexes.stemming import LANGUAGES
from raftkv.indexes.tokens import DEFAULT_STOPWORDS, fold
from raftkv.vectors.distances import DIMENSIONS_MAX, ITEM_BYTES, METRICS

SKIP_SCAN: Final = "SKIPINITIALSCAN"
_INDEX_FLAGS: Final = ("NOHL", "NOFREQS", "NOOFFSETS", "NOFIELDS", "MAXTEXTFIELDS", "ASYNC", SKIP_SCAN)
_SPECIAL_FIELDS: Final = ("LANGUAGE_FIELD", "SCORE_FIELD", "PAYLOAD_FIELD")
_COMMON: Final = ("SORTABLE", "UNF", "NOINDEX", "INDEXMISSING")
_FIELD_OPTIONS: Final = {
    TAG: (*_COMMON, "WITHSUFFIXTRIE", "INDEXEMPTY", "CASESENSITIVE", "SEPARATOR"),
    TEXT: (*_COMMON, "WITHSUFFIXTRIE", "INDEXEMPTY", "NOSTEM", "WEIGHT", "PHONETIC"),
    NUMERIC: _COMMON,
    GEO: _COMMON,
    GEOSHAPE: (*_COMMON, FLAT, SPHERICAL),
    VECTOR: ("INDEXMISSING",),
}
"""Redis wants these in a certain order. Any order is accepted here, as it was before cluster version 10."""
_SVS: Final = "SVS-VAMANA"
_VECTOR_TUNING: Final = {
    "FLAT": ("INITIAL_CAP", "BLOCK_SIZE"),
    "HNSW": ("INITIAL_CAP", "BLOCK_SIZE", "M", "EF_CONSTRUCTION", "EF_RUNTIME", "EPSILON"),
    _SVS: (
        *("COMPRESSION", "CONSTRUCTION_WINDOW_SIZE", "GRAPH_MAX_DEGREE", "SEARCH_WINDOW_SIZE", "EPSILON"),
        *("TRAINING_THRESHOLD", "REDUCE"),
    ),
}
"""The parameters that trade accuracy or memory for speed."""
_COMPRESSIONS: Final = {name.upper(): name for name in ("LVQ8", "LVQ4", "LVQ4x4", "LVQ4x8", "LeanVec4x8", "LeanVec8x8")}
_WEIGHT_MAX: Final = 1e9
_INTEGER: Final = re.compile(rb"[+-]?[0-9]{1,18}")

_MISSING: Final = "Expected an argument, but none provided"
_WRONG_TYPE: Final = "Could not convert argument to expected type"
_OUT_OF_BOUNDS: Final = "Value is outside acceptable bounds"


def _shown(word: bytes) -> str:
    return word[:128].decode("ascii", "backslashreplace")


def _bad(what: str, reason: str) -> CommandError:
    return module_error(f"Bad arguments for {what}: {reason}")


class _Arguments:
    """The arguments that remain to be parsed. ``what`` is the subject of the error if one does not fit."""

    def __init__(self, args: Sequence[bytes]) -> None:
        self.rest = deque(args)

    def peek(self) -> str:
        return _shown(self.rest[0].upper()) if self.rest else ""

    def require(self, error: str) -> bytes:
        if not self.rest:
            raise module_error(error)
        return self.rest.popleft()

    def take(self, what: str) -> bytes:
        return self.require(f"Bad arguments for {what}: {_MISSING}")

    def choice(self, what: str, choices: Collection[str]) -> str:
        word = _shown(self.take(what).upper())
        if word not in choices:
            raise _bad(what, "Unknown argument")
        return word

    def integer(self, what: str, low: int, high: int = 1 << 32) -> int:
        word = self.take(what)
        if not _INTEGER.fullmatch(word):
            raise _bad(what, _WRONG_TYPE)
        if int(word) < low:
            raise _bad(what, _OUT_OF_BOUNDS)
        if int(word) > high:
            raise _bad(what, f"{_OUT_OF_BOUNDS} (at most {high})")
        return int(word)

    def number(self, what: str, high: float) -> float:
        number = parse_number(self.rest.popleft()) if self.rest else None
        if number is None:
            raise _bad(what, _WRONG_TYPE)
        if not 0 <= number <= high:
            raise _bad(what, f"{_OUT_OF_BOUNDS} (0 to {high:.0f})")
        return math.fabs(number)

    def counted(self, what: str, high: int) -> list[bytes]:
        return [self.take(what) for _ in range(self.integer(what, 0, high))]


def check_size(args: Sequence[bytes]) -> None:
    """Raise CommandError if the arguments of a definition are too long."""
    if sum(map(len, args)) > DEFINITION_BYTES_MAX:
        raise LimitError(f"the definition of a search index has at most {DEFINITION_BYTES_MAX} bytes")


def parse_schema(name: bytes, args: Sequence[bytes]) -> Schema:
    """Parse the arguments of FT.CREATE that follow the index ``name``. Raises CommandError."""
    check_size(args)
    words = _Arguments(args)
    schema = Schema(on_json=False, prefixes=(b"",), fields=(), stopwords=DEFAULT_STOPWORDS, score=1.0, format=2)
    while (word := words.require("No schema found")).upper() != b"SCHEMA":
        schema = schema._replace(**_index_option(word, words, schema.options))
    if max(map(len, [name, *schema.prefixes])) > NAME_BYTES_MAX:
        raise LimitError(f"the name and the prefixes of a search index have at most {NAME_BYTES_MAX} bytes each")
    for identifier in (schema.language_field, schema.score_field, schema.payload_field):
        if schema.on_json and identifier is not None:
            _path(identifier)
    return add_fields(schema, [*words.rest])


def _index_option(word: bytes, words: _Arguments, flags: frozenset[str]) -> dict[str, Any]:
    """Parse the option ``word``, and return the attributes of the schema that it sets."""
    match option := _shown(word.upper()):
        case "ON":
            if (kind := words.take(option)).upper() not in (b"HASH", b"JSON"):
                raise module_error(f"Invalid rule type: {_shown(kind)}")
            return {"on_json": kind.upper() == b"JSON"}
        case "PREFIX":
            return {"prefixes": tuple(words.counted(option, PREFIXES_MAX) or [b""])}
        case "STOPWORDS":
            return {"stopwords": frozenset(map(fold, words.counted(option, STOPWORDS_MAX)))}
        case "SCORE":
            score = parse_number(words.take(option))
            if score is None or not 0 <= score <= 1:
                raise module_error("Invalid score")
            return {"score": math.fabs(score)}
        case "LANGUAGE":
            return {"language": _language(words.take(option))}
        case "FILTER":
            parse_filter(expression := words.take(option))
            return {"filter": expression}
        case "INDEXALL":
            is_enabled = words.choice(option, ("ENABLE", "DISABLE")) == "ENABLE"
            return {"options": flags | {option} if is_enabled else flags - {option}}
        case "TEMPORARY":
            raise RefusedError("FT.CREATE does not support TEMPORARY; give the keys a TTL, and use FT.DROPINDEX")
    if option in _SPECIAL_FIELDS:
        return {option.lower(): words.take(option)}
    if option not in _INDEX_FLAGS:
        raise module_error(f"Unknown argument `{_shown(word)}`")
    return {"options": flags | {option} | ({"NOHL"} if option == "NOOFFSETS" else set())}


def _language(word: bytes) -> str:
    language = _shown(word.lower())
    if language == "chinese":
        raise RefusedError("FT.CREATE does not support LANGUAGE chinese; put spaces between the words of the text")
    if language not in LANGUAGES:
        raise module_error("Invalid language")
    return language


def add_fields(schema: Schema, args: Sequence[bytes]) -> Schema:
    """Return ``schema`` with the fields that ``args`` define. Raises CommandError."""
    if not args:
        raise module_error("Fields arguments are missing")
    words, fields = _Arguments(args), {field.name: field for field in schema.fields}
    while words.rest:
        if len(fields) == FIELDS_MAX:
            raise LimitError(f"a search index has at most {FIELDS_MAX} fields")
        name = identifier = words.rest.popleft()
        if words.peek() == "AS":
            words.rest.popleft()
            name = words.require("AS requires an argument")
        if name in fields:
            raise module_error(f"Duplicate field in schema - {_shown(name)}")
        kind = _shown(words.require(f"Field `{_shown(name)}` does not have a type").upper())
        if kind not in _FIELD_OPTIONS:
            raise module_error(f"Invalid field type for field `{_shown(name)}`")
        path = _path(identifier) if schema.on_json else None
        separator = b"," if kind == TAG and not schema.on_json else b""
        vector = _vector_options(words) if kind == VECTOR else None
        fields[name] = _with_options(Field(identifier, name, kind, path, separator=separator, vector=vector), words)
    return schema._replace(fields=tuple(fields.values()))


def _with_options(field: Field, words: _Arguments) -> Field:
    while (option := words.peek()) in _FIELD_OPTIONS[field.kind]:
        words.rest.popleft()
        if option == "SEPARATOR":
            field = field._replace(separator=words.require("SEPARATOR requires an argument"))
            if len(field.separator) != 1:
                raise module_error(f"Tag separator must be a single character. Got `{_shown(field.separator)}`")
        elif option == "WEIGHT":
            field = field._replace(weight=words.number("weight", _WEIGHT_MAX))
        elif option == "PHONETIC":
            raise RefusedError("FT.CREATE does not support PHONETIC; leave it out, and use fuzzy terms such as %word%")
        elif option in (FLAT, SPHERICAL):
            field = field._replace(coordinates=option)
        else:
            field = field._replace(flags=field.flags | {option})
    if "SORTABLE" in field.flags and (
        field.kind == NUMERIC or field.path is not None or "CASESENSITIVE" in field.flags
    ):
        return field._replace(flags=field.flags | {"UNF"})
    return field


def _path(identifier: bytes) -> Path:
    """Parse a path whose work is linear in the size of a document, because updating an index cannot fail."""
    path = parse_index_path(identifier)
    is_simple = all(len(all_) == 1 and isinstance(all_[0], str | int | slice | None) for all_, _ in path.segments)
    if not is_simple or sum([descends for _, descends in path.segments]) > 1:
        raise RefusedError(
            f"the path '{_shown(identifier)}' is not supported; use only names, positions, slices, * and one .., as "
            "in $.tags[*]"
        )
    return path


def _vector_options(words: _Arguments) -> VectorOptions:
    algorithm = words.choice("vector similarity algorithm", _VECTOR_TUNING)
    count = words.integer("vector similarity number of parameters", 0)
    if count % 2:
        raise module_error(
            f"Bad number of arguments for vector similarity index: got {count} but expected even number as algorithm "
            "parameters (should be submitted as named arguments)"
        )
    found: dict[str, str] = {}
    for done in range(0, count, 2):
        word = words.require(f"Expected {count} parameters but got {done}")
        option = _shown(word.upper())
        if option not in ("TYPE", "DIM", "DISTANCE_METRIC", *_VECTOR_TUNING[algorithm]):
            raise _bad(f"algorithm {algorithm}", _shown(word))
        found[option] = _vector_parameter(words, algorithm, option)
    for option in ("TYPE", "DIM", "DISTANCE_METRIC"):
        if option not in found:
            raise module_error(
                f"Missing mandatory parameter: cannot create {algorithm} index without specifying {option} argument"
            )
    kind, dim, metric = found.pop("TYPE"), int(found.pop("DIM")), found.pop("DISTANCE_METRIC")
    return VectorOptions(algorithm, kind, dim, metric, tuple((name, value.encode()) for name, value in found.items()))


def _vector_parameter(words: _Arguments, algorithm: str, option: str) -> str:
    what = f"vector similarity {algorithm} index `{option}`"
    match option:
        case "TYPE":
            return words.choice(what, ("FLOAT16", "FLOAT32") if algorithm == _SVS else ITEM_BYTES)
        case "DISTANCE_METRIC":
            return words.choice(what, METRICS)
        case "COMPRESSION":
            return _COMPRESSIONS[words.choice(what, _COMPRESSIONS)]
        case "DIM":
            return str(words.integer(what, 1, DIMENSIONS_MAX))
        case "EPSILON":
            return f"{words.number(what, 1e9):g}"
    return str(words.integer(what, 0))  # Redis refuses some zeros, but they were accepted before cluster version 10

"""Reads the index definitions of RediSearch 2 and Redis 8, which precede the keys of an RDB file as module data.

The file holds no index entries: Redis, like raftkv, derives them from the documents.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from raftkv.store.rdb.modules.fields import Fields
from raftkv.store.rdb.primitives import Reader

MODULE_NAME: Final = "ft_index0"
# The encoding versions, named after what each added.
_JSON, _VECTORS, _BLOB_SIZE, _MULTI_VALUE, _TIERED, _COORDINATES, _INDEX_ALL, _SVS, _DISK, _RERANK = range(18, 28)
VERSIONS: Final = range(17, _RERANK + 1)

_FIELDS_MAX: Final = 1024
_STORED: Final = {b"NOOFFSETS": 0x01, b"NOFIELDS": 0x02, b"NOFREQS": 0x10, b"NOHL": 0x40}
"""The options of FT.CREATE that clear a flag of the index."""
_HAS_STOPWORDS, _WIDE, _HAS_SYNONYMS, _TEMPORARY = 0x08, 0x80, 0x100, 0x200
_KINDS: Final = {1: b"TEXT", 2: b"NUMERIC", 4: b"GEO", 8: b"TAG", 16: b"VECTOR", 32: b"GEOSHAPE"}
_SORTABLE, _NO_INDEX, _PHONETIC, _UNNORMALIZED = 0x01, 0x04, 0x08, 0x20
_FIELD_OPTIONS: Final = {b"NOSTEM": 0x02, b"WITHSUFFIXTRIE": 0x40, b"INDEXEMPTY": 0x100, b"INDEXMISSING": 0x200}
_CASE_SENSITIVE: Final = 0x01
_LANGUAGES: Final = dict(
    enumerate(
        b"english arabic basque catalan chinese danish dutch finnish french german greek hindi hungarian italian "
        b"indonesian irish lithuanian nepali norwegian portuguese romanian russian spanish swedish tamil turkish "
        b"armenian serbian yiddish".split()
    )
)
_ALGORITHMS: Final = (b"FLAT", b"HNSW", None, b"SVS-VAMANA")
"""None stands for a buffer in front of another algorithm."""
_VECTOR_TYPES: Final = dict(enumerate(b"FLOAT32 FLOAT64 BFLOAT16 FLOAT16 INT8 UINT8".split()))
_METRICS: Final = (b"L2", b"IP", b"COSINE")
_COMPRESSIONS: Final = {
    1: b"LVQ8",
    4: b"LVQ4",
    8: b"LVQ8",
    0x404: b"LVQ4x4",
    0x804: b"LVQ4x8",
    0x10804: b"LeanVec4x8",
    0x10808: b"LeanVec8x8",
}
"""On processors without LVQ, Redis saves 1 for its 8-bit substitute."""


class IndexDefinition(NamedTuple):
    """A search index, as the commands that create it with its synonyms and aliases."""

    name: bytes
    commands: list[list[bytes]]
    database: int = 0
    """Redis has indexes only in database 0."""


def read_indexes(reader: Reader, version: int) -> Iterator[IndexDefinition]:
    """Read all indexes of a file."""
    fields = Fields(reader, "the definition of a search index")
    for _ in range(fields.unsigned()):
        yield read_index(fields, version)
    fields.end()


def read_index(fields: Fields, version: int) -> IndexDefinition:
    """Read one index."""
    name, flags = fields.text(), fields.unsigned()
    schema = [word for _ in fields.count(_FIELDS_MAX, "fields") for word in _field(fields, version)]
    options = _rule(fields, version) + [word for word, flag in _STORED.items() if not flags & flag]
    if flags & _WIDE and flags & _STORED[b"NOFIELDS"]:
        options.append(b"MAXTEXTFIELDS")
    if flags & _HAS_STOPWORDS:
        options += _counted(b"STOPWORDS", [fields.string() for _ in range(fields.unsigned())])
    groups: dict[bytes, list[bytes]] = {}
    for _ in range(fields.unsigned() if flags & _HAS_SYNONYMS else 0):
        term = fields.text()
        for _ in range(fields.unsigned()):
            groups.setdefault(fields.text(), []).append(term)
    timeout_ms = fields.unsigned()
    if flags & _TEMPORARY:
        options += (b"TEMPORARY", b"%d" % (timeout_ms // 1000))
    commands = [[b"FT.CREATE", name, *options, b"SCHEMA", *schema]]
    commands += ([b"FT.SYNUPDATE", name, group, *terms] for group, terms in sorted(groups.items()))
    commands += ([b"FT.ALIASADD", fields.text(), name] for _ in range(fields.unsigned()))
    return IndexDefinition(name, commands)


def _counted(option: bytes, words: list[bytes]) -> list[bytes]:
    return [option, b"%d" % len(words), *words]


def _named(names: Mapping[int, bytes], number: int) -> bytes:
    """Return the name for a number of Redis. One that is unknown makes FT.CREATE refuse this index alone."""
    return names.get(number, b"unknown-%d" % number)


def _rule(fields: Fields, version: int) -> list[bytes]:
    """Read the options that say which keys an index holds, and how it scores them."""
    words = [b"ON", fields.text()]
    if (prefixes := [fields.text() for _ in range(fields.unsigned())]) != [b""]:
        words += _counted(b"PREFIX", prefixes)
    for option in (b"FILTER", b"LANGUAGE_FIELD", b"SCORE_FIELD", b"PAYLOAD_FIELD"):
        if fields.unsigned():
            words += (option, fields.text())
    words += (b"SCORE", b"%r" % fields.double())
    if language := fields.unsigned():
        words += (b"LANGUAGE", _named(_LANGUAGES, language))
    if version >= _INDEX_ALL and fields.unsigned():
        words += (b"INDEXALL", b"ENABLE")
    return words


def _field(fields: Fields, version: int) -> list[bytes]:
    words = [fields.text()]
    if version >= _JSON and fields.unsigned():
        words[:0] = (fields.text(), b"AS")
    kind, flags, _sort_position = _KINDS.get(fields.unsigned()), fields.unsigned(), fields.unsigned()
    if kind is None:
        raise fields.damaged("a field has an unknown type")
    words.append(kind)
    if kind == b"TEXT":
        _number, weight = fields.unsigned(), fields.double()
        words += (b"WEIGHT", b"%r" % weight)
        if flags & _PHONETIC:  # Redis does not keep the matcher, because all are the same
            words += (b"PHONETIC", b"dm:en")
    elif kind == b"TAG":
        if fields.unsigned() & _CASE_SENSITIVE:
            words.append(b"CASESENSITIVE")
        if separator := fields.text():
            words += (b"SEPARATOR", separator)
    elif kind == b"VECTOR":
        words += _vector(fields, version)
    elif kind == b"GEOSHAPE":
        words.append(fields.choice((b"FLAT", b"SPHERICAL"), "coordinates") if version >= _COORDINATES else b"FLAT")
    words += (word for word, flag in _FIELD_OPTIONS.items() if flags & flag)
    if flags & _SORTABLE:
        words += (b"SORTABLE", b"UNF") if flags & _UNNORMALIZED and kind in {b"TEXT", b"TAG"} else (b"SORTABLE",)
    return [*words, b"NOINDEX"] if flags & _NO_INDEX else words


def _vector(fields: Fields, version: int) -> list[bytes]:
    if version >= _BLOB_SIZE:
        fields.unsigned()
    algorithm, threshold = fields.choice(_ALGORITHMS, "vector algorithm"), 0
    if algorithm is None:
        algorithm, threshold = fields.choice(_ALGORITHMS, "vector algorithm"), fields.unsigned()
        if algorithm is None:
            raise fields.damaged("a vector field has no algorithm")
    words = [b"TYPE", _named(_VECTOR_TYPES, fields.unsigned()), b"DIM", b"%d" % fields.unsigned()]
    words += (b"DISTANCE_METRIC", fields.choice(_METRICS, "distance metric"))
    if version >= _MULTI_VALUE:
        fields.unsigned()  # this follows from the path
    if version < _SVS:
        for _ in range(2 if algorithm == b"FLAT" else 1):
            fields.unsigned()  # INITIAL_CAP and BLOCK_SIZE
    if algorithm == b"HNSW":
        words += _settings(fields, b"M", b"EF_CONSTRUCTION", b"EF_RUNTIME")
    elif algorithm == b"SVS-VAMANA":
        if compression := fields.unsigned():
            words += (b"COMPRESSION", _named(_COMPRESSIONS, compression), b"TRAINING_THRESHOLD", b"%d" % threshold)
        words += _settings(fields, b"GRAPH_MAX_DEGREE", b"CONSTRUCTION_WINDOW_SIZE")
        if (reduced := fields.unsigned()) and compression >> 16:
            words += (b"REDUCE", b"%d" % reduced)
        words += _settings(fields, b"SEARCH_WINDOW_SIZE")
    if algorithm != b"FLAT" and version >= _SVS and (epsilon := fields.double()):
        words += (b"EPSILON", b"%r" % epsilon)
    if algorithm == b"HNSW" and version >= _RERANK:
        fields.unsigned()  # RERANK, which concerns only indexes on disk
    return _counted(algorithm, words)


def _settings(fields: Fields, *options: bytes) -> list[bytes]:
    """Read a number for each option. Zero stands for the default."""
    return [word for option in options if (number := fields.unsigned()) for word in (option, b"%d" % number)]

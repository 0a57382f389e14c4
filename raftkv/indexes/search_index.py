"""A search index, as FT.CREATE defines it: a collection of hashes or JSON documents with one index per field."""

from __future__ import annotations

from array import array
from collections.abc import Sequence
from typing import Any, Final, NamedTuple, Self

from raftkv.documents.paths import parse_index_path
from raftkv.indexes.collection import Collection
from raftkv.indexes.expressions.document_filter import DocumentFilter
from raftkv.indexes.fields import field_index
from raftkv.indexes.fields.base import VALUE_BYTES, InvalidValueError, source_of
from raftkv.indexes.fields.terms import TermIndex, TextIndex
from raftkv.indexes.numbering import Numbering
from raftkv.indexes.schema import parse_number
from raftkv.indexes.search_definition import SearchDefinition
from raftkv.indexes.stemming import LANGUAGES, STEMMED_BYTES_MIN, WORD_BYTES_MAX
from raftkv.util import preload
from raftkv.work import UNLIMITED, WorkBudget

DOCUMENT_BYTES_MAX: Final = 2 * 1024 * 1024
"""The most that one document may add to an index (:meth:`FieldIndex.size_of`), which takes about a second."""
STEMMED_BYTES_MAX: Final = 128 * 1024
"""The most bytes of distinct words that one document may have stemmed. A long novel has about as many."""
_FAILURE_BYTES: Final = 200
_NUMBER_BYTES: Final = 80
_LANGUAGE_NUMBERS: Final = {name.encode(): number for number, name in enumerate(LANGUAGES)}


def single(number: float) -> float:
    """Round a number to single precision."""
    return array("f", [number])[0]


class IndexedValues(NamedTuple):
    """The part of a key's value that a search index holds."""

    values: list[Sequence[Any]]
    """The values of each field, or nothing if the key is left out."""
    size: int
    """The sum of :meth:`FieldIndex.size_of` over the fields that were read."""
    failure: tuple[bytes, str] | None


class Placement(NamedTuple):
    """If a write changes either of the first two members, the whole document is indexed again."""

    is_accepted: bool
    language: bytes | None
    steps: int
    """The work of the index's filter, and of checking shapes."""


class SearchIndex(Collection):
    """A collection whose documents all have valid values, or none, in the fields of a schema."""

    def __init__(self, definition: SearchDefinition) -> None:
        """Raises CommandError if the definition is invalid."""
        self.definition = definition
        self.schema = schema = definition.parse()
        super().__init__(definition.name, schema.prefixes, on_json=schema.on_json)
        preload.wanted.add("numpy")
        self.numbering = numbering = Numbering()
        self.languages = numbering.column("b", 0) if schema.language_field is not None else None
        """The position in LANGUAGES of each document's language, if a field names it."""
        self.scores = numbering.column("d", 0) if schema.score_field is not None else None
        self.payloads: dict[bytes, bytes] = {}
        self.missing = {
            field.name: numbering.column("B", 0) for field in schema.fields if "INDEXMISSING" in field.flags
        }
        self.fields = {field.name: field_index(field, schema, numbering, self.languages) for field in schema.fields}
        searchable = [index for index in self.fields.values() if "NOINDEX" not in index.field.flags]
        self.texts = [index for index in searchable if isinstance(index, TextIndex)]
        """The TEXT fields that can be searched."""
        self._filter = None if schema.filter is None else DocumentFilter(schema.filter, schema)
        special = (schema.language_field, schema.score_field, schema.payload_field)
        self._paths = {name: parse_index_path(name) for name in special if name is not None and schema.on_json}
        others = [*(name for name in special if name is not None), *(self._filter.properties if self._filter else ())]
        self.hash_fields = frozenset([*(field.identifier for field in schema.fields), *others])
        """The fields of a hash on which its entries depend."""
        self._row_bytes = 0 if schema.format == 1 else _NUMBER_BYTES + numbering.row_bytes
        self._payload_bytes = 0
        self.failures: dict[bytes, tuple[bytes, str]] = {}
        """The documents that are left out, each with its first invalid field and the reason."""
        self._fingerprint = definition.fingerprint

    @property
    def fingerprint(self) -> int:
        return self._fingerprint

    @property
    def document_bytes(self) -> int:
        fields = sum([index.document_bytes for index in self.fields.values()])
        own = self._row_bytes * len(self._members) + self._payload_bytes + _FAILURE_BYTES * len(self.failures)
        return super().document_bytes + fields + own

    @property
    def memory(self) -> int:
        return self.document_bytes + sum([index.memory - index.document_bytes for index in self.fields.values()])

    @property
    def term_count(self) -> int:
        """The number of distinct words, counted in each field."""
        return sum([len(index.terms) for index in self.texts])

    @property
    def record_count(self) -> int:
        """The number of postings of words and tags."""
        return sum([index.posting_count for index in self.fields.values() if isinstance(index, TermIndex)])

    def update_key(self, key: bytes, value: Any) -> None:
        source = source_of(value, on_json=self.on_json)
        if source is not None and self._filter is not None and not self._filter.accepts(key, source):
            source = None
        values, _, failure = self._read(source)
        if failure is None:
            self.failures.pop(key, None)
        else:
            self.failures[key] = failure
        if values:
            self._store(self._add_member(key), source, values)
        elif self._remove_member(key):
            for index in self.fields.values():
                index.set_values(key, ())
            self._set_payload(key, None)
            self.numbering.remove(key)

    def _store(self, key: bytes, source: Any, values: list[Sequence[Any]]) -> None:
        schema, number = self.schema, self.numbering.add(key)
        if self.languages is not None:
            name = self._special(source, schema.language_field) or b""
            language = _LANGUAGE_NUMBERS.get(name[:16].lower(), LANGUAGES.index(schema.language))
            if language != self.languages[number]:
                for text in self.texts:  # whose stems are counted in the previous language
                    text.set_values(key, ())
                self.languages[number] = language
        if self.scores is not None:
            score = parse_number(self._special(source, schema.score_field) or b"")
            self.scores[number] = single(schema.score if score is None else score)
        if schema.payload_field is not None:
            self._set_payload(key, self._special(source, schema.payload_field))
        for index, found in zip(self.fields.values(), values, strict=True):
            index.set_values(key, found)
        for name, column in self.missing.items():
            index = self.fields[name]
            column[number] = not index.has(key) and (schema.format == 1 or index.is_absent(source))

    def _special(self, source: Any, name: bytes | None) -> bytes | None:
        """Return a document's language, score or payload as text."""
        if name is None:
            return None
        if name not in self._paths:
            raw: bytes | None = source.get(name)
            return raw
        found = self._paths[name].find(source, WorkBudget(UNLIMITED, None))
        value = found[0].value if found else None
        return str(value).encode(errors="surrogatepass") if type(value) in (str, int, float) else None

    def _set_payload(self, key: bytes, payload: bytes | None) -> None:
        if (previous := self.payloads.pop(key, None)) is not None:
            self._payload_bytes -= VALUE_BYTES + len(previous)
        if payload is not None:
            self.payloads[key] = payload
            self._payload_bytes += VALUE_BYTES + len(payload)

    def read(self, value: Any) -> IndexedValues:
        """Return what the index takes from the value of a key, which may have any type."""
        return self._read(source_of(value, on_json=self.on_json))

    def placement(self, key: bytes, value: Any) -> Placement:
        """Return what decides whether and how the fields of a key's value are indexed."""
        source = source_of(value, on_json=self.on_json)
        if source is None:
            return Placement(is_accepted=True, language=None, steps=0)
        is_accepted, steps = (True, 0) if self._filter is None else self._filter.evaluate(key, source)
        steps += sum([index.checking_steps(source) for index in self.fields.values()])
        return Placement(is_accepted, self._special(source, self.schema.language_field), steps)

    def _read(self, source: Any) -> IndexedValues:
        values, size = [], 0
        for name, index in () if source is None else self.fields.items():
            try:
                values.append(index.read(source))
            except InvalidValueError as error:
                return IndexedValues([], size, (name, error.args[0]))
            size += index.size_of(values[-1])
            if size > DOCUMENT_BYTES_MAX:
                return IndexedValues([], size, (name, f"more than {DOCUMENT_BYTES_MAX} bytes in all fields together"))
        if size > STEMMED_BYTES_MAX and (excessive := self._too_many_stems(values)) is not None:
            reason = f"more than {STEMMED_BYTES_MAX} bytes of distinct words to stem; define the field with NOSTEM"
            return IndexedValues([], size, (excessive, reason))
        return IndexedValues(values, size, None)

    def _too_many_stems(self, values: list[Sequence[Any]]) -> bytes | None:
        """Return the name of the field with which a document exceeds STEMMED_BYTES_MAX, if there is one."""
        size = 0
        for (name, index), texts in zip(self.fields.items(), values, strict=True):
            if isinstance(index, TextIndex) and index.is_stemmed:
                lengths = map(len, set(index.split(texts)))
                size += sum([length for length in lengths if STEMMED_BYTES_MIN <= length <= WORD_BYTES_MAX])
                if size > STEMMED_BYTES_MAX:
                    return name
        return None

    def emptied(self) -> Self:
        return type(self)(self.definition)

"""The index of each field type of a search index.

Replicas reach the same contents in different orders, so a query must not reveal the order of any dict here.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from hashlib import sha256
from itertools import takewhile
from operator import itemgetter
from types import MappingProxyType
from typing import Any, Final

from raftkv.documents.budget import WorkBudget
from raftkv.documents.document import Document
from raftkv.fast import HashValue
from raftkv.indexes.collection import INDEXED_BYTES, RANKS, AfterAllKeys, SortedIndex, sorted_list
from raftkv.indexes.schema import NUMERIC, TAG, TEXT, Field, Schema, parse_number
from raftkv.indexes.tokens import fold, tokenize
from raftkv.vectors import distances

TEXT_BYTES_MAX: Final = 1024 * 1024
"""The most text that one TEXT or TAG field of a document may have, because each write of the key reads all of it."""
VALUES_MAX: Final = 65_536
"""The most values that one field of a JSON document may have."""
GAP: Final = b"GAP"
"""Separates the texts of a JSON array in :meth:`TermIndex.terms_of`. No folded word equals it."""

_NO_POSTINGS: Final[Mapping[bytes, int]] = MappingProxyType({})
_TERM_BYTES, _POSTING_BYTES, _TOKEN_BYTES, _VALUE_BYTES = 330, 40, 8, 80
"""The overhead per distinct term, per term of a document, per occurrence of a term, and per stored string."""
_FINGERPRINT_BYTES_MIN: Final = 256
"""The length from which a text has a fingerprint, so that a write to another field need not split it again."""


class InvalidValueError(Exception):
    """A document's value does not suit the type of its field."""


def source_of(value: Any, *, on_json: bool) -> Any:
    """Return what :meth:`FieldIndex.read` needs of a JSON document or else of a hash, or None for any other value."""
    if on_json:
        return value.open() if type(value) is Document else None
    fields = getattr(value, "fields", value)  # a hash with field TTLs wraps its fields
    return fields if type(fields) is HashValue else None


class FieldIndex(ABC):
    """The values of one field, across the documents of a search index."""

    def __init__(self, field: Field) -> None:
        self.field = field
        self.document_bytes = 0
        """As :attr:`Collection.document_bytes`."""

    @property
    def memory(self) -> int:
        """The approximate size in bytes."""
        return self.document_bytes

    def read(self, source: Any) -> Sequence[Any]:
        """Return the field's values in a document, which are none if it is missing. Raises InvalidValueError."""
        path = self.field.path
        if path is None:
            raw = source.get(self.field.identifier)
            return () if raw is None else self._from_hash(raw)
        found = [location.value for location in path.find(source, WorkBudget(math.inf))]
        return self._from_json([value for value in found if value is not None])

    @abstractmethod
    def size_of(self, values: Sequence[Any]) -> int:
        """Return the work of indexing a result of :meth:`read`, as the bytes of text that take about as long."""

    @abstractmethod
    def _from_hash(self, raw: bytes) -> Sequence[Any]: ...

    @abstractmethod
    def _from_json(self, found: list[Any]) -> Sequence[Any]: ...

    @abstractmethod
    def set_values(self, key: bytes, values: Sequence[Any]) -> None:
        """Replace the values of ``key`` by a result of :meth:`read`."""

    @abstractmethod
    def has(self, key: bytes) -> bool:
        """Return whether the document has a value for this field."""

    @abstractmethod
    def sort_value(self, key: bytes, load: Callable[[bytes], Any]) -> float | bytes | None:
        """Return what SORTBY compares, or None. ``load`` returns a key's hash or document, if the index needs it."""


def _scalars(found: list[Any]) -> list[Any]:
    """Return JSON values with each array replaced by its elements, without nulls."""
    if sum([len(value) if type(value) is list else 1 for value in found]) > VALUES_MAX:
        raise InvalidValueError(f"more than {VALUES_MAX} values")
    return [item for value in found for item in (value if type(value) is list else (value,)) if item is not None]


class NumericIndex(FieldIndex):
    """A NUMERIC field. Its values are doubles."""

    def __init__(self, field: Field) -> None:
        super().__init__(field)
        self._sorted = SortedIndex()

    def size_of(self, values: Sequence[float]) -> int:
        return 16 * len(values)

    def _from_hash(self, raw: bytes) -> Sequence[float]:
        number = parse_number(raw)
        if number is None:
            raise InvalidValueError("not a number")
        return (number,)

    def _from_json(self, found: list[Any]) -> Sequence[float]:
        values = _scalars(found)
        if not {int, float}.issuperset(map(type, values)):
            raise InvalidValueError("not a number")
        return [*map(float, values)]

    def set_values(self, key: bytes, values: Sequence[float]) -> None:
        self._sorted.set_values(key, values)
        self.document_bytes = self._sorted.memory

    def has(self, key: bytes) -> bool:
        return key in self._sorted.by_key

    def sort_value(self, key: bytes, load: Callable[[bytes], Any]) -> float | None:  # noqa: ARG002 -- an override
        entries = self._sorted.by_key.get(key)
        return None if entries is None else float(entries[0][1])

    def values_of(self, key: bytes) -> tuple[float, ...]:
        """Return the distinct values of a document."""
        return tuple([float(value) for _, value, _ in self._sorted.by_key.get(key, ())])

    def between(self, low: float, high: float) -> Iterator[bytes]:
        """Return the key of each value in a range, ordered by value and key."""
        start, stop = self._position(low, after=False), self._position(high, after=True)
        return map(itemgetter(2), self._sorted.entries.islice(start, stop))

    def count_between(self, low: float, high: float) -> int:
        """Return the number of values in a range."""
        return max(0, self._position(high, after=True) - self._position(low, after=False))

    def _position(self, value: float, *, after: bool) -> int:
        rank = RANKS[float]
        return int(self._sorted.entries.bisect_left((rank, value, AfterAllKeys()) if after else (rank, value)))


class TermIndex(FieldIndex):
    """An inverted index, which maps each term to the documents that contain it."""

    def __init__(self, field: Field) -> None:
        super().__init__(field)
        self.terms = sorted_list()
        self.total_length = 0
        """The sum of :meth:`length_of` over all documents."""
        self.term_bytes = 0
        """The total length of :attr:`terms`."""
        self._postings: dict[bytes, dict[bytes, int]] = {}
        self._interned: dict[bytes, bytes] = {}
        self._by_key: dict[bytes, tuple[bytes, ...]] = {}
        self._sort_values: dict[bytes, bytes] | None = {} if "SORTABLE" in field.flags else None
        self._fingerprints: dict[bytes, bytes] = {}

    @property
    def memory(self) -> int:
        return self.document_bytes + _TERM_BYTES * len(self.terms) + self.term_bytes

    @abstractmethod
    def _split(self, texts: Sequence[bytes]) -> list[bytes]: ...

    def size_of(self, values: Sequence[bytes]) -> int:
        return max(sum(map(len, values)), len(values))

    def _from_hash(self, raw: bytes) -> Sequence[bytes]:
        return _limited([raw])

    def _from_json(self, found: list[Any]) -> Sequence[bytes]:
        return _limited([*map(self._text_of, _scalars(found))])

    def _text_of(self, value: Any) -> bytes:
        if type(value) is not str:
            raise InvalidValueError("not a string")
        return value.encode(errors="surrogatepass")

    def set_values(self, key: bytes, values: Sequence[bytes]) -> None:
        fingerprint, previous = _fingerprint(values), self._fingerprints.pop(key, b"")
        self.document_bytes += _VALUE_BYTES * (bool(fingerprint) - bool(previous))
        if fingerprint:
            self._fingerprints[key] = fingerprint
            if fingerprint == previous:
                return
        old, new = self._by_key.get(key), tuple(self._split(values)) if values else None
        if new != old:
            if old is not None:
                self._remove(key, old)
            if new is not None:
                self._add(key, new)
        if self._sort_values is not None:
            if (before := self._sort_values.pop(key, None)) is not None:
                self.document_bytes -= _VALUE_BYTES + len(before)
            if values:
                now = self._sort_values[key] = self._sortable(values[0])
                self.document_bytes += _VALUE_BYTES + len(now)

    def _add(self, key: bytes, terms: tuple[bytes, ...]) -> None:
        counts, postings = self._frequencies(terms), self._postings
        for term, count in counts.items():
            if term in postings:
                postings[term][key] = count
            else:
                postings[term], self._interned[term] = {key: count}, term
                self.terms.add(term)
                self.term_bytes += len(term)
        self._by_key[key] = tuple(map(self._interned.get, terms, terms))
        self.total_length += sum(counts.values())
        self.document_bytes += INDEXED_BYTES + _POSTING_BYTES * len(counts) + _TOKEN_BYTES * len(terms)

    def _remove(self, key: bytes, terms: tuple[bytes, ...]) -> None:
        counts, postings = self._frequencies(terms), self._postings
        for term in counts:
            del postings[term][key]
            if not postings[term]:
                del postings[term], self._interned[term]
                self.terms.remove(term)
                self.term_bytes -= len(term)
        del self._by_key[key]
        self.total_length -= sum(counts.values())
        self.document_bytes -= INDEXED_BYTES + _POSTING_BYTES * len(counts) + _TOKEN_BYTES * len(terms)

    def _frequencies(self, terms: tuple[bytes, ...]) -> dict[bytes, int]:
        return dict.fromkeys(terms, 1)

    def _sortable(self, text: bytes) -> bytes:
        return fold(text) if self.field.flags.isdisjoint(("UNF", "CASESENSITIVE")) else text

    def has(self, key: bytes) -> bool:
        return key in self._by_key

    def sort_value(self, key: bytes, load: Callable[[bytes], Any]) -> bytes | None:
        if self._sort_values is not None:
            return self._sort_values.get(key)
        texts = self.read(source_of(load(key), on_json=self.field.path is not None)) if key in self._by_key else ()
        return self._sortable(texts[0]) if texts else None

    def postings(self, term: bytes) -> Mapping[bytes, int]:
        """Return how often each document contains ``term``."""
        return self._postings.get(term, _NO_POSTINGS)

    def terms_with_prefix(self, prefix: bytes) -> Iterator[bytes]:
        """Return the terms that start with ``prefix``, in order."""
        return takewhile(lambda term: term.startswith(prefix), self.terms.irange(prefix))

    def terms_of(self, key: bytes) -> tuple[bytes, ...]:
        """Return the terms of a document, in its order."""
        return self._by_key.get(key, ())

    def length_of(self, key: bytes) -> int:
        """Return the number of terms in a document."""
        return len(self.terms_of(key))


def _fingerprint(texts: Sequence[bytes]) -> bytes:
    """Return a digest of long texts, or nothing for short ones. A collision would make replicas differ."""
    lengths = [*map(len, texts)]
    return sha256(b"".join([b"%a" % lengths, *texts])).digest() if sum(lengths) >= _FINGERPRINT_BYTES_MIN else b""


def _limited(texts: list[bytes]) -> list[bytes]:
    if sum(map(len, texts)) > TEXT_BYTES_MAX:
        raise InvalidValueError(f"more than {TEXT_BYTES_MAX} bytes of text")
    return texts


class TagIndex(TermIndex):
    """A TAG field. Its terms are whole values, or their parts between separators."""

    def normalize(self, tag: bytes) -> bytes:
        """Return the term for a tag."""
        return self.folded(tag.strip())

    def folded(self, text: bytes) -> bytes:
        """Return a part of a tag in the case of the terms."""
        return text if "CASESENSITIVE" in self.field.flags else fold(text)

    def _text_of(self, value: Any) -> bytes:
        return (b"true" if value else b"false") if type(value) is bool else super()._text_of(value)

    def _split(self, texts: Sequence[bytes]) -> list[bytes]:
        separator = self.field.separator
        tags = [tag for text in texts for tag in text.split(separator)] if separator else texts
        return [tag for tag in dict.fromkeys(map(self.normalize, tags)) if tag or "INDEXEMPTY" in self.field.flags]


class TextIndex(TermIndex):
    """A TEXT field. Its terms are words (:mod:`raftkv.indexes.tokens`)."""

    def __init__(self, field: Field, stopwords: frozenset[bytes]) -> None:
        super().__init__(field)
        self._stopwords = stopwords
        self._gaps: dict[bytes, int] = {}
        """The number of GAP terms of each document that has any."""

    def _add(self, key: bytes, terms: tuple[bytes, ...]) -> None:
        super()._add(key, terms)
        if gaps := terms.count(GAP):
            self._gaps[key] = gaps

    def _remove(self, key: bytes, terms: tuple[bytes, ...]) -> None:
        super()._remove(key, terms)
        self._gaps.pop(key, None)

    def _split(self, texts: Sequence[bytes]) -> list[bytes]:
        words: list[bytes] = []
        for text in texts:
            if words:
                words.append(GAP)
            words += tokenize(text, self._stopwords) if text or "INDEXEMPTY" not in self.field.flags else [b""]
        return words

    def _frequencies(self, terms: tuple[bytes, ...]) -> dict[bytes, int]:
        counts = Counter(terms)
        counts.pop(GAP, None)
        return counts

    def length_of(self, key: bytes) -> int:
        return len(self._by_key.get(key, ())) - self._gaps.get(key, 0)


class VectorIndex(FieldIndex):
    """A VECTOR field. It only keeps the vectors in memory, because a query compares them all."""

    def __init__(self, field: Field) -> None:
        super().__init__(field)
        assert field.vector is not None
        self.options = field.vector
        self.vectors: dict[bytes, bytes] = {}
        """The finite, little-endian vector of each document that has one."""

    def __len__(self) -> int:
        return len(self.vectors)

    def size_of(self, values: Sequence[bytes]) -> int:
        return len(values) * self.options.dim // 2

    def _from_hash(self, raw: bytes) -> Sequence[bytes]:
        if not distances.is_valid(raw, self.options.type, self.options.dim):
            raise self._invalid()
        return (raw,)

    def _from_json(self, found: list[Any]) -> Sequence[bytes]:
        if not found:
            return ()
        numbers = found[0]
        if type(numbers) is list and len(numbers) == self.options.dim and {int, float}.issuperset(map(type, numbers)):
            packed = distances.pack(numbers, self.options.type)
            if packed is not None:
                return (packed,)
        raise self._invalid()

    def _invalid(self) -> InvalidValueError:
        return InvalidValueError(f"not a vector of {self.options.dim} finite {self.options.type} numbers")

    def set_values(self, key: bytes, values: Sequence[bytes]) -> None:
        if values:
            self.vectors[key] = values[0]
        else:
            self.vectors.pop(key, None)
        self.document_bytes = len(self.vectors) * (_VALUE_BYTES + self.options.size)

    def has(self, key: bytes) -> bool:
        return key in self.vectors

    def sort_value(self, key: bytes, load: Callable[[bytes], Any]) -> None:  # noqa: ARG002 -- an override
        return None

    def vector_of(self, key: bytes) -> bytes | None:
        """Return the vector of a document, or None."""
        return self.vectors.get(key)


def field_index(field: Field, schema: Schema) -> FieldIndex:
    """Return an empty index for a field of ``schema``."""
    if field.kind == TEXT:
        return TextIndex(field, schema.stopwords)
    if field.kind == TAG:
        return TagIndex(field)
    return NumericIndex(field) if field.kind == NUMERIC else VectorIndex(field)

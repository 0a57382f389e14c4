"""The inverted indexes of TAG and TEXT fields."""

from __future__ import annotations

from abc import abstractmethod
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from hashlib import sha256
from itertools import takewhile
from types import MappingProxyType
from typing import Any, Final

from raftkv.indexes.collection import INDEXED_BYTES, sorted_list
from raftkv.indexes.fields.base import VALUE_BYTES, FieldIndex, InvalidValueError, scalars, source_of
from raftkv.indexes.schema import Field
from raftkv.indexes.tokens import fold, tokenize

TEXT_BYTES_MAX: Final = 1024 * 1024
"""The most text that one TEXT or TAG field of a document may have, because each write of the key reads all of it."""
GAP: Final = b"GAP"
"""Separates the texts of a JSON array in :meth:`TermIndex.terms_of`. No folded word equals it."""

_NO_POSTINGS: Final[Mapping[bytes, int]] = MappingProxyType({})
_TERM_BYTES, _POSTING_BYTES, _TOKEN_BYTES = 330, 40, 8
"""The overhead per distinct term, per term of a document, and per occurrence of a term."""
_FINGERPRINT_BYTES_MIN: Final = 256
"""The length from which a text has a fingerprint, so that a write to another field need not split it again."""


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
        return _limited([*map(self._text_of, scalars(found))])

    def _text_of(self, value: Any) -> bytes:
        if type(value) is not str:
            raise InvalidValueError("not a string")
        return value.encode(errors="surrogatepass")

    def set_values(self, key: bytes, values: Sequence[bytes]) -> None:
        fingerprint, previous = _fingerprint(values), self._fingerprints.pop(key, b"")
        self.document_bytes += VALUE_BYTES * (bool(fingerprint) - bool(previous))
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
                self.document_bytes -= VALUE_BYTES + len(before)
            if values:
                now = self._sort_values[key] = self._sortable(values[0])
                self.document_bytes += VALUE_BYTES + len(now)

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

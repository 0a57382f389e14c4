"""The inverted indexes of TAG and TEXT fields."""

from __future__ import annotations

import math
from abc import abstractmethod
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from hashlib import sha256
from itertools import takewhile
from typing import Any, Final

from raftkv.indexes import postings
from raftkv.indexes.collection import INDEXED_BYTES, sorted_list
from raftkv.indexes.fields.base import VALUE_BYTES, FieldIndex, InvalidValueError, scalars, source_of
from raftkv.indexes.numbering import Column, Numbering
from raftkv.indexes.postings import FREQUENCY_BITS, Postings
from raftkv.indexes.schema import Field, Schema
from raftkv.indexes.stemming import LANGUAGES, Stems
from raftkv.indexes.tokens import fold, tokenize

TEXT_BYTES_MAX: Final = 1024 * 1024
"""The most text that one TEXT or TAG field of a document may have, because each write of the key reads all of it."""
GAP: Final = b"GAP"
"""Separates the texts of a JSON array in :meth:`TermIndex.terms_of`. No folded word equals it."""

_OVERHEADS: Final = {1: (330, 40, 8), 2: (400, 12, 8)}
"""By format, the bytes per distinct term, per term of a document, and per occurrence of a term."""
_FINGERPRINT_BYTES_MIN: Final = 256
"""The length from which a text has a fingerprint, so that a write to another field need not split it again."""
_RANK_BYTES: Final = 6
"""A rank is this many bytes of a text and three bits for its length, which a double holds exactly."""


class TermIndex(FieldIndex):
    """An inverted index, which maps each term to the documents that contain it."""

    def __init__(self, field: Field, schema: Schema, numbering: Numbering) -> None:
        super().__init__(field)
        self.terms = sorted_list()
        self.postings: dict[bytes, Postings] = {}
        self.ranks: Column = numbering.column("d", math.nan)
        self.term_bytes = 0
        """The total length of :attr:`terms`."""
        self.posting_count = 0
        self.frequency = self.stem_frequency = 1
        """How much an occurrence adds to the frequency of a term, and to that of its stem."""
        self._numbers = numbering.numbers
        self._term_overhead, self._posting_overhead, self._token_overhead = _OVERHEADS[schema.format]
        self._interned: dict[bytes, bytes] = {}
        self._by_key: dict[bytes, tuple[bytes, ...]] = {}
        self._sort_values: dict[bytes, bytes] | None = {} if "SORTABLE" in field.flags else None
        self._sorts_folded = field.flags.isdisjoint(("UNF", "CASESENSITIVE")) and (
            schema.format == 1 or ("SORTABLE" in field.flags and not schema.on_json)
        )
        self._fingerprints: dict[bytes, bytes] = {}

    @property
    def memory(self) -> int:
        return self.document_bytes + self._term_overhead * len(self.terms) + self.term_bytes

    @abstractmethod
    def split(self, texts: Sequence[bytes]) -> list[bytes]:
        """Return the terms of a result of :meth:`read`."""

    def size_of(self, values: Sequence[bytes]) -> int:
        return max(sum(map(len, values)), len(values))

    def _from_hash(self, raw: bytes) -> Sequence[bytes]:
        return _limited([raw])

    def _from_json(self, found: list[Any]) -> Sequence[bytes]:
        texts, left = [], TEXT_BYTES_MAX + 1
        for value in scalars(found):  # text beyond the limit is not copied
            texts.append(self._text_of(value[: max(left, 0)] if type(value) is str else value))
            left -= len(texts[-1])
        return _limited(texts)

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
        number = self._numbers[key]
        old, new = self._by_key.get(key), tuple(self.split(values)) if values else None
        if new != old:
            self._replace(number, self._counted(old, -1), self._counted(new, 1))
            if new is None:
                del self._by_key[key]
            else:
                self._by_key[key] = tuple(map(self._interned.get, new, new))
        self.ranks[number] = _rank(self._sortable(values[0][: 4 * _RANK_BYTES])) if values else math.nan
        if self._sort_values is not None:
            if (before := self._sort_values.pop(key, None)) is not None:
                self.document_bytes -= VALUE_BYTES + len(before)
            if values:
                now = self._sort_values[key] = self._sortable(values[0])
                self.document_bytes += VALUE_BYTES + len(now)

    def _counted(self, terms: tuple[bytes, ...] | None, sign: int) -> dict[bytes, int]:
        """Return the frequencies of a document's terms, and add their size to the total or subtract it."""
        if terms is None:
            return {}
        counts = self._frequencies(terms)
        size = INDEXED_BYTES + self._posting_overhead * len(counts) + self._token_overhead * len(terms)
        self.document_bytes += sign * size
        self.posting_count += sign * len(counts)
        return counts

    def _replace(self, number: int, old: dict[bytes, int], new: dict[bytes, int]) -> tuple[list[bytes], list[bytes]]:
        """Change the postings of a document. Return the terms that the field has gained, and those that it has lost."""
        by_term, base, gained, lost = self.postings, number << FREQUENCY_BITS, [], []
        for term, frequency in new.items():
            if old and old.get(term) == frequency:
                continue
            found = by_term.get(term)
            if found is None:
                by_term[term], self._interned[term] = postings.new_postings(base + frequency), term
                self.terms.add(term)
                self.term_bytes += len(term)
                gained.append(term)
            else:
                found.append(base + frequency)
        for term, frequency in old.items():
            if new.get(term) != frequency and not postings.remove(by_term[term], base + frequency):
                del by_term[term], self._interned[term]
                self.terms.remove(term)
                self.term_bytes -= len(term)
                lost.append(term)
        return gained, lost

    def _frequencies(self, terms: tuple[bytes, ...]) -> dict[bytes, int]:
        return dict.fromkeys(terms, 1)

    def _sortable(self, text: bytes) -> bytes:
        return fold(text) if self._sorts_folded else text

    def has(self, key: bytes) -> bool:
        return key in self._by_key

    def sort_value(self, key: bytes, load: Callable[[bytes], Any]) -> bytes | None:
        if self._sort_values is not None:
            return self._sort_values.get(key)
        texts = self.read(source_of(load(key), on_json=self.field.path is not None)) if key in self._by_key else ()
        return self._sortable(texts[0]) if texts else None

    def is_exact_rank(self, rank: float) -> bool:
        return rank % 8 <= _RANK_BYTES

    def count(self, term: bytes) -> int:
        """Return the number of documents that contain ``term``."""
        found = self.postings.get(term)
        return 0 if found is None else postings.count(found)

    def terms_with_prefix(self, prefix: bytes) -> Iterator[bytes]:
        """Return the terms that start with ``prefix``, in order."""
        return takewhile(lambda term: term.startswith(prefix), self.terms.irange(prefix))

    def terms_of(self, key: bytes) -> tuple[bytes, ...]:
        """Return the terms of a document, in its order."""
        return self._by_key.get(key, ())


def _rank(text: bytes) -> int:
    return int.from_bytes(text[:_RANK_BYTES].ljust(_RANK_BYTES, b"\0")) * 8 + min(len(text), _RANK_BYTES + 1)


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

    def split(self, texts: Sequence[bytes]) -> list[bytes]:
        separator = self.field.separator
        tags = [tag for text in texts for tag in text.split(separator)] if separator else texts
        return [tag for tag in dict.fromkeys(map(self.normalize, tags)) if tag or "INDEXEMPTY" in self.field.flags]


class TextIndex(TermIndex):
    """A TEXT field. Its terms are words (:mod:`raftkv.indexes.tokens`)."""

    def __init__(self, field: Field, schema: Schema, numbering: Numbering, languages: Column | None) -> None:
        """``languages`` has the position of each document's language in LANGUAGES, if they can differ."""
        super().__init__(field, schema, numbering)
        self._stopwords, self._format = schema.stopwords, schema.format
        self._language, self._languages = LANGUAGES.index(schema.language), languages
        self.frequency, self.stem_frequency = max(1, int(field.weight)), max(1, int(field.weight / 5))  # as in Redis
        self.is_stemmed = schema.format > 1 and field.flags.isdisjoint(("NOSTEM", "NOINDEX"))
        self.stems: dict[int, Stems] = {}
        """The stems of each language that a document has had."""
        self.lengths = numbering.column("i", 0)
        """The number of words of each document."""
        self.total_length = 0

    def split(self, texts: Sequence[bytes]) -> list[bytes]:
        words: list[bytes] = []
        for text in texts:
            if words:
                words.append(GAP)
            is_empty = not text and "INDEXEMPTY" in self.field.flags
            words += [b""] if is_empty else tokenize(text, self._stopwords, self._format)
        return words

    def _frequencies(self, terms: tuple[bytes, ...]) -> dict[bytes, int]:
        counts = Counter(terms)
        counts.pop(GAP, None)
        return counts

    def _replace(self, number: int, old: dict[bytes, int], new: dict[bytes, int]) -> tuple[list[bytes], list[bytes]]:
        gained, lost = super()._replace(number, old, new)
        length = sum(new.values())
        self.total_length += length - self.lengths[number]
        self.lengths[number] = length
        if self.is_stemmed:
            # With one language, a word has one use. Otherwise each document is a use, in its own language.
            added: Collection[bytes] = gained if self._languages is None else new
            removed: Collection[bytes] = lost if self._languages is None else old
            if added or removed:
                stems = self.stems_of(number)
                stems.add(added)
                stems.remove(removed)
        return gained, lost

    def stems_of(self, number: int) -> Stems:
        """Return the stems of a document's language."""
        language = self._language if self._languages is None else self._languages[number]
        if language not in self.stems:
            self.stems[language] = Stems(LANGUAGES[language])
        return self.stems[language]

    def length_of(self, key: bytes) -> int:
        """Return the number of words in a document."""
        return int(self.lengths[self._numbers[key]])

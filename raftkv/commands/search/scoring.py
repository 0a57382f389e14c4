"""Redis's scorers, with results that are bit-identical on every replica.

They use only the elementwise operations that IEEE 754 defines exactly, in an order that the query fixes. Where Redis
computes in single precision, so do they.

Source: https://redis.io/docs/latest/develop/ai/search-and-query/advanced-concepts/scoring/
"""

from __future__ import annotations

import math
from collections import Counter
from decimal import Context
from functools import cached_property, lru_cache
from typing import Final, TypeAlias

from raftkv.commands.search.match_tree import Kind, Node, TermStatistics
from raftkv.commands.search.number_sets import charge, locate
from raftkv.commands.search.proximity import spreads
from raftkv.commands.search.query_tree import Selection
from raftkv.commands.search.statistics import Statistics
from raftkv.indexes import postings
from raftkv.indexes.fields.terms import GAP
from raftkv.indexes.numbering import Floats, Numbers, take
from raftkv.indexes.search_index import SearchIndex, single
from raftkv.work import WorkBudget

_Values: TypeAlias = "Floats | float"

K1: Final = single(1.2)
B: Final = 0.75
_LOGARITHM_STEPS: Final = 30
_DECIMALS: Final = Context(prec=20)
"""Decimal logarithms are correctly rounded, whereas ``math.log`` depends on the C library."""


@lru_cache(maxsize=1024)
def _logarithm(number: float) -> float:
    return float(_DECIMALS.ln(_DECIMALS.create_decimal_from_float(number)))


def coarse_rarity(documents: int, count: int) -> int:
    """Return the inverse document frequency of TFIDF and BM25, which is a binary logarithm, rounded down."""
    return math.frexp(single(1 + (documents + 1) / max(count, 1)))[1] - 1


def _tanh(values: Floats) -> Floats:
    """Return the hyperbolic tangent, from its continued fraction for a 64th of each value."""
    small = values.clip(-20, 20) / 64
    squares, divisor = small * small, small * 0 + 17
    for odd in range(15, 0, -2):
        divisor = odd + squares / divisor
    result = small / divisor
    for _ in range(6):
        result = 2 * result / (1 + result * result)
    return result


def normalized(found: Floats, highest: float) -> Floats:
    """Return the scores of BM25STD.NORM, given the highest of all matches."""
    import numpy as np

    with np.errstate(all="ignore"):
        found = found / highest if highest > 0 else found
    found[np.isnan(found)] = 0
    return found


def scores(
    index: SearchIndex, root: Node, numbers: Numbers, selection: Selection, work: WorkBudget, whole: Statistics
) -> Floats:
    """Return the score of each of ``numbers``, which must be matches of ``root``. BM25STD.NORM is not yet normalized."""
    import numpy as np

    charge(work, len(numbers))
    with np.errstate(all="ignore"):  # weights can overflow
        found = _Scorer(index, numbers, selection, work, whole).scores(root) + np.zeros(len(numbers))
    found[np.isnan(found)] = 0
    return found


class _Scorer:
    def __init__(
        self, index: SearchIndex, numbers: Numbers, selection: Selection, work: WorkBudget, whole: Statistics
    ) -> None:
        self._index, self._numbers, self._selection, self._work = index, numbers, selection, work
        self._family = selection.scorer.partition(".")[0]
        self._whole, self._documents = whole, whole.documents(index)
        self._words = dict(zip(index.texts, whole.lengths(index), strict=True))
        self._mean_length = sum([words * field.frequency for field, words in self._words.items()]) / self._documents

    def scores(self, root: Node) -> _Values:
        import numpy as np

        index, numbers, name = self._index, self._numbers, self._selection.scorer
        prior: _Values = single(index.schema.score) if index.scores is None else take(index.scores, numbers)
        if name == "DOCSCORE":
            return prior
        if name == "HAMMING":
            return np.array([*map(self._hamming, index.numbering.keys_of(numbers))])
        if self._family == "BM25STD":
            return self._scaled(
                self._per_field_bm25(root) if index.schema.format == 1 else prior * self._sum(root, numbers, None)
            )
        found = self._sum(root, numbers, None)
        if name == "DISMAX":
            return found
        found = prior * found
        if self._family == "TFIDF":
            if name == "TFIDF.DOCNORM":
                norms = self._lengths
            else:
                norms = np.array([*map(self._highest_frequency, index.numbering.keys_of(numbers))], np.float64)
            found = np.where(norms > 0, found / norms, 0.0)
        return found / np.array(spreads(index, root, numbers, self._work), np.float64)

    def _scaled(self, found: _Values) -> _Values:
        import numpy as np

        if self._selection.scorer == "BM25STD.TANH":
            charge(self._work, 2 * len(self._numbers))
            return _tanh(np.atleast_1d(1 / self._selection.tanh_factor * found))
        return found

    def _sum(self, node: Node, numbers: Numbers, rows: Numbers | None) -> _Values:
        """Score some matches of a node. ``rows`` are their positions among all scored documents, or None for all."""
        import numpy as np

        charge(self._work, len(numbers))
        if node.statistics is not None:
            at = slice(None) if node.numbers is numbers else locate(node.numbers, numbers, self._work)
            rarity = self._rarities(node.statistics, at)
            return self._term(node.weight, rarity, node.statistics.frequencies[at].astype(np.float64), rows)
        if node.kind is Kind.EVERYTHING or (node.kind is Kind.FILTER and self._family != "BM25STD"):
            return self._term(node.weight, 1.0, 1.0, rows)
        total = np.zeros(len(numbers))
        for child in node.children:
            if node.kind is Kind.ALL or child.numbers is numbers:
                at, part = slice(None), self._sum(child, numbers, rows)
            elif len(at := locate(numbers, child.numbers, self._work)):
                common = child.numbers if len(at) == len(child.numbers) else numbers.take(at)
                part = self._sum(child, common, at if rows is None else rows.take(at))
            else:
                continue
            if self._family == "DISMAX" and node.kind is Kind.ANY:
                total[at] = np.maximum(total[at], part)
            elif isinstance(at, slice):
                total += part
            else:
                np.add.at(total, at, part)
        total *= node.weight
        return total

    def _term(self, weight: float, rarity: _Values, frequency: _Values, rows: Numbers | None) -> _Values:
        """Return the scores of one term. This may overwrite ``frequency``."""
        if self._family == "DISMAX":
            return weight * frequency
        if self._family == "TFIDF":
            return weight * frequency * rarity
        if self._family == "BM25":
            return weight * rarity * frequency / (frequency + K1 * (0.5 + 0.5 * self._mean_length))
        damping: _Values = K1  # where no document has any text, Redis divides by zero
        if self._mean_length:
            damping = self._dampings if rows is None else self._dampings.take(rows)
        divisor = frequency + damping
        frequency *= weight * rarity  # in place, because new arrays cost more than the arithmetic
        frequency *= single(K1 + 1)
        frequency /= divisor
        return frequency

    def _rarities(self, statistics: TermStatistics, at: Numbers | slice) -> _Values:
        """Return the inverse document frequency of the term, or of each document's term of an expansion."""
        import numpy as np

        by_count = {count: self._rarity(count) for count in dict.fromkeys(statistics.counts)}
        rarities = [*map(by_count.__getitem__, statistics.counts)]
        return rarities[0] if statistics.choices is None else np.array(rarities).take(statistics.choices[at])

    def _rarity(self, count: int) -> float:
        documents = self._documents
        if self._family != "BM25STD":
            return coarse_rarity(documents, count)
        self._work.spend(_LOGARITHM_STEPS)
        return _logarithm(single(1 + single(single(documents - count + 0.5) / single(count + 0.5))))

    @cached_property
    def _lengths(self) -> Floats:
        """The weighted number of words of each document."""
        import numpy as np

        lengths = np.zeros(len(self._numbers))
        for field in self._index.texts:
            charge(self._work, len(lengths) // 2)
            lengths += take(field.lengths, self._numbers) * float(field.frequency)
        return lengths

    @cached_property
    def _dampings(self) -> Floats:
        dampings = B * self._lengths
        dampings /= self._mean_length
        dampings += 1 - B
        dampings *= K1
        return dampings

    def _highest_frequency(self, key: bytes) -> int:
        """Return the weighted frequency of the commonest word, stem or synonym group of a document."""
        index, synonyms, highest = self._index, self._index.schema.synonyms, 0
        number = index.numbering.numbers[key]
        by_word: dict[bytes, int] = {}
        by_stem: dict[bytes, int] = {}
        by_group: dict[bytes, int] = {}
        self._work.spend(1 + len(index.texts) // 4)
        for field in index.texts:
            if field.lengths[number]:
                self._work.spend(2 + field.lengths[number] // 4 + (len(by_word) + len(by_group)) // 16)
                stems = field.stems_of(number).by_word if field.is_stemmed else {}
                counts = Counter(field.terms_of(key))
                counts.pop(GAP, None)
                for word, count in counts.items():
                    by_word[word] = by_word.get(word, 0) + count * field.frequency
                    if word in stems:
                        by_stem[stems[word]] = by_stem.get(stems[word], 0) + count * field.stem_frequency
                    for group in synonyms.get(word, ()):
                        self._work.spend(1)
                        by_group[group] = by_group.get(group, 0) + count * field.frequency
                highest = max(highest, *by_word.values(), *by_stem.values(), *by_group.values())
        return highest

    def _hamming(self, key: bytes) -> float:
        wanted, payload = self._selection.payload, self._index.payloads.get(key)
        self._work.spend(1 + len(wanted or b"") // 64)
        if not wanted or payload is None or len(payload) != len(wanted):
            return 0.0
        return 1 / (1 + (int.from_bytes(wanted) ^ int.from_bytes(payload)).bit_count())

    def _per_field_bm25(self, root: Node) -> Floats:
        """Return the scores of format 1, in which only words count, and each field has its own statistics."""
        import numpy as np

        total, documents = np.zeros(len(self._numbers)), self._documents
        rarities: dict[int, float] = {}
        for field, word, weight in root.searched_words():
            charge(self._work, 2 * field.count(word))
            count = self._whole.total((field.field.name, word), field.count(word))
            if count not in rarities:
                self._work.spend(_LOGARITHM_STEPS)
                rarities[count] = float(_DECIMALS.ln(_DECIMALS.divide(2 * documents + 2, 2 * count + 1)))
            factor = self._index.schema.score * weight * field.field.weight * rarities[count] * (1.2 + 1)
            if factor > 0:
                numbers, frequencies = postings.read([field.postings[word]])
                at = locate(numbers, self._numbers, self._work)
                numbers, frequencies = numbers.take(at), frequencies.take(at)
                damping = 1.2 * (1 - B + B * take(field.lengths, numbers) / (self._words[field] / documents))
                total[locate(self._numbers, numbers, self._work)] += factor * (frequencies / (frequencies + damping))
        return total

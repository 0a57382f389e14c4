"""Okapi BM25 scores, which are bit-identical on every replica."""

from __future__ import annotations

from collections.abc import Iterable
from decimal import Context
from typing import Final

from raftkv.indexes.search_index import SearchIndex
from raftkv.legacy.version9.search.frequencies import Frequencies
from raftkv.legacy.version9.search.matching import ScoredTerm
from raftkv.work import WorkBudget

K1: Final = 1.2
B: Final = 0.75
_LOGARITHM_STEPS: Final = 30
_DECIMALS: Final = Context(prec=20)
"""Decimal logarithms are correctly rounded, whereas ``math.log`` depends on the C library."""


def bm25(index: SearchIndex, terms: Iterable[ScoredTerm], keys: set[bytes], work: WorkBudget) -> dict[bytes, float]:
    """Return the scores of those ``keys`` that contain one of the terms. Each field has its own statistics."""
    scores: dict[bytes, float] = {}
    documents = len(index.keys)
    rarities: dict[int, float] = {}
    for field, term, weight in terms:
        postings = Frequencies(index, field, term)
        count = len(postings)
        work.spend(1 + min(count, len(keys)))
        if not count or not keys:
            continue
        if count not in rarities:
            work.spend(_LOGARITHM_STEPS)
            rarities[count] = float(_DECIMALS.ln(_DECIMALS.divide(2 * documents + 2, 2 * count + 1)))
        factor = index.schema.score * weight * field.field.weight * rarities[count] * (K1 + 1)
        if not factor > 0:  # also excludes the NaN of an overflowed weight times zero
            continue
        mean_length = field.total_length / documents
        for key in keys.intersection(postings) if count < len(keys) else filter(postings.__contains__, keys):
            frequency = postings[key]
            saturation = frequency / (frequency + K1 * (1 - B + B * field.length_of(key) / mean_length))
            scores[key] = scores.get(key, 0.0) + factor * saturation
    return scores

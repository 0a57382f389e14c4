"""What scores need to know about the whole index, of which a shard has only a part.

As in Elasticsearch's ``dfs_query_then_fetch``, the shards first answer a query with a :class:`Tally` instead of rows. The
proxy adds those up, and repeats the query with the sum. The first round counts documents and terms. A few scorers, SLOP and
indexes of format 1 also depend on the matches of other shards, which further rounds find.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Annotated, Final, TypeAlias

from msgspec import Meta, Struct

from raftkv.commands.search import query_tree as tree
from raftkv.indexes.search_index import SearchIndex

Peak: TypeAlias = tuple[float, bytes, float]
"""A candidate for the highest score: its distance and key, by which KNN selects, and its score."""
UNWEIGHTED_SCORERS: Final = frozenset({"DOCSCORE", "HAMMING"})
"""They look at nothing but the document."""
_TERMS: Final = (tree.Phrase, tree.Affix, tree.Fuzzy, tree.Tags)
_BY_TERMS_ALONE: Final = frozenset({"BM25STD", "BM25STD.TANH"})
_BY_MATCHES: Final = frozenset({"BM25", "BM25STD.NORM", "TFIDF", "TFIDF.DOCNORM"})


class Tally(Struct, array_like=True):
    """The findings of one shard in one round, or the sum of all so far."""

    rounds: int = 0
    counts: dict[str, dict[bytes, Annotated[int, Meta(ge=0, le=2**53)]]] = {}
    """By subject, and by term if it has several."""
    peaks: list[Peak] = []

    def add_round(self, tallies: Iterable[Tally]) -> None:
        """Add the findings of all shards."""
        self.rounds, self.peaks = self.rounds + 1, []
        for tally in tallies:
            self.peaks += tally.peaks
            for subject, counts in tally.counts.items():
                sums = self.counts.setdefault(subject, {})
                sums.update({term: sums.get(term, 0) + count for term, count in counts.items()})


class Statistics:
    """The statistics of one evaluation of a query. A *subject* is any value whose ``repr`` is the same on all shards."""

    def __init__(self, known: Tally | None = None, rounds: int = 0) -> None:
        """``known`` has the rounds so far, of the ``rounds`` that are needed. Without it, the index is all there is."""
        self.known = known
        self.own = Tally() if known is not None and known.rounds < rounds else None
        """What this shard replies, unless it has all that it needs."""
        self.is_counting = known is not None and not known.rounds
        """Whether this is the first round, in which nothing matches."""
        self._questions = 0

    def total(self, subject: object, count: int) -> int:
        """Return a count for the whole index, given that of this shard."""
        if self.is_counting:
            self.report(subject, {b"": count})
        return self.counts(subject).get(b"") or count  # writes may have followed the first round

    def report(self, subject: object, counts: dict[bytes, int]) -> None:
        """Record counts of this shard, if this round asks for any."""
        if self.own is not None:
            self.own.counts[repr(subject)] = counts

    def counts(self, subject: object) -> dict[bytes, int]:
        """Return the sums of what the shards have reported."""
        return {} if self.known is None else self.known.counts.get(repr(subject), {})

    def documents(self, index: SearchIndex) -> int:
        """Return the number of documents."""
        return self.total("documents", len(index.keys))

    def lengths(self, index: SearchIndex) -> list[int]:
        """Return the number of words in each text field."""
        return [self.total(("length", at), field.total_length) for at, field in enumerate(index.texts)]

    def matched_anywhere(self, matched: list[bool]) -> list[bool]:
        """Return which of some clauses have matches on any shard. After the first round, all ask in the same order."""
        if self.known is None or self.is_counting:
            return matched
        self._questions += 1
        self.report(subject := ("matched", self._questions), {b"%d" % at: int(own) for at, own in enumerate(matched)})
        counts = self.counts(subject)
        return [own or bool(counts.get(b"%d" % at)) for at, own in enumerate(matched)]

    def highest(self, peaks: list[Peak], k: int | None) -> float:
        """Return the highest score of the ``k`` nearest candidates of all shards, or of all of them."""
        if self.own is not None:
            self.own.peaks = peaks
        return max([score for _, _, score in sorted((self.known and self.known.peaks) or peaks)[:k]], default=0.0)


def rounds_needed(index: SearchIndex, clause: tree.Clause, selection: tree.Selection) -> int:
    """Return how many rounds must precede the scoring of a query."""
    kinds = {*map(type, _scored_clauses(clause))}
    has_terms = not kinds.isdisjoint(_TERMS) or (tree.Everything in kinds and index.texts)
    if selection.scorer in _BY_TERMS_ALONE and not has_terms:
        return 0
    has_slop = selection.slop is not None or selection.in_order or tree.Proximity in kinds
    return 1 + (has_slop or index.schema.format == 1) + (selection.scorer in _BY_MATCHES)


def _scored_clauses(clause: tree.Clause) -> Iterator[tree.Clause]:
    yield clause
    if isinstance(clause, tree.Intersection | tree.Union):
        yield from chain.from_iterable(map(_scored_clauses, clause.children))
    elif isinstance(clause, tree.Preference | tree.Weighted | tree.Proximity):
        yield from _scored_clauses(clause.child)

"""What each clause of a query has matched. Scores, word distances and highlights are derived from this tree."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from functools import cached_property
from typing import NamedTuple

from raftkv.indexes.fields.terms import TermIndex, TextIndex
from raftkv.indexes.numbering import Numbers
from raftkv.work import WorkBudget


class Kind(Enum):
    """The role of a node in a score."""

    TERM = auto()
    ALL = auto()
    """Each document matches all children."""
    ANY = auto()
    """Each document matches some children, or none if the clause is optional."""
    EVERYTHING = auto()
    """``*``, which counts as a term of every document."""
    FILTER = auto()
    """A numeric or geographic condition, which counts as a term except in BM25STD."""
    UNSCORED = auto()


class Source(NamedTuple):
    """A word or tag in one field. A term of the query has a source for each field, and for each word with its stem."""

    field: TermIndex
    word: bytes
    weight: int
    """How much one occurrence adds to the frequency of the term."""
    is_searched: bool
    """Whether it makes a document match. As in Redis, the other fields still count in the frequencies."""
    language: int = -1
    """The language that a document must have, or -1 for any."""


class TermStatistics(NamedTuple):
    """What the scorers need to know about a term."""

    frequencies: Numbers
    """The weighted frequency in each matching document."""
    counts: list[int]
    """The number of documents with the term, or with each term of an expansion."""
    choices: Numbers | None
    """For each matching document, the first term of an expansion that it has."""


@dataclass
class Node:
    """A clause with those of its matches that were still candidates."""

    kind: Kind
    numbers: Numbers
    children: Sequence[Node] = ()
    weight: float = 1.0
    sources: Sequence[Source] = ()
    statistics: TermStatistics | None = None
    size: int = 0
    """The postings of the clause's terms in the whole index, if it is a term or a union of terms."""

    @cached_property
    def words(self) -> frozenset[bytes]:
        """The words by which the clause has positions in a text."""
        own = [source.word for source in self.sources if isinstance(source.field, TextIndex)]
        return frozenset(own).union(*[child.words for child in self.children])

    def terms_of(self, number: int, work: WorkBudget) -> Iterator[Node]:
        """Return the terms through which a document matches the clause."""
        work.spend(2)
        at = self.numbers.searchsorted(number)
        if at < len(self.numbers) and self.numbers[at] == number:
            if self.statistics is not None:
                yield self
            for child in self.children:
                yield from child.terms_of(number, work)

    def searched_words(self, weight: float = 1.0) -> Iterator[tuple[TextIndex, bytes, float]]:
        """Return each word that can make a document match, with its field and the product of the weights above it."""
        weight *= self.weight
        for source in self.sources:
            if source.is_searched and source.word and isinstance(source.field, TextIndex):
                yield source.field, source.word, weight
        for child in self.children:
            yield from child.searched_words(weight)

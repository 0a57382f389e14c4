"""Finds the keys that match a query, from the index alone.

An intersection starts with its most selective clause and passes the matches on as candidates, so a broad clause costs
only as much as the narrow one before it. Sets and postings have no defined order: steps are charged by their sizes, and
callers sort.
"""

from __future__ import annotations

import heapq
from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import islice
from typing import Final, NamedTuple, TypeAlias, TypeVar

from raftkv.commands.args import printable_arg
from raftkv.commands.search import query_tree as tree
from raftkv.commands.search.matching import _KINDS, _trimmed
from raftkv.commands.search.query_tree import Clause, Pattern, Scope
from raftkv.errors import CommandError
from raftkv.indexes.fields.base import FieldIndex
from raftkv.indexes.fields.numeric import NumericIndex
from raftkv.indexes.fields.terms import TagIndex, TermIndex, TextIndex
from raftkv.indexes.fields.vectors import VectorIndex
from raftkv.indexes.search_index import SearchIndex
from raftkv.indexes.tokens import fold, tokenize
from raftkv.legacy.version9.search.frequencies import Frequencies
from raftkv.vectors.distances import distances, is_valid
from raftkv.work import SEARCH_QUERY, WorkBudget

Candidates: TypeAlias = set[bytes] | None
"""The keys among which to look, or None for all keys of the index."""
_Field = TypeVar("_Field", bound=FieldIndex)

_KEYS_PER_STEP: Final = 4
"""The number of keys that a set operation handles in one step."""
_INFIX_BYTES_PER_STEP: Final = 256
_VECTOR_BYTES_PER_STEP: Final = 512
_VECTOR_BATCH_BYTES: Final = 1024 * 1024


class ScoredTerm(NamedTuple):
    """A word of the query in one text field."""

    field: TextIndex
    term: bytes
    weight: float


def _contains(terms: tuple[bytes, ...], words: tuple[bytes, ...]) -> bool:
    first, length = words[0], len(words)
    return any(term == first and terms[at : at + length] == words for at, term in enumerate(terms))


def _require_empty_values(field: TermIndex) -> None:
    if "INDEXEMPTY" not in field.field.flags:
        name = printable_arg(field.field.name)
        raise CommandError(f"the field '{name}' does not index empty values. Use `INDEXEMPTY` in field creation")


class Matcher:
    """Evaluates the clauses of one query. Its results include keys that have expired but are not yet removed."""

    def __init__(self, index: SearchIndex, work: WorkBudget, stopwords: frozenset[bytes]) -> None:
        self._index, self._work, self._stopwords = index, work, stopwords
        self.terms: list[ScoredTerm] = []
        """The words that contribute to scores."""
        self.distances: dict[bytes, dict[bytes, float]] = {}
        """The vector distances that the query has named, by name and key."""

    def matches(self, clause: Clause, filters: Collection[Clause]) -> Candidates:
        """Return the keys that match ``clause`` and all ``filters``, or None for ``*``. Raises CommandError."""
        pruned = self._pruned(clause)
        if pruned is None:
            pruned = tree.Union(())
        if filters:
            pruned = tree.Intersection((pruned, *filters))
        return None if isinstance(pruned, tree.Everything) else self._match(pruned, None, 1.0)

    def nearest(self, query: tree.Nearest, within: Candidates) -> dict[bytes, float]:
        """Return the distances of the ``k`` nearest candidates. Ties go to the lower key."""
        measured = self._measure(query.name, query.vector, within)
        # At least one is requested, so that the query is validated even if k is 0.
        found = {key: distance for distance, key in heapq.nsmallest(query.k or 1, measured)[: query.k]}
        self._name_distances(query.alias, found)
        return found

    def all_keys(self) -> set[bytes]:
        """Return the keys of the index."""
        self._scan(len(self._index.keys))
        return set(self._index.keys)

    def postings(self, field: TermIndex, term: bytes) -> Mapping[bytes, int]:
        """Return how often each document contains ``term``."""
        return Frequencies(self._index, field, term)

    # ------------------------------------------------------------ operators
    def _pruned(self, clause: Clause) -> Clause | None:
        """Return ``clause`` without its stop words, or None if it has nothing else."""
        match clause:
            case tree.Phrase(scope, text) if text and not tokenize(text, self._stopwords):
                self._text_fields(scope)
                return None
            case tree.Intersection(children) | tree.Union(children):
                kept = tuple([pruned for child in children if (pruned := self._pruned(child)) is not None])
                return type(clause)(kept) if kept else None
            case tree.Negation(child) | tree.Preference(child):
                return None if (pruned := self._pruned(child)) is None else type(clause)(pruned)
            case tree.Weighted(child, weight):
                return None if (pruned := self._pruned(child)) is None else tree.Weighted(pruned, weight)
        return clause

    def _match(self, clause: Clause, within: Candidates, weight: float) -> set[bytes]:
        """Return the candidates that match. The result may be ``within`` itself, so callers must not change it."""
        match clause:
            case tree.Intersection(children):
                for child in sorted(children, key=self._estimate):
                    within = self._match(child, within, weight)
            case tree.Union(children):
                found: set[bytes] = set()
                for child in children:
                    part = self._match(child, within, weight)
                    self._scan(len(part))
                    found |= part
                return found
            case tree.Negation(child):
                excluded, within = self._match(child, within, 0.0), self._explicit(within)
                self._scan(len(within))
                return within - excluded
            case tree.Preference(child):
                self._match(child, within, weight)
            case tree.Weighted(child, factor):
                return self._match(child, within, weight * factor)
            case _:
                return self._match_field(clause, within, weight)
        return self._explicit(within)

    def _estimate(self, clause: Clause) -> int:
        """Return a rough number of matches, by which the clauses of an intersection are ordered."""
        self._work.spend(1)
        everything = len(self._index.keys)
        match clause:
            case tree.Intersection(children):
                return min(map(self._estimate, children))
            case tree.Union(children):
                return min(sum(map(self._estimate, children)), everything)
            case tree.Range(name, low, high):
                return self._field(name, NumericIndex).count_between(low, high) if low <= high else 0
            case tree.Tags(name, patterns) if not any(item.any_start or item.any_end for item in patterns):
                tags = self._field(name, TagIndex)
                self._work.spend(len(patterns))
                return sum([tags.count(tags.normalize(item.text)) for item in patterns])
            case tree.Phrase() | tree.Affix() | tree.Tags():
                return everything // 8
        return everything + 1

    def _explicit(self, within: Candidates) -> set[bytes]:
        return self.all_keys() if within is None else within

    def _scan(self, keys: int) -> None:
        self._work.spend(1 + keys // _KEYS_PER_STEP)

    # ------------------------------------------------------------ fields
    def _match_field(self, clause: Clause, within: Candidates, weight: float) -> set[bytes]:
        found: set[bytes] = set()
        match clause:
            case tree.Phrase(scope, text):
                words = tuple(tokenize(text, self._stopwords)) or (b"",)
                for field in self._text_fields(scope):
                    if not text and scope is not None:
                        _require_empty_values(field)
                    found |= self._with_phrase(field, words, within)
                    self._score(field, words, weight)
            case tree.Affix(scope, pattern):
                folded = pattern._replace(text=fold(pattern.text))
                for field in self._text_fields(scope):
                    terms = self._expand(field, folded)
                    found |= self._with_any(field, terms, within)
                    self._score(field, terms, weight)
            case tree.Tags(name, patterns):
                tags = self._field(name, TagIndex)
                for pattern in patterns:
                    terms = self._expand(tags, pattern._replace(text=tags.folded(_trimmed(pattern))))
                    found |= self._with_any(tags, terms, within)
            case tree.Range():
                return self._in_range(clause, within)
            case tree.Missing(name):
                return self._missing(name, self._explicit(within))
            case tree.VectorRange(name, vector, radius, alias):
                near = {key: distance for distance, key in self._measure(name, vector, within) if distance <= radius}
                if alias is not None:
                    self._name_distances(alias, near)
                return set(near)
            case _:
                return self._explicit(within)
        return found

    def _any_field(self, name: bytes) -> FieldIndex:
        found = self._index.fields.get(name)
        if found is None:
            raise CommandError(f"Unknown field '{printable_arg(name)}'; FT.INFO lists the attributes of the index")
        if "NOINDEX" in found.field.flags:
            raise CommandError(f"the field '{printable_arg(name)}' is NOINDEX, so it cannot be searched")
        return found

    def _field(self, name: bytes, kind: type[_Field]) -> _Field:
        found = self._any_field(name)
        if not isinstance(found, kind):
            raise CommandError(
                f"Syntax error: the field '{printable_arg(name)}' is {found.field.kind}, but the query treats it as "
                f"{_KINDS[kind]}"
            )
        return found

    def _text_fields(self, scope: Scope) -> list[TextIndex]:
        self._work.spend(len(scope or self._index.fields))
        if scope is not None:
            return [self._field(name, TextIndex) for name in dict.fromkeys(scope)]
        fields = self._index.fields.values()
        return [item for item in fields if isinstance(item, TextIndex) and "NOINDEX" not in item.field.flags]

    def _missing(self, name: bytes, within: set[bytes]) -> set[bytes]:
        field = self._any_field(name)
        if "INDEXMISSING" not in field.field.flags:
            raise CommandError(f"ismissing needs the field '{printable_arg(name)}' to be defined with INDEXMISSING")
        self._scan(len(within))
        return {key for key in within if not field.has(key)}

    def _in_range(self, clause: tree.Range, within: Candidates) -> set[bytes]:
        field, low, high = self._field(clause.name, NumericIndex), clause.low, clause.high
        if low > high:
            return set()
        count = field.count_between(low, high)
        if within is not None and len(within) * _KEYS_PER_STEP < count:
            values = {key: field.values_of(key) for key in within}
            self._work.spend(len(within) + sum(map(len, values.values())) // _KEYS_PER_STEP)
            return {key for key, numbers in values.items() if any(low <= number <= high for number in numbers)}
        self._scan(count)
        return set(field.between(low, high)) if within is None else within.intersection(field.between(low, high))

    # ------------------------------------------------------------ words and tags
    def _expand(self, field: TermIndex, pattern: Pattern) -> list[bytes]:
        """Return the terms that match a normalized pattern, in order."""
        text = pattern.text
        if pattern.any_start:
            self._scan(len(field.terms))
            if pattern.any_end:
                self._work.spend(field.term_bytes // _INFIX_BYTES_PER_STEP)
            return [term for term in field.terms if (text in term if pattern.any_end else term.endswith(text))]
        if pattern.any_end:
            return list(islice(field.terms_with_prefix(text), SEARCH_QUERY.units))
        if not text:
            _require_empty_values(field)
        return [text]

    def _among(self, postings: Mapping[bytes, int], within: Candidates) -> Collection[bytes]:
        if within is None:
            self._scan(len(postings))
            return postings
        self._scan(min(len(postings), len(within)))
        return (
            [key for key in within if key in postings] if len(within) < len(postings) else within.intersection(postings)
        )

    def _with_any(self, field: TermIndex, terms: Iterable[bytes], within: Candidates) -> set[bytes]:
        found: set[bytes] = set()
        for term in terms:
            found.update(self._among(self.postings(field, term), within))
        return found

    def _with_phrase(self, field: TextIndex, words: tuple[bytes, ...], within: Candidates) -> set[bytes]:
        for postings in sorted([self.postings(field, word) for word in words], key=len):
            within = set(self._among(postings, within))
        assert within is not None
        if len(words) == 1:
            return within
        starts = self.postings(field, words[0])
        self._scan(sum([field.length_of(key) + starts[key] * len(words) for key in within]))
        return {key for key in within if _contains(field.terms_of(key), words)}

    def _score(self, field: TextIndex, terms: Iterable[bytes], weight: float) -> None:
        if weight:
            self.terms += [ScoredTerm(field, term, weight) for term in terms if term]

    # ------------------------------------------------------------ vectors
    def _measure(self, name: bytes, query: bytes, within: Candidates) -> Iterator[tuple[float, bytes]]:
        """Return the (distance, key) of each candidate that has a vector."""
        field = self._field(name, VectorIndex)
        options = field.field.vector
        assert options is not None
        if not is_valid(query, options.type, options.dim):
            raise CommandError(
                f"the query vector for '{printable_arg(name)}' must be {options.dim} finite {options.type} numbers, "
                f"which is {options.size} bytes; it has {len(query)} bytes"
            )
        keys = self._index.keys if within is None else within
        self._work.spend(len(keys) * (1 + options.size // _VECTOR_BYTES_PER_STEP))
        remaining = iter(keys)
        while batch := list(islice(remaining, 1 + _VECTOR_BATCH_BYTES // options.size)):
            vectors = {key: vector for key in batch if (vector := field.vector_of(key)) is not None}
            if vectors:
                yield from zip(
                    distances(query, [*vectors.values()], options.type, options.metric), vectors, strict=True
                )

    def _name_distances(self, alias: bytes, found: dict[bytes, float]) -> None:
        if alias in self.distances:
            raise CommandError(f"the query names more than one distance '{printable_arg(alias)}'")
        self.distances[alias] = found

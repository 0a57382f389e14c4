"""The documents that match a query, with their scores and distances. Every query command starts from them."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from functools import cache, cached_property
from typing import Final, NamedTuple

from raftkv.commands.args import printable_arg
from raftkv.commands.registry import Context
from raftkv.commands.search.content import loader
from raftkv.commands.search.matching import Candidates, Matcher
from raftkv.commands.search.query_tree import Clause, Query
from raftkv.commands.search.results import SortValue, ordered
from raftkv.commands.search.scoring import bm25
from raftkv.documents.budget import BYTES_PER_STEP, WorkBudget
from raftkv.errors import CommandError
from raftkv.indexes.search_index import SearchIndex

_SORT_STEPS: Final = 2


class Selection(NamedTuple):
    """The options that decide which documents match, and how they score."""

    dialect: int = 1
    filters: tuple[Clause, ...] = ()
    keys: tuple[bytes, ...] | None = None
    verbatim: bool = False
    keeps_stopwords: bool = False
    language: str | None = None
    scorer: str = "BM25STD"
    slop: int | None = None
    in_order: bool = False


class Matches:
    """One evaluation of a query. Its methods raise CommandError if the budget runs out."""

    def __init__(self, ctx: Context, index: SearchIndex, query: Query, selection: Selection, work: WorkBudget) -> None:
        self._db, self._index, self._selection, self._work = ctx.db, index, selection, work
        self._matcher = Matcher(index, work, frozenset() if selection.keeps_stopwords else index.schema.stopwords)
        self._keys = self._live(self._matcher.matches(query.clause, selection.filters))
        if query.nearest is not None:
            self._keys = set(self._matcher.nearest(query.nearest, self._keys))
        self.total = len(index.keys if self._keys is None else self._keys)
        self.distances: Mapping[bytes, Mapping[bytes, float]] = self._matcher.distances
        """The vector distances that the query has named, by name and key."""

    def _live(self, keys: Candidates) -> Candidates:
        """Apply INKEYS, and drop the keys that have expired."""
        if self._selection.keys is not None:
            keys = {key for key in self._selection.keys if key in (self._index if keys is None else keys)}
        matches = self._index if keys is None else keys
        count = len(self._index.keys if keys is None else keys)
        suspects: Collection[bytes] = self._db.due_keys(count + 1)
        if len(suspects) > count:  # the list may be incomplete, and the matches are fewer
            suspects = self._index.keys if keys is None else keys
        self._work.spend(len(suspects))
        expired = {key for key in suspects if key in matches and key not in self._db}
        if not expired:
            return keys
        return (self._matcher.all_keys() if keys is None else keys) - expired

    @cached_property
    def _scores(self) -> dict[bytes, float]:
        return bm25(self._index, self._matcher.terms, self._keys, self._work) if self._keys else {}

    def score(self, key: bytes) -> float:
        """Return the score of a match."""
        return self._scores.get(key, 0.0)

    def in_key_order(self, count: int) -> list[bytes]:
        """Return the first ``count`` matches by key."""
        return self._index.keys[:count] if self._keys is None else self._first(count, lambda _: 0, descending=False)

    def best(self, count: int) -> list[bytes]:
        """Return the ``count`` matches with the highest scores. Ties go to the lower key."""
        return self.in_key_order(count) if self._keys is None else self._first(count, self.score, descending=True)

    def sorted_by(self, name: bytes, count: int, *, descending: bool) -> list[tuple[bytes, SortValue]]:
        """Return the first ``count`` matches by an attribute or a named distance, each with that value."""
        value_of = cache(self._sort_values(name))
        return [(key, value_of(key)) for key in self._first(count, value_of, descending=descending)]

    def terms_in(self, name: bytes) -> frozenset[bytes]:
        """Return the words of a text attribute that the query matches, for highlighting."""
        return frozenset([term for field, term, _ in self._matcher.terms if field.field.name == name])

    def _first(self, count: int, rank_of: Callable[[bytes], SortValue], *, descending: bool) -> list[bytes]:
        if not count:
            return []
        self._work.spend(_SORT_STEPS * self.total)
        return ordered(self._index.keys if self._keys is None else self._keys, rank_of, descending=descending)[:count]

    def _sort_values(self, name: bytes) -> Callable[[bytes], SortValue]:
        if name in self._matcher.distances:
            return self._matcher.distances[name].get
        field = self._index.fields.get(name)
        if field is None or field.field.kind == "VECTOR":
            raise CommandError(
                f"Property '{printable_arg(name)}' not loaded nor in schema: SORTBY takes a TAG, TEXT or NUMERIC "
                "attribute, or a distance that the query names"
            )
        keys = self._index.keys if self._keys is None else self._keys
        load = loader(self._db, self._index, lambda: sorted(keys), self._work)

        def sort_value(key: bytes) -> SortValue:
            value = field.sort_value(key, load)
            if isinstance(value, bytes) and "SORTABLE" not in field.field.flags:
                self._work.spend(len(value) // BYTES_PER_STEP)
            return value

        return sort_value

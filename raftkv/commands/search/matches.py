"""The documents that match a query, with their scores and distances. Every query command starts from them."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from functools import cached_property
from typing import Final

from raftkv.commands.args import printable_arg
from raftkv.commands.registry import Context
from raftkv.commands.search.content import loader
from raftkv.commands.search.match_tree import Kind, Node
from raftkv.commands.search.matching import Matcher
from raftkv.commands.search.number_sets import KeySet, difference, locate
from raftkv.commands.search.query_tree import Query, Selection
from raftkv.commands.search.ranking import lowest_keys, shortlist
from raftkv.commands.search.results import SortValue, ordered
from raftkv.commands.search.scoring import coarse_rarity, normalized, scores
from raftkv.commands.search.statistics import Statistics
from raftkv.errors import module_error
from raftkv.indexes.fields.base import FieldIndex
from raftkv.indexes.numbering import Floats, Numbers, take
from raftkv.indexes.search_index import SearchIndex
from raftkv.work import BYTES_PER_UNIT, WorkBudget

_SORT_STEPS: Final = 2
_TERM_STEPS: Final = 5
_NORM: Final = "BM25STD.NORM"


class Matches:
    """One evaluation of a query. Its methods raise CommandError if the budget runs out."""

    def __init__(
        self,
        ctx: Context,
        index: SearchIndex,
        query: Query,
        selection: Selection,
        work: WorkBudget,
        whole: Statistics,
        *,
        scores_tags: bool = True,
    ) -> None:
        self._db, self._index, self._selection, self._work = ctx.db, index, selection, work
        self._whole, self._nearest = whole, query.nearest
        self._matcher = matcher = Matcher(
            index, selection, work, whole, approximate=ctx.keyspace.local, scores_tags=scores_tags
        )
        self._root = matcher.match(query.clause)
        self._subset = self._live(None if self._root is None else self._root.numbers)
        """The matches, or None if they are all documents."""
        if query.nearest is not None:
            self._subset = matcher.nearest(query.nearest, self._subset)
            self._root = self._root or Node(Kind.UNSCORED, self._subset)
        self.total = len(index.keys if self._subset is None else self._subset)
        self.distances: Mapping[bytes, Mapping[bytes, float]] = matcher.distances
        """The vector distances that the query has named, by name and key."""
        if whole.is_counting:
            whole.documents(index)
            whole.lengths(index)
        elif whole.own is not None and self.total and selection.scorer == _NORM:
            _ = self._scores  # reports the highest

    def _live(self, numbers: Numbers | None) -> Numbers | None:
        """Apply INKEYS, and drop the keys that have expired."""
        index, matcher, work = self._index, self._matcher, self._work
        if self._selection.keys is not None:
            named = matcher.numbers_of({key for key in self._selection.keys if key in index})
            numbers = named if numbers is None else named.take(locate(named, numbers, work))
        matches: Collection[bytes] = index.numbering.numbers if numbers is None else KeySet(index.numbering, numbers)
        suspects: Collection[bytes] = self._db.due_keys(len(matches) + 1)
        if len(suspects) > len(matches):  # the list may be incomplete, and the matches are fewer
            suspects = matches
        work.spend(len(suspects))
        expired = [key for key in suspects if key in matches and key not in self._db]
        if not expired:
            return numbers
        return difference(matcher.everything if numbers is None else numbers, matcher.numbers_of(expired), work)

    @property
    def _numbers(self) -> Numbers:
        return self._matcher.everything if self._subset is None else self._subset

    @cached_property
    def _is_uniform(self) -> bool:
        """Whether the query is ``*`` and nothing can set one score apart from another."""
        index, scorer = self._index, self._selection.scorer
        ignores_text = not index.texts or (index.schema.format == 1 and scorer.startswith("BM25STD"))
        return self._root is None and ignores_text and index.scores is None and not index.payloads

    @cached_property
    def _scores(self) -> Floats:
        numbers = self._index.numbering.numbers_of(self._index.keys[:1]) if self._is_uniform else self._numbers
        root, nearest = self._root or Node(Kind.EVERYTHING, numbers), self._nearest
        found = scores(self._index, root, numbers, self._selection, self._work, self._whole)
        if self._selection.scorer != _NORM:
            return found
        peaks = [(0.0, b"", float(found.max()))]
        if nearest is not None:
            keys, distances = self._index.numbering.keys_of(numbers), self.distances[nearest.alias]
            peaks = [(distances[key], key, score) for key, score in zip(keys, found.tolist(), strict=True)]
        return normalized(found, self._whole.highest(peaks, None if nearest is None else nearest.k))

    def score(self, key: bytes) -> float:
        """Return the score of a match."""
        at = 0 if self._is_uniform else self._numbers.searchsorted(self._index.numbering.numbers[key])
        return self._scores.item(at)

    def in_key_order(self, count: int) -> list[bytes]:
        """Return the first ``count`` matches by key."""
        if self._subset is None or not count:
            first: list[bytes] = self._index.keys[:count]
            return first
        return lowest_keys(self._index, self._subset, count, self._work)

    def best(self, count: int) -> list[bytes]:
        """Return the ``count`` matches with the highest scores. Ties go to the lower key."""
        if self._is_uniform or not (count and self.total):
            return self.in_key_order(count)
        keys = shortlist(self._index, self._numbers, -self._scores, count, lambda _: True, self._work)
        return [key for key, _ in self._first(keys, self.score, count, descending=True)]

    def sorted_by(self, name: bytes, count: int, *, descending: bool) -> list[tuple[bytes, SortValue]]:
        """Return the first ``count`` matches by an attribute or a named distance, each with that value."""
        index, field = self._index, self._index.fields.get(name)
        if name not in self.distances and (field is None or field.field.kind == "VECTOR"):
            raise module_error(f"Property `{printable_arg(name)}` not loaded nor in schema")
        if not (count and self.total):
            return []
        if name in self.distances or field is None:
            keys = index.numbering.keys_of(self._numbers)
            return self._first(keys, self.distances[name].get, count, descending=descending)
        if field.ranks is None:
            keys = index.numbering.keys_of(self._numbers)
        else:
            sign, is_exact = -1 if descending else 1, field.is_exact_rank
            ranks = sign * take(field.ranks, self._numbers)
            keys = shortlist(index, self._numbers, ranks, count, lambda rank: is_exact(sign * rank), self._work)
        return self._first(keys, self._sort_values(field, keys), count, descending=descending)

    def matched_words(self, key: bytes) -> dict[bytes, tuple[int, float]]:
        """Return the words through which a document can have matched, each with the place and rarity of its term."""
        words: dict[bytes, tuple[int, float]] = {}
        number = self._index.numbering.numbers[key]
        for place, node in enumerate(() if self._root is None else self._root.terms_of(number, self._work)):
            assert node.statistics is not None
            self._work.spend(_TERM_STEPS + len(node.sources) // 4)
            _, counts, choices = node.statistics
            count = counts[0 if choices is None else choices[node.numbers.searchsorted(number)]]
            rarity = float(coarse_rarity(self._whole.documents(self._index), count))
            for word in node.words - {b""}:
                words.setdefault(word, (place, rarity))
        return words

    def _first(
        self, keys: list[bytes], value_of: Callable[[bytes], SortValue], count: int, *, descending: bool
    ) -> list[tuple[bytes, SortValue]]:
        self._work.spend(_SORT_STEPS * len(keys))
        keys.sort()  # the order in which cold values are read, and in which a budget runs out
        values = {key: value_of(key) for key in keys}
        return [(key, values[key]) for key in ordered(keys, values.__getitem__, descending=descending)[:count]]

    def _sort_values(self, field: FieldIndex, keys: list[bytes]) -> Callable[[bytes], SortValue]:
        load = loader(self._db, self._index, lambda: keys, self._work)

        def sort_value(key: bytes) -> SortValue:
            value = field.sort_value(key, load)
            if isinstance(value, bytes) and "SORTABLE" not in field.field.flags:
                self._work.spend(len(value) // BYTES_PER_UNIT)
            return value

        return sort_value

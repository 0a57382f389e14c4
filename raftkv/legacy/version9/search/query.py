"""FT.SEARCH."""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import cache
from typing import Final

from raftkv.commands.args import printable_arg
from raftkv.commands.registry import Argv, Context
from raftkv.commands.search.content import loader
from raftkv.commands.search.lookup import open_index
from raftkv.commands.search.pipeline.execution import PARTIAL
from raftkv.commands.search.query_tree import Query
from raftkv.commands.search.results import SortValue, ordered
from raftkv.commands.slots import check_sees_all_documents
from raftkv.errors import CommandError
from raftkv.indexes.search_index import SearchIndex
from raftkv.legacy.version9.search.content import Projection
from raftkv.legacy.version9.search.matching import Candidates, Matcher
from raftkv.legacy.version9.search.query_syntax import QUERY_BYTES_MAX, RESULTS_MAX
from raftkv.legacy.version9.search.request import ARGUMENTS_MAX, Options, parse_request
from raftkv.legacy.version9.search.results import Hit, reply_of
from raftkv.legacy.version9.search.scoring import bm25
from raftkv.protocol.replies import Reply
from raftkv.store.keyspace import Database
from raftkv.work import BYTES_PER_UNIT, SEARCH_QUERY, WorkBudget

_SORT_STEPS: Final = 2
_HIT_STEPS: Final = 5
_PARAMETER_BYTES_PER_STEP: Final = 4


class _Search:
    """One execution of a query: match, score, order, and read the documents of the page."""

    def __init__(self, db: Database, index: SearchIndex, query: Query, options: Options, work: WorkBudget) -> None:
        self._db, self._index, self._options, self._work = db, index, options, work
        self._matcher = Matcher(index, work, frozenset() if b"NOSTOPWORDS" in options.flags else index.schema.stopwords)
        self._keys = self._live(self._matcher.matches(query.clause, options.filters))
        self._nearest = None
        if query.nearest is not None:
            self._nearest = self._matcher.nearest(query.nearest, self._keys)
            self._keys = set(self._nearest)
        self.total = len(index.keys if self._keys is None else self._keys)

    def _live(self, keys: Candidates) -> Candidates:
        """Apply INKEYS, and drop the keys that have expired."""
        if self._options.keys is not None:
            keys = {key for key in self._options.keys if key in (self._index if keys is None else keys)}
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

    def hits(self, start: int, stop: int) -> list[Hit]:
        """Return the results from position ``start`` up to ``stop``."""
        options, work, keys = self._options, self._work, self._keys
        projection = Projection(self._index, options.returned, self._matcher.distances, work)
        rank_of = self._sort_values()
        if start >= min(stop, self.total):
            return []
        scores = bm25(self._index, self._matcher.terms, keys, work) if keys else {}
        in_key_order = keys is None and rank_of is None
        rank_of = cache(rank_of or (lambda key: 0.0 - scores.get(key, 0.0)))
        if in_key_order:
            page = self._index.keys[start:stop]
        else:
            work.spend(_SORT_STEPS * self.total)
            page = ordered(self._index.keys if keys is None else keys, rank_of, descending=options.descending)[
                start:stop
            ]
        work.spend(_HIT_STEPS * len(page))
        load = loader(self._db, self._index, lambda: page, work)
        return [
            Hit(
                key,
                scores.get(key, 0.0),
                rank_of(key),
                None if self._nearest is None else self._nearest[key],
                projection.of(key, load) if options.has_content else {},
            )
            for key in page
        ]

    def _sort_values(self) -> Callable[[bytes], SortValue] | None:
        """Return the function by which results are ordered, or None to order them by score."""
        name = self._options.sort_by
        if name is None:
            return None if self._nearest is None else self._nearest.get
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
                self._work.spend(len(value) // BYTES_PER_UNIT)
            return value

        return sort_value


def ft_search(ctx: Context, argv: Argv) -> Reply:
    work = WorkBudget(SEARCH_QUERY, ctx)
    work.spend(min(len(argv), ARGUMENTS_MAX) + 2 * min(len(argv[2]), QUERY_BYTES_MAX))  # the parser, even if it fails
    query, options = parse_request(argv)
    work.spend(query.parameter_bytes // _PARAMETER_BYTES_PER_STEP)
    is_partial, stop = PARTIAL in options.flags, options.offset + options.count
    if not is_partial:
        check_sees_all_documents(ctx.keyspace, b"FT.SEARCH")
    if is_partial and options.count and stop > RESULTS_MAX:
        raise CommandError(
            f"across shards, the offset and count of LIMIT add up to at most {RESULTS_MAX}; use a filter"
        )
    with open_index(ctx, argv[1]) as index:
        search = _Search(ctx.db, index, query, options, work)
        if not is_partial:
            return reply_of(search.total, search.hits(options.offset, stop), options)
        wanted = query.nearest.k if query.nearest else stop if options.count else 0
        return [search.total, [list(hit) for hit in search.hits(0, wanted)]]

"""FT.SEARCH."""

from __future__ import annotations

from operator import attrgetter
from typing import Any

from raftkv.commands.registry import Argv, Context, command
from raftkv.commands.routing import Route, Routing
from raftkv.commands.search.highlighting import highlighter
from raftkv.commands.search.pipeline.execution import PARTIAL, SHARD_ROWS_MAX, Found, Request, Run, execute
from raftkv.commands.search.pipeline.plan import Plan
from raftkv.commands.search.pipeline.rows import ROW_STEPS, Batch, Row
from raftkv.commands.search.pipeline.steps import sort_rows
from raftkv.commands.search.request import Arguments, Options, parse_options
from raftkv.commands.search.results import Result, reply_of
from raftkv.commands.traits import always
from raftkv.errors import LimitError
from raftkv.indexes.search_index import SearchIndex
from raftkv.protocol.replies import Reply
from raftkv.rules import rules_of, versioned
from raftkv.versions import V8, V9
from raftkv.work import WorkBudget


class Search(Request):
    """A pipeline without steps, because the index itself selects the page."""

    options: Options

    def __init__(self, argv: Argv, work: WorkBudget) -> None:
        super().__init__(argv, work)
        self.plan, self.options = Plan(work), parse_options(Arguments(argv[3:]), work.version)
        self._text = argv[2]
        self._page = slice(self.options.offset, self.options.offset + self.options.count)

    @property
    def _order(self) -> bytes | None:
        """What orders the results, or None for the score."""
        return self.neighbours.alias if self.neighbours and self.options.sort_by is None else self.options.sort_by

    @property
    def _is_descending(self) -> bool:
        return self._order is None or self.options.descending

    @property
    def needs_statistics(self) -> bool:
        options = self.options
        uses_scores = self._order is None or b"WITHSCORES" in options.flags
        return options.count > 0 and (bool(options.summaries) or (uses_scores and super().needs_statistics))

    def _plan_content(self) -> None:
        options, content = self.options, self.plan.content
        content.has_payload = b"WITHPAYLOADS" in options.flags
        if options.has_content and options.returned is None:
            content.is_whole, content.has_distances, content.sorted_by = True, True, options.sort_by
        elif options.has_content and options.returned:
            alias = None if self.neighbours is None else self.neighbours.alias
            for name in (alias, options.sort_by, *options.returned):  # Redis' order
                if name is not None and name in options.returned:
                    self.plan.load(name, options.returned[name])

    def find(self, ctx: Context, index: SearchIndex, *, is_shard: bool) -> Found:
        query = self._parse_query(self._text, index)
        self._plan_content()
        page, nearest = self._page, query.nearest
        if is_shard and self.options.count and page.stop > SHARD_ROWS_MAX:
            raise LimitError(
                f"across shards, the offset and count of LIMIT add up to at most {SHARD_ROWS_MAX}; use a filter"
            )
        if is_shard:
            page = slice(0, nearest.k if nearest else page.stop if self.options.count else 0)
        matches = self._matches(ctx, index, query)
        stop = page.stop if page.start < min(page.stop, matches.total) else 0
        ranked: list[tuple[bytes, Any]]
        if self._order is None:
            ranked = [(key, matches.score(key) if is_shard else None) for key in matches.best(stop)[page]]
        else:
            ranked = matches.sorted_by(self._order, stop, descending=self._is_descending)[page]
        self._work.spend(ROW_STEPS * len(ranked))
        rows = [Row(key, rank=rank) for key, rank in ranked]
        for row in rows:
            row.score = matches.score(row.key) if b"WITHSCORES" in self.options.flags else None
            row.distance = None if nearest is None else matches.distances[nearest.alias][row.key]
        return Found(
            Batch(matches.total, rows), matches.distances, highlighter(index, matches, self.options, self._work)
        )

    def combine(self, batch: Batch) -> Batch:
        total, rows, _ = batch
        if self.neighbours is not None:
            rows = sorted(self._nearest(rows, self.neighbours.k), key=attrgetter("key"))
            total = len(rows)
        return Batch(total, sort_rows(rows, attrgetter("rank"), self._work, descending=self._is_descending)[self._page])

    def reply(self, batch: Batch, run: Run) -> Reply:
        return reply_of(batch.total, [*map(self._result, batch.rows)], run.warnings())

    def _result(self, row: Row) -> Result:
        result: Result = {b"id": row.key}
        if b"WITHSCORES" in self.options.flags:
            result[b"score"] = row.score
        if b"WITHPAYLOADS" in self.options.flags:
            result[b"payload"] = row.payload
        if b"WITHSORTKEYS" in self.options.flags:
            rank = None if self.options.sort_by is None else row.rank
            result[b"sortkey"] = None if rank is None else (b"$%b" if isinstance(rank, bytes) else b"#%.17g") % rank
        if self.options.has_content:
            result[b"extra_attributes"] = row.texts
        return result


@command(
    "FT.SEARCH",
    arity=-3,
    flags="readonly",
    group="search",
    since="8.0.0",
    version=V8,
    syntax="index query [NOCONTENT] [VERBATIM] [NOSTOPWORDS] [WITHSCORES] [WITHPAYLOADS] [WITHSORTKEYS] "
    "[FILTER attribute min max] [GEOFILTER attribute longitude latitude radius (M | KM | MI | FT)] "
    "[INKEYS count key [key ...]] [INFIELDS count attribute [attribute ...]] [RETURN count identifier [identifier ...]] "
    "[SUMMARIZE [FRAGS count] [LEN count] [SEPARATOR separator]] [HIGHLIGHT [TAGS open close]] [SLOP count] [INORDER] "
    "[LANGUAGE language] [TIMEOUT milliseconds] [SCORER scorer] "
    "[SORTBY attribute [ASC | DESC]] [LIMIT offset count] [PARAMS count name value [name value ...]] "
    "[DIALECT dialect]",
    complexity="O(M) for M matches; O(N D) for exact vector search among N candidates of D dimensions",
    summary="Search an index by words, tags, numbers, places and vectors. Returns the number of matches and one page of them.",
    reads_any_key=always,
    routing=Routing(Route.QUERY, parse=Search),
)
@versioned
def ft_search(ctx: Context, argv: Argv) -> Reply:
    if argv[3:][-1:] == [PARTIAL]:  # a proxy of an earlier release expects its own protocol
        return rules_of(V9)[ft_search](ctx, argv)
    return execute(ctx, argv, Search)

"""FT.AGGREGATE."""

from __future__ import annotations

from typing import Final

from raftkv.commands.registry import Argv, Context, command
from raftkv.commands.routing import Route, Routing
from raftkv.commands.search.pipeline.cursors import CursorOptions, parse_cursor_options
from raftkv.commands.search.pipeline.execution import Found, Request, Run, execute
from raftkv.commands.search.pipeline.plan import Plan
from raftkv.commands.search.pipeline.rows import ROW_STEPS, Batch, Row
from raftkv.commands.search.request import Arguments, QueryOptions
from raftkv.commands.search.results import Result, reply_of
from raftkv.commands.traits import always
from raftkv.errors import RefusedError
from raftkv.indexes.search_index import SearchIndex
from raftkv.protocol.replies import Reply
from raftkv.versions import V10
from raftkv.work import WorkBudget

SCORE: Final = b"__score"
_UNSUPPORTED: Final = frozenset(b"WITHSCHEMA WITHSCORES WITHSORTKEYS WITHPAYLOADS NOCONTENT EXPLAINSCORE".split())


class Aggregation(Request):
    """A pipeline that starts with all matches: by distance in a nearest-neighbour search, and otherwise by key."""

    def __init__(self, argv: Argv, work: WorkBudget) -> None:
        super().__init__(argv, work)
        self.plan, self.options = plan, options = Plan(work, {SCORE}), QueryOptions()
        self._cursor = CursorOptions()
        words, has_scores = Arguments(argv[3:]), False
        while words:
            option = words.keyword()
            if option == b"WITHCURSOR":
                self._cursor, self.has_cursor = parse_cursor_options(words, self._cursor), True
            elif option == b"ADDSCORES":
                has_scores = True
            elif option in _UNSUPPORTED:
                raise RefusedError(f"{option.decode()} is not supported in FT.AGGREGATE; use LOAD or ADDSCORES")
            elif not plan.read(option, words) and not options.read(option, words, work.version):
                raise words.unknown()
        self._text = argv[2]
        plan.content.has_distances = True
        if has_scores and not plan.is_grouped:
            plan.load(SCORE, SCORE)
            plan.columns = {SCORE: None} | plan.columns

    @property
    def is_ranked(self) -> bool:
        return self.neighbours is not None

    @property
    def needs_statistics(self) -> bool:
        return bool(self.plan.computed) and super().needs_statistics

    def find(self, ctx: Context, index: SearchIndex, *, is_shard: bool) -> Found:  # noqa: ARG002 -- an override
        matches = self._matches(ctx, index, self._parse_query(self._text, index))
        if self.neighbours is not None:
            rows = self._nearest_rows(matches, self.neighbours.alias, matches.total)
        else:
            count = matches.total if self.plan.rows_needed is None else min(self.plan.rows_needed, matches.total)
            self._work.spend(ROW_STEPS * count)
            rows = [*map(Row, matches.in_key_order(count))]
        self._work.spend(self.plan.computing_steps * len(rows))
        for name in self.plan.computed:
            for row in rows:
                row.values[name] = float(matches.score(row.key))
        return Found(Batch(matches.total, rows), matches.distances)

    def combine(self, batch: Batch) -> Batch:
        assert self.neighbours is not None
        rows = self._nearest(batch.rows, self.neighbours.k)
        return Batch(len(rows), rows)

    def reply(self, batch: Batch, run: Run) -> Reply:
        columns = self.plan.columns if self.neighbours is None else {self.neighbours.alias: None} | self.plan.columns
        results: list[Result] = [{b"extra_attributes": row.fields(columns)} for row in batch.rows]
        if not self.has_cursor:
            return reply_of(batch.total, results, run.warnings())
        size = self._cursor.page_size
        return [
            reply_of(batch.total, results[:size], run.warnings()),
            self._cursor.open(run, batch.total, results, size),
        ]


@command(
    "FT.AGGREGATE",
    arity=-3,
    flags="readonly",
    group="search",
    since="8.0.0",
    version=V10,
    syntax="index query [VERBATIM] [ADDSCORES] [LOAD count field [field ...]] [APPLY expression AS name] "
    "[FILTER expression] [GROUPBY count property [property ...] [REDUCE function count [arg [arg ...]] [AS name]]] "
    "[SORTBY count property [ASC | DESC] [MAX count]] [LIMIT offset count] [WITHCURSOR [COUNT count] [MAXIDLE ms]] "
    "[PARAMS count name value [name value ...]] [DIALECT dialect]",
    complexity="O(M log M) for M matches",
    summary="Search an index, and compute, filter, group and sort values of the matches.",
    reads_any_key=always,
    routing=Routing(Route.QUERY, parse=Aggregation),
)
def ft_aggregate(ctx: Context, argv: Argv) -> Reply:
    return execute(ctx, argv, Aggregation)

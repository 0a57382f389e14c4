"""FT.HYBRID, which fuses the rankings of a text search and a vector search.

Source: https://redis.io/docs/latest/commands/ft.hybrid/
"""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass
from functools import partial
from operator import attrgetter
from typing import Final

from raftkv.commands.args import parse_int, printable_arg
from raftkv.commands.registry import Argv, Context, command
from raftkv.commands.routing import Route, Routing
from raftkv.commands.search.aggregate import SCORE
from raftkv.commands.search.content import KEY
from raftkv.commands.search.matches import Matches
from raftkv.commands.search.pipeline.cursors import CursorOptions, parse_cursor_options
from raftkv.commands.search.pipeline.execution import SHARD_ROWS_MAX, Found, Request, Run, execute
from raftkv.commands.search.pipeline.plan import Plan
from raftkv.commands.search.pipeline.rows import ROW_STEPS, Batch, Row
from raftkv.commands.search.pipeline.steps import sort_rows
from raftkv.commands.search.query_tree import Clause, Intersection, Nearest, Query, Selection, VectorRange
from raftkv.commands.search.request import Arguments, QueryOptions
from raftkv.commands.search.results import Result
from raftkv.commands.search.statistics import Statistics
from raftkv.commands.traits import always
from raftkv.errors import CommandError, module_error
from raftkv.indexes.expressions.values import format_number, to_number
from raftkv.indexes.search_index import SearchIndex
from raftkv.protocol.replies import Reply
from raftkv.rules import versioned
from raftkv.versions import V10
from raftkv.work import WorkBudget

_YIELD: Final = b"YIELD_SCORE_AS"
_DISTANCE: Final = b"__distance"
_TEXT_SCORE, _VECTOR_SCORE = b"__search_score", b"__vector_score"
_REPEATABLE: Final = frozenset({b"APPLY", b"LOAD", b"FILTER", b"GROUPBY"})
"""Redis 8.4 allows only the first two twice. The others do what they say, and programs may rely on that."""
_PARAMETERS: Final = {
    b"KNN": (b"K", b"EF_RUNTIME", b"SHARD_K_RATIO", _YIELD),
    b"RANGE": (b"RADIUS", b"EPSILON", _YIELD),
    b"RRF": (b"CONSTANT", b"WINDOW", _YIELD),
    b"LINEAR": (b"ALPHA", b"BETA", b"WINDOW", _YIELD),
}


@dataclass(slots=True)
class _Method:
    """KNN, RANGE, RRF or LINEAR with its parameters. The getters raise CommandError."""

    name: bytes
    parameters: dict[bytes, bytes]

    def integer(self, name: bytes, default: int, high: int = SHARD_ROWS_MAX) -> int:
        message = f"Invalid {name.decode()} value: expected a whole number from 1 to {high}"
        return parse_int(self.parameters[name], message, low=1, high=high) if name in self.parameters else default

    def number(self, name: bytes, default: float, low: float = 0) -> float:
        number = to_number(self.parameters[name] or None) if name in self.parameters else default
        if number is None or not math.isfinite(number) or number < low:
            raise module_error(f"Invalid {name.decode()} value")
        return number


def _method(words: Arguments, names: Collection[bytes]) -> _Method | None:
    """Take one of the methods ``names``, if it is next."""
    name = next(filter(words.skip, names), None)
    if name is None:
        return None
    args, method = words.counted(name), _Method(name, {})
    if len(args) % 2:
        raise module_error(f"Invalid argument count for {name.decode()}: expected pairs of a name and a value")
    for parameter, value in zip(map(bytes.upper, args[::2]), args[1::2], strict=True):
        if parameter not in _PARAMETERS[name]:
            raise module_error(f"Unknown argument `{printable_arg(parameter)}` in {name.decode()}")
        if parameter in method.parameters:
            raise module_error(f"Duplicate {parameter.decode()} argument")
        method.parameters[parameter] = value
    required = {b"KNN": [b"K"], b"RANGE": [b"RADIUS"]}.get(name, [])
    if not method.parameters.keys().isdisjoint((b"ALPHA", b"BETA")):
        required = [b"ALPHA", b"BETA"]
    for parameter in required:
        if parameter not in method.parameters:
            raise module_error(f"Missing required argument {parameter.decode()}")
    return method


def _vector_filter(words: Arguments) -> bytes:
    """Take ``[count] query [POLICY policy] [BATCH_SIZE size]``. The last two only choose an algorithm."""
    (text,) = words.take(b"FILTER")
    if text in (b"1", b"3", b"5"):
        words = Arguments(words.take(b"FILTER", int(text)))
        (text,) = words.take(b"FILTER")
    while words.skip(b"POLICY") or words.skip(b"BATCH_SIZE"):
        words.take(b"FILTER")
    return text


@versioned
def _refuse_repetition(option: bytes, seen: set[bytes], _version: int) -> None:
    if option in seen and option not in _REPEATABLE:
        raise module_error(f"{option.decode()}: Argument specified multiple times")
    seen.add(option)


class Hybrid(Request):
    """A pipeline that starts with the best results of both searches, by their combined score.

    A row has a ``score`` if the text search found it. If the vector search did, it has a ``distance``, and as its
    ``rank`` the similarity, which is 1 for an equal vector.
    """

    def __init__(self, argv: Argv, work: WorkBudget) -> None:
        super().__init__(argv, work)
        self.plan = Plan(work, {SCORE, _TEXT_SCORE, _VECTOR_SCORE})
        self.options = QueryOptions(Selection(dialect=2))
        self._cursor = CursorOptions()
        self._sides: list[list[Row]] = []
        words = Arguments(argv[2:])
        if not words.skip(b"SEARCH"):
            raise CommandError("SEARCH argument is required")
        (self._text,) = words.take(b"SEARCH")
        while not words.skip(b"VSIM"):
            if words.skip(_YIELD):
                self._yield(words.take(_YIELD)[0], _TEXT_SCORE)
            elif not words.skip(b"SCORER"):
                raise CommandError("VSIM argument is required, after SEARCH query [SCORER name] [YIELD_SCORE_AS name]")
            else:
                self.options.read(b"SCORER", words, work.version)
        field, vector = words.take(b"VSIM", 2)
        if not field.startswith(b"@"):
            raise module_error("Missing @ prefix for vector field name")
        self._field = field[1:]
        self._search, self._restriction = self._read_vector_search(words)
        self._read_fusion(words)
        self._read_rest(words)
        if vector.startswith(b"$") and vector[1:] not in self.options.params:
            raise module_error(f"No such parameter `{printable_arg(vector[1:])}`")
        self._vector = self.options.params[vector[1:]] if vector.startswith(b"$") else vector
        k = self._search.integer(b"K", 10, (1 << 63) - 1)
        self._vector_window = min(k, self._window) if self._search.name == b"KNN" else self._window

    def _yield(self, name: bytes | None, score: bytes) -> None:
        if name is None:
            return
        if name in self.plan.columns:
            raise module_error(f"Could not create score alias, name already exists in query: {printable_arg(name)}")
        self.plan.load(name, score)

    def _read_vector_search(self, words: Arguments) -> tuple[_Method, bytes]:
        search, restriction = _method(words, (b"KNN", b"RANGE")) or _Method(b"KNN", {}), None
        self._yield(search.parameters.get(_YIELD), _VECTOR_SCORE)
        while True:
            if words.skip(_YIELD):
                self._yield(words.take(_YIELD)[0], _VECTOR_SCORE)
            elif restriction is None and words.skip(b"FILTER"):
                restriction = _vector_filter(words)
            else:
                return search, b"*" if restriction is None else restriction

    def _read_fusion(self, words: Arguments) -> None:
        fusion = _method(words, (b"RRF", b"LINEAR")) if words.skip(b"COMBINE") else _Method(b"RRF", {})
        if fusion is None:
            raise CommandError("COMBINE takes RRF or LINEAR")
        self._is_linear = fusion.name == b"LINEAR"
        self._window = fusion.integer(b"WINDOW", 20)
        self._constant = fusion.number(b"CONSTANT", 60.0)
        self._weights = fusion.number(b"ALPHA", 0.3, -math.inf), fusion.number(b"BETA", 0.7, -math.inf)
        self._yield(words.take(_YIELD)[0] if words.skip(_YIELD) else fusion.parameters.get(_YIELD), SCORE)

    def _read_rest(self, words: Arguments) -> None:
        plan, has_alias = self.plan, SCORE in self.plan.computed.values()
        seen: set[bytes] = set()
        while words:
            _refuse_repetition(option := words.keyword(), seen, self._work.version)
            if option == b"WITHCURSOR":
                self._cursor, self.has_cursor = parse_cursor_options(words, self._cursor), True
            elif option in (b"PARAMS", b"TIMEOUT", b"FORMAT"):
                self.options.read(option, words, self._work.version)
            elif option == b"DIALECT":
                raise CommandError(
                    "DIALECT is not supported in FT.HYBRID or any of its subqueries, which use dialect 2"
                )
            elif option != b"NOSORT" and not plan.read(option, words):  # NOSORT permits any order
                raise words.unknown()
        if not (plan.has_load or plan.is_grouped):
            defaults = [KEY] if has_alias else [KEY, SCORE]
            for name in defaults:
                plan.load(name, name)
            plan.columns = dict.fromkeys(defaults) | plan.columns
        plan.limit_by_default()

    def _vector_query(self, restriction: Clause) -> Query:
        search = self._search
        if search.name == b"RANGE":
            radius, epsilon = search.number(b"RADIUS", 0.0), search.number(b"EPSILON", 0.0)
            within = VectorRange(self._field, self._vector, radius, _DISTANCE, epsilon or None)
            return Query(Intersection((restriction, within)), None)
        effort = search.integer(b"EF_RUNTIME", 0, 1 << 32) or None
        return Query(restriction, Nearest(self._field, self._vector, self._vector_window, _DISTANCE, effort))

    def find(self, ctx: Context, index: SearchIndex, *, is_shard: bool) -> Found:
        indexed = index.fields.get(self._field)
        if indexed is None or indexed.field.vector is None:
            raise module_error(f"Expected a VECTOR field `{printable_arg(self._field)}`")
        text, restriction = self._parse_query(self._text, index), self._parse_query(self._restriction, index)
        if self.neighbours is not None:
            raise module_error("Vector expressions are not allowed in SEARCH and FILTER of FT.HYBRID; use VSIM")
        match_text = partial(self._matches, ctx, index, text, scores_tags=False)  # as in Redis
        matches = None if self.known is None else match_text()
        if self.statistics.own is not None:  # this round needs no vectors
            return Found(Batch(0, []), {})
        near = Matches(
            ctx, index, self._vector_query(restriction.clause), Selection(dialect=2), self._work, Statistics()
        )
        rows = {row.key: row for row in self._nearest_rows(near, _DISTANCE, self._vector_window)}
        for row in rows.values():
            assert row.distance is not None
            row.rank = 1 / (1 + row.distance) if indexed.field.vector.metric == "L2" else (2 - row.distance) / 2
        matches = matches or match_text()
        for key in matches.best(self._window):
            self._work.spend(ROW_STEPS)
            rows.setdefault(key, Row(key)).score = float(matches.score(key))
        batch = Batch(len(rows), [rows[key] for key in sorted(rows)])
        return Found(batch if is_shard else self.combine(batch), {})

    def combine(self, batch: Batch) -> Batch:
        scored = [row for row in batch.rows if row.score is not None]
        by_text = sort_rows(scored, attrgetter("score"), self._work, descending=True)[: self._window]
        self._sides = [by_text, self._nearest(batch.rows, self._vector_window)]
        scores: dict[bytes, dict[bytes, float]] = {}
        for side, name, weight in zip(self._sides, (_TEXT_SCORE, _VECTOR_SCORE), self._weights, strict=True):
            for position, row in enumerate(side, 1):
                own = scores.setdefault(row.key, {SCORE: 0.0})
                own[name] = row.rank if name == _VECTOR_SCORE else row.score or 0.0
                own[SCORE] += weight * own[name] if self._is_linear else 1 / (self._constant + position)
        rows = [row for row in batch.rows if row.key in scores]
        self._work.spend(len(rows) * self.plan.computing_steps)
        for row in rows:
            own = scores[row.key]
            row.values |= {name: own[source] for name, source in self.plan.computed.items() if source in own}
        return Batch(len(rows), sort_rows(rows, lambda row: scores[row.key][SCORE], self._work, descending=True))

    def reply(self, batch: Batch, run: Run) -> Reply:
        if self.has_cursor:
            by_text, by_vector = self._sides
            return {
                b"SEARCH": self._cursor.open(run, len(by_text), [_scored(row.key, row.score) for row in by_text]),
                b"VSIM": self._cursor.open(run, len(by_vector), [_scored(row.key, row.rank) for row in by_vector]),
                b"warnings": run.warnings(b" (SEARCH)"),
            }
        return {
            b"total_results": batch.total,
            b"results": [row.fields(self.plan.columns) for row in batch.rows],
            b"warnings": run.warnings(b" (SEARCH)"),
            b"execution_time": run.elapsed_ms,
        }


def _scored(key: bytes, score: float | None) -> Result:
    return {b"extra_attributes": {KEY: key, SCORE: format_number(score or 0.0)}}


@command(
    "FT.HYBRID",
    arity=-7,
    flags="readonly",
    group="search",
    since="8.4.0",
    version=V10,
    syntax="index SEARCH query [SCORER scorer] [YIELD_SCORE_AS name] VSIM attribute vector "
    "[KNN count K k [EF_RUNTIME effort] | RANGE count RADIUS radius [EPSILON epsilon]] [FILTER query] "
    "[YIELD_SCORE_AS name] [COMBINE RRF count [CONSTANT constant] [WINDOW window] | "
    "COMBINE LINEAR count [ALPHA alpha BETA beta] [WINDOW window]] [LOAD count field [field ...]] "
    "[GROUPBY count property [property ...] [REDUCE function count [arg [arg ...]] [AS name]]] "
    "[APPLY expression AS name] [SORTBY count property [ASC | DESC]] [FILTER expression] [LIMIT offset count] "
    "[PARAMS count name value [name value ...]]",
    complexity="That of one text search and one vector search",
    summary="Search an index by text and by vector, and fuse the two rankings.",
    reads_any_key=always,
    routing=Routing(Route.QUERY, parse=Hybrid),
)
def ft_hybrid(ctx: Context, argv: Argv) -> Reply:
    return execute(ctx, argv, Hybrid)

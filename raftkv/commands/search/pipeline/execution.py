"""Runs a query command: whole on one node, or in two parts across shards.

A shard runs the steps up to the first SORTBY, LIMIT or GROUPBY. It sends the proxy its rows up to the end of the page,
or a summary of each group. The proxy merges those and runs the other steps. If scores matter, earlier rounds find
the statistics of the whole index (:mod:`raftkv.commands.search.statistics`).
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import chain
from operator import attrgetter
from typing import Any, Final, NamedTuple

from msgspec import DecodeError, Struct, msgpack

from raftkv.commands.registry import Argv, Context, ReadingNode
from raftkv.commands.search.content import Documents
from raftkv.commands.search.lookup import open_index
from raftkv.commands.search.matches import Matches
from raftkv.commands.search.pipeline.plan import Plan
from raftkv.commands.search.pipeline.rows import ROW_STEPS, Batch, Row
from raftkv.commands.search.pipeline.steps import Apply, Filter, Group, Page, Step, sort_rows
from raftkv.commands.search.query_syntax import QUERY_BYTES_MAX
from raftkv.commands.search.query_tree import Query
from raftkv.commands.search.request import ARGUMENTS_MAX, QueryOptions
from raftkv.commands.search.statistics import UNWEIGHTED_SCORERS, Statistics, Tally, rounds_needed
from raftkv.commands.slots import check_sees_all_documents
from raftkv.errors import CommandError
from raftkv.indexes.search_index import SearchIndex
from raftkv.protocol.replies import Reply
from raftkv.rules import versioned
from raftkv.serialization import encode_msgpack
from raftkv.work import SEARCH_QUERY, WorkBudget

SHARD_ROWS: Final = b"_SHARD_ROWS"
"""The last argument of a command with which the proxy asks a shard for its part."""
STATISTICS: Final = b"_STATISTICS"
"""It may precede that, with the :class:`Tally` so far. A shard that needs more replies with an array of its own."""
PARTIAL: Final = b"_PARTIAL"
"""The last argument from a proxy of cluster version 9 (:mod:`raftkv.legacy.version9.search.results`)."""
_PARAMETER_BYTES_PER_STEP: Final = 4
SHARD_ROWS_MAX: Final = 10_000
"""The most ranked documents that the proxy asks of each shard."""
_TIMED_STEPS_MIN: Final = 10_000
"""A query with less work never warns of its TIMEOUT, because then the node was busy with something else."""
_STEP_TYPES: Final = {Apply: "Projector", Filter: "Filter", Group: "Grouper", Page: "Pager/Limiter"}


class Stage(NamedTuple):
    """What FT.PROFILE reports of one part of a run."""

    kind: str
    rows: int
    steps: int
    elapsed_ms: float


class Run:
    """The budget and the measurements of one command on one node."""

    def __init__(self, node: ReadingNode | None, user: str, ctx: Context | None = None) -> None:
        """``node`` is None in the log and in scripts, where no clock or local state may be used. A proxy has no ``ctx``."""
        self.node, self.user = node, user
        self.work = WorkBudget(SEARCH_QUERY, ctx)
        self.timeout_ms = 0
        self.cursors: list[int] = []
        """The IDs of the cursors that it has opened."""
        self.stages: list[Stage] = []
        self.shard_stages: list[list[Stage]] = []
        self._started = 0.0 if node is None else node.monotonic()
        self._recorded = 0, 0.0

    @property
    def elapsed_ms(self) -> float:
        """The time since the command began, or 0 without a clock."""
        return 0.0 if self.node is None else 1000 * (self.node.monotonic() - self._started)

    def record(self, kind: str, rows: int) -> None:
        """End a stage that has produced ``rows``."""
        (steps, before_ms), now_ms = self._recorded, self.elapsed_ms
        self.stages.append(Stage(kind, rows, self.work.spent - steps, now_ms - before_ms))
        self._recorded = self.work.spent, now_ms

    def warnings(self, subject: bytes = b"") -> list[Reply]:
        """Return Redis's warning if the command has outlasted its TIMEOUT. Unlike in Redis, the result is complete."""
        steps = sum([stage.steps for stage in chain(self.stages, *self.shard_stages)])
        is_late = 0 < self.timeout_ms < self.elapsed_ms and steps >= _TIMED_STEPS_MIN
        return [b"Timeout limit was reached" + subject] if is_late else []

    def apply(self, steps: Iterable[Step], batch: Batch) -> Batch:
        """Run steps."""
        for step in steps:
            batch = step.run(batch, self.work)
            self.record("Sorter" if isinstance(step, Page) and step.order else _STEP_TYPES[type(step)], len(batch.rows))
        return batch


class Found(NamedTuple):
    """The first rows of a pipeline."""

    batch: Batch
    distances: Mapping[bytes, Mapping[bytes, float]]
    decorate: Callable[[bytes, dict[bytes, Any]], dict[bytes, Any]] = lambda _key, fields: fields
    """Changes the loaded fields of a result, given its key."""


class Neighbours(NamedTuple):
    """The name of the distance of a KNN query, and how many documents it selects."""

    alias: bytes
    k: int


class Request(ABC):
    """A parsed query command. The constructors of subclasses raise CommandError."""

    plan: Plan
    options: QueryOptions
    has_cursor = False
    neighbours: Neighbours | None = None
    """Set by :meth:`find` for a KNN query. The proxy learns it from the shards, because parsing needs the index."""
    wrap: Callable[[Reply, Run], Reply] | None = None
    """Adds to the reply."""
    known: Tally | None = None
    """What the proxy has sent."""

    def __init__(self, argv: Argv, work: WorkBudget) -> None:
        work.spend(min(len(argv), ARGUMENTS_MAX))  # the parser, even if it fails
        self.index_name, self._work = argv[1], work
        self.statistics = Statistics()

    @property
    def needs_statistics(self) -> bool:
        """Whether the reply may depend on the statistics of the index."""
        return self.options.selection.scorer not in UNWEIGHTED_SCORERS

    @property
    def is_ranked(self) -> bool:
        """Whether :meth:`combine` must see the rows of all shards before any step runs."""
        return True

    @abstractmethod
    def find(self, ctx: Context, index: SearchIndex, *, is_shard: bool) -> Found:
        """Return the first rows, in order. A shard returns all that :meth:`combine` may need."""

    @abstractmethod
    def combine(self, batch: Batch) -> Batch:
        """Select and order the rows that all shards have found, which are given in key order."""

    @abstractmethod
    def reply(self, batch: Batch, run: Run) -> Reply:
        """Return the reply for the last rows."""

    def answer(self, batch: Batch, run: Run) -> Reply:
        """Return the whole reply."""
        reply = self.reply(batch, run)
        return reply if self.wrap is None else self.wrap(reply, run)

    def _parse_query(self, text: bytes, index: SearchIndex) -> Query:
        self._work.spend(2 * min(len(text), QUERY_BYTES_MAX))
        query = self.options.query(text, index.schema)
        if query.nearest is not None:
            self.neighbours = Neighbours(query.nearest.alias, query.nearest.k)
        self._work.spend(query.parameter_bytes // _PARAMETER_BYTES_PER_STEP)
        return query

    def _matches(self, ctx: Context, index: SearchIndex, query: Query, *, scores_tags: bool = True) -> Matches:
        """Evaluate the query whose matches are scored."""
        selection = self.options.selection
        rounds = self.known is not None and self.needs_statistics and rounds_needed(index, query.clause, selection)
        if rounds:
            self.statistics = Statistics(self.known, rounds)
        return Matches(ctx, index, query, selection, self._work, self.statistics, scores_tags=scores_tags)

    def _nearest_rows(self, matches: Matches, alias: bytes, count: int) -> list[Row]:
        """Return the ``count`` matches with the lowest distance named ``alias``."""
        nearest = matches.sorted_by(alias, count, descending=False)
        self._work.spend(ROW_STEPS * len(nearest))
        return [Row(key, distance=matches.distances[alias][key]) for key, _ in nearest]

    def _nearest(self, rows: list[Row], count: int) -> list[Row]:
        """Return the ``count`` rows with the lowest distance."""
        rows = [row for row in rows if row.distance is not None]
        return sort_rows(rows, attrgetter("distance"), self._work, descending=False)[:count]


Parser = Callable[[Argv, WorkBudget], Request]


class _Part(Struct, array_like=True):
    """What a shard sends to the proxy."""

    total: int
    rows: list[Row]
    summaries: list[tuple[list[Any], list[Any]]]
    stages: list[Stage]
    neighbours: Neighbours | None


_PART_DECODER: Final = msgpack.Decoder(_Part)
_TALLY_DECODER: Final = msgpack.Decoder(Tally)


def _split(request: Request) -> tuple[list[Step], Step | None, list[Step]]:
    """Return the steps of the shards, the one that they share with the proxy, and those of the proxy."""
    steps = request.plan.steps
    if request.is_ranked:
        return [], None, steps
    at = next((at for at, step in enumerate(steps) if isinstance(step, Group | Page)), len(steps))
    return steps[:at], steps[at] if steps[at:] else None, steps[at + 1 :]


@versioned
def _take_tally(_ctx: Context, argv: Argv) -> tuple[Argv, Tally | None]:
    try:
        return (argv[:-2], _TALLY_DECODER.decode(argv[-1])) if argv[3:][-2:-1] == [STATISTICS] else (argv, None)
    except (DecodeError, UnicodeDecodeError):
        raise CommandError("the statistics of this query cannot be read") from None


def execute(ctx: Context, argv: Argv, parse: Parser) -> Reply:
    """Run a query command, or a shard's part of it. Raises CommandError."""
    is_shard = len(argv) > 3 and argv[-1] == SHARD_ROWS
    run = Run(None if ctx.in_script else ctx.node, ctx.user, ctx)
    words, known = _take_tally(ctx, argv[:-1]) if is_shard else (argv, None)
    request = parse(words, run.work)
    request.known = known
    if not is_shard:
        check_sees_all_documents(ctx.keyspace, argv[0])
    plan, run.timeout_ms = request.plan, request.options.timeout_ms
    with open_index(ctx, request.index_name) as index:
        batch, distances, decorate = request.find(ctx, index, is_shard=is_shard)
        if request.statistics.own is not None:
            return [encode_msgpack(request.statistics.own)]
        steps, shared, _ = _split(request) if is_shard else (plan.steps, None, None)
        run.record("Index", len(batch.rows))
        documents = Documents(ctx.db, index, distances, request.options.dialect, run.node)
        if plan.inputs:
            documents.load_values(batch.rows, plan.inputs, run.work)
            run.record("Loader", len(batch.rows))
        batch = run.apply(steps, batch)
        if isinstance(shared, Group):
            summaries = shared.summarize(batch.rows, run.work)
            run.record("Grouper", len(summaries))
            return encode_msgpack(_Part(0, [], summaries, run.stages, None))
        if isinstance(shared, Page):
            batch = Batch(batch.total, shared.leading(batch.rows, run.work))
            run.record("Sorter", len(batch.rows))
        if not plan.is_grouped:
            documents.load_texts(batch.rows, plan.content, WorkBudget(SEARCH_QUERY, ctx))
            for row in batch.rows:
                row.texts = decorate(row.key, row.texts)
            run.record("Loader", len(batch.rows))
    if is_shard:
        return encode_msgpack(_Part(batch.total, batch.rows, [], run.stages, request.neighbours))
    reply = request.answer(batch, run)
    ctx.opened_cursors += tuple(run.cursors)
    return reply


def for_shards(argv: Argv, known: Tally | None) -> Argv:
    """Return the form of a command that the shards run."""
    return [*argv, SHARD_ROWS] if known is None else [*argv, STATISTICS, encode_msgpack(known), SHARD_ROWS]


def add_tallies(known: Tally | None, replies: Sequence[Any]) -> bool:
    """Add the shards' replies to ``known`` if they are tallies, and return whether another round must follow."""
    tallies = [_TALLY_DECODER.decode(reply[0]) for reply in replies if isinstance(reply, list)]
    if known is not None:
        known.add_round(tallies)
    return bool(tallies)


def merge(request: Request, replies: Sequence[bytes], run: Run) -> Reply:
    """Return the reply to a command, given those of all shards to its form with SHARD_ROWS. Raises CommandError."""
    parts = [*map(_PART_DECODER.decode, replies)]
    run.shard_stages, request.neighbours = [part.stages for part in parts], parts[0].neighbours
    run.timeout_ms = request.options.timeout_ms
    _, shared, steps = _split(request)
    if isinstance(shared, Group):
        batch = shared.merge(chain.from_iterable(part.summaries for part in parts), run.work)
    else:
        rows = sorted(chain.from_iterable(part.rows for part in parts), key=attrgetter("key"))
        batch = Batch(sum([part.total for part in parts]), rows)
        batch = request.combine(batch) if request.is_ranked else batch
        steps = steps if shared is None else [shared, *steps]
    run.record("Network", len(batch.rows))
    return request.answer(run.apply(steps, batch), run)

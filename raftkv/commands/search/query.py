"""FT.SEARCH."""

from __future__ import annotations

from typing import Final

from raftkv.commands.registry import Argv, Context, command
from raftkv.commands.search.content import Projection, loader
from raftkv.commands.search.lookup import open_index
from raftkv.commands.search.matches import Matches, Selection
from raftkv.commands.search.matching import SearchBudget
from raftkv.commands.search.query_syntax import QUERY_BYTES_MAX, RESULTS_MAX
from raftkv.commands.search.query_tree import Query
from raftkv.commands.search.request import ARGUMENTS_MAX, PARTIAL, Options, parse_request
from raftkv.commands.search.results import Hit, reply_of
from raftkv.commands.search.version9 import query as version9
from raftkv.commands.traits import always
from raftkv.errors import CommandError
from raftkv.indexes.search_index import SearchIndex
from raftkv.protocol.replies import Reply
from raftkv.versions import V8, V10

_HIT_STEPS: Final = 5
_PARAMETER_BYTES_PER_STEP: Final = 4


def _hits(
    ctx: Context, index: SearchIndex, matches: Matches, query: Query, options: Options, page: slice, work: SearchBudget
) -> list[Hit]:
    projection = Projection(index, options.returned, matches.distances, work)
    name = options.sort_by if options.sort_by is not None or query.nearest is None else query.nearest.alias
    stop = page.stop if page.start < min(page.stop, matches.total) else 0
    if name is None:
        ranked = [(key, 0.0 - matches.score(key)) for key in matches.best(stop)[page]]
    else:
        ranked = matches.sorted_by(name, stop, descending=options.descending)[page]
    work.spend(_HIT_STEPS * len(ranked))
    load = loader(ctx.db, index, lambda: [key for key, _ in ranked], work)
    return [
        Hit(
            key,
            matches.score(key),
            rank,
            None if query.nearest is None else matches.distances[query.nearest.alias][key],
            projection.of(key, load) if options.has_content else {},
        )
        for key, rank in ranked
    ]


@command(
    "FT.SEARCH",
    arity=-3,
    flags="readonly",
    group="search",
    since="8.0.0",
    version=V8,
    syntax="index query [NOCONTENT] [VERBATIM] [NOSTOPWORDS] [WITHSCORES] [WITHSORTKEYS] [FILTER attribute min max] "
    "[INKEYS count key [key ...]] [INFIELDS count attribute [attribute ...]] [RETURN count identifier [identifier ...]] "
    "[SCORER BM25STD] [SORTBY attribute [ASC | DESC]] [LIMIT offset count] [PARAMS count name value [name value ...]] "
    "[DIALECT dialect]",
    complexity="O(M log M) for M matches; O(N D) for vector search among N candidates of D dimensions",
    summary="Search an index by tags, numbers, words and vectors. Returns the number of matches and one page of them.",
    reads_any_key=always,
)
def ft_search(ctx: Context, argv: Argv) -> Reply:
    if ctx.version < V10:
        return version9.ft_search(ctx, argv)
    work = SearchBudget()
    work.spend(min(len(argv), ARGUMENTS_MAX) + 2 * min(len(argv[2]), QUERY_BYTES_MAX))  # the parser, even if it fails
    query, options = parse_request(argv)
    work.spend(query.parameter_bytes // _PARAMETER_BYTES_PER_STEP)
    is_partial, stop = PARTIAL in options.flags, options.offset + options.count
    if ctx.keyspace.slot_states is not None and not is_partial:
        raise CommandError(
            "FT.SEARCH needs every shard, so send it to the proxy port, outside transactions and scripts"
        )
    if is_partial and options.count and stop > RESULTS_MAX:
        raise CommandError(
            f"across shards, the offset and count of LIMIT add up to at most {RESULTS_MAX}; use a filter"
        )
    with open_index(ctx, argv[1]) as index:
        selection = Selection(
            filters=tuple(options.filters),
            keys=None if options.keys is None else tuple(options.keys),
            keeps_stopwords=b"NOSTOPWORDS" in options.flags,
        )
        matches = Matches(ctx, index, query, selection, work)
        if not is_partial:
            hits = _hits(ctx, index, matches, query, options, slice(options.offset, stop), work)
            return reply_of(matches.total, hits, options)
        wanted = query.nearest.k if query.nearest else stop if options.count else 0
        return [matches.total, [*map(list, _hits(ctx, index, matches, query, options, slice(0, wanted), work))]]

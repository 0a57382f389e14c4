"""VSIM, the similarity search in a vector set."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftkv.commands import costs
from raftkv.commands.args import parse_float, parse_int
from raftkv.commands.registry import Argv, Context, command
from raftkv.commands.vectors.args import GROUP, parse_effort, parse_vector, to_record, vector_set
from raftkv.errors import CommandError
from raftkv.protocol.replies import ByProtocol, Reply
from raftkv.vectors.filters import Filter
from raftkv.vectors.vector_set import VectorSet
from raftkv.versions import V8

if TYPE_CHECKING:
    from raftkv.vectors.search import Match, Query

_FLAGS: Final = frozenset((b"WITHSCORES", b"WITHATTRIBS", b"TRUTH", b"NOTHREAD"))
_VALUED: Final = frozenset((b"COUNT", b"EPSILON", b"EF", b"FILTER", b"FILTER-EF"))
_ELEMENT_STEPS: Final = 5
_RECORD_BYTES_PER_STEP: Final = 16
_RANKING_STEPS: Final = 60
_FILTER_WORK_STEPS: Final = 40


def _parse_target(vectors: VectorSet, argv: Argv) -> tuple[bytes, int]:
    """Return the record to search for, and the index of the first option."""
    from raftkv.vectors.records import direction

    if argv[2].upper() != b"ELE":
        blob, at = parse_vector(argv)
    elif (record := vectors.records.get(argv[3])) is not None:
        blob, at = direction(vectors.layout, record).tobytes(), 4
    else:
        raise CommandError("element not found in set")
    return to_record(vectors.layout, blob), at


def _parse_options(args: Argv, query: Query) -> set[bytes]:
    """Store the options that have a value in ``query``, and return the others."""
    flags = set()
    words = iter(args)
    for word in words:
        option = word.upper()
        if option in _FLAGS:
            flags.add(option)
        elif option not in _VALUED or (value := next(words, None)) is None:
            raise CommandError("syntax error in VSIM command")
        elif option == b"COUNT":
            query.count = parse_int(value, "invalid COUNT", low=1)
        elif option == b"EPSILON":
            query.distance_max = 2 * min(parse_float(value, "invalid EPSILON"), 1.0)
            if query.distance_max <= 0:
                raise CommandError("invalid EPSILON")
        elif option == b"EF":
            query.effort = parse_effort(value)
        elif option == b"FILTER-EF":
            query.tested_max = parse_int(value, "invalid FILTER-EF", low=1)
        else:
            query.condition = Filter(value)
    if query.tested_max is not None:
        query.tested_max = None if b"TRUTH" in flags else max(query.tested_max, query.count)
    return flags


def _scan_steps(vectors: VectorSet) -> int:
    return len(vectors) * (_ELEMENT_STEPS + vectors.layout.record_bytes // _RECORD_BYTES_PER_STEP)


def _steps(vectors: VectorSet, query: Query) -> int:
    """Return what an exact search costs a script."""
    work = 0 if query.condition is None else query.condition.work
    return _scan_steps(vectors) + _RANKING_STEPS * query.ranked + _FILTER_WORK_STEPS * work


def _reply(vectors: VectorSet, matches: list[Match], flags: set[bytes]) -> Reply:
    if b"WITHATTRIBS" not in flags:
        if b"WITHSCORES" in flags:
            return {name: 1 - distance / 2 for distance, name in matches}
        return [name for _, name in matches]
    if b"WITHSCORES" not in flags:
        return {name: vectors.attributes.get(name) for _, name in matches}
    both = {name: (1 - distance / 2, vectors.attributes.get(name)) for distance, name in matches}
    return ByProtocol([item for name, pair in both.items() for item in (name, *pair)], both)


@command(
    "VSIM",
    arity=-4,
    flags="readonly",
    keys=(1, 1, 1),
    group=GROUP,
    since="8.0.0",
    version=V8,
    syntax="key (ELE element | FP32 vector | VALUES num component [component ...]) [WITHSCORES] [WITHATTRIBS] [COUNT count] [EPSILON delta] [EF effort] [FILTER expression] [FILTER-EF effort] [TRUTH] [NOTHREAD]",
    complexity="O(D log N) for D dimensions and N elements with a search graph, otherwise O(D N)",
    summary="Get the elements that are most similar to a vector or an element. Scores range from 0 (opposite) to 1.",
    script_cost=costs.fixed(8000, per_arg=20),
)
def vsim(ctx: Context, argv: Argv) -> Reply:
    from raftkv.vectors import search

    vectors = vector_set(ctx, argv[1])
    if vectors is None:
        return []
    record, at = _parse_target(vectors, argv)
    query = search.Query(record, before_scan=lambda: ctx.expect(_scan_steps(vectors)))
    flags = _parse_options(argv[at:], query)
    # Graphs differ between nodes, so a reply that is computed in apply must not depend on one.
    find = search.approximate if ctx.keyspace.local and b"TRUTH" not in flags else search.exact
    try:
        return _reply(vectors, find(vectors, query), flags)
    finally:
        ctx.charge(_steps(vectors, query))

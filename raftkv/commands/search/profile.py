"""FT.PROFILE."""

from __future__ import annotations

from typing import Final

from raftkv.commands.registry import Argv, Context, command
from raftkv.commands.routing import Route, Routing
from raftkv.commands.search.aggregate import Aggregation
from raftkv.commands.search.hybrid import Hybrid
from raftkv.commands.search.pipeline.execution import Parser, Request, Run, Stage, execute
from raftkv.commands.search.query import Search
from raftkv.commands.search.request import Arguments
from raftkv.commands.traits import always
from raftkv.errors import module_error
from raftkv.protocol.replies import ByProtocol, Reply
from raftkv.versions import V10
from raftkv.work import WorkBudget

_PARSERS: Final[dict[bytes, Parser]] = {b"SEARCH": Search, b"AGGREGATE": Aggregation, b"HYBRID": Hybrid}


def parse_profile(argv: Argv, work: WorkBudget) -> Request:
    """Parse the query command within FT.PROFILE. Raises CommandError."""
    words = Arguments(argv[2:5])
    parse = _PARSERS.get(words.keyword())
    if parse is None:
        raise module_error("No `SEARCH`, `AGGREGATE`, or `HYBRID` provided")
    start = 4 + words.skip(b"LIMITED")  # which shortens only the list of iterators, and there is none
    if not words.skip(b"QUERY") or start == len(argv):
        raise module_error("The QUERY keyword is expected")
    request = parse([*argv[:2], *argv[start:]], work)
    if request.has_cursor:
        raise module_error("FT.PROFILE does not support cursor")
    request.wrap = _with_profile
    return request


def _with_profile(results: Reply, run: Run) -> Reply:
    is_timed = run.node is not None
    profile = {
        "Shards": [_described(stages, is_timed=is_timed) for stages in run.shard_stages or [run.stages]],
        "Coordinator": _described(run.stages, is_timed=is_timed) if run.shard_stages else {},
    }
    return ByProtocol([results, profile], {"Results": results, "Profile": profile})


def _described(stages: list[Stage], *, is_timed: bool) -> Reply:
    processors = [
        {"Type": stage.kind}
        | ({"Time": stage.elapsed_ms} if is_timed else {})
        | {"Counter": stage.rows, "Steps": stage.steps}
        for stage in stages
    ]
    total = {"Total profile time": sum([stage.elapsed_ms for stage in stages])} if is_timed else {}
    return total | {"Warning": "None", "Result processors profile": processors}


@command(
    "FT.PROFILE",
    arity=-5,
    flags="readonly",
    group="search",
    since="8.0.0",
    version=V10,
    syntax="index (SEARCH | AGGREGATE | HYBRID) [LIMITED] QUERY query [arg ...]",
    complexity="That of the query",
    summary="Run a query, and report the rows, work and time of each of its stages.",
    reads_any_key=always,
    routing=Routing(Route.QUERY, parse=parse_profile),
)
def ft_profile(ctx: Context, argv: Argv) -> Reply:
    return execute(ctx, argv, parse_profile)

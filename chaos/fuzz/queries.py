"""Generates valid calls of the search commands, for the indexes in :data:`chaos.fuzz.fixtures.DEFINITIONS`.

Their options have counts and refer to each other, so a call that only follows the syntax rarely gets past the parser.
"""

from __future__ import annotations

import shlex
from random import Random
from typing import Final

from raftkv.commands.registry import Argv


def _options(text: str) -> list[Argv]:
    return [[word.encode() for word in shlex.split(option)] for option in text.split(";")]


_TERMS: Final = (
    *b"* text texts running te* *xt* %tex% w't?x*' @a>1 @b:{a|1.*|true} ismissing(@b)".split(),
    *(b"@a:[0 5]", b'"run text"', b"(run text)=>{$slop:1}", b"@g:[13 38 200 km]", b"@s:[WITHIN $shape]"),
    b"@v:[VECTOR_RANGE 1e60 $vector]=>{$yield_distance_as:far}",
)
_FORMS: Final = (b"%b %b", b"%b|%b", b"%b -%b", b"%b ~%b", b"(%b)=>{$weight:3} (%b)")
_SHARED: Final = _options(
    "VERBATIM; TIMEOUT 0; LANGUAGE french; SCORER TFIDF; SCORER BM25; SCORER DISMAX; SCORER BM25STD.NORM; "
    "SCORER BM25STD.TANH; SCORER TFIDF.DOCNORM; SLOP 1; INORDER; LIMIT 1 2"
)
_RESULTS: Final = _options(
    "WITHSCORES; WITHSORTKEYS; WITHPAYLOADS; NOCONTENT; SORTBY a DESC; SORTBY c; RETURN 2 a c; RETURN 3 $.a AS x; "
    "HIGHLIGHT; SUMMARIZE LEN 1; INKEYS 2 hash json"
)
_STEPS: Final = _options(
    "LOAD 2 @a @__key; LOAD *; APPLY '@a * 1e308 / 3' AS x; APPLY 'split(@c)' AS x; APPLY 'log(@a) ^ 0.5' AS x; "
    """APPLY 'format("%s-%s", upper(@c), timefmt(@a))' AS x; FILTER 'exists(@b) || @a > 1'; SORTBY 2 @a DESC MAX 3; """
    "LIMIT 1 2; GROUPBY 1 @b REDUCE TOLIST 1 @c AS c REDUCE SUM 1 @a AS a; "
    "GROUPBY 0 REDUCE STDDEV 1 @a AS a REDUCE RANDOM_SAMPLE 2 @c 2 AS c REDUCE FIRST_VALUE 4 @b BY @a DESC AS b"
)
_FUSIONS: Final = _options(
    "; KNN 2 K 2; RANGE 2 RADIUS 1e60; FILTER @a>0; COMBINE RRF 2 WINDOW 2; COMBINE LINEAR 4 ALPHA 0.3 BETA 0.7"
)
_PARAMS: Final = [b"PARAMS", b"4", b"vector", b"\0\0\x80?", b"shape", b"POLYGON((0 0,9 0,9 9,0 9,0 0))"]
COMMANDS: Final = ("FT.SEARCH", "FT.AGGREGATE", "FT.HYBRID", "FT.PROFILE", "FT.EXPLAIN", "FT.EXPLAINCLI")


def query_call(name: str, rng: Random) -> Argv:
    """Return a call of one of :data:`COMMANDS`."""
    if name == "FT.PROFILE":
        command, index, *rest = query_call(rng.choice(COMMANDS[:3]), rng)
        return [name.encode(), index, command.removeprefix(b"FT."), b"QUERY", *rest]

    def some(options: list[Argv]) -> Argv:
        return [word for option in rng.sample(options, rng.randrange(4)) for word in option]

    index, query = rng.choice((b"idx", b"jdx", b"full", b"full")), rng.choice(_TERMS)
    if rng.random() < 0.5:
        query = rng.choice(_FORMS) % (query, rng.choice(_TERMS))
    if name == "FT.HYBRID":
        sides = [b"SEARCH", query, b"VSIM", b"@v", b"$vector", *rng.choice(_FUSIONS)]
        return [name.encode(), index, *sides, *some(_STEPS), *_PARAMS]
    if rng.random() < 0.2:
        query = b"(%b)=>[KNN 2 @v $vector AS near]" % query
    own = some(_STEPS) if name == "FT.AGGREGATE" else some(_RESULTS)
    return [name.encode(), index, query, *some(_SHARED), *own, *_PARAMS, b"DIALECT", rng.choice((b"2", b"2", b"3"))]

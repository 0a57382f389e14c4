"""Compares FT.SEARCH and FT.EXPLAIN with Redis Stack on generated documents and queries.

Redis orders ties by insertion and raftkv by key, so results are compared by key, and their order by the sorted value. A
query that only Redis refuses is no difference: raftkv accepts what its earlier releases did.

With further seeds, about one query in a thousand differs: neighbours tie for the last place, the sort key is a JSON array,
or Redis 7.4 loses the last documents of a negation or counts one tag of a union.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Callable, Iterator
from random import Random
from typing import Any

import pytest

from raftkv.commands.search import scoring
from tests.differential.harness import Subject, redis_server
from tests.differential.oracles import REDIS_STACK
from tests.differential.resp import Connection, WireReply
from tests.differential.search_queries import PARAMS, Queries, changed_in_redis_8, load_commands, punctuated
from tests.repetition import soak_after

pytestmark = REDIS_STACK.required

Command = list[str | bytes]
_PARAMS = [part for pair in {**PARAMS, "point": struct.pack("<2f", 3.125, 7.25)}.items() for part in pair]


def _search(rng: Random, *options: str, dialects=(1, 2, 2, 3), depth: int = 2, has_patterns: bool = True) -> Command:
    dialect = rng.choice(dialects)
    queries = Queries(rng, dialect, has_patterns=has_patterns)
    tail = ["LIMIT", "0", "100", "DIALECT", str(dialect), "PARAMS", str(len(_PARAMS)), *_PARAMS]
    query = queries.nearby() if rng.random() < 0.05 else queries.query(depth)
    # Unlike Redis 8, 7.4 does not expand the words below - and ~. Elsewhere it loses the positions of some expansions.
    if re.search(r"[-~]\D|slop", query):
        tail.append("VERBATIM")
    words = " ".join(options).split()
    return ["FT.SEARCH", "idx", query, *queries.options(query, has_filters="SCORER" not in words), *words, *tail]


def plans(rng: Random) -> Command:
    dialect = rng.choice([1, 2])
    query = punctuated(rng)
    return ["FT.EXPLAIN", "idx", query, "VERBATIM", "DIALECT", str(dialect), "PARAMS", str(len(_PARAMS)), *_PARAMS]


def matches(rng: Random) -> Command:
    return _search(rng, "NOCONTENT")


def contents(rng: Random) -> Command:
    returned = ["", "RETURN 2 title year", "RETURN 5 price AS p code other", "RETURN 2 code place", "RETURN 1 $.year"]
    chosen, direction = rng.choice(returned), rng.choice(["ASC", "DESC"])
    order = f"SORTBY {rng.choice(['title', 'body', 'code', 'year'])} {direction} WITHSORTKEYS"
    unsortable = f"RETURN 1 code SORTBY price {direction} WITHSORTKEYS"
    return _search(rng, rng.choice([chosen, f"{chosen} {order}", f"{chosen} {order}", unsortable]), depth=1)


def scores(rng: Random) -> Command:
    """The scorers that measure distances get one or two words: in Redis 7.4, more depend on the order of evaluation.

    That version also ignores some weights.
    """
    scorer = rng.choice(["BM25STD", "BM25STD", "TFIDF", "TFIDF.DOCNORM", "BM25", "DISMAX", "DOCSCORE"])
    while True:
        argv = _search(rng, f"NOCONTENT WITHSCORES SCORER {scorer} VERBATIM", depth=1, has_patterns=False)
        is_simple = not re.search("[-~@]", argv[2]) and len(re.findall(r"\w+", argv[2])) < 3
        if "$weight" not in argv[2] and (scorer in ("BM25STD", "DISMAX") or is_simple):
            return argv


def neighbours(rng: Random) -> Command:
    argv = _search(
        rng, "VERBATIM", rng.choice(["RETURN 1 d", "RETURN 2 d year SORTBY d WITHSORTKEYS"]), dialects=(2,), depth=1
    )
    if rng.random() < 0.5 or "SLOP" in argv or "$slop" in argv[2]:
        argv[2] = f"({argv[2]})=>[KNN 5 @v $point AS d]"
    else:
        argv[2] = f"({argv[2]}) @v:[VECTOR_RANGE 30 $point]=>{{$yield_distance_as: d}}"
    return argv


def excerpts(rng: Random) -> Command:
    """Patterns are left out, because Redis marks only one of the words that each matches."""
    summary = f"SUMMARIZE FRAGS {rng.randint(1, 3)} LEN {rng.choice([1, 4, 9, 20])}"
    choices = [
        "HIGHLIGHT",
        summary,
        f"{summary} HIGHLIGHT TAGS [ ]",
        "SUMMARIZE FIELDS 1 body HIGHLIGHT FIELDS 1 title",
    ]
    return _search(rng, rng.choice(choices), "RETURN 2 title body", dialects=(1, 2), depth=1, has_patterns=False)


def _plain(reply: WireReply) -> Any:
    kind, content = reply
    if kind == "map":
        return {_plain(name): _plain(value) for name, value in content}
    return [*map(_plain, content)] if kind == "array" else content.encode() if kind == "simple" else content


def _rows(argv: Command, reply: Any) -> tuple[int, list[dict[bytes, Any]]]:
    """Return the total and the results of a reply in either protocol, in the form of RESP3."""
    if isinstance(reply, dict):
        return reply[b"total_results"], reply[b"results"]
    names = [b"id", *[b"score"] * ("WITHSCORES" in argv), *[b"sortkey"] * ("WITHSORTKEYS" in argv)]
    names += [b"extra_attributes"] * ("NOCONTENT" not in argv)
    rows = [dict(zip(names, reply[at:], strict=False)) for at in range(1, len(reply), len(names))]
    for row in rows:
        if (fields := row.get(b"extra_attributes")) is not None:
            row[b"extra_attributes"] = dict(zip(fields[::2], fields[1::2], strict=True))
    return reply[0], rows


def _comparable(argv: Command, reply: WireReply, *, is_expected: bool) -> Any:
    if reply[0] == "error" or argv[0] == "FT.EXPLAIN":
        return reply
    total, rows = _rows(argv, _plain(reply))
    for row in rows:
        if b"score" in row:
            row[b"score"] = pytest.approx(float(row[b"score"]), rel=1e-5) if is_expected else float(row[b"score"])
    order = [row.get(b"sortkey", row.get(b"score")) for row in rows]
    return {"total": total, "order": order} | {row[b"id"]: row for row in rows}


def compare(
    port: int, generate: Callable[[Random], Command], seed: int, count: int
) -> Iterator[tuple[Command, Any, Any]]:
    """Yield each command that Redis answers, with raftkv's and Redis' answer. The seed also selects type and protocol."""
    rng, protocol = Random(seed), 2 + seed // 2 % 2
    connection, subject = Connection(port), Subject(protocol)

    def run(command: Command) -> tuple[WireReply, WireReply]:
        argv = [word if isinstance(word, bytes) else word.encode() for word in command]
        return subject.run(argv), connection.request([argv])[0]

    try:
        connection.request([[b"HELLO", b"%d" % protocol], [b"FLUSHALL"]])
        for command in load_commands(rng, on_json=bool(seed % 2)):
            ours, theirs = run(command)
            assert ours == theirs, command
        for command in (generate(rng) for _ in range(count)):
            ours, theirs = run(command)
            if theirs[0] != "error" and not changed_in_redis_8(command[2]):
                yield (
                    command,
                    _comparable(command, ours, is_expected=False),
                    _comparable(command, theirs, is_expected=True),
                )
    finally:
        connection.close()


@pytest.fixture(scope="module")
def port(tmp_path_factory):
    with redis_server(tmp_path_factory.mktemp("redis"), REDIS_STACK) as port:
        yield port


@pytest.mark.parametrize("seed", soak_after(4, range(8)))
@pytest.mark.parametrize("generate", [plans, matches, contents, scores, neighbours, excerpts])
def test_answers_are_those_of_redis(port, generate, seed, monkeypatch):
    monkeypatch.setattr(scoring, "B", 0.5)  # BM25STD's constant before Redis 8
    answers = list(compare(port, generate, seed, 100))
    assert len(answers) > 15
    for command, ours, theirs in answers:
        assert ours == theirs, command

"""Compares generated time series and JSON commands with Redis Stack 7.4.

The generators leave out what Redis 8 has changed since, and the differences that docs/reference/data-types.md lists.
The answers that this test has confirmed are also in the unit tests of the commands, which need no such server.
"""

from __future__ import annotations

import json
import math
from contextlib import closing
from random import Random

import pytest

from tests.differential.harness import Subject, redis_server
from tests.differential.oracles import REDIS_STACK
from tests.differential.resp import Connection

pytestmark = REDIS_STACK.required

REDUCERS = ["avg", "sum", "min", "max", "range", "count", "std.p", "std.s", "var.p", "var.s"]
AGGREGATORS = [*REDUCERS, "first", "last", "twa"]
POLICIES = ["BLOCK", "FIRST", "LAST", "MIN", "MAX", "SUM"]
NAMES = "abc"


# ------------------------------------------------------------------ time series
def maybe(rng, chance, *words):
    return [*words] if rng.random() < chance else []


def bounds(rng):
    first, last = sorted(rng.randrange(90, 210) for _ in range(2))
    return [rng.choice([first, first, "-"]), rng.choice([last, last, "+"])]


def range_query(rng, names, *, may_be_latest=False):
    """Return one of the command ``names``, which are forward and reverse, and its range and options.

    Redis 7.4 lets filtered samples count as neighbours, fills gaps at the ends of a range only for twa, and then
    loses one with BUCKETTIMESTAMP. In reverse it swaps first and last, miscalculates twa, drops samples with LATEST,
    and can crash on EMPTY.
    """
    name, ends = rng.choice([*AGGREGATORS, "twa", "twa", "", "", ""]), bounds(rng)
    is_empty, is_latest = bool(name) and rng.random() < 0.4, may_be_latest and rng.random() < 0.3
    if is_empty and name != "twa":
        ends = ["-", "+"]
    words = [*ends, *["LATEST"] * (is_latest and name != "twa" and not is_empty)]
    if name != "twa":
        words += maybe(rng, 0.15, "FILTER_BY_TS", *rng.sample(range(100, 200), 40))
        words += maybe(rng, 0.25, "FILTER_BY_VALUE", *sorted(rng.sample(range(-2, 22), 2)))
    else:
        words += maybe(rng, 0.5, "FILTER_BY_VALUE", -1000, 1000)
    words += maybe(rng, 0.2, "COUNT", rng.randrange(1, 4))
    if name:
        alignments = [3, 150, *["start"] * (ends[0] != "-"), *["end"] * (ends[1] != "+")]
        words += [*maybe(rng, 0.3, "ALIGN", rng.choice(alignments)), "AGGREGATION", name, rng.choice([1, 7, 10, 25])]
        words += maybe(rng, 0.2 * (name != "twa" or not is_empty), "BUCKETTIMESTAMP", rng.choice("-~+"))
        words += ["EMPTY"] * is_empty
    is_forward = is_empty or is_latest or name in {"first", "last", "twa"}
    return names[0] if is_forward else rng.choice(names), words


def labels_and_filter(rng):
    shown = rng.choice([[], ["WITHLABELS"], ["SELECTED_LABELS", "room", "none"]])
    more = rng.sample(["room=1", "room!=1", "room=", "room!=", "room=(1,2)", "room!=(2,3)"], rng.randrange(2))
    return [*shown, "FILTER", "all=1", *more]


def series_commands(rng):
    for key in NAMES:
        options = maybe(rng, 0.3 * (key != "c"), "RETENTION", 50) + maybe(
            rng, 0.7, "DUPLICATE_POLICY", rng.choice(POLICIES)
        )
        options += maybe(rng, 0.4, "IGNORE", 10, 10)
        yield ["TS.CREATE", key, *options, "LABELS", "all", 1, *maybe(rng, 0.7, "room", rng.randrange(1, 3))]
    yield ["TS.CREATE", "d"]
    yield ["TS.CREATERULE", "a", "d", "AGGREGATION", rng.choice(AGGREGATORS), 20, *maybe(rng, 0.3, 7)]
    for time in sorted(rng.sample(range(100, 200), 15)):  # Redis 7.4 can leave a compaction stale after other writes
        yield ["TS.ADD", "a", time, rng.randrange(20)]
    for _ in range(30):
        key, time, value = rng.choice("bc"), rng.randrange(100, 200), rng.randrange(20)
        match rng.randrange(10):
            case 0:
                yield [rng.choice(["TS.INCRBY", "TS.DECRBY"]), key, value, "TIMESTAMP", time]
            case 1:
                yield ["TS.MADD", key, time, value, rng.choice("bc"), rng.randrange(100, 200), value + 0.5]
            case 2:  # without a retention, because Redis counts the hidden samples, and brings some back
                yield ["TS.DEL", "c", time, time + rng.randrange(20)]
            case _:
                yield ["TS.ADD", key, time, value, *maybe(rng, 0.2, "ON_DUPLICATE", rng.choice(POLICIES))]
    for key in NAMES + "d":
        yield ["TS.RANGE", key, "-", "+"]
        yield ["TS.GET", key, *maybe(rng, 0.5, "LATEST")]
    for _ in range(30):
        name, words = range_query(rng, ["TS.RANGE", "TS.REVRANGE"], may_be_latest=True)
        yield [name, rng.choice(NAMES + "d"), *words]
    for _ in range(4):
        name, words = range_query(rng, ["TS.MRANGE", "TS.MREVRANGE"])
        reducer = rng.choice(REDUCERS)
        counts_nan = reducer == "count" and "EMPTY" in words  # Redis 7.4 gives NaN instead of 0
        grouping = maybe(rng, 0.5 * (not counts_nan), "GROUPBY", "room", "REDUCE", reducer)
        yield [name, *words, *labels_and_filter(rng), *grouping]
    yield ["TS.MGET", *labels_and_filter(rng)]


# ------------------------------------------------------------------ JSON
def value_of(rng, depth=2):
    match rng.randrange(5 if depth else 2):
        case 0 | 1:
            return rng.choice([None, None, True, False, 0, 1, -7, 2.5, 3.0, "", "a", "é"])
        case 2:
            return [value_of(rng, depth - 1) for _ in range(rng.randrange(4))]
        case _:
            return {name: value_of(rng, depth - 1) for name in rng.sample(NAMES, rng.randrange(4))}


def path_of(rng):
    plain = [".a", ".b", ".c", ".a", ".b", "['c']", "[0]", "[1]", "[-1]"]
    if rng.random() < 0.3:
        return "".join(rng.choices(plain, k=rng.randrange(3))) or "."
    if rng.random() < 0.2:  # only on an array: Redis 7.4 applies a filter to an object itself, not to its members
        operand = rng.choice(["@", "@", "@.a", "@[0]"])
        test = rng.choice(["", "==1", "!=1", ">0", "<=2.5", '=="a"', '>""', "==null", "==true", '=~"a"'])
        return f"$.items[?({operand}{test})]"
    several = [".*", "[*]", "..a", "[0:2]", "[1:]", "[0,1]", "['a','b']", "[-2:]", "[:-1]", "[::2]"]
    return "$" + "".join(rng.choices(plain + several, k=rng.randrange(3)))


def json_commands(rng):
    for _ in range(25):
        document = {name: value_of(rng) for name in NAMES} | {"items": [value_of(rng, 1) for _ in range(4)]}
        yield ["JSON.SET", "a", "$", json.dumps(document if rng.random() < 0.8 else [*document.values()])]
        yield ["DEL", "b"]
        key, path, text = rng.choice("aaaaaaab"), path_of(rng), json.dumps(value_of(rng))
        index, other = rng.randrange(-4, 5), rng.randrange(-4, 5)
        name, *arguments = rng.choice(
            [
                *[["MERGE", text]] * 4,
                ["SET", text, *maybe(rng, 0.5, rng.choice(["NX", "XX"]))],
                ["GET", *maybe(rng, 0.4, path_of(rng)), *maybe(rng, 0.2, "INDENT", "_", "NEWLINE", "|", "SPACE", " ")],
                *(
                    [name]
                    for name in ["DEL", "CLEAR", "TOGGLE", "TYPE", "RESP", "STRLEN", "ARRLEN", "OBJLEN", "OBJKEYS"]
                ),
                [rng.choice(["NUMINCRBY", "NUMMULTBY"]), rng.choice([2, -1, 0.5, 2.0])],
                ["STRAPPEND", '"é"'],
                ["ARRAPPEND", text],
                ["ARRINSERT", index, text],
                ["ARRPOP", *maybe(rng, 0.7, index)],
                ["ARRTRIM", index, other],
                ["ARRINDEX", json.dumps(value_of(rng, 0)), *[index, other][: rng.randrange(3)]],
            ]
        )
        if (name.startswith("NUM") and path[0] != "$") or "NX" in arguments:  # some of these fail on one side only
            path = "$.a"
        if name == "MERGE":  # Redis also patches the matches within a match
            path = path.replace("..", ".")
        yield [f"JSON.{name}", key, path, *arguments]
        yield ["JSON.MGET", "a", "b", "$"]


# ------------------------------------------------------------------ comparison
def comparable(reply, argv):
    """Drop what is documented to differ: the wording of errors, the type of strings and the last digits of sums."""
    kind, content = reply
    if kind == "error":
        return kind
    if isinstance(content, list):
        if kind == "map":
            return sorted(([comparable(item, argv) for item in pair] for pair in content), key=repr)
        return [comparable(item, argv) for item in content]
    if kind not in {"simple", "bulk", "double"}:
        return reply
    text = content.decode() if isinstance(content, bytes) else content
    if argv[0].startswith(b"TS."):
        try:
            return "nan" if math.isnan(float(text)) else round(float(text), 5) + 0.0
        except ValueError:
            return text
    if argv[0] == b"JSON.MGET":  # deleting a member makes Redis move the last one into its place
        return json.dumps(json.loads(text), sort_keys=True)
    if argv[0] == b"JSON.GET" and len(argv) > 3 and argv[3] != b"INDENT":  # Redis orders the paths at random
        return sorted(text)
    return text


def differences(port, generate, seed, proto):
    """Yield each command whose replies differ, with both replies and the commands before it."""
    subject, commands = Subject(proto), [[str(word).encode() for word in argv] for argv in generate(Random(seed))]
    with closing(Connection(port)) as oracle:
        replies = oracle.request([[b"HELLO", b"%d" % proto], [b"FLUSHALL"], *commands])[2:]
    for at, (argv, reply) in enumerate(zip(commands, replies, strict=True)):
        ours, theirs = comparable(subject.run(argv), argv), comparable(reply, argv)
        if ours != theirs:
            yield argv, ours, theirs, commands[:at]
    subject.check()


@pytest.fixture(scope="module")
def port(tmp_path_factory):
    with redis_server(tmp_path_factory.mktemp("stack"), REDIS_STACK) as port:
        yield port


@pytest.mark.parametrize("generate", [series_commands, json_commands])
def test_replies_are_those_of_redis_stack(port, generate):
    for seed in range(100):
        for argv, ours, theirs, before in differences(port, generate, seed, 2 + seed % 2):
            assert ours == theirs, b"\n".join(map(b" ".join, [*before, argv])).decode()

"""The fuzzer finds no difference between three shards and an unsharded node, unless one is injected."""

from __future__ import annotations

import shlex
from contextlib import closing
from itertools import starmap

import pytest

from chaos.fuzz import proxy, search
from chaos.fuzz.arguments import START_MS
from chaos.fuzz.cases import Step, group_of
from chaos.fuzz.checks import CheckError
from chaos.fuzz.modes import Case
from chaos.fuzz.proxy_cases import _CALL_ALL as CALL_ALL
from chaos.fuzz.proxy_target import Target
from chaos.patches import Patch
from raftkv.machine.batch import PLAIN, TXN
from raftkv.versions import LATEST
from tests.injected.shard_differences import differ_on_request
from tests.repetition import scaled, soak_after

LIBRARY = b"#!lua name=failing\nredis.register_function('fail', function() error('failed') end)"


@pytest.fixture(scope="module")
def switch(tmp_path_factory):
    """The file that names the injected bug, if it exists."""
    return tmp_path_factory.mktemp("fuzz") / "bug"


@pytest.fixture(scope="module")
def running(switch):
    with closing(Target(Patch.of(differ_on_request, str(switch)))) as target:
        yield target


@pytest.fixture
def target(running, switch, monkeypatch):
    monkeypatch.setattr(proxy, "_shared_target", lambda **_: running)
    yield running
    switch.unlink(missing_ok=True)


@pytest.mark.usefixtures("target")
@pytest.mark.parametrize("seed", soak_after(2, range(1, 3 + scaled(8))))
def test_shards_behave_like_one_node(seed):
    case = Case("proxy", seed, 150 if seed <= 2 else 1000)
    failure = case.failure(case.steps())
    assert failure is None, search.report(case, failure, 60)


BOOKS = "FT.CREATE books PREFIX 1 b SCHEMA t TEXT"
DOCUMENTS = "; ".join(f"HSET b{n} t '{'red ' * (n % 4)}{'fox ' * (n % 3)}book'; SET other{n} 1" for n in range(12))
CODE = "'#!lua name=%s\nredis.register_function(\"%s\", function(keys) %s end)'"
PLAIN_CODE = CODE % ("plain", "one", "return 1")
HOOKS = {
    "refusing": ("BEFORE", 'if keys[1] == "b7" then return redis.error_reply("no") end'),
    "in its slot": ("AFTER", 'redis.call("INCR", "count{" .. keys[1] .. "}")'),
}
INDEX_CASES = {
    "flush": [
        "FLUSHALL; FT._LIST",
        "FT._LIST",
        f"FT._LIST; {BOOKS}; {DOCUMENTS}; FLUSHDB; {BOOKS}",
        "FT.SEARCH books *",
    ],
    "flush in MULTI": ["MULTI FLUSHDB; FT._LIST; HSET b1 t new; SWAPDB 0 1", "FT._LIST", BOOKS, "FT.SEARCH books *"],
    "swap": ["JSON.INDEX ADD c $.n; SWAPDB 0 1; FT._LIST", "JSON.INDEX LIST; SELECT 1; FT.SEARCH books red; FT._LIST"],
    "drop": ["FT.ALIASADD a books; FT.DROP a; FT._LIST", "FT.DROP books; FT.DROP books x", f"{BOOKS}; {DOCUMENTS}"],
    **{
        f"drop with a hook {name}": [
            f"FUNCTION LOAD {CODE % ('hooks', 'f', code)}; HOOK.ADD h b* {phase} f",
            "FT.DROPINDEX books DD",
            "FT._LIST",
        ]
        for name, (phase, code) in HOOKS.items()
    },
    "scores": ["FT.SEARCH books red|fox WITHSCORES", "FT.AGGREGATE books 'red fox' ADDSCORES SCORER BM25STD.NORM"],
    "in a script": [
        """EVAL 'return redis.call("FT.SEARCH", "books", "red|fox", "WITHSCORES")' 0""",
        "MULTI HSET b1 t fox; FT.SEARCH books 'red fox' WITHSCORES SCORER TFIDF",
        """EVAL 'redis.call("FLUSHALL") return redis.call("FT._LIST")' 0; FT._LIST""",
        BOOKS,
    ],
    "functions": [f"FUNCTION LOAD {PLAIN_CODE}"] * 2 + ["FUNCTION DELETE plain"] * 2,
}


@pytest.mark.parametrize("case", INDEX_CASES)
def test_indexes_and_functions_behave_as_on_a_node(target, case):
    def step(position, line):
        commands = [[*map(str.encode, shlex.split(item))] for item in line.removeprefix("MULTI").split(";")]
        return Step(position, START_MS, LATEST, [group_of(TXN if line.startswith("MULTI") else PLAIN, 0, commands)])

    proxy.compare(target, [*starmap(step, enumerate([f"{BOOKS}; {DOCUMENTS}", *INDEX_CASES[case]]))])


@pytest.mark.parametrize(
    "text",
    [
        "FT.SEARCH docs * SORTBY n; FT.AGGREGATE docs * GROUPBY 1 @tag REDUCE SUM 1 @n AS sum; FT.SEARCH none *; FT._LIST",
        "FT.TAGVALS docs tag; FT.EXPLAIN docs word; TS.MRANGE - + FILTER a=b GROUPBY a REDUCE sum; TS.MGET FILTER a=b",
        "FT.DEL docs A:doc; FT.DEL none B:doc; COPY B:doc A:doc; FT.DEL docs C:doc; RENAME C:doc A:doc",
        "FT.SEARCH docs @tag:{x} WITHSCORES; FLUSHALL; FT.SEARCH docs *",
        "FT.DEL docs A:doc; LMOVE A:doc B:list LEFT LEFT",
        "SELECT 1; MSET A 1 B 2; FLUSHDB; SET C 3; FLUSHDB NOW; RENAME A B; RENAME C A; SELECT 0; COPY A:doc B DB 1",
    ],
)
def test_commands_without_keys_see_the_writes_around_them(target, text):
    def parsed(lines):
        tags = dict(zip(b"ABC", target.markers, strict=True))
        rows = (line.encode().split() for line in lines.split(";"))
        return [
            [b"{%b}%b" % (tags[w[0]], w[1:]) if w[1:2] in b":" and w[0] in tags else w for w in row] for row in rows
        ]

    setup = parsed("FT.CREATE docs SCHEMA n NUMERIC tag TAG; HSET A:doc n 1 tag x; HSET B:doc n 2 tag y")
    commands = parsed(
        f"HSET C:doc n 3 tag x; TS.ADD A:ts 1 1 LABELS a b; TS.ADD B:ts 1 2 LABELS a b; {text}; DEL B:doc"
    )
    script = [b"EVAL", CALL_ALL, b"0", *(word for argv in commands for word in (b"%d" % len(argv), *argv))]
    for group in (group_of(TXN, 0, commands), group_of(PLAIN, 0, [script])):
        proxy.compare(
            target, [Step(0, START_MS, LATEST, [group_of(PLAIN, 0, setup)]), Step(1, START_MS, LATEST, [group])]
        )


@pytest.mark.parametrize(
    ("bug", "kind"),
    [
        ("reply", f"{proxy.REPLY} (MGET)"),
        ("refusal", f"{proxy.REPLY} (EXEC)"),
        ("deadline", f"{proxy.STATE} (PEXPIRETIME)"),
        ("event", proxy.EVENTS),
        ("hook error", proxy.HOOK_ERRORS),
    ],
)
def test_an_injected_difference_is_found(target, switch, bug, kind):
    first, second, _ = (b"{%b}" % marker for marker in target.markers)
    hook = [[b"FUNCTION", b"LOAD", LIBRARY], [b"HOOK.ADD", b"h", b"*hooked", b"AFTER", b"fail"]]
    groups = [
        group_of(PLAIN, 0, [*hook, [b"SET", first, b"1", b"EX", b"100"], [b"SET", second + b"hooked", b"1"]]),
        group_of(TXN, 0, [[b"MGET", first, second], [b"RENAME", first, second]]),
    ]
    steps = [Step(at, START_MS, LATEST, [group]) for at, group in enumerate(groups)]
    proxy.compare(target, steps)
    switch.write_text(bug)
    with pytest.raises(CheckError) as raised:
        proxy.compare(target, steps)
    assert raised.value.kind == kind


@pytest.mark.soak
@pytest.mark.usefixtures("target")
def test_a_generated_case_finds_a_difference_and_is_shrunk(switch):
    switch.write_text("event")
    case = Case("proxy", 1, 150)
    *lines, replay = search.report(case, case.failure(case.steps()), 150).splitlines()
    assert proxy.EVENTS in lines[0]
    assert len(lines) < 15
    assert shlex.split(replay)[:7] == ["replay:", "raftkv", "fuzz", "--mode", "proxy", "--seeds", "1"]

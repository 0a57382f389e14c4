"""Searches and index updates over cold documents."""

from __future__ import annotations

import pytest

from tests.unit.commands.test_cold_values import Node
from tests.unit.work_budgets import metered

FIXTURES = {
    "hash": ["FT.CREATE idx SCHEMA n NUMERIC t TAG", *(f"HSET k{n} n {n} t x{n}" for n in range(100))],
    "json": [
        "FT.CREATE idx ON JSON SCHEMA $.n AS n NUMERIC $.t AS t TAG",
        *(f'JSON.SET k{n} $ {{"n":{n},"t":"x{n}"}}' for n in range(100)),
    ],
}


@pytest.mark.parametrize("kind", FIXTURES)
@pytest.mark.parametrize(
    ("query", "read"),
    [
        ("FT.SEARCH idx @n>=9 SORTBY n LIMIT 5 20", 20),
        ("FT.SEARCH idx @n>=9 NOCONTENT", 0),
        ("FT.SEARCH idx * LIMIT 0 0", 0),
        ("FT.SEARCH idx @n<50 SORTBY t NOCONTENT", 10),
        ("FT.AGGREGATE idx * LOAD * LIMIT 5 20", 20),
        ("FT.AGGREGATE idx * LOAD * GROUPBY 0 REDUCE COUNT 0", 0),
        ("FT.AGGREGATE idx @n<50 GROUPBY 1 @t REDUCE SUM 1 @n", 50),
    ],
)
def test_only_needed_documents_are_read_and_the_cost_is_unchanged(kind, query, read):
    results = []
    for tiered in (False, True):
        node = Node(*FIXTURES[kind], tiered=tiered)
        batches = node.count_batches()
        with metered() as budgets:
            reply = node.read(f"{query} DIALECT 2")
        results.append((reply.resp2, [budget.spent for budget in budgets]))
    assert results[0] == results[1]
    assert sum(map(len, batches)) == read
    assert len(batches) <= 4
    assert node.hot_keys() == []


@pytest.mark.parametrize(
    ("call", "is_stopped"),
    [
        ("'HSET', 'k1', 't', ARGV[1] .. i", True),
        ("'RENAME', 'k' .. i, 'k' .. i + 1", True),
        ("'HINCRBY', 'k1', 'views', 1", False),
        ("'EXPIRE', 'k1', 100", False),
        ("'HSET', 'other', 't', ARGV[1] .. i", False),
    ],
)
def test_a_script_pays_for_the_text_that_it_reindexes_whatever_is_built_or_cold(call, is_stopped):
    text, rounds = b"x" * 1_000_000, []
    script = f"for i = 1, 12 do redis.call({call}) redis.call('INCR', 'rounds') end".encode()
    for tiered in (False, True):
        node = Node([b"HSET", b"k1", b"t", text], "FT.CREATE idx PREFIX 1 k SCHEMA t TAG", tiered=tiered)
        if not tiered:
            node.run("FT.INFO idx")  # finishes the build
        (reply,) = node.run([b"EVAL", script, b"0", text])
        assert ("script was stopped" in str(reply)) == is_stopped
        rounds.append(node.db.get(b"rounds"))
    assert rounds[0] == rounds[1]

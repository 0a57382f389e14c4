"""Confirms on a Redis with modules what the unit tests of expressions and aggregation expect."""

from __future__ import annotations

import shlex

import pytest
import redis

from tests.differential.harness import redis_server
from tests.differential.oracles import REDIS_STACK
from tests.unit.commands.aggregation_cases import AGGREGATIONS, ERRORS, SEARCHES, SETUP, written
from tests.unit.indexes.test_expressions import CONFIRMED

pytestmark = REDIS_STACK.required


@pytest.fixture(scope="module")
def oracle(tmp_path_factory):
    with (
        redis_server(tmp_path_factory.mktemp("stack"), REDIS_STACK) as port,
        redis.Redis(port=port, protocol=2) as client,
    ):
        for line in SETUP:
            client.execute_command(*shlex.split(line))
        yield lambda line, *words: client.execute_command(*shlex.split(line), *words)


def test_replies(oracle):
    assert {line: written(oracle(f"FT.AGGREGATE {line}")[1:]) for line in AGGREGATIONS} == AGGREGATIONS
    assert {line: written(oracle(f"FT.SEARCH {line}")) for line in SEARCHES} == SEARCHES


@pytest.mark.parametrize("options", ERRORS)
def test_errors(oracle, options):
    with pytest.raises(redis.ResponseError) as raised:
        oracle(f"FT.AGGREGATE h * {options}")
    assert str(raised.value) == ERRORS[options]


def test_expressions(oracle):
    oracle("FT.CREATE e PREFIX 1 e: SCHEMA n NUMERIC")
    oracle("HSET e:1 t 'Hello World' n 1 g 1,2 x 07")
    found = {text: oracle("FT.AGGREGATE e * LOAD 5 t n g x no APPLY", text, "AS", "r")[1][-1] for text in CONFIRMED}
    assert found == CONFIRMED

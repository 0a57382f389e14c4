"""No script makes apply raise an exception, in any entry version. The worst outcome is an error reply."""

from __future__ import annotations

import logging

import pytest

from raftkv.errors import CommandError
from raftkv.protocol.encoder import encode
from raftkv.versions import LATEST, V2
from tests.unit.scripting.script_replica import Replica

VERSIONS = pytest.mark.parametrize("version", range(V2, LATEST + 1))
VALUES = ["'n/a'", "''", "1.5", "0/0", "1/0", "true", "{}", "type", "cjson.null", "coroutine.create(function() end)"]
SHAPES = [
    "return X",
    "return {double=X}",
    "return {{double=X}, 1}",
    "return {big_number=X}",
    "return {ok=X}",
    "return {err=X}",
    "return {map=X}",
    "return {set={[X]=X}}",
    "return {verbatim_string={format=X, string='text'}}",
    "return {verbatim_string={format='txt', string=X}}",
    "error(X)",
    "error({err=X})",
    "error(setmetatable({}, {__tostring=function() return X end}))",
    "redis.log(X, 'text')",
    "redis.log(1, X)",
    "redis.setresp(X)",
    "return redis.call(X)",
    "return redis.acl_check_cmd(X)",
    "return redis.pcall('\\0log', X, X)",
    "return redis.pcall('\\0log', 9, X)",
    "return redis.pcall('\\0resp', X)",
    "return redis.pcall('\\0known')",
]


@VERSIONS
def test_odd_values_get_a_reply_that_can_be_encoded(version: int) -> None:
    replica = Replica(version)
    for shape in SHAPES:
        for value in VALUES:
            reply = replica.eval(shape.replace("X", value))
            assert encode(reply, 2).endswith(b"\r\n")
            assert encode(reply, 3).endswith(b"\r\n")


@VERSIONS
def test_a_fractional_log_level_is_rounded_down(version: int, caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.INFO):
        assert Replica(version).eval("redis.log(2.5, 'text') return 1") == 1
    assert [record.levelno for record in caplog.records] == [logging.INFO]


@VERSIONS
def test_scripts_load_after_scripts_with_large_arguments(version: int) -> None:
    replica = Replica(version)
    for number in range(50):
        assert replica.eval("return #ARGV[1]", f"{number:06}" * 100_000) == 600_000
    for number in range(300):
        assert len(replica.run("SCRIPT", "LOAD", f"return {number}")) == 40


@VERSIONS
def test_a_huge_table_constructor_is_run_or_refused(version: int) -> None:
    """Past 25,550 items the bytecode holds raw numbers, and one of these looks like a tail call."""
    reply = Replica(version).eval("return #{" + "1," * 30_000 + "}")
    assert reply == 30_000 or isinstance(reply, CommandError)

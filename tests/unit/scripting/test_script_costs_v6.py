"""A script does as much work before the step limit under cluster version 6 as under version 5, and not much more."""

from __future__ import annotations

import pytest

from raftkv.scripting import engine
from raftkv.versions import V5, V6
from tests.unit.scripting.script_replica import Replica

SETUP = """
local small, texts = {1, 2, a = 'b'}, {string.rep('x', 300)}
local packed, spaced = cmsgpack.pack(small), '[' .. string.rep(' 1e1 ,', 20) .. '1]'
cmsgpack.unpack(cmsgpack.pack(string.rep('x', 2e5))) -- later calls are not free
"""
CALLS = [
    "cjson.decode('1')",
    "cjson.encode(1)",
    "cjson.encode(texts)",
    "cjson.decode('[[],[],[],[]]')",
    "cjson.decode(spaced)",
    "cjson.decode('\"a,b:c,d:e,f:g,h\"')",
    "pcall(cjson.decode, '[1, 2')",
    "cmsgpack.pack(small)",
    "cmsgpack.pack(1, 2)",
    "cmsgpack.unpack(packed)",
    "cmsgpack.unpack('\\1\\2')",
    "redis.call('SET', 'k', 'v')",
    "redis.call('HGET', 'h', string.rep('f', 120))",
]


def rounds(version: int, call: str) -> int:
    replica = Replica(version)
    script = f"{SETUP} while true do for i = 1, 10 do {call} end redis.call('INCR', 'n') end"
    assert "stopped after" in str(replica.eval(script))
    return int(replica.run("GET", "n"))


@pytest.mark.parametrize("call", CALLS)
def test_an_endless_loop_gets_at_least_as_far_as_in_version_5(monkeypatch: pytest.MonkeyPatch, call: str) -> None:
    monkeypatch.setattr(engine, "LIMITS", engine.Limits(steps=2_000_000))
    before = rounds(V5, call)
    assert before <= rounds(V6, call) <= before * 1.4

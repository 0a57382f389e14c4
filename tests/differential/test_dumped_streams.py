"""DUMP and RESTORE carry streams between raftkv and Redis."""

from __future__ import annotations

import shutil

import pytest

from raftkv.machine.batch import header, plain
from raftkv.machine.machine import StateMachine
from raftkv.protocol.encoder import encode_commands
from tests.differential.harness import redis_server
from tests.integration.wire import Wire

pytestmark = pytest.mark.skipif(shutil.which("redis-server") is None, reason="redis-server is not installed")
SETUP = (
    "XADD s 5-1 f v g 7",
    "XADD s 5-2 f w g 8",
    "XADD s 6-0 other field",
    "XDEL s 5-2",
    "XGROUP CREATE s group 0",
    "XREADGROUP GROUP group reader COUNT 1 STREAMS s >",
)
QUERIES = (b"XRANGE", b"s", b"-", b"+"), (b"XINFO", b"GROUPS", b"s"), (b"XPENDING", b"s", b"group")


def run(machine, *commands):
    raw = encode_commands([command.split() if isinstance(command, bytes) else list(command) for command in commands])
    (replies,) = machine.apply(machine.index + 1, header(1000, 2) + b"".join(plain(0, len(commands), [raw])))
    return replies


def test_stream_round_trips_through_redis(tmp_path):
    ours, theirs = StateMachine(), StateMachine()
    run(ours, *(line.encode() for line in SETUP))
    (payload,) = run(ours, b"DUMP s")
    with redis_server(tmp_path) as port, Wire(port) as redis:
        assert redis.do("RESTORE", "s", 0, payload) == ("simple", "OK")
        _, returned = redis.do("DUMP", "s")
    assert run(theirs, (b"RESTORE", b"s", b"0", returned)) == ["OK"]
    assert run(theirs, *QUERIES) == run(ours, *QUERIES)
    copy = StateMachine()
    copy.load([b"".join(theirs.dump())])
    assert copy.digest()[0] == theirs.digest()[0], "the snapshot version does not reflect the restored stream"

"""DUMP and RESTORE in both directions between raftkv and a real Redis, and with malformed payloads."""

from __future__ import annotations

import struct
from pathlib import Path
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from raftkv.commands.registry import Context, lookup
from raftkv.errors import CommandError
from raftkv.store.keyspace import Keyspace
from raftkv.store.rdb.payloads import decode_payload
from raftkv.store.rdb.writer import payload as dumped
from raftkv.store.value_types.base import PayloadError
from tests.differential import old_rdb
from tests.differential.harness import redis_server
from tests.differential.resp import Connection
from tests.programs import needs
from tests.unit.store.test_dump import populated_keyspace


def run(ctx: Context, *words: bytes | str | int) -> Any:
    argv = [word if isinstance(word, bytes) else str(word).encode() for word in words]
    return lookup(argv).function(ctx, argv)


@needs("redis-server")
def test_every_value_round_trips_through_redis(tmp_path: Path) -> None:
    values = [(key, value) for database in populated_keyspace(3, keys=300).databases for key, value in database.items()]
    with redis_server(tmp_path) as port:
        redis = Connection(port)
        for key, value in values:
            there, back = redis.request([[b"RESTORE", key, b"0", dumped(value), b"REPLACE"], [b"DUMP", key]])
            assert there == ("simple", "OK")
            found = decode_payload(back[1])
            if type(value).__name__ == "IndexedSet":
                assert sorted(found) == sorted(value)
            else:
                assert found == value
        redis.close()


def test_a_value_is_restored_with_its_deadline() -> None:
    ctx = Context(Keyspace())
    ctx.keyspace.now_ms = 1000
    run(ctx, "RPUSH", "k", "a", "b")
    payload = run(ctx, "DUMP", "k")
    with pytest.raises(CommandError, match="BUSYKEY Target key name already exists"):
        run(ctx, "RESTORE", "k", 0, payload)
    assert run(ctx, "RESTORE", "other", 500, payload) == "OK"
    assert (run(ctx, "LRANGE", "other", 0, -1), run(ctx, "PTTL", "other")) == ([b"a", b"b"], 500)
    assert run(ctx, "RESTORE", "other", 1700, payload, "ABSTTL", "REPLACE", "FREQ", 5) == "OK"
    assert run(ctx, "PTTL", "other") == 700
    assert run(ctx, "RESTORE", "other", 999, payload, "ABSTTL", "REPLACE") == "OK"
    assert run(ctx, "EXISTS", "other") == 0
    with pytest.raises(CommandError, match="invalid expire time in 'restore' command"):
        run(ctx, "RESTORE", "other", 2**63 - 1, payload)


@pytest.mark.parametrize(
    "payload",
    [
        old_rdb.payload(4, old_rdb.many(*[old_rdb.string(b"field") + old_rdb.string(b"v")] * 2)),
        old_rdb.payload(5, old_rdb.many(old_rdb.string(b"m") + struct.pack("<d", float("nan")))),
        old_rdb.payload(1, b"\x81" + b"\xff" * 8),
        old_rdb.payload(0, b"\x81" + b"\xff" * 8),
    ],
)
def test_invalid_values_are_rejected(payload: bytes) -> None:
    with pytest.raises(CommandError, match="Bad data format"):
        run(Context(Keyspace()), "RESTORE", "k", 0, payload)


@settings(deadline=None)
@given(st.integers(0, 25), st.binary(max_size=60))
@example(1, b"\x02\x01a\x01b")  # a valid list, which random bytes hardly ever are
def test_random_bytes_with_a_valid_checksum_decode_or_are_rejected(code: int, content: bytes) -> None:
    try:
        value = decode_payload(old_rdb.payload(code, content))
    except PayloadError:
        return
    assert decode_payload(dumped(value)) == value

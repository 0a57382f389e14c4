"""History of keys on several shards, through the proxy port and the Python client."""

from __future__ import annotations

import time
from datetime import UTC, datetime

import pytest

from chaos.cluster import wait_until
from raftkv.client import RaftKV


def fields(reply):
    return dict(zip(reply[::2], reply[1::2], strict=True))


def moment():
    """Return a time that is after all writes so far, and before all later ones."""
    now_ms = int(time.time() * 1000) + 1
    wait_until(lambda: time.time() * 1000 > now_ms + 2, "the clock has gone on")
    return now_ms


@pytest.fixture
def keys(sharded, proxy, other):
    """A recorded key on each shard."""
    other.request("HISTORY.KEEP", "h:")
    wait_until(lambda: fields(proxy.request("HISTORY.INFO")[0])[b"state"] == b"recording", "the baseline is complete")
    yield sharded.key_in(0, "h:"), sharded.key_in(1, "h:")
    assert proxy.request("HISTORY.DROP", "h:") == 1
    assert other.request("HISTORY.INFO") == []


def test_the_past_of_keys_on_two_shards_is_read_and_reverted_after_a_move(sharded, proxy, keys):
    one, two = keys
    proxy.request("MSET", one, 1, two, 2)
    good = moment()
    proxy.request("MSET", one, 3, two, 4, stray := sharded.key_in(1, "h:stray"), 5)
    assert fields(proxy.request("HISTORY.INFO")[0])[b"versions"] == 5
    sharded.move_key(one, 1)
    try:
        assert proxy.request("HISTORY.AT", "TIME", good, "GET", one) == b"1"
    finally:
        sharded.move_key(one, 0)
    assert proxy.request("HISTORY.AT", "TIME", good, "MGET", two, stray, one) == [b"2", None, b"1"]
    assert "hash tag" in proxy.call("HISTORY.AT", "TIME", good, "SUNION", one, two)
    assert "is a log index" in proxy.call("HISTORY.AT", "INDEX", 1, "GET", one)
    revert = "HISTORY.REVERT", "TIME", good, "PREFIX", "h:"
    with sharded.connect(0) as direct:
        assert "proxy port" in direct.call(*revert)
    assert "proxy port" in proxy.call("EVAL", "return redis.call(unpack(ARGV))", 1, one, *revert)
    assert "syntax" in proxy.call(*revert, "NOW")
    assert proxy.request(*revert, "DRYRUN") == proxy.request(*revert) == [b"restored", 2, b"deleted", 1]
    assert proxy.request("MGET", one, two, stray) == [b"1", b"2", None]


@pytest.mark.parametrize("shard", [0, 1])
def test_a_revert_that_one_shard_cannot_do_changes_no_shard(proxy, keys, shard):
    proxy.request("MSET", keys[shard], bytes(100_000), keys[1 - shard], "small")
    gap = moment()
    proxy.request("MSET", keys[0], "new", keys[1], "new")
    assert proxy.call("HISTORY.REVERT", "TIME", gap, "PREFIX", "h:").startswith("TOOOLD")
    assert proxy.request("MGET", *keys) == [b"new", b"new"]


@pytest.mark.parametrize("shard", [0, 1])
def test_a_revert_that_a_schema_refuses_on_one_shard_changes_no_shard(proxy, keys, shard):
    proxy.request("MSET", keys[0], "text", keys[1], "text")
    then = moment()
    proxy.request("MSET", keys[0], 1, keys[1], 1)
    valid = moment()
    proxy.request("SCHEMA.SET", "numbers", keys[shard], '{"type": "number"}')
    try:
        assert "numbers" in proxy.call("HISTORY.REVERT", "TIME", then, "PREFIX", "h:")
        assert proxy.request("MGET", *keys) == [b"1", b"1"]
        proxy.request("MSET", keys[0], 2, keys[1], 2)
        assert proxy.call("HISTORY.REVERT", "TIME", valid, "PREFIX", "h:") == [b"restored", 2, b"deleted", 0]
    finally:
        proxy.request("SCHEMA.DEL", "numbers")


def test_the_python_client_reads_and_reverts_on_all_shards(sharded, proxy, keys):
    proxy.request("MSET", keys[0], 1, keys[1], 2)
    good = datetime.fromtimestamp(moment() / 1000, UTC)
    proxy.request("MSET", keys[0], 3, keys[1], 4)
    with RaftKV(sharded.addresses) as client:  # its first call, before it knows of the shards
        assert client.history_revert(good, prefix="h:").restored == 2
        client.history_keep("h:", age=60)
        (rule,) = client.history_info()
        assert (rule.versions, rule.age.seconds) == (6, 60)
        assert client.at(good).mget(list(keys)) == [b"1", b"2"]
        for key, value in zip(keys, (b"3", b"4"), strict=True):
            assert client.history_revert(client.history_list(key)[1].index, key=key).restored == 1
            assert client.get(key) == value

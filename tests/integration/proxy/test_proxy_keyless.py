"""MULTI and scripts hold commands without keys, on the proxy port and in the Python client."""

from __future__ import annotations

from hashlib import sha1

import pytest

from raftkv.client import RaftKV

CALL = "return redis.call(unpack(ARGV))"


def transact(connection, *commands):
    assert [connection.call(*argv) for argv in (["MULTI"], *commands)] == ["OK", *["QUEUED"] * len(commands)]
    return connection.call("EXEC")


@pytest.fixture(params=["none", "one", "both"])
def writes(request, sharded):
    """Commands for no shard, for the other shard, or for both."""
    return [("INCR", sharded.key_in(shard)) for shard in {"none": (), "one": (1,), "both": (0, 1)}[request.param]]


def test_server_commands_describe_all_shards(sharded, proxy, other, writes):
    other.request("SET", sharded.key_in(1, "old"), 1)
    other.request("SUBSCRIBE", "news")
    local = ("CLIENT", "SETNAME", "me"), ("CLIENT", "GETNAME"), ("CONFIG", "GET", "databases")
    info, *replies = transact(
        proxy, ("INFO", "keyspace"), *writes, ("PUBSUB", "NUMSUB", "news"), *local, ("WAIT", 5, 0)
    )
    assert b"db0:keys=%d," % (1 + len(writes)) in info
    assert replies == [*[1] * len(writes), [b"news", 1], "OK", b"me", proxy.request(*local[-1]), 0]


def test_a_changed_key_discards_the_server_commands_too(proxy, other, key):
    proxy.request("WATCH", key)
    other.request("SET", key, 1)
    assert transact(proxy, ("CLIENT", "SETNAME", "me"), ("INFO",)) is None
    assert proxy.request("CLIENT", "GETNAME") is None


def test_a_transaction_loads_and_finds_scripts(proxy, other, key, writes):
    text = f"return {{'{key.decode()}', {len(writes)}}}"
    exists = "SCRIPT", "EXISTS", (digest := sha1(text.encode()).hexdigest().encode())
    loads = ("SCRIPT", "LOAD", text), ("SCRIPT", "LOAD", "(")
    before, loaded, error, *replies = transact(proxy, exists, *loads, exists, ("EVALSHA", digest, 1, key), *writes)
    assert (before, loaded, "compiling" in error) == ([0], digest, True)
    assert replies == [[1], [key, len(writes)], *[1] * len(writes)]
    assert other.request("EVALSHA", digest, 0) == [key, len(writes)]


def test_the_python_client_does_the_same(sharded):
    first, second, text = sharded.key_in(0), sharded.key_in(1), "return 'from the client'"
    with RaftKV([f"127.0.0.1:{sharded[0].members[0].client_port}"]) as client:
        pipeline = client.pipeline(transaction=True)
        for key in (first, second):
            pipeline.execute_command("TS.ADD", key, 1, 1, "LABELS", "a", "b")
        pipeline.execute_command("TS.QUERYINDEX", "a=b").execute_command("SCRIPT", "LOAD", text)
        *_, found, digest = pipeline.execute()
        assert (len(found), client.evalsha(digest, 0)) == (2, b"from the client")
        assert len(client.eval(CALL, 1, first, "TS.QUERYINDEX", "a=b")) == 2
        assert (client.eval(CALL, 1, first, "FLUSHDB"), client.dbsize()) == (b"OK", 0)


def test_a_cursor_is_refused_before_anything_changes(proxy, key):
    proxy.request("FT.CREATE", "paged", "SCHEMA", "n", "NUMERIC")
    reply = transact(proxy, ("SET", key, 1), ("FT.AGGREGATE", "paged", "*", "WITHCURSOR"))
    proxy.request("FT.DROPINDEX", "paged")
    assert ("CURSOR" in reply, proxy.request("EXISTS", key)) == (True, 0), reply


def test_the_flush_of_a_script_has_dropped_the_indexes_on_all_shards(proxy, other, key):
    proxy.request("FT.CREATE", "flushed", "SCHEMA", "n", "NUMERIC")
    assert proxy.request("EVAL", CALL, 1, key, "FLUSHDB") == "OK"
    assert other.request("FT._LIST") == []

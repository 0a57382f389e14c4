"""Branches of a sharded cluster, through the proxy and on the client port."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from threading import Event

import pytest

from raftkv.client import ConflictError, RaftKV


@pytest.fixture
def db(sharded):
    with RaftKV(sharded.addresses, decode_responses=True) as client:
        yield client
        client.flushall()


@pytest.fixture
def keys(sharded):
    return [sharded.key_in(shard) for shard in (0, 1)]


@pytest.mark.parametrize("shard", [0, 1])
def test_a_refusal_on_either_shard_changes_none(db, proxy, keys, shard):
    db.branch_create("b")
    with db.branch("b") as branch:
        branch.set(keys[shard], "theirs")
        assert proxy.call("BRANCH.DROP", "b", "IFUNCHANGED").startswith("CONFLICT")
        branch.set(keys[1 - shard], "theirs")
    db.set(keys[shard], "ours")
    assert {item.key: item.conflict for item in db.branch_diff_iter("b")} == {key: key == keys[shard] for key in keys}
    with pytest.raises(ConflictError):
        db.branch_merge("b")
    assert db.get(keys[1 - shard]) is None
    assert proxy.request("BRANCH.MERGE", "b", "THEIRS")[1::2] == [2, 0, 0, 1, 0]
    assert db.mget(keys) == ["theirs"] * 2
    assert [proxy.request("BRANCH.DROP", "b", "IFUNCHANGED") for _ in range(2)] == [1, 0]


def test_a_branch_takes_a_database_that_no_shard_uses_and_gets_the_indexes(db, sharded, proxy, other, keys):
    used = db.branch_create("b")
    db.branch_drop("b")
    other.request("SELECT", used)
    other.request("SET", keys[1], 1)
    assert "it holds keys" in proxy.call("BRANCH.CREATE", "b", "DB", used)
    proxy.request("FT.CREATE", "numbers", "SCHEMA", "n", "NUMERIC")
    for key in keys:
        proxy.request("HSET", key, "n", 1)
    with sharded.connect() as port:
        assert port.request("BRANCH.CREATE", "b") < used
        assert "needs every shard" in port.call("BRANCH.DIFF", "b")
        assert "on this shard alone" in port.call("FLUSHALL")
    other.request("SELECT", "branch:b")
    assert other.request("FT.SEARCH", "numbers", "*", "NOCONTENT")[0] == 2
    for command in ("BRANCH.CREATE c", "BRANCH.DIFF b", "BRANCH.MERGE b", "BRANCH.DROP b"):
        proxy.request("MULTI")
        assert "transaction" in proxy.call(*command.split())
        proxy.request("DISCARD")
    assert proxy.call("BRANCH.CREATE", "c", 3, 1) == "ERR syntax error"
    proxy.request("FLUSHALL")
    assert proxy.request("BRANCH.LIST") == other.request("BRANCH.LIST") == []


@pytest.mark.parametrize(("phase", "body"), [("CHECK", "return 'no'"), ("AFTER", "redis.call('INCR', 'elsewhere')")])
def test_a_hook_that_refuses_or_leaves_its_slot_stops_the_whole_merge(db, proxy, keys, phase, body):
    db.branch_create("b")
    with db.branch("b") as branch:
        branch.mset(dict.fromkeys(keys, 1))
    proxy.request("FUNCTION", "LOAD", f"#!lua name=merging\nredis.register_function('merging', function() {body} end)")
    proxy.request("HOOK.ADD", "merging", keys[0], phase, "merging")
    reply = proxy.call("BRANCH.MERGE", "b")
    proxy.request("HOOK.DEL", "merging")
    proxy.request("FUNCTION", "DELETE", "merging")
    assert "hook" in reply
    assert db.dbsize() == 0
    assert db.branch_merge("b").added == 2


def test_a_branch_is_one_cut(db, other, keys):
    stop = Event()

    def count():
        while not stop.is_set():
            for key in keys:
                other.request("INCR", key)

    with ThreadPoolExecutor() as pool:
        counter = pool.submit(count)
        try:
            for _ in range(3):
                db.branch_create("b")
                with db.branch("b") as branch:
                    first, second = (int(value or 0) for value in branch.mget(keys))
                assert first - second in {0, 1}
                db.branch_drop("b")
        finally:
            stop.set()
        counter.result()


def test_no_write_outlives_the_drop_of_its_branch(db, sharded, proxy, keys):
    def write(connection, command):
        with connection:
            while (reply := connection.call(*command)) == "OK":
                pass
        return reply

    number, writers = db.branch_create("b"), []
    with ThreadPoolExecutor(8) as pool:
        for shard in (0, 1):
            for command in (
                *(("SET", key, 1) for key in keys),
                ("MSET", keys[0], 1, keys[1], 1),
                ("BLPOP", "q1", "q2", 0),
            ):
                (connection := sharded.connect_proxy(shard)).request("SELECT", "branch:b")
                writers.append(pool.submit(write, connection, command))
        db.branch_drop("b")
        for writer in writers:
            assert "was dropped" in writer.result()
    proxy.request("SELECT", number)
    assert [proxy.request("GET", key) for key in keys] == [None, None]


def test_one_full_cache_stops_a_branch_on_all_shards(make_sharded):
    cluster = make_sharded(2, proxy=True, fsync="no", maxmemory="4mb", maxmemory_policy="allkeys-lru")
    with cluster.connect_proxy() as client:
        tag = cluster.key_in(1)
        for _ in range(2):
            for number in range(100):
                client.request("SET", f"{{{tag}}}{number}", "v" * 50_000)
            assert "Raise maxmemory" in str(client.call("BRANCH.CREATE", "b"))
        client.request("FLUSHDB")
        assert client.request("BRANCH.CREATE", "b") == 15

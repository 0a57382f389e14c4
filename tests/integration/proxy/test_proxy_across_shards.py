"""MULTI, WATCH and locks across shards, as clients of the proxy port and the client port see them."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
import redis

from chaos.cluster import wait_until
from raftkv.admin.resp import encode


@pytest.fixture
def keys(sharded):
    return [sharded.key_in(shard).encode() for shard in (0, 1)]


@pytest.fixture
def connect(sharded):
    made = []

    def connect(shard=0, port=None, **options):
        made.append(redis.Redis("127.0.0.1", port or sharded.proxy_ports[shard][0], socket_timeout=30, **options))
        return made[-1]

    yield connect
    for client in made:
        client.close()


def test_a_transaction_spans_shards_databases_and_server_commands(proxy, other, keys):
    near, far = keys
    other.request("SUBSCRIBE", "news")
    queue = [("SET", near, 1), ("PING",), ("SELECT", 2), ("INCR", far), ("LPUSH", far, "x"), ("PUBLISH", "news", "hi")]
    for argv in [("MULTI",), *queue]:
        proxy.request(*argv)
    replies = proxy.request("EXEC")
    assert (replies[:4], str(replies[4]).split()[0]) == (["OK", "PONG", "OK", 1], "WRONGTYPE")
    assert proxy.request("MGET", near, far) == [None, b"1"]
    assert other.read() == [b"message", b"news", b"hi"]


def test_a_pipeline_keeps_its_order_around_commands_for_several_slots(proxy, keys):
    near, far = keys
    pipeline = [
        ("SET", far, 1),
        ("MSET", near, 2, far, 2),
        ("INCR", far),
        ("MGET", far, near),
        ("DEL", *keys),
        ("GET", far),
    ]
    proxy.send(b"".join(map(encode, pipeline)))
    assert [proxy.read() for _ in pipeline] == ["OK", "OK", 3, [b"3", b"2"], 2, None]


@pytest.mark.parametrize("changed", [None, 0, 1])
def test_a_watched_key_on_any_shard_aborts_the_whole_transaction(proxy, other, keys, changed):
    proxy.request("WATCH", keys[0])
    proxy.request("WATCH", keys[1], "third")
    if changed is not None:
        other.request("SET", keys[changed], "theirs")
    for argv in [("MULTI",), ("MSET", "x", 1, "y", 1, "z", 1, "w", 1)]:
        proxy.request(*argv)
    assert proxy.request("EXEC") == (["OK"] if changed is None else None)
    assert other.request("EXISTS", "x", "y", "z", "w") == (4 if changed is None else 0)


def test_the_client_port_keeps_the_rules_of_redis_cluster(sharded):
    with sharded.connect(0) as connection, pytest.raises(Exception, match="CROSSSLOT"):
        connection.request("MGET", sharded.key_in(0), sharded.key_in(0, "other"))


def test_a_full_shard_refuses_the_whole_transaction(sharded, connect, keys):
    db, full = connect(), connect(port=sharded[1].ports[0])
    full.config_set("maxmemory", 1)
    try:
        wait_until(lambda: isinstance(full.pipeline(False).set(keys[1], 0).execute(False)[0], Exception), "it is full")
        with pytest.raises(redis.OutOfMemoryError):
            db.mset(dict.fromkeys(keys, "new"))
    finally:
        full.config_set("maxmemory", 0)
    assert b"new" not in db.mget(keys)


def test_concurrent_transactions_exceed_maxmemory_by_one_at_most(sharded, connect):
    limited, size = connect(port=sharded[0].ports[0]), 3_000_000
    jobs = [(connect(), *(sharded.key_in(shard, f"{number}:") for shard in (0, 1))) for number in range(12)]

    def grow(db, large, marker):
        with suppress(redis.ResponseError):
            db.pipeline().setrange(large, size, "x").set(marker, 1).execute()

    limited.config_set("maxmemory", size * 3 // 2)
    try:
        with ThreadPoolExecutor(len(jobs)) as threads:
            for future in [threads.submit(grow, *job) for job in jobs]:
                future.result()
    finally:
        limited.config_set("maxmemory", 0)
    assert sorted(db.exists(*keys) for db, *keys in jobs) == [0] * 10 + [2] * 2


def test_a_restricted_user_cannot_reach_other_keys_through_another_shard(sharded, connect):
    mine = [sharded.key_in(shard, "mine") for shard in (0, 1)]
    connect().execute_command("ACL", "SETUSER", "tenant", "on", ">secret", "~mine*", "+@all", "-del")
    db = connect(username="tenant", password="secret")
    try:
        assert db.mset(dict.fromkeys(mine, 1))
        with pytest.raises(redis.ResponseError, match="permissions"):
            db.mget(mine[0], "theirs")
        with pytest.raises(redis.ResponseError, match="can't run this command"):
            db.eval("return redis.call('DEL', KEYS[1], KEYS[2])", 2, *mine)
        assert db.mget(mine) == [b"1", b"1"]
    finally:
        connect().acl_deluser("tenant")


def test_contended_keys_starve_nobody_and_show_no_half_transaction(sharded, connect, keys):
    """Transfers, snapshots and ordinary commands compete for two keys, through both kinds of port."""
    near, far = keys
    connect().mset({near: 0, far: 0})
    rounds, direct = 60, connect(port=sharded[0].ports[0])

    def transfer(db):
        for _ in range(rounds):
            assert sum(db.pipeline().decr(near).incr(far).execute()) == 0

    def audit(db):
        for _ in range(rounds):
            assert sum(map(int, db.mget(near, far))) == 0

    def touch(db):
        for _ in range(rounds):
            before, after = db.pipeline(False).get(near).incrby(near, 0).execute()
            assert after <= int(before)

    work = [(job, connect(shard)) for job in (transfer, transfer, audit, touch) for shard in (0, 1)] + [(touch, direct)]
    with ThreadPoolExecutor(len(work)) as threads:
        for future in [threads.submit(*item) for item in work]:
            future.result()
    assert connect().mget(keys) == [b"%d" % (-4 * rounds), b"%d" % (4 * rounds)]

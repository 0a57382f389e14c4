"""Eventual databases on all shards, with real processes."""

import json
from concurrent.futures import ThreadPoolExecutor
from threading import Event
from urllib.request import urlopen

import pytest
import redis
from redis.cluster import RedisCluster

from chaos.cluster import wait_until
from chaos.patches import Patch
from chaos.shards import slot_of
from chaos.trouble import JumpingClock
from raftkv.client import NoLeaderError, RaftKV, ResponseError
from tests.injected.faults import hold_moves
from tests.integration.cli.test_shards import shards
from tests.integration.eventual.nodes import cluster_wait
from tests.ports import free_ports

KEYS = [b"key:%d" % number for number in range(60)]
LAST = 16383


def proxy_of(sharded, shard=0, node=0, db=1):
    return redis.Redis("127.0.0.1", sharded.proxy_ports[shard][node], db=db, socket_timeout=30, retry=None)


def node_of(sharded, shard, node=0, db=1):
    return redis.Redis("127.0.0.1", sharded[shard].ports[node], db=db, socket_timeout=30, retry=None)


def fill(db):
    db.mset({key: key for key in KEYS})
    db.incrby("counter", 5)
    db.setbit("bits", 100_000, 1)
    db.set("expiring", 1, px=3_600_000)
    db.hset("hash", mapping={"a": 1, "b": 2})
    db.hincrby("hash", "a", 2)
    db.expire("hash", 3600)
    db.rpush("list", *range(300))
    db.lpush("list", "first")
    db.sadd("set", *range(200))
    db.zadd("zset", {"a": 1.5, "b": 2})
    db.zincrby("zset", 1, "b")


def content(db):
    return (
        (db.mget(KEYS), db.get("counter"), db.bitpos("bits", 1), db.hgetall("hash"), db.lrange("list", 0, -1)),
        (db.smembers("set"), db.zrange("zset", 0, -1, withscores=True), db.pexpiretime("hash")),
        (db.pexpiretime("expiring"), db.pexpiretime("list"), db.dbsize()),
    )


def test_every_kind_of_client_uses_all_shards_and_all_types_move(make_sharded):
    sharded = make_sharded(2, spares=1, fsync="no", proxy=True)
    shards(sharded, "place", "--prefix", "key:1", 1)  # rules do not apply to eventual databases
    assert "spread over all shards" in shards(sharded, "eventual", 1, via=1).stdout
    assert "database 1 is eventual, on all shards" in shards(sharded, "status").stdout
    proxy = proxy_of(sharded)
    fill(proxy)
    expected = content(proxy)
    assert expected[0][0] == KEYS
    assert all(20 < node_of(sharded, shard).dbsize() < 50 for shard in (0, 1))
    assert sum(shard["keys"] for shard in sharded.status()["shards"]) == 67

    for change in (lambda: sharded.add(2), lambda: sharded.move(0, LAST, 1), lambda: sharded.remove(1)):
        change()
        assert content(proxy) == expected
    assert node_of(sharded, 1).dbsize() == 0

    with RaftKV(sharded[2].addresses, db=1) as client:
        assert content(client)[1:] == expected[1:]
        for db in (proxy, client):
            assert sorted(db.scan_iter("key:*", count=7)) == sorted(db.keys("key:*")) == sorted(KEYS)
            assert db.exists(*KEYS, "missing") == len(KEYS)
            digest = db.script_load("return redis.call('GET', KEYS[1])")
            assert [db.evalsha(digest, 1, key) for key in KEYS] == KEYS
            assert db.pipeline(transaction=True).incr("{a}1").delete("{a}1", "{a}2").execute() == [1, 1]
            pipeline = db.pipeline(transaction=False)
            for key in KEYS:
                pipeline.append(key, "")
            assert pipeline.execute() == [*map(len, KEYS)]
            for refused, reason in (
                (lambda db=db: db.rename("counter", "other"), "same slot"),
                (lambda db=db: db.pipeline(transaction=True).incr("a").incr("b").execute(), "same slot"),
                (lambda db=db: db.pipeline(transaction=True).get("a").get("b").execute(), "same slot"),
                (lambda db=db: db.eval("redis.call('INCR', KEYS[1]) redis.call('INCR', 'b')", 1, "a"), "same slot"),
                (lambda db=db: db.execute_command("MSET", "a", 1, "b"), "wrong number"),
                (lambda db=db: db.execute_command("SET", "a", 1, "NX"), "eventual"),
            ):
                with pytest.raises((redis.RedisError, ResponseError), match=reason) as raised:
                    refused()
                assert "may use any key" not in str(raised.value)
        with pytest.raises(redis.ResponseError, match="other shards"):
            proxy.eval("return redis.call('DBSIZE')", 0)
        with pytest.raises(redis.ResponseError, match="client port"):
            proxy.execute_command("CRDT.TOKEN")
        assert all(proxy.execute_command("CRDT.INFO", key) for key in KEYS)
        assert content(proxy) == expected
        assert client.delete(*KEYS[:9]) == 9
        assert client.flushdb()
        assert proxy.dbsize() == 0
        client.mset(dict.fromkeys(KEYS, 1))
        assert proxy.flushall()
        assert client.dbsize() == 0


def test_cluster_clients_are_redirected_and_bad_requests_change_nothing(make_sharded):
    sharded, (api_port,) = make_sharded(0, fsync="no", proxy=True), free_ports(1)
    sharded.prepare().extra_env[0]["RAFTKV_API_LISTEN"] = f"127.0.0.1:{api_port}"
    sharded.start(2)
    with proxy_of(sharded, db=2) as used:
        used.set(sharded.key_in(1), 1)
        assert "on shard 1, database 2 holds keys" in shards(sharded, "eventual", 2, code=1).stderr
        assert used.setnx(sharded.key_in(0), 1)
    shards(sharded, "place", "--database", 3, 1)
    assert "is placed" in shards(sharded, "eventual", 3, code=1).stderr
    assert "no database 100" in shards(sharded, "eventual", 100, code=1).stderr
    assert "must be a number" in shards(sharded, "eventual", 100_000, code=1).stderr
    shards(sharded, "eventual", 0, "--dry-run")
    assert sharded.status()["eventual"] == []
    for _ in range(2):
        shards(sharded, "eventual", 0)
    with RedisCluster("127.0.0.1", sharded[0].ports[0]) as db:
        assert [db.incr(key) for key in KEYS] == [1] * len(KEYS)
        sharded.move(0, 12_000, 1)
        assert [db.incr(key) for key in KEYS] == [2] * len(KEYS)
    url = f"http://127.0.0.1:{api_port}/kv/{sharded.key_in(1)}"
    with urlopen(url, b'{"value": "5"}'), urlopen(url) as response:
        assert json.load(response)["value"] == "5"
    with sharded.connect(0) as connection:
        key = sharded.key_in(1)
        assert str(connection.call("INCR", key)) == f"MOVED {slot_of(key)} {sharded[1].addresses[0]}"
        assert "eventual" in connection.call("BRANCH.CREATE", "b")


def test_a_move_waits_for_a_member_that_is_cut_off_and_keeps_its_writes(make_sharded):
    sharded = make_sharded(2, nodes=3, fsync="no", proxy=True, faults="yes")
    shards(sharded, "eventual", 1)
    key, cut = sharded.key_in(1), sharded[1].follower()
    members = [node_of(sharded, 1, node) for node in range(3)]
    for member in members:
        cluster_wait(lambda member=member: member.get(key) is None and member.execute_command("CRDT.TOKEN"), "the mode")
    members[cut].execute_command("FAULT", "CUT", "*")
    sharded.move_key(key, 0, wait=False)
    name = sharded[1].members[cut].node_id
    wait_until(lambda: f"it waits for {name}" in sharded.status()["last_error"], "the reason")
    for db in (*members, proxy_of(sharded, 1, cut), proxy_of(sharded)):
        db.incr(key)
    members[cut].execute_command("FAULT", "HEAL")
    sharded.wait_idle()
    for node in range(3):
        cluster_wait(lambda node=node: node_of(sharded, 0, node).get(key) == b"5", "all increments")
        cluster_wait(lambda node=node: members[node].dbsize() == 0, "the old copy is gone")

    survivor = sharded[0].follower()
    sharded[0].kill(*{0, 1, 2} - {survivor})
    with RaftKV(sharded[1].addresses, db=1) as client:
        assert [db.incr(key) for db in (proxy_of(sharded, 1), client)] == [6, 7]
    sharded.heal()
    for node in range(3):
        cluster_wait(lambda node=node: node_of(sharded, 0, node).get(key) == b"7", "the writes without a quorum")

    # Alone after a restart, a member takes the slot that it has gained, and not the one that it has lost.
    for shard in sharded.shards:
        shard.kill(0, 1, 2)
        shard.start(cut)
    assert cluster_wait(lambda: node_of(sharded, 0, cut).incr(key), "a write without a leader") == 8
    wait_until(lambda: sharded[1].status(cut), "the start")
    with pytest.raises(redis.RedisError, match="lacks the slot"):
        node_of(sharded, 1, cut).incr(key)
    assert node_of(sharded, 1, cut).dbsize() == 0


def test_a_member_that_is_cut_off_during_a_move_refuses_only_that_batch(make_sharded, tmp_path):
    sharded, hold = make_sharded(0, nodes=3, fsync="no", faults="yes", request_timeout_ms=3000), tmp_path / "hold"
    for _ in range(2):
        sharded.prepare().patches = dict.fromkeys(range(3), Patch.of(hold_moves, str(hold)))
    sharded.start(2)
    shards(sharded, "eventual", 1)
    moving, staying, cut = sharded.key_in(1, "moving"), sharded.key_in(1, "staying"), sharded[1].follower()
    member = node_of(sharded, 1, cut)
    cluster_wait(lambda: member.execute_command("CRDT.TOKEN"), "the mode")
    member.incr(moving)
    hold.touch()
    sharded.move_key(moving, 0, wait=False)
    wait_until(hold.with_suffix(".reached").exists, "the staged keys")
    member.execute_command("FAULT", "CUT", "*")
    hold.unlink()
    sharded.wait_idle()
    with pytest.raises(redis.exceptions.TryAgainError, match=f"slot {slot_of(moving)} is moving.*nothing was done"):
        member.incr(moving)
    assert [member.get(moving), member.incr(staying)] == [b"1", 1]
    member.execute_command("FAULT", "HEAL")
    cluster_wait(lambda: member.dbsize() == 1, "the old copy is gone")
    cluster_wait(lambda: node_of(sharded, 0).get(moving) == b"1", "only the acknowledged increment")


def test_an_existing_database_spreads_on_request_under_writes_and_the_setting_creates_another(make_sharded):
    sharded = make_sharded(0, fsync="no", proxy=True)
    sharded.prepare().extra_env[0]["RAFTKV_EVENTUAL"] = "1"
    sharded.start(3)
    proxy, stop = proxy_of(sharded, 1), Event()
    fill(proxy)
    expected = content(proxy)
    assert node_of(sharded, 0).dbsize() == 67
    counters = [f"n{number}" for number in range(20)]

    def count(db):
        rounds = 0
        while not stop.is_set():
            for key in counters:
                db.incr(key)
            rounds += 1
        return rounds

    with ThreadPoolExecutor() as pool, RaftKV(sharded[0].addresses, db=1) as client:
        client.ping()
        counting = [pool.submit(count, db) for db in (proxy_of(sharded), client)]
        try:
            shards(sharded, "eventual", 1)
            sharded.move(0, 9000, 2)
            sharded.rebalance()
        finally:
            stop.set()
        total = sum(future.result() for future in counting)
        assert client.mget(counters) == [b"%d" % total] * len(counters)
    assert proxy.delete(*counters) == len(counters)
    assert content(proxy) == expected
    assert all(node_of(sharded, shard).dbsize() > 5 for shard in range(3))

    sharded[2].stop(0)
    sharded[2].extra_env[0]["RAFTKV_EVENTUAL"] = "4"
    sharded[2].start(0)
    wait_until(lambda: {"database": 4, "spread": True} in sharded.status()["eventual"], "the new database")


def test_a_spread_database_outlasts_unsharding_and_flushall_finds_it_from_one_on_shard_0(make_sharded):
    sharded = make_sharded(0, fsync="no", proxy=True, session_ttl_s=1)
    sharded.prepare().extra_env[0]["RAFTKV_EVENTUAL"] = "2"
    sharded.prepare()
    sharded.prepare().extra_env[0] |= {"RAFTKV_EVENTUAL": "1", "RAFTKV_SHARD_ONLY": "yes"}
    sharded[0].start_all()
    sharded[1].start_all()
    sharded[2].start_all()
    for shard in sharded.shards[:2]:
        shard.wait_founded()
    sharded.add(1)
    shards(sharded, "eventual", 1)
    proxy = proxy_of(sharded)
    with RaftKV(sharded[1].addresses, db=2) as client:
        for db in (client, proxy_of(sharded, 1, db=2)):
            fill(proxy)
            db.mset({"a": 1, "b": 2})
            assert db.flushall()
            assert (proxy.dbsize(), db.dbsize()) == (0, 0)
    fill(proxy)
    expected = content(proxy)
    sharded.remove(1)
    wait_until(lambda: not sharded.status()["enabled"], "an unsharded cluster")
    assert content(node_of(sharded, 0)) == expected
    sharded.add(2)
    assert content(proxy) == expected
    assert node_of(sharded, 2).dbsize() > 5


def test_a_node_that_restarts_without_a_leader_does_not_take_its_shard_for_all(make_sharded):
    sharded = make_sharded(2, nodes=3, fsync="no", proxy=True)
    shards(sharded, "eventual", 1)
    here, there = sharded.key_in(0), sharded.key_in(1)
    cluster_wait(lambda: node_of(sharded, 0).execute_command("CRDT.TOKEN"), "the mode")
    proxy_of(sharded).mset({here: 1, there: 1})
    sharded[0].kill(0, 1, 2)
    sharded[0].start(0)
    cluster_wait(lambda: proxy_of(sharded).incr(here), "a write without a leader")
    with sharded.connect_proxy() as proxy, RaftKV(sharded[0].addresses[:1], db=1, deadline_s=1) as client:
        proxy.request("SELECT", 1)
        for line in ("DBSIZE", "KEYS *", "SCAN 0", "FLUSHDB", "FLUSHALL", "EVAL return(redis.call('DBSIZE')) 0"):
            assert "find the other shards" in str(proxy.call(*line.split()))
        for atomic in (False, True):
            with pytest.raises(redis.RedisError, match="find the other shards"):
                proxy_of(sharded).pipeline(transaction=atomic).get(here).dbsize().execute()
        for call in (client.dbsize, client.flushdb):
            with pytest.raises(NoLeaderError):
                call()
        sharded.heal()
        wait_until(lambda: proxy.call("DBSIZE") == 2, "all keys")


@pytest.mark.parametrize("target", [0, 1])
def test_no_move_expires_keys_after_the_clock_of_one_shard_was_ahead(make_sharded, tmp_path, target):
    sharded, clock = make_sharded(2, fsync="no", proxy=True), JumpingClock(tmp_path / "skew")
    shards(sharded, "eventual", 1)
    keys, proxy = [sharded.key_in(0), sharded.key_in(1)], proxy_of(sharded)
    sharded[1].kill(0)
    clock.set_offset(3600)
    sharded[1].start_patched(0, clock.patch)
    sharded[1].wait_ready()
    for key in keys:
        cluster_wait(lambda key=key: proxy.set(key, 1, ex=600), "a write")
    clock.set_offset(0)
    sharded.move_key(keys[1 - target], target, wait=False)
    wait_until(
        lambda: "eventual databases" in sharded.status()["last_error"] or sharded.owner(keys[1 - target]) == target,
        "the move or its refusal",
    )
    assert proxy.mget(keys) == [b"1", b"1"]

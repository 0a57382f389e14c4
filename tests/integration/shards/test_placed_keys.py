"""``raftkv shards place`` on real shards, as the proxy port, the Python client and cluster clients see it."""

from concurrent.futures import ThreadPoolExecutor

import pytest
import redis
from redis.cluster import RedisCluster

from chaos.cluster import wait_until
from chaos.shards import ShardedCluster
from raftkv.client import RaftKV
from raftkv.client.topology import Topology
from tests.integration.cli.test_shards import shards
from tests.integration.shards.test_shard_backup import restore, run
from tests.ports import free_ports

KEYS = [b"rq:%d" % number for number in range(40)]
OTHERS = [b"other:%d" % number for number in range(40)]
START_JOB = "return redis.call('HINCRBY', 'rq:job:' .. redis.call('LPOP', KEYS[1]), 'starts', 1)"


def proxy_of(sharded, shard=0, **options):
    return redis.Redis("127.0.0.1", sharded.proxy_ports[shard][0], socket_timeout=30, **options)


def coordinated(sharded):
    """Return how many transactions the nodes have coordinated."""
    total = 0
    for shard in sharded.shards:
        with redis.Redis("127.0.0.1", shard.ports[0]) as node:
            total += sum(
                count for name, count in node.info("sharding").items() if name.endswith(("one_shard", "several_shards"))
            )
    return total


def work(db):
    """Use placed keys together in every way, and leave none."""
    db.mset({"rq:a": 1, "rq:b": 2})
    db.rpush("rq:queue", 7, 8)
    assert db.eval(START_JOB, 1, "rq:queue") == 1
    assert db.blpop(["rq:empty", "rq:queue"], 1)[1] == b"8"
    assert db.pipeline(transaction=True).rename("rq:a", "rq:c").incr("rq:b").execute()[1] == 3
    assert db.delete("rq:b", "rq:c", "rq:job:7") == 3


def test_placed_keys_need_no_coordinator_and_are_listed_once(make_sharded, monkeypatch):
    sharded = make_sharded(1, spares=2, fsync="no", proxy=True)
    with sharded.connect() as connection:
        connection.request("MSET", *(word for key in KEYS + OTHERS for word in (key, key)))
    shards(sharded, "place", "--prefix", "rq:", 0)
    shards(sharded, "add", sharded[1].addresses[0], sharded[2].addresses[0])
    assert "placed on shard 1, in slot 0: prefix 'rq:'" in shards(sharded, "place", "--prefix", "rq:", 1).stdout
    shards(sharded, "place", "--database", 3, 2)
    assert "database 3" in shards(sharded, "status").stdout
    assert "holds the key 'other:" in shards(sharded, "place", "--prefix", "other:", 1, code=1).stderr

    for number in (0, 3):
        with proxy_of(sharded, db=number) as proxy, RaftKV(sharded[0].addresses, db=number) as client:
            work(proxy)
            work(client)
    with proxy_of(sharded, db=3) as proxy, RaftKV(sharded[0].addresses, db=3) as client:
        assert [db.eval("return redis.call('INCR', 'undeclared')", 0) for db in (proxy, client)] == [1, 2]
    assert coordinated(sharded) == 0

    with proxy_of(sharded) as proxy, RaftKV(sharded[0].addresses) as client:
        for db in (proxy, client):
            assert db.mget(KEYS + OTHERS) == KEYS + OTHERS
            assert sorted(db.scan_iter(count=7)) == sorted(db.keys()) == sorted(KEYS + OTHERS)
            assert db.dbsize() == 80
    assert coordinated(sharded) > 0
    with RedisCluster("127.0.0.1", sharded[0].ports[0]) as db:
        assert [*map(db.get, KEYS + OTHERS)] == KEYS + OTHERS

    load = Topology.load  # a client of release 0.2.0 knows no rules
    monkeypatch.setattr(Topology, "load", lambda self, address, reply: load(self, address, reply | {b"placed": []}))
    with RaftKV(sharded[0].addresses) as client:
        work(client)
        assert [client.append(key, "") for key in KEYS] == [*map(len, KEYS)]


def test_waiters_watchers_and_caches_follow_a_new_rule_and_its_moves(make_sharded):
    sharded = make_sharded(2, fsync="no", proxy=True)
    queue, watched, cached, popped = (sharded.key_in(0, f"rq:{name}") for name in "abcd")
    with (
        proxy_of(sharded) as proxy,
        proxy_of(sharded) as waiter,
        sharded.connect(0) as cache,
        sharded.connect(0) as idle,
        sharded.connect(0) as stream,
        ThreadPoolExecutor() as pool,
        proxy.pipeline() as transaction,
    ):
        pop = pool.submit(idle.request, "BLPOP", popped, 20)
        wait_until(lambda: proxy.info("clients")["blocked_clients"] == 1, "the first client blocks")
        proxy.rpush(popped, "delivered")
        assert pop.result()[1] == b"delivered"
        pop = pool.submit(waiter.blpop, queue, 20)
        transaction.watch(watched)
        for words in (("HELLO", 3), ("CLIENT", "TRACKING", "ON"), ("GET", cached)):
            cache.request(*words)
        stream.request("HELLO", 3)
        stream.request("RAFT.WATCH", "KEY", cached)
        shards(sharded, "place", "--prefix", "rq:", 1)
        wait_until(lambda: "rules have changed" in str(stream.read()), "the watch ends")
        assert cache.read()[0] == b"invalidate"
        proxy.set(watched, 1)
        transaction.multi()
        with pytest.raises(redis.WatchError):
            transaction.set(watched, 2).execute()
        shards(sharded, "place", "--prefix", "rq:", 0)
        proxy.rpush(queue, "job")
        assert pop.result()[1] == b"job"
        with RaftKV(sharded[0].addresses) as client:
            work(client)
            assert proxy.delete(watched) == 1
            assert "no keys are placed" in shards(sharded, "unplace", "--prefix", "rq:").stdout
            work(client)
        work(proxy)


def test_fencing_tokens_rise_although_a_client_does_not_know_the_shards_yet(make_sharded):
    sharded, tokens = make_sharded(1, spares=1, fsync="no", proxy=True), []
    shards(sharded, "place", "--prefix", "rq:", 0)

    def acquire(client):
        with client.lock("rq:lock") as lock:
            tokens.append(lock.fencing_token)

    with RaftKV(sharded[0].addresses) as early, RaftKV(sharded[0].addresses) as late:
        acquire(early)
        sharded.add(1)
        late.ping()
        assert (early.sharded, late.sharded) == (False, True)
        acquire(late)
        acquire(early)
    assert tokens == sorted({*tokens})
    with proxy_of(sharded) as proxy, RaftKV(sharded[0].addresses) as client:
        assert [db.eval("return #KEYS", 2, "rq:a", "rq:a:fence", 1, 2) for db in (proxy, client)] == [2, 2]


def test_a_pattern_of_sort_leaves_the_slot_of_its_hash_tag_under_a_rule(make_sharded):
    sharded = make_sharded(2, fsync="no", proxy=True)
    shards(sharded, "place", "--prefix", "rq:", 1)
    with proxy_of(sharded) as proxy:
        proxy.rpush("{a}ids", 1)
        proxy.set("rq:{a}1", "placed")
        assert proxy.sort("{a}ids", get="rq:{a}*") == [b"placed"]
        assert proxy.eval("return redis.call('SORT', KEYS[1], 'GET', 'rq:{a}*')", 1, "{a}ids") == [b"placed"]


def test_placed_keys_are_restored_exported_and_imported(make_sharded, tmp_path):
    sharded, backup = make_sharded(2, fsync="no", proxy=True), tmp_path / "backup"
    shards(sharded, "place", "--prefix", "rq:", 1)
    with proxy_of(sharded) as proxy:
        proxy.mset({key: key for key in KEYS + OTHERS})
    run("backup", "-p", sharded[1].ports[0], "-o", backup)
    run("export", tmp_path / "dump.rdb", "--from", sharded[0].addresses[0])
    new = ShardedCluster(tmp_path / "new", ports=free_ports, proxy=True)
    for _ in range(2):
        new.prepare()
    restore(backup, new)
    try:
        new.heal()
        shards(new, "place", "--prefix", "rq:", 0)
        shards(new, "place", "--prefix", "more:", 1)
        with proxy_of(new) as proxy:
            assert (proxy.mget(KEYS + OTHERS), proxy.dbsize()) == (KEYS + OTHERS, 80)
            proxy.flushall()
            run("import", tmp_path / "dump.rdb", "--to", new[0].addresses[0])
            assert (proxy.mget(KEYS + OTHERS), proxy.dbsize()) == (KEYS + OTHERS, 80)
    finally:
        new.close()

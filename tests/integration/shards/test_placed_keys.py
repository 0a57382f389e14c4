"""``raftkv shards place`` on real shards, as the proxy port, the Python client and cluster clients see it."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
import redis
from redis.cluster import RedisCluster

from chaos.cluster import wait_until
from chaos.patches import Patch
from chaos.shards import ShardedCluster
from raftkv.client import RaftKV, ResponseError
from raftkv.client.topology import Topology
from raftkv.machine.shards.guard import CrossSlotError
from raftkv.protocol.change_merge import ChangeMerger, ShardStream
from tests.injected.outdated_rules import route_as_if_placed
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


def test_commands_that_were_routed_by_a_removed_rule_are_routed_again(make_sharded):
    sharded = make_sharded(1, spares=1, fsync="no", proxy=True)
    sharded[1].kill(0)
    sharded[1].patches[0] = Patch.of(route_as_if_placed, "rq:")
    sharded.heal()
    sharded.add(1)

    def both(db):
        db.mset({"rq:a": 1, "rq:b": 2})
        return db.pipeline(transaction=False).mset({"rq:a": 3, "rq:b": 4}).get("rq:b").delete("rq:a", "rq:b").execute()

    def watched(db, *keys):
        def body(transaction):
            queue = transaction if (own := transaction.multi()) is None else own
            queue.set("rq:a", 5).set("rq:b", 6).execute()

        db.transaction(body, *keys)
        return db.delete("rq:a", "rq:b")

    def forged(db):
        script = "redis.call('INCR', KEYS[1]); return redis.error_reply(ARGV[1])"
        for text in (str(CrossSlotError()), "CROSSSLOT of my own"):
            with pytest.raises((redis.ResponseError, ResponseError), match=text[10:20]):
                db.eval(script, 2, "rq:{a}", "rq:{a}b", text)
        return db.getdel("rq:{a}")

    cases = [
        (work, None),
        (lambda db: both(db)[1:], [b"4", 2]),
        (lambda db: db.pipeline(transaction=True).get("rq:a").get("rq:b").execute(), [None, None]),
        (lambda db: db.eval("return #KEYS", 2, "rq:a", "rq:b"), 2),
        (lambda db: db.blpop(["rq:a", "rq:b"], 0.05), None),
        (lambda db: watched(db, "rq:a"), 2),
        (lambda db: watched(db, "rq:a", "rq:b"), 2),
        (forged, b"2"),
    ]
    shards(sharded, "place", "--prefix", "rq:", 0)
    clients = [RaftKV(sharded[0].addresses) for _ in cases]
    with proxy_of(sharded, 1) as proxy, ThreadPoolExecutor() as pool:
        try:
            for client in clients:
                client.get("rq:a")
            with pytest.raises(ResponseError, match="of my own"):
                clients[0].eval(
                    "return redis.error_reply('CROSSSLOT of my own' .. redis.call('INCR', KEYS[1]))", 2, "rq:n", "rq:m"
                )
            assert proxy.getdel("rq:n") == b"1"
            shards(sharded, "unplace", "--prefix", "rq:")
            for client, (run_case, expected) in zip(clients, cases, strict=True):
                assert [run_case(proxy), run_case(client)] == [expected] * 2
        finally:
            for client in clients:
                client.close()
        pop = pool.submit(proxy.blpop, ["rq:b", "rq:a"], 10)
        wait_until(lambda: pop.done() or proxy.info("clients")["blocked_clients"], "the client blocks")
        proxy.rpush("rq:b", "job")
        assert pop.result() == (b"rq:b", b"job")


def test_a_creation_after_a_change_of_rules_follows_the_deletion_before_it(make_sharded):
    sharded = make_sharded(2, fsync="no", proxy=True)
    key, last = sharded.key_in(1, "rq:"), sharded.key_in(1, "last")

    def start(stack, after):
        merger, connections = ChangeMerger(ShardStream, after), []
        for shard in (0, 1):
            stream = merger.streams.setdefault(shard, ShardStream(shard, None))
            connections.append(
                redis.Connection(host="127.0.0.1", port=sharded[shard].ports[0], protocol=3, socket_timeout=20)
            )
            stack.callback(connections[-1].disconnect)
            connections[-1].send_command(*stream.watch_command([b"PREFIX", b""], sharded=True))
            stream.on_started(connections[-1].read_response())
        return merger, connections

    def deliver(merger, connections, shard, until):
        """Receive the stream of one shard up to the command ``until``, and return what can then be delivered."""
        stream = merger.streams[shard]
        while not any(item[1] == until for _, item in stream.entries):
            stream.on_changes(*connections[shard].read_response(push_request=True)[1:])
        return [ready.entries.popleft()[1][1] for ready in iter(merger.next_stream, None)]

    with proxy_of(sharded) as proxy, ExitStack() as stack:
        live = start(stack, None)
        before = {shard: stream.position for shard, stream in live[0].streams.items()}
        proxy.set(key, 1)
        proxy.delete(key)
        shards(sharded, "place", "--prefix", "rq:", 0)
        proxy.incr(key)
        proxy.rpush(last, 1)
        for watch in (live, start(stack, before)):
            assert deliver(*watch, 0, b"incrby") == []
            assert [cause for cause in deliver(*watch, 1, b"rpush") if cause != b"rpush"] == [b"set", b"del", b"incrby"]
        with RaftKV(sharded[0].addresses) as client:  # only the stream that waits is from before the change
            after = f"0:{before[0]},1:{live[0].streams[1].position}"
            with client.changes(key, after=after) as changes:
                assert next(changes).cause == "incrby"

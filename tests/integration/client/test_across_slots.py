"""The client sees one keyspace: commands, transactions and scripts with keys in any slots take effect exactly once."""

from __future__ import annotations

import asyncio
import io
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from chaos.cluster import wait_until
from chaos.patches import Patch
from chaos.shards import ShardedCluster
from raftkv.admin.endpoint import Endpoint
from raftkv.cli.shell.repl import Options, Shell
from raftkv.client import AsyncRaftKV, AuthError, CrossSlotError, RaftKV, ResponseError, WatchError
from tests.injected.proxy import fail_the_first_count_of_subscribers
from tests.integration.client.lost_replies import LOST, intercept
from tests.integration.conftest import wait_for_version
from tests.integration.releases import BEFORE_AUTOPILOT, SUPPORTS
from tests.ports import free_ports
from tests.repetition import each_once

TRANSFER = "redis.call('DECRBY', KEYS[1], ARGV[1]) return redis.call('INCRBY', KEYS[2], ARGV[1])"


@pytest.fixture
def client(sharded):
    with RaftKV(sharded[1].addresses, decode_responses=True) as client:
        client.flushall()
        yield client


@pytest.fixture
def keys(sharded):
    """One key of each shard."""
    return [sharded.key_in(shard) for shard in range(3)]


@pytest.mark.quick
def test_commands_scripts_and_transactions_take_keys_of_all_shards(client, keys):
    a, b, c = keys
    assert client.mset({a: 1, b: 2, c: 3})
    assert client.mget([c, "missing", a, b]) == ["3", None, "1", "2"]
    assert client.pipeline(transaction=True).incr(a).get(c).incr(b).execute() == [2, "3", 3]
    assert client.pipeline(transaction=True).get(a).get(b).execute() == ["2", "3"]
    assert client.register_script(TRANSFER)(keys=[c, a], args=[2]) == 4
    assert client.rename(a, c)
    with pytest.raises(ResponseError, match="no such key"):
        client.rename(a, b)
    assert client.pipeline().incr(c).mget(keys).delete(*keys).incr(c).execute() == [5, [None, "3", "5"], 2, 1]


def test_the_asyncio_client_does_the_same(sharded, client, keys):
    async def increment(db):
        async def body(transaction):
            first, last = await transaction.mget([keys[0], keys[2]])
            await transaction.multi().set(keys[0], int(first) + 1).set(keys[2], int(last) + 1).execute()

        await db.transaction(body, keys[0], keys[2])
        await db.pipeline(transaction=True).incr(keys[1]).incr(keys[0]).execute()

    async def run():
        async with AsyncRaftKV(sharded[0].addresses) as db:
            await db.mset(dict.fromkeys(keys, 0))
            await asyncio.gather(*(increment(db) for _ in range(5)))

    asyncio.run(run())
    assert client.mget(keys) == ["10", "5", "5"]


def test_other_clients_of_the_port_keep_the_rules_of_redis_cluster(sharded, client, keys):
    with sharded.connect(0) as connection:
        assert connection.call("MGET", *keys).startswith("CROSSSLOT")
        connection.request("RAFT.KEYSPACE", "ALL")
        connection.request("SET", keys[1], "x")
        assert connection.request("MGET", *keys) == [None, b"x", None]
        assert connection.request("DBSIZE") == 1
        connection.request("RAFT.KEYSPACE", "SHARD")
        assert connection.call("GET", keys[1]).startswith("MOVED")
        connection.request("RAFT.KEYSPACE", "ALL")
        connection.request("RESET")
        assert connection.call("MGET", *keys).startswith("CROSSSLOT")


@pytest.mark.parametrize("watched", [[0], [0, 1], [1, 2]])
def test_a_change_of_any_watched_key_fails_the_transaction(client, keys, watched):
    names = [keys[at] for at in watched]
    for changed in names:
        with client.watch(*names) as transaction:
            transaction.get(changed)
            client.incr(changed)
            with pytest.raises(WatchError):
                transaction.multi().set(keys[2], "lost").set("other", "lost").execute()
    with client.watch(*names) as transaction:
        assert [transaction.get(name) for name in names] == ["1"] * len(names)
        assert transaction.multi().incr(keys[2], 10).incr("other").execute() == [10 + (2 in watched), 1]


def test_a_blocked_pop_takes_one_element_from_any_of_its_shards(sharded, client, keys):
    def blocked():
        with sharded.connect(2) as connection:
            return b"blocked_clients:1" in bytes(connection.request("INFO", "clients"))

    assert client.blpop(keys, 0.05) is None
    with ThreadPoolExecutor(1) as pool:
        pop = pool.submit(client.blpop, keys, 20)
        wait_until(blocked, "the pop is blocked")
        client.pipeline(transaction=True).rpush(keys[1], "second").rpush(keys[0], "first").execute()
        assert list(pop.result()) == [keys[0], "first"]
        assert client.blmove(keys[1], keys[2], 20, "LEFT", "LEFT") == "second"
        entry = client.xadd(keys[0], {"a": 1})
        assert entry in str(client.xread({keys[0]: "0", keys[1]: "$"}, block=20_000))
    client.set(keys[1], "text")
    with pytest.raises(ResponseError, match="WRONGTYPE"):
        client.blpop(keys[1:], 0)


def test_permissions_cover_every_key(sharded, client, keys):
    client.execute("ACL", "SETUSER", "two", "on", ">secret", f"~{keys[0]}", f"~{keys[1]}", "+@all", "-del")
    with RaftKV(sharded[0].addresses, username="two", password="secret") as limited:
        assert limited.mset(dict.fromkeys(keys[:2], 1))
        for forbidden in (
            lambda: limited.mset(dict.fromkeys(keys, 2)),
            lambda: limited.mget(keys),
            limited.pipeline(transaction=True).incr(keys[0]).incr(keys[2]).execute,
            limited.watch(*keys).__enter__,
        ):
            with pytest.raises(AuthError):
                forbidden()
        with pytest.raises(ResponseError, match="user executing the script"):
            limited.eval("return redis.call('DEL', KEYS[1])", 2, *keys[:2])
    assert client.mget(keys) == ["1", "1", None]


WRITES = {
    "transaction": (lambda db, a, b: db.pipeline(transaction=True).lpop(a).rpush(b, "x").execute(), ["x", 1], 1),
    "lmove": (lambda db, a, b: db.lmove(a, b, "LEFT", "LEFT"), "x", 1),
    "blmove": (lambda db, a, b: db.blmove(a, b, 20, "LEFT", "LEFT"), "x", 1),
    "rename": (lambda db, a, b: db.rename(a, b), True, 2),
}


@each_once(moves=[False, True], name=WRITES)
def test_a_retry_gets_the_reply_that_was_lost(sharded, client, name, moves):
    (write, reply, count), a, b = WRITES[name], sharded.key_in(0, name), sharded.key_in(2, name)
    client.rpush(a, "x", "y")

    def lose_reply(exchange, perform):
        assert perform(exchange).error is None
        if moves:  # the shard of the session is left without any of the keys
            sharded.move_key(b, 1)
            client.exists(b)
        return LOST

    intercept(client, lose_reply)
    assert write(client, a, b) == reply
    assert (client.llen(a), client.llen(b)) == (2 - count, count)


@pytest.mark.parametrize("fails", [False, True])
def test_a_delayed_attempt_does_not_run_after_its_retry(sharded, client, fails):
    a, b, delayed = sharded.key_in(0, "late"), sharded.key_in(2, "late"), []

    def delay(exchange, _perform):
        delayed.append(exchange)
        if not fails:
            sharded.move_key(b, 1)
        return LOST

    client.set(a, "first") if not fails else client.delete(a)
    intercept(client, delay)
    assert (client.pipeline().rename(a, b).execute(raise_on_error=False) == [True]) is not fails
    if not fails:
        sharded.move_key(b, 2)
    with RaftKV(sharded[0].addresses) as other:  # a write of the same client would acknowledge the request
        other.set(a, "second")
    assert client._pool.perform(delayed[0]).error is None
    assert client.mget([a, b]) == ["second", None if fails else "first"]


def test_pipelines_keep_their_order_while_transactions_lock_their_keys(sharded, client, keys):
    stop, (a, b, c) = threading.Event(), keys

    def lock():
        while not stop.is_set():
            client.pipeline(transaction=True).rpush(a, "-").rpush(b, "-").incr(c).execute()

    with ThreadPoolExecutor(2) as pool, RaftKV(sharded[0].addresses) as other:
        lockers = [pool.submit(lock) for _ in range(2)]
        try:
            for first in range(0, 600, 10):
                pipeline = other.pipeline()
                for number in range(first, first + 10):
                    pipeline.rpush(a, number).lindex(a, 0).rpush(b, number)
                pipeline.execute()
        finally:
            stop.set()
        for locker in lockers:
            locker.result()
    for key in (a, b):
        items = client.lrange(key, 0, -1)
        assert [int(item) for item in items if item != "-"] == [*range(600)]
        assert items.count("-") == int(client.get(c)) > 0


def test_the_shell_reaches_keys_of_several_shards(sharded, client, keys):
    (a, b, c), output = keys, io.BytesIO()
    host, port = sharded[0].addresses[0].split(":")
    shell = Shell(Options(Endpoint(host, int(port))), output)
    shell.execute_lines([f"MSET {a} 1 {b} 2", "MULTI", f"INCR {a}", f"INCR {c}", "EXEC"])
    shell.execute_lines([f"WATCH {b}", f"GET {c}", "MULTI", f"INCR {b}", f"INCR {c}", "EXEC", "DBSIZE"])
    shell.close()
    assert output.getvalue().decode().split() == [
        "OK",
        "OK",
        "QUEUED",
        "QUEUED",
        "2",
        "1",
        "OK",
        "1",
        "OK",
        "QUEUED",
        "QUEUED",
        "3",
        "2",
        "1",
    ]


@pytest.mark.parametrize("nodes", [1, pytest.param(3, marks=pytest.mark.soak)])
def test_counters_stay_exact_while_coordinators_and_leaders_are_killed(make_sharded, nodes):
    cluster = make_sharded(2, nodes, fsync="no")
    a, b, stop, done = cluster.key_in(0), cluster.key_in(1), threading.Event(), []

    def work(db, by_script):
        while not stop.is_set():
            if by_script:
                done.append(db.eval(TRANSFER, 2, a, b, 1))
            else:
                left, right = db.pipeline(transaction=True).decr(a).incr(b).execute()
                assert left == -right
                done.append(right)

    def progress(workers):
        count = len(done)
        wait_until(lambda: len(done) > count + 20 or any(item.done() for item in workers), "progress", 60)

    with RaftKV(cluster.addresses, deadline_s=60) as db, ThreadPoolExecutor(4) as pool:
        workers = [pool.submit(work, db, number % 2) for number in range(4)]
        try:
            for shard in (1, 0, 1):  # the leader of shard 1 coordinates
                progress(workers)
                cluster[shard].kill(cluster[shard].leader())
                if nodes > 1:
                    progress(workers)
                cluster.heal()
            cluster.move_key(b, 0)
            progress(workers)
        finally:
            stop.set()
        for worker in workers:
            worker.result()
        assert sorted(done) == [*range(1, len(done) + 1)]
        assert db.mget([a, b]) == [b"-%d" % len(done), b"%d" % len(done)]


def test_shards_of_the_previous_release_give_crossslot_until_all_are_upgraded(make_sharded, releases):
    cluster = make_sharded(0, fsync="no")
    for shard in [cluster.prepare(), cluster.prepare()]:
        releases.found(shard, BEFORE_AUTOPILOT)
    version = str(SUPPORTS[BEFORE_AUTOPILOT])
    wait_until(lambda: all(item.status(0)["cluster_version"] == version for item in cluster.shards), "version 9")
    cluster.add(1)
    a, b = cluster.key_in(0), cluster.key_in(1)
    with RaftKV(cluster.addresses, decode_responses=True) as db:
        for shard in reversed(cluster.shards):
            for attempt in (
                lambda: db.mset({a: 1, b: 2}),
                lambda: db.mget([a, b]),
                lambda: db.blpop([a, b], 0),
                lambda: db.eval(TRANSFER, 2, a, b, 1),
                db.pipeline(transaction=True).incr(a).incr(b).execute,
                lambda: db.transaction(lambda tx: tx.multi().incr(b).execute(), a),
                lambda: db.transaction(lambda _tx: None, a, b),
            ):
                with pytest.raises(CrossSlotError, match="CROSSSLOT") as caught:
                    attempt()
                assert caught.value.definite
            assert db.transaction(lambda tx: tx.multi().exists(a).execute(), a) == [0]
            shard.kill(0)
            shard.heal()
            wait_for_version(shard)
        assert db.pipeline(transaction=True).incr(a).incr(b).execute() == [1, 1]


def test_a_watched_transaction_publishes_to_a_channel_of_another_shard(make_sharded):
    sharded = make_sharded(2, proxy=True, fsync="no")
    key, channel = sharded.key_in(0), sharded.key_in(1)
    with RaftKV(sharded.addresses) as client, sharded.connect(1) as subscriber:
        subscriber.request("SSUBSCRIBE", channel)
        with client.watch(key) as transaction:
            assert transaction.multi().incr(key).add("SPUBLISH", channel, "news").execute() == [1, 1]
        assert subscriber.read()[-1] == b"news"
        with sharded.connect_proxy(0) as proxy:
            for words in ("MULTI",), ("SPUBLISH", channel, "more"), ("WAIT", 0, 0), ("INCR", key):
                proxy.request(*words)
            assert proxy.request("EXEC") == [1, 0, 2]


@pytest.mark.parametrize("other", [0, 1], ids=["one slot", "two shards"])
def test_the_server_commands_of_a_transaction_do_not_depend_on_its_keys(client, keys, sharded, other):
    channel = f"{{{keys[0]}}}{other}"

    def transaction():
        return client.pipeline(transaction=True).incr(keys[0]).strlen(keys[other])

    with sharded.connect(0) as subscriber:
        subscriber.request("SSUBSCRIBE", channel)
        intercept(client, lambda exchange, perform: perform(exchange) and LOST)
        assert transaction().add("SPUBLISH", channel, "news").add("ECHO", "hi").execute()[2:] == [1, "hi"]
        client.spublish(channel, "end")
        assert [subscriber.read()[-1] for _ in range(2)] == [b"news", b"end"]
    with pytest.raises(ResponseError, match="cannot hold SLOWLOG RESET"):
        transaction().add("SLOWLOG", "RESET").execute()
    assert client.get(keys[0]) == "1"


def test_a_transaction_does_not_run_until_its_receivers_are_counted(tmp_path):
    with closing(ShardedCluster(tmp_path, ports=free_ports, fsync="no")) as sharded:
        for _ in range(2):
            sharded.prepare().patches[0] = Patch.of(fail_the_first_count_of_subscribers)
        sharded.start(2)
        with RaftKV(sharded.addresses) as client, sharded.connect(0) as first, sharded.connect(1) as second:
            transaction = client.pipeline(transaction=True).incr("sent")
            for shard, subscriber in enumerate((first, second)):
                subscriber.request("SSUBSCRIBE", channel := sharded.key_in(shard))
                transaction.add("SPUBLISH", channel, "news")
            assert transaction.execute() == [1, 1, 1]

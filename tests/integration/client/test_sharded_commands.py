"""The client's features on a sharded cluster, also while slots move."""

from __future__ import annotations

import asyncio
import io
import runpy
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import cycle
from pathlib import Path

import pytest

from chaos.cluster import wait_until
from raftkv.admin.endpoint import Endpoint
from raftkv.cli.shell.repl import Options, Shell
from raftkv.client import AsyncRaftKV, BoltClient, DiskDB, RaftKV, VoltClient, WatchError

EXAMPLES = Path(__file__).resolve().parents[3] / "examples"


@pytest.fixture
def client(sharded):
    with RaftKV(sharded[1].addresses, decode_responses=True) as client:
        client.flushall()
        yield client


def fill(client, count):
    pipeline = client.pipeline()
    for number in range(count):
        pipeline.set(f"k{number}", number)
    pipeline.execute()
    return sorted(f"k{number}" for number in range(count))


def move_away(cluster, key):
    cluster.move_key(key, (cluster.owner(key) + 1) % 3)


@contextmanager
def moving_slots(cluster):
    """Move a range of slots from shard to shard, and provide the list of the moves that have finished."""
    stop, moves = threading.Event(), []

    def move():
        for target in cycle((1, 2, 0)):
            cluster.move(0, 2000, target)
            moves.append(target)
            if stop.is_set() and target == 0:
                return

    with ThreadPoolExecutor(1) as pool:
        mover = pool.submit(move)
        try:
            yield moves
        finally:
            stop.set()
        mover.result()


def test_pipelines_keep_the_order_of_results_and_of_each_key(sharded, client):
    def queue(pipeline):
        for number in range(1500):
            pipeline.incr(f"n{number % 30}")
        return pipeline.dbsize().get("n0")

    async def run_async():
        async with AsyncRaftKV(sharded[2].addresses, decode_responses=True, max_connections=1) as other:
            return await queue(other.pipeline()).execute()

    assert queue(client.pipeline()).execute() == [number // 30 + 1 for number in range(1500)] + [30, "50"]
    assert asyncio.run(run_async()) == [number // 30 + 51 for number in range(1500)] + [30, "100"]


def test_a_watched_transaction_fails_when_its_slot_moves_and_is_retried(sharded, client):
    client.set("elsewhere", 5)
    attempts = []

    def body(transaction):
        attempts.append(transaction.get("elsewhere"))
        if len(attempts) == 1:
            move_away(sharded, "stock")
        return transaction.multi().incr("stock").execute()

    assert client.transaction(body, "stock") == [1]
    assert attempts == ["5", "5"]
    with client.watch("stock") as transaction:
        client.incr("stock")
        with pytest.raises(WatchError):
            transaction.multi().incr("stock").execute()


def test_transactions_that_hold_every_connection_can_read_other_slots(sharded, client):
    async def read_async():
        async with AsyncRaftKV(sharded[0].addresses, max_connections=1) as other:
            return await other.transaction(lambda tx: tx.get("elsewhere"), "stock")

    client.set("elsewhere", 5)
    with RaftKV(sharded[0].addresses, max_connections=1) as other:
        assert other.transaction(lambda tx: (tx.get("elsewhere"), tx.dbsize()), "stock") == (b"5", 1)
    assert asyncio.run(read_async()) == b"5"


def test_scripts_run_on_the_shard_of_their_keys(sharded, client):
    script = client.register_script("return redis.call('INCR', KEYS[1])")
    assert [script([sharded.key_in(shard)]) for shard in range(3)] == [1, 1, 1]


def test_blocked_commands_follow_their_slot(sharded, client):
    def blocked():
        with sharded.connect(sharded.owner("q")) as connection:
            return b"blocked_clients:2" in bytes(connection.request("INFO", "clients"))

    with ThreadPoolExecutor(2) as pool:
        pop, read = pool.submit(client.blpop, ["{q}l"], 20), pool.submit(client.xread, {"{q}s": "$"}, block=20_000)
        wait_until(blocked, "both commands are blocked")
        move_away(sharded, "q")
        client.rpush("{q}l", "job")
        entry = client.xadd("{q}s", {"a": 1})
        assert list(pop.result()) == ["{q}l", "job"]
        assert entry in str(read.result())


def test_commands_for_all_keys_visit_every_shard(client):
    keys = fill(client, 300)
    assert (client.dbsize(), sorted(client.keys()), sorted(client.scan_iter(count=40))) == (300, keys, keys)
    assert client.randomkey() in keys
    assert client.swapdb(0, 2)
    assert client.dbsize() == 0
    assert client.swapdb(0, 2)
    assert client.dbsize() == 300
    assert client.flushdb()
    assert client.keys() == []
    assert client.randomkey() is None


def test_each_key_is_listed_once_while_slots_move(sharded, client):
    keys = fill(client, 400)
    with moving_slots(sharded) as moves:
        while len(moves) < 3:
            assert sorted(client.keys()) == keys
            assert sorted(client.scan_iter(count=30)) == keys


def test_json_queries_merge_the_shards_in_key_order(client):
    documents = client.json()
    documents.index_add("user", "$.age")
    for number in range(40):
        documents.set(f"user:{number:02d}", "$", {"age": number})
    assert list(documents.find("user", "@.age >= 10", limit=5, after="user:12")) == [f"user:{n}" for n in range(13, 18)]
    assert documents.count("user", "@.age >= 10") == documents.explain("user", "@.age >= 10")["found"] == 30


def test_an_eventual_database_is_on_shard_0(sharded):
    with RaftKV(sharded[2].addresses, db=1) as eventual:
        assert [eventual.cincr(sharded.key_in(shard)) for shard in range(3)] == [1, 1, 1]
        assert eventual.dbsize() == len(list(eventual.scan_iter())) == 3
        assert eventual.flushdb()


def test_a_read_token_covers_keys_that_move(sharded, client):
    client.set("k", "new")
    token = client.token()
    assert [part.partition(":")[0] for part in token.split(",")] == ["0", "1", "2"]
    with sharded.connect(1) as connection:
        for given, level in (("0:7,1:3", "at least 3"), ("0:7", "linearizable"), (7, "linearizable")):
            connection.request("READ", "AT", "LEAST", given)
            assert level in str(connection.request("READ"))
        assert "RAFT.TOKEN" in connection.call("READ", "AT", "LEAST", "1:")
    with RaftKV(sharded[0].addresses, reads="token") as reader:
        for given in (token, token.split(",")[0]):
            reader.read_after(given)
            move_away(sharded, "k")
            assert reader.get("k") == b"new"


def test_shard_channels_follow_their_slot(sharded, client):
    channels = [sharded.key_in(shard, "channel") for shard in range(3)]

    def received(pubsub):
        wait_until(lambda: pubsub.get_message(timeout=0.05) is None and is_heard(), "all channels have a subscriber")
        client.publish("news", "x")
        for channel in channels:
            client.spublish(channel, "x")
        found = set()
        wait_until(
            lambda: found.add((pubsub.get_message(timeout=0.05) or {}).get("channel")) or len(found - {None}) == 4,
            "messages",
        )
        return found - {None}

    def is_heard():
        return client.pubsub_shardnumsub(*channels) == [(channel, 1) for channel in channels]

    with (
        RaftKV(sharded[0].addresses, decode_responses=True) as other,
        other.pubsub(ignore_subscribe_messages=True) as pubsub,
    ):
        pubsub.ssubscribe(*channels)
        pubsub.subscribe("news")
        assert received(pubsub) == {"news", *channels}
        move_away(sharded, channels[0])
        assert received(pubsub) == {"news", *channels}
        pubsub.sunsubscribe()
        assert not pubsub.shard_channels
        assert client.pubsub_shardchannels() == []


def test_facades(sharded, client):
    keys = [sharded.key_in(shard) for shard in range(3)]
    with (
        VoltClient(sharded[0].addresses) as volt,
        DiskDB(sharded[1].addresses) as disk,
        BoltClient(sharded[2].addresses) as bolt,
    ):
        assert all(volt.set_json(key, {"a": 1}, ttl_seconds=60) for key in keys)
        assert [disk.type(key) for key in keys] == ["json"] * 3
        assert all(bolt.setex(key, "1", 60) for key in keys)
        with disk.pipeline() as pipeline:
            for key in keys:
                pipeline.incr(key)
        disk.transaction().incr(keys[0]).incr(keys[1]).commit()
    assert [client.get(key) for key in keys] == ["3", "3", "2"]


def test_the_shell_follows_redirects_with_its_database_and_transaction(sharded):
    one, two, output = sharded.key_in(1), sharded.key_in(2), io.BytesIO()
    host, port = sharded[0].addresses[0].split(":")
    shell = Shell(Options(Endpoint(host, int(port))), output)
    shell.execute_lines(["SELECT 3", f"SET {one} a", "MULTI", f"INCR {two}", f"INCR {two}", "EXEC", f"GET {one}"])
    shell.close()
    assert output.getvalue().split() == [b"OK", b"OK", b"OK", b"QUEUED", b"QUEUED", b"1", b"2", b"a"]


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("distributed_lock.py", "refused, her token is too old"),
        ("leaderboard.py", "Points in all games: 5572"),
        ("rate_limiter.py", "14.5 s  REFUSED"),
        ("task_queue.py", "resize:4 by busy"),
        pytest.param("cache_decorator.py", "2 times in all", marks=pytest.mark.soak),
        pytest.param("session_store.py", "grace is away", marks=pytest.mark.soak),
    ],
)
def test_examples(sharded, name, expected, monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", [name, "--nodes", ",".join(sharded.addresses)])
    runpy.run_path(str(EXAMPLES / name), run_name="__main__")
    assert expected in capsys.readouterr().out


@pytest.mark.soak
def test_the_cart_example_stays_available_in_a_partition_of_shard_0(make_sharded, monkeypatch, capsys):
    cluster = make_sharded(0, 3, fsync="no", faults="yes")
    cluster.prepare().extra_env.update({node: {"RAFTKV_EVENTUAL": "1"} for node in range(3)})
    cluster.start(2)
    monkeypatch.setattr(sys, "argv", ["cart.py", "--nodes", ",".join(cluster[0].addresses)])
    runpy.run_path(str(EXAMPLES / "cart.py"), run_name="__main__")
    output = capsys.readouterr().out
    assert "here:  ({'cup': '1', 'tea': '2'}, 2)" in output
    assert "both:  {'cup': '1', 'honey': '1', 'tea': '5'}, 3 visits" in output


def test_running_clients_notice_that_the_cluster_has_become_sharded(make_sharded):
    cluster = make_sharded(1, spares=1, fsync="no")
    counter, lister, swapper, locker = clients = [RaftKV(cluster[0].addresses, decode_responses=True) for _ in range(4)]
    try:
        keys = fill(counter, 100)
        assert all(client.dbsize() == 100 and not client.sharded for client in clients)
        locks = [locker.lock(name) for name in ("job", "{tag}job", "odd}{name", "a{}b")]
        assert all(lock.acquire() for lock in locks)
        fences = [lock.fencing_token for lock in locks]
        assert locker.get("job:fence") == str(fences[0]), "released clients share this counter"
        cluster.add(1)
        assert counter.dbsize() == 108
        assert sorted(lister.scan_iter("k*")) == keys
        for lock, fence in zip(locks, fences, strict=True):
            assert not locker.lock(lock.name).acquire(blocking=False)
            lock.release()
            assert lock.acquire()
            assert lock.fencing_token > fence
        with RaftKV(cluster[0].addresses) as newcomer:  # it learns of the shards during its first attempt
            fence = locks[0].fencing_token
            locks[0].release()
            with newcomer.lock("job") as lock:
                assert lock.fencing_token > fence
        assert swapper.swapdb(0, 1)
        assert counter.dbsize() == 0
    finally:
        for client in clients:
            client.close()

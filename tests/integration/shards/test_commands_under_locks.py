"""Ordinary commands on keys that transactions across shards lock all the time neither fail, nor are reordered, nor starve."""

from __future__ import annotations

import re
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import pytest

from chaos.patches import Patch
from chaos.shards import ShardedCluster
from raftkv.admin.resp import encode
from raftkv.client import RaftKV
from tests.injected.proxy import delay_requests_of_proxies, never_time_turns_out
from tests.integration.conftest import SHORT_SEGMENTS, assert_no_internal_errors, kill_cluster
from tests.integration.doubt import in_doubt
from tests.ports import free_ports

WAYS = ["leader", "follower", "own proxy", "other proxy"]


@pytest.fixture(scope="module")
def _running(tmp_path_factory):
    settings = SHORT_SEGMENTS | {"fsync": "no"}
    sharded = ShardedCluster(tmp_path_factory.mktemp("locks"), 2, ports=free_ports, proxy=True, **settings)
    try:
        sharded.start(2)
        yield sharded
    finally:
        for shard in sharded.shards:
            kill_cluster(shard)


@pytest.fixture
def sharded(_running):
    with _running.connect_proxy() as connection:
        connection.request("FLUSHALL")
    yield _running
    for shard in _running.shards:
        assert_no_internal_errors(shard)


@pytest.fixture
def hot(sharded):
    """A key of shard 0, which holds its locks until shard 1 has decided."""
    return "{%s}" % sharded.key_in(0)  # noqa: UP031 -- braces


def connect(sharded, way):
    leader = sharded[0].leader()
    if way.endswith("proxy"):
        return sharded.connect_proxy(0, leader) if way == "own proxy" else sharded.connect_proxy(1)
    return sharded[0].connect(leader if way == "leader" else 1 - leader, timeout_s=10.0)


@contextmanager
def locked_all_the_time(sharded, *keys, clients=4):
    """Run transactions that change nothing, and lock ``keys`` in turn: exclusively, or shared."""
    far, stop, started = sharded.key_in(1), threading.Event(), threading.Barrier(clients + 1, timeout=30)

    def contend(number):
        with sharded.connect_proxy(1, number % len(sharded[1].members)) as connection:
            turn = number
            while not stop.is_set():
                key = keys[turn % len(keys)]
                lock = ("EXISTS", key, far) if turn % 3 == 0 else ("PERSIST", key)
                connection.send(b"".join(map(encode, [("MULTI",), lock, ("PERSIST", far), ("EXEC",)])))
                assert isinstance([connection.read() for _ in range(4)][-1], list)
                if turn == number:
                    started.wait()
                turn += 1

    with ThreadPoolExecutor(clients) as threads:
        futures = [threads.submit(contend, number) for number in range(clients)]
        try:
            started.wait()
            yield
        finally:
            stop.set()
        for future in futures:
            future.result()


def stream(connection, chunks):
    """Send each list of commands in a packet of its own, without waiting for replies, and return all of those."""
    for chunk in chunks:
        connection.send(b"".join(map(encode, chunk)))
        time.sleep(0.001)
    return [connection.read() for chunk in chunks for _ in chunk]


@pytest.mark.parametrize("way", WAYS)
def test_streamed_writes_keep_their_order(sharded, hot, way):
    """The second key shares the slot, and is never locked."""
    turns = range(1, 61)
    chunks = [[("INCR", hot)] if at % 2 else [("SET", hot + "free", at), ("MGET", hot, hot + "free")] for at in turns]
    with locked_all_the_time(sharded, hot), connect(sharded, way) as connection:
        replies = stream(connection, chunks)
    assert replies == [item for at in turns[1::2] for item in (at // 2, "OK", [b"%d" % (at // 2), b"%d" % at])]


@pytest.mark.parametrize("way", WAYS[:2])
def test_streamed_reads_succeed(sharded, hot, way):
    with locked_all_the_time(sharded, hot), connect(sharded, way) as connection:
        connection.request("SET", hot, 1)
        assert stream(connection, [[("GET", hot)], [("GET", hot + "free")]] * 100) == [b"1", None] * 100


@pytest.mark.parametrize("way", WAYS[:2])
def test_deep_pipelines_of_commands_and_transactions_keep_their_order(sharded, hot, way):
    with locked_all_the_time(sharded, hot), connect(sharded, way) as connection:
        assert stream(connection, [[("INCR", hot)] * 2000] * 10) == [*range(1, 20_001)]
        replies = stream(connection, [[("MULTI",), ("DECR", hot), ("EXEC",)] * 50] * 10)
    assert replies[2::3] == [[count] for count in range(19_999, 19_499, -1)]


def test_the_python_client_keeps_the_order_of_a_pipeline(sharded, hot):
    with locked_all_the_time(sharded, hot), RaftKV(sharded.addresses) as db:
        for first in range(1, 9001, 3000):
            pipeline = db.pipeline(transaction=False)
            for _ in range(3000):
                pipeline.incr(hot)
            assert pipeline.execute() == [*range(first, first + 3000)]


@pytest.mark.parametrize("way", WAYS)
def test_transactions_pops_and_scripts_of_one_slot_get_their_turn(sharded, hot, way):
    with locked_all_the_time(sharded, hot), connect(sharded, way) as connection:
        for at in range(8):
            connection.request("WATCH", hot)
            assert stream(connection, [[("MULTI",), ("RPUSH", hot, at, at, at), ("EXEC",)]])[-1] == [3]
            assert connection.request("BLPOP", hot, 0) == [hot.encode(), b"%d" % at]
            assert stream(connection, [[("BLPOP", hot, 0), ("LLEN", hot)]]) == [[hot.encode(), b"%d" % at], 1]
            assert connection.request("EVAL", "return redis.call('LPOP', KEYS[1])", 1, hot) == b"%d" % at


@pytest.mark.parametrize("way", WAYS[:2])
def test_a_flush_on_the_client_port_gets_its_turn_and_spares_later_writes(sharded, way):
    locked, mine = [sharded.key_in(0, f"locked{at}") for at in range(7)], sharded.key_in(0, "mine")
    with locked_all_the_time(sharded, *locked, clients=8), connect(sharded, way) as connection:
        for _ in range(5):
            assert stream(connection, [[("INCR", mine), ("FLUSHDB",), ("INCR", mine)]])[1:] == ["OK", 1]
            assert connection.request("GET", mine) == b"1"


@pytest.mark.parametrize("way", WAYS[:2])
def test_a_script_without_declared_keys_gets_its_turn(sharded, hot, way):
    with locked_all_the_time(sharded, hot), connect(sharded, way) as connection:
        for count in range(1, 11):
            assert connection.request("EVAL", "return redis.call('INCR', ARGV[1])", 0, hot) == count


def test_many_transactions_on_one_pair_of_keys_all_commit(make_sharded):
    timeout_s = 60  # a request waits for all that are queued before it, which takes long on a busy machine
    sharded = make_sharded(2, nodes=2, proxy=True, fsync="no", request_timeout_ms=1000 * timeout_s)
    hot, far, clients, rounds = sharded.key_in(0), sharded.key_in(1), 80, 3
    transfer = b"".join(map(encode, [("MULTI",), ("DECR", hot), ("INCR", far), ("EXEC",)]))
    with ExitStack() as stack:
        connections = [stack.enter_context(sharded.connect_proxy(at % 2, at // 2 % 2)) for at in range(clients)]
        for connection in connections:
            connection.stream.settimeout(timeout_s)
            connection.send(transfer * rounds)
        with connect(sharded, "follower") as ordinary:
            ordinary.stream.settimeout(timeout_s)
            assert all(isinstance(ordinary.request("INCRBY", hot, 0), int) for _ in range(10))
        replies = [connection.read() for connection in connections for _ in range(4 * rounds)]
    assert sorted(replies[3::4], key=str) == sorted(([-at, at] for at in range(1, clients * rounds + 1)), key=str)


def test_scripts_that_add_samples_commit_while_other_keys_of_their_slots_are_locked(sharded, hot):
    script = "redis.call('TS.ADD', KEYS[1], ARGV[1], 1); return redis.call('TS.ADD', KEYS[2], ARGV[1], 1)"
    keys = hot + "series", "{%s}series" % sharded.key_in(1)  # noqa: UP031 -- braces
    with locked_all_the_time(sharded, hot, hot + "other", clients=8), connect(sharded, "own proxy") as connection:
        assert [connection.request("EVAL", script, 2, *keys, at) for at in range(1, 11)] == [*range(1, 11)]


@pytest.mark.parametrize("way", WAYS[:2])
def test_migrate_waits_for_locks_at_each_of_its_steps(sharded, hot, way):
    """The target is another database of the same shard."""
    port = sharded[0].ports[sharded[0].leader()]
    with locked_all_the_time(sharded, hot), connect(sharded, way) as connection:
        for _ in range(5):
            connection.request("SET", hot, 1)
            assert connection.request("MIGRATE", "127.0.0.1", port, hot, 1, 10_000, "REPLACE") == "OK"
            assert connection.request("EXISTS", hot) == 0


def test_the_python_client_gets_its_turn_for_transactions_and_pops(sharded, hot):
    with locked_all_the_time(sharded, hot), RaftKV(sharded.addresses) as db:
        for at in range(10):
            assert db.pipeline(transaction=True).rpush(hot, at).llen(hot).execute() == [1, 1]
            assert db.blpop(hot, 0) == (hot.encode(), b"%d" % at)


@pytest.mark.parametrize("way", WAYS)
def test_input_that_waits_for_earlier_writes_is_answered_after_a_half_close(sharded, hot, way):
    data = encode(("INCR", hot)) * 40 + encode(("ECHO", "last"))
    with locked_all_the_time(sharded, hot), connect(sharded, way) as connection:
        for at in range(0, len(data), 100):  # which cuts commands apart
            connection.send(data[at : at + 100])
            time.sleep(0.001)
        connection.stream.shutdown(socket.SHUT_WR)
        assert [connection.read() for _ in range(41)] == [*range(1, 41), b"last"]


def test_the_turn_of_a_pop_lasts_until_a_distant_proxy_has_resent_it(make_sharded):
    sharded, pops = make_sharded(0, proxy=True, fsync="no"), 10
    sharded.prepare().patches[0] = Patch.of(never_time_turns_out)
    sharded.prepare().patches[0] = Patch.of(delay_requests_of_proxies, 0.03)
    sharded.start(2)
    hot = sharded.key_in(0)
    with sharded.connect() as owner, sharded.connect_proxy(1) as worker:
        worker.request("RPUSH", hot, *range(pops))
        owner.request("CONFIG", "RESETSTAT")
        with locked_all_the_time(sharded, hot):
            assert [int(worker.request("BLPOP", hot, 0)[1]) for _ in range(pops)] == [*range(pops)]
        refusals = re.findall(rb"errorstat_MOVED:count=(\d+)", owner.request("INFO", "errorstats"))
    assert sum(map(int, refusals)) <= pops


def test_a_pop_with_a_timeout_gives_up_on_a_key_in_doubt(make_sharded):
    sharded = make_sharded(3, proxy=True, fsync="no")
    near, far = sharded.key_in(0), sharded.key_in(1)
    with in_doubt(sharded, near, far), sharded.connect() as own, sharded.connect_proxy(2) as other:
        for worker in (own, other):
            worker.request("CONFIG", "SET", "request_timeout_ms", 2000)  # longer than the wait for one turn
            assert worker.call("BLPOP", near, "0.1").startswith("TRYAGAIN")

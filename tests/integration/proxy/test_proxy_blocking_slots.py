"""Blocking commands with keys in several slots, on the proxy port."""

from __future__ import annotations

import time
from contextlib import ExitStack, closing

import pytest

from chaos.cluster import wait_until
from chaos.patches import Patch
from chaos.shards import ShardedCluster
from raftkv.admin.connection import ReplyError
from raftkv.admin.resp import encode
from raftkv.client import RaftKV, ResponseError
from tests.injected.limits import reserve_elements_longer
from tests.injected.proxy import skip_probes
from tests.integration.conftest import SHORT_SEGMENTS, assert_no_internal_errors, kill_cluster
from tests.ports import free_ports


@pytest.fixture(params=[(0, 1), (1, 0), (1, 1)], ids=["local-remote", "remote-local", "one-shard"])
def keys(request, sharded):
    return [sharded.key_in(shard, name).encode() for shard, name in zip(request.param, ("high", "low"), strict=True)]


@pytest.fixture
def apart(sharded):
    return [sharded.key_in(shard, "queue").encode() for shard in (0, 1)]


def waiting(connection):
    """Return how many clients of the connection's node have found their keys empty, and wait for them."""
    return int(connection.request("INFO", "sharding").partition(b"waiting_clients:")[2].split()[0])


def block(connection, observer, *words):
    before = waiting(observer)
    connection.send(encode(words))
    wait_until(lambda: waiting(observer) > before, "the command waits")


@pytest.fixture
def admin(sharded):
    """A second connection to the node of ``proxy``."""
    with sharded.connect_proxy() as connection:
        yield connection


def test_the_first_key_with_an_element_is_served(proxy, admin, other, keys):
    high, low = keys
    assert proxy.request("BLPOP", high, low, "0.05") is None
    block(proxy, admin, "BLPOP", high, low, 0)
    for words in (("MULTI",), ("RPUSH", low, "later"), ("RPUSH", high, "urgent"), ("EXEC",)):
        other.request(*words)
    assert proxy.read() == [high, b"urgent"]
    assert proxy.request("BRPOP", high, low, 0) == [low, b"later"]


@pytest.mark.parametrize(
    ("wait", "write", "reply"),
    [
        ("BRPOP A B 0", "RPUSH B x y", ["B", "y"]),
        ("BLMPOP 0 2 A B LEFT COUNT 5", "RPUSH B x y", ["B", ["x", "y"]]),
        ("BZPOPMIN A B 0", "ZADD B 1 x 2 y", ["B", "x", "1"]),
        ("BZPOPMAX A B 0", "ZADD A 1 x 2 y", ["A", "y", "2"]),
        ("BZMPOP 0 2 A B MAX", "ZADD B 1 x 2 y", ["B", [["y", "2"]]]),
        ("BLMOVE B A LEFT RIGHT 0", "RPUSH B x y", "x"),
        ("BRPOPLPUSH A B 0", "RPUSH A x y", "y"),
        ("XREAD BLOCK 0 STREAMS A B 0 0", "XADD B 1-1 f v", [["B", [["1-1", ["f", "v"]]]]]),
    ],
)
def test_every_command_is_woken(proxy, admin, other, apart, wait, write, reply):
    def named(item):
        return (
            [*map(named, item)] if isinstance(item, list) else {"A": apart[0], "B": apart[1]}.get(item, item.encode())
        )

    block(proxy, admin, *named(wait.split()))
    other.request(*named(write.split()))
    assert proxy.read() == named(reply)


def test_xread_waits_for_entries_after_the_last_one(proxy, admin, other, apart):
    for key in apart:
        other.request("XADD", key, "1-1", "f", "old")
    block(proxy, admin, "XREAD", "BLOCK", 0, "STREAMS", *apart, "$", "$")
    other.request("XADD", apart[1], "2-1", "f", "new")
    assert proxy.read() == [[apart[1], [[b"2-1", [b"f", b"new"]]]]]


def test_xreadgroup_gets_new_entries_claims_idle_ones_and_fails_without_its_group(proxy, admin, other, apart):
    for key in apart:
        other.request("XGROUP", "CREATE", key, "g", "$", "MKSTREAM")
    read, streams = ("XREADGROUP", "GROUP", "g", "me", "BLOCK", 0), ("STREAMS", *apart, ">", ">")
    block(proxy, admin, *read, *streams)
    other.request("XADD", apart[1], "1-1", "f", "v")
    assert proxy.read() == [[apart[1], [[b"1-1", [b"f", b"v"]]]]]
    ((key, (claimed,)),) = proxy.request(*read, "CLAIM", 300, *streams)
    assert (key, claimed[0], claimed[2] >= 300) == (apart[1], b"1-1", True)
    block(proxy, admin, *read, *streams)
    other.request("XGROUP", "DESTROY", apart[1], "g")
    assert proxy.read().startswith("NOGROUP")


def test_a_wrong_type_is_an_error_at_first_and_is_ignored_while_waiting(proxy, admin, other, apart):
    other.request("SET", apart[1], "text")
    with pytest.raises(ReplyError, match="WRONGTYPE"):
        proxy.request("BLPOP", *apart, 0)
    other.request("DEL", apart[1])
    block(proxy, admin, "BLPOP", *apart, 0)
    other.request("SET", apart[1], "text")
    other.request("RPUSH", apart[0], "job")
    assert proxy.read() == [apart[0], b"job"]


def test_waiting_logs_nothing(sharded, admin, other, apart):
    with ExitStack() as stack:
        workers = [stack.enter_context(sharded.connect_proxy(number)) for number in range(2)]
        for worker, observer in zip(workers, (admin, other), strict=True):
            block(worker, observer, "BLPOP", *apart, 0)

        def is_log_idle():
            before = [shard.applied(0) for shard in sharded.shards]
            time.sleep(1.2)  # longer than a poll is held
            return before == [shard.applied(0) for shard in sharded.shards]

        wait_until(is_log_idle, "no shard logs anything", 10)
        for key in apart:
            other.request("RPUSH", key, "job")
        assert sorted(worker.read() for worker in workers) == sorted([key, b"job"] for key in apart)


def transactions(connection):
    """Return how many transactions the connection's node has coordinated, in one shard and in several."""
    info = connection.request("INFO", "sharding")
    return [int(info.partition(b"transactions_%b:" % kind)[2].split()[0]) for kind in (b"one_shard", b"several_shards")]


@pytest.mark.parametrize(
    "poll", ["BRPOP A B 0.01", "BZMPOP 0.01 2 A B MIN", "BLMOVE A B LEFT LEFT 0.01", "XREAD BLOCK 10 STREAMS A B $ $"]
)
def test_polling_empty_keys_runs_no_transaction(proxy, keys, poll):
    before = transactions(proxy)
    assert proxy.request(*({"A": keys[0], "B": keys[1]}.get(word, word) for word in poll.split())) is None
    assert transactions(proxy) == before


def test_only_the_first_poll_of_a_consumer_runs_a_transaction(proxy, keys):
    for key in keys:
        proxy.request("XGROUP", "CREATE", key, "g", "$", "MKSTREAM")
    counts = [sum(transactions(proxy))]
    for _ in range(2):
        assert proxy.request("XREADGROUP", "GROUP", "g", "me", "BLOCK", 10, "STREAMS", *keys, ">", ">") is None
        counts.append(sum(transactions(proxy)))
    assert counts[0] < counts[1] == counts[2]
    assert [len(proxy.request("XINFO", "CONSUMERS", key, "g")) for key in keys] == [1, 1]


def test_a_pop_checks_its_arguments_even_if_its_keys_are_empty(sharded, proxy, apart):
    with pytest.raises(ReplyError, match="syntax error"):
        proxy.request("BLMPOP", 0, 2, *apart, "UP")
    with RaftKV(sharded[0].addresses) as client, pytest.raises(ResponseError, match="syntax error"):
        client.execute("BLMPOP", 0, 2, *apart, "UP")


def test_workers_that_arrive_together_do_not_all_try_to_take_one_element(sharded, admin, apart):
    with ExitStack() as stack:
        workers = [stack.enter_context(sharded.connect_proxy()) for _ in range(40)]
        admin.request("RPUSH", apart[1], "job")
        before = sum(transactions(admin))
        for worker in workers:
            worker.send(encode(("BLPOP", *apart, "0.2")))
        assert [*filter(None, (worker.read() for worker in workers))] == [[apart[1], b"job"]]
        assert sum(transactions(admin)) - before < len(workers) // 2


def test_the_python_client_locks_no_empty_keys(sharded, admin, other, apart):
    with RaftKV(sharded[0].addresses) as client:
        before = [transactions(node)[1] for node in (admin, other)]
        assert client.blpop(apart, 0.01) is None
        assert client.blmove(*apart, 0.01, "LEFT", "LEFT") is None
        assert [transactions(node)[1] for node in (admin, other)] == before


def test_the_longest_waiter_of_all_nodes_is_served(tmp_path):
    with ExitStack() as stack:
        sharded = ShardedCluster(tmp_path, ports=free_ports, proxy=True, fsync="no", **SHORT_SEGMENTS)
        for _ in range(2):
            stack.callback(kill_cluster, shard := sharded.prepare())
            shard.patches[0] = Patch.of(reserve_elements_longer)
        sharded.start(2)
        keys = [sharded.key_in(shard, "queue").encode() for shard in (0, 1)]
        admin, other, *workers = (stack.enter_context(sharded.connect_proxy(number % 2)) for number in range(8))
        for number, worker in enumerate(workers):
            block(worker, (admin, other)[number % 2], "BLPOP", *keys, 0)
            time.sleep(0.25)  # the ages of waiters on different nodes are only as exact as a message is fast
        for number, worker in enumerate(workers):
            other.request("RPUSH", keys[number // 3], number)
            assert worker.read() == [keys[number // 3], b"%d" % number]


def test_one_element_does_not_wake_all_waiters(sharded, admin, apart):
    with ExitStack() as stack:
        workers = [stack.enter_context(sharded.connect_proxy()) for _ in range(40)]
        for worker in workers:
            block(worker, admin, "BLPOP", *apart, 0)
        admin.request("RPUSH", apart[1], "job")
        assert workers[0].read() == [apart[1], b"job"]
        assert waiting(admin) > len(workers) // 2
    wait_until(lambda: not waiting(admin), "the waits end")


def test_client_unblock(proxy, admin, apart):
    client = proxy.request("CLIENT", "ID")
    block(proxy, admin, "BLPOP", *apart, 0)
    assert (admin.request("CLIENT", "UNBLOCK", client), proxy.read()) == (1, None)
    block(proxy, admin, "BLPOP", *apart, 0)
    assert admin.request("CLIENT", "UNBLOCK", client, "ERROR") == 1
    assert proxy.read().startswith("UNBLOCKED")


def test_a_client_that_has_gone_takes_nothing(sharded, admin, apart):
    with sharded.connect_proxy() as worker:
        block(worker, admin, "BLPOP", *apart, 0)
    wait_until(lambda: not waiting(admin), "the wait ends")
    admin.request("RPUSH", apart[1], "job")
    assert admin.request("BLPOP", *apart, 1) == [apart[1], b"job"]


@pytest.mark.parametrize(("command", "rest"), [("BLPOP", (0,)), ("BLMOVE", ("LEFT", "LEFT", 0))])
def test_an_element_popped_for_a_client_that_has_gone_is_put_back(sharded, admin, apart, command, rest):
    admin.request("RPUSH", apart[0], "first", "second")
    with sharded.connect_proxy() as subscriber:
        admin.request("CONFIG", "SET", "notify-keyspace-events", "Kl")
        try:
            subscriber.request("SUBSCRIBE", b"__keyspace@0__:" + apart[0])
            sharded[1].pause(0)  # holds up the pop until the client has gone
            try:
                with sharded.connect_proxy() as worker:
                    worker.send(encode((command, *apart, *rest)))
                    wait_until(lambda: b"blocked_clients:1" in admin.request("INFO", "clients"), "the pop begins")
            finally:
                sharded[1].resume(0)
            assert [subscriber.read()[2] for _ in range(2)] == [b"lpop", b"lpush"]
        finally:
            admin.request("CONFIG", "SET", "notify-keyspace-events", "")
    assert [admin.request("LRANGE", key, 0, -1) for key in apart] == [[b"first", b"second"], []]


def test_waits_survive_the_first_add_a_move_and_failovers(make_sharded):
    sharded = make_sharded(1, spares=1, proxy=True, fsync="no")
    waits = {
        "pop": ("BLPOP", "a", "b", "c", 0),
        "move": ("BLMOVE", "f", "g", "LEFT", "LEFT", 0),
        "back": ("BLMOVE", "d", "j", "LEFT", "LEFT", 0),
        "read": ("XREAD", "BLOCK", 0, "STREAMS", "s", "w", "$", "$"),
    }
    with ExitStack() as stack:
        admin, *connections = (stack.enter_context(sharded.connect_proxy()) for _ in range(len(waits) + 1))
        workers = dict(zip(waits, connections, strict=True))
        for name, words in waits.items():
            workers[name].send(encode(words))
        admin.request("RPUSH", "left", "ball")
        assert admin.request("BLMOVE", "left", "right", "LEFT", "LEFT", 0) == b"ball"  # the next may join a pop batch
        wait_until(lambda: b"blocked_clients:4" in admin.request("INFO", "clients"), "all are blocked")
        sharded.add(1)
        for source, target in [("right", "left"), ("left", "right")] * 2:
            assert admin.request("LLEN", source) == 1
            assert admin.request("BLMOVE", source, target, "LEFT", "LEFT", 0) == b"ball"
        admin.request("RPUSH", "f", "one")
        admin.request("RPUSH", "d", "two")
        admin.request("XADD", "s", "1-1", "f", "v")
        assert (workers["move"].read(), workers["back"].read()) == (b"one", b"two")
        assert workers["read"].read() == [[b"s", [[b"1-1", [b"f", b"v"]]]]]

        sharded.move_key("b", 1)
        sharded[1].kill(0)
        workers["move"].send(encode(("BLPOP", "c", "b", 0)))
        sharded.heal()
        admin.request("RPUSH", "b", "job", "job")
        assert [workers["pop"].read(), workers["move"].read()] == [[b"b", b"job"]] * 2


@pytest.fixture
def without_probes(tmp_path):
    settings = SHORT_SEGMENTS | {"fsync": "no", "request_timeout_ms": 1000}
    with closing(ShardedCluster(tmp_path, ports=free_ports, proxy=True, **settings)) as sharded:
        sharded.prepare().patches[0] = Patch.of(skip_probes)
        sharded.start(2)
        yield sharded
        for shard in sharded.shards:
            assert_no_internal_errors(shard)


def test_a_pop_in_doubt_outlasts_the_request_timeout(without_probes):
    sharded = without_probes
    source, target = (sharded.key_in(1, name) for name in ("source", "target"))
    with sharded.connect_proxy() as worker:
        worker.request("RPUSH", source, "job")
        worker.request("MGET", source, target)  # opens the tunnel, so that the pop is sent to the hung leader
        sharded[1].pause(0)
        worker.send(encode(("BLMOVE", source, target, "LEFT", "LEFT", 0)))
        with sharded.connect_proxy() as observer:
            for _ in range(2):  # these begin later, and run out of time
                assert observer.call("MGET", source, target).startswith(("UNKNOWN", "CLUSTERDOWN", "TRYAGAIN"))
        sharded[1].resume(0)
        assert worker.read() == b"job"
        assert [worker.request("LLEN", key) for key in (source, target)] == [0, 1]

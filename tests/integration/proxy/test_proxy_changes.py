"""The proxy while slots move, shards are added and nodes fail."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import pytest
import redis

from chaos.cluster import wait_until
from raftkv.admin.resp import encode
from raftkv.config import Settings

NAMES = [b"name%d" % number for number in range(300)]


@contextmanager
def repeating(*rounds):
    """Call each function in a thread of its own, again and again, until the block ends."""
    stop = threading.Event()

    def repeat(function):
        function()
        while not stop.is_set():
            function()

    with ThreadPoolExecutor(len(rounds)) as threads:
        running = [threads.submit(repeat, function) for function in rounds]
        try:
            yield
        finally:
            stop.set()
        for future in running:
            future.result()


def client_of(sharded, shard=0):
    return redis.Redis(port=sharded.proxy_ports[shard][0], retry=None, socket_timeout=60)


def counting(client, names):
    """Return a round that increments each key twice, and checks that every increment ran once and in order."""
    rounds = iter(range(0, 10**9, 2))

    def increment():
        before, batch = next(rounds), client.pipeline(transaction=False)
        for name in names * 2:
            batch.incr(name)
        assert batch.execute() == [before + 1] * len(names) + [before + 2] * len(names)

    return increment


def test_growing_from_an_unsharded_cluster_is_invisible(make_sharded):
    sharded = make_sharded(1, spares=1, proxy=True, fsync="no")
    with client_of(sharded) as client, sharded.connect_proxy() as blocked, sharded.connect_proxy() as subscriber:
        assert client.mset(dict.fromkeys(NAMES, 0))  # an unsharded cluster has no slot rule
        blocked.send(encode(("BLPOP", "{a}queue", 0)))
        subscriber.request("SSUBSCRIBE", "a")

        def enumerate_keys():
            assert sorted(client.scan_iter(count=20)) == sorted(client.keys()) == sorted(NAMES)
            assert client.dbsize() == len(NAMES)

        with repeating(*(counting(client, NAMES[at::3]) for at in range(3)), enumerate_keys):
            sharded.add(1)
            sharded.move_key("a", 1)
            sharded.move(0, 3000, 1)
            sharded.move(0, 3000, 0)
        client.rpush("{a}queue", "job")
        assert blocked.read() == [b"{a}queue", b"job"]
        wait_until(lambda: client.spublish("a", "hello"), "subscribed again")
        assert subscriber.read() == [b"smessage", b"a", b"hello"]


def test_commands_with_several_slots_run_through_the_first_add(make_sharded):
    sharded = make_sharded(1, spares=1, proxy=True, fsync="no")
    with client_of(sharded) as client, client.pipeline() as unchanged, client.pipeline() as changed:
        client.rpush("left", "ball")
        unchanged.watch("b", "c")  # these slots stay on shard 0
        changed.watch("b", "f")
        client.set("f", 1)

        def write():
            assert client.mset({"x": 1, "y": 2})

        def transact():
            assert len({*client.pipeline().incr("p").incr("q").execute()}) == 1

        def move():
            assert client.blmove("left", "right", 0) == client.blmove("right", "left", 0) == b"ball"

        with repeating(write, write, transact, move):
            sharded.add(1)
        assert {sharded.owner(key) for key in "bcf"} == {0}
        unchanged.watch("a")
        for transaction in (unchanged, changed):
            transaction.multi()
            transaction.incr("a").incr("c")
        with pytest.raises(redis.WatchError):
            changed.execute()
        assert unchanged.execute() == [1, 1]


def test_clients_that_share_batches_follow_moves(sharded):
    clients, rounds = [sharded.connect_proxy() for _ in range(20)], iter(range(1, 10**9))
    names = [b"{a}%d" % at if at % 2 else NAMES[at] for at in range(len(clients))]

    def increment():
        count = next(rounds)
        for verb, expected in (("INCR", count), ("GET", b"%d" % count)):
            for client, name in zip(clients, names, strict=True):
                client.send(encode((verb, name)))
            assert [client.read() for client in clients] == [expected] * len(clients)

    with repeating(increment):
        for _ in range(6):
            sharded.move_key("a", 1 - sharded.owner("a"))
    for client in clients:
        client.close()


def test_transactions_that_share_batches_follow_moves(sharded):
    clients, rounds = [sharded.connect_proxy() for _ in range(20)], iter(range(2, 10**9, 2))
    names = [b"{a}%d" % at if at % 2 else NAMES[at] for at in range(len(clients))]

    def increment():
        count = next(rounds)
        for client, name in zip(clients, names, strict=True):
            client.send(b"".join(map(encode, (["MULTI"], ("INCR", name), ("INCR", name), ["EXEC"]))))
        replies = [[client.read() for _ in range(4)] for client in clients]
        assert replies == [["OK", "QUEUED", "QUEUED", [count - 1, count]]] * len(clients)

    with repeating(increment):
        for _ in range(6):
            sharded.move_key("a", 1 - sharded.owner("a"))
    for client in clients:
        client.close()


def test_a_slow_shard_does_not_hold_up_the_other_clients_of_a_batch(sharded, proxy):
    here, there = sharded.key_in(0), sharded.key_in(1)
    with sharded.connect_proxy() as bystander:
        assert [proxy.request("INCR", there), bystander.request("INCR", here)] == [1, 1]
        sharded[1].pause(0)
        sharded[0].pause(0)  # so that it reads both commands at once
        try:
            proxy.send(encode(("INCR", there)))
            bystander.send(encode(("INCR", here)))
            sharded[0].resume(0)
            assert bystander.read() == 2
        finally:
            sharded.heal()
    assert proxy.read() == 2


def test_a_shards_idle_timeout_spares_the_proxy(sharded, proxy):
    key = sharded.key_in(1)
    proxy.request("WATCH", key)
    with sharded.connect(1) as direct, sharded.connect(1) as idle:
        direct.request("CONFIG", "SET", "timeout", 1)
        try:
            number = idle.request("CLIENT", "ID")
            wait_until(lambda: not direct.request("CLIENT", "LIST", "ID", number), "an idle client is closed")
        finally:
            direct.request("CONFIG", "SET", "timeout", 0)
    proxy.request("MULTI")
    proxy.request("INCR", key)
    assert proxy.request("EXEC") == [1]


def test_a_write_that_no_member_answers_has_an_unknown_outcome(make_sharded):
    sharded = make_sharded(2, proxy=True, request_timeout_ms=500)
    here, there = sharded.key_in(0), sharded.key_in(1)
    with sharded.connect_proxy() as proxy, sharded.connect_proxy() as bystander:
        assert proxy.request("INCR", there) == 1
        sharded[1].pause(0)
        proxy.send(encode(("INCR", there)) + encode(("INCR", here)))
        assert bystander.request("INCR", here) == 1
        assert proxy.read().startswith("UNKNOWN")
        assert proxy.read().startswith("TRYAGAIN an earlier command of this pipeline has failed")
        sharded[1].kill(0)
        assert proxy.call("INCR", there).startswith("CLUSTERDOWN the proxy cannot reach shard 1")
        assert proxy.call("FLUSHDB").startswith("CLUSTERDOWN shard 1 has no reachable leader")
        assert proxy.request("GET", here) == b"1"
        assert b"shards_not_counted:1" in proxy.request("INFO", "keyspace")
        sharded[1].start(0)
        assert wait_until(lambda: proxy.call("GET", there) == b"1", "the shard is back")


def test_a_shard_fails_over(make_sharded):
    sharded = make_sharded(2, nodes=3, proxy=True, fsync="no")
    key, outcomes = sharded.key_in(1), []
    stream = sharded.key_in(1, "stream").encode()
    with sharded.connect_proxy() as proxy, sharded.connect_proxy() as reader:
        reader.send(encode(("XREAD", "BLOCK", 0, "STREAMS", stream, "$")))
        with sharded.connect(1) as direct:
            wait_until(lambda: b"blocked_clients:1" in direct.request("INFO", "clients"), "the reader has blocked")
        with repeating(lambda: outcomes.append(proxy.call("INCR", key))):
            wait_until(lambda: outcomes, "the first write")
            sharded[1].kill(sharded[1].leader())
            before = len(outcomes)
            wait_until(lambda: sum(isinstance(item, int) for item in outcomes[before:]) > 20, "writes succeed again")
        assert outcomes == [*range(1, int(proxy.request("GET", key)) + 1)]
        proxy.request("XADD", stream, "1-0", "field", "value")
        assert reader.read() == [[stream, [[b"1-0", [b"field", b"value"]]]]]


def test_subscriptions_change_while_their_shard_is_slow(sharded, proxy, other):
    here, there = sharded.key_in(0), sharded.key_in(1)
    first, second, third = (f"{{{there}}}{number}".encode() for number in range(3))
    proxy.request("SSUBSCRIBE", first)
    proxy.request("SSUBSCRIBE", second)
    sharded[1].pause(0)  # so that it reads both changes at once
    try:
        proxy.request("SUNSUBSCRIBE", first)
        proxy.send(encode(("SSUBSCRIBE", third)))
        with sharded.connect_proxy() as later:
            later.request("GET", here)  # by its reply, the proxy has handled the commands above
    finally:
        sharded.heal()
    assert proxy.read() == [b"ssubscribe", third, 2]
    assert [other.request("SPUBLISH", name, "text") for name in (first, second, third)] == [0, 1, 1]


@pytest.mark.parametrize("count", [50, pytest.param(2000, marks=pytest.mark.soak)])
def test_many_clients_block_at_once(sharded, other, count):
    key = sharded.key_in(1)
    with ExitStack() as stack:
        clients = [stack.enter_context(sharded.connect_proxy()) for _ in range(count)]
        for client in clients:
            client.send(encode(("BRPOP", key, 0)))
        wait_until(lambda: b"blocked_clients:%d\r" % count in other.request("INFO", "clients"), "all have blocked", 60)
        other.request("LPUSH", key, *range(count))
        assert sorted(int(client.read()[1]) for client in clients) == [*range(count)]


def test_a_proxy_without_a_leader_serves_other_shards_but_no_withdrawn_password(make_sharded):
    sharded = make_sharded(2, nodes=2, proxy=True, fsync="no", request_timeout_ms=1000)
    here, there = sharded.key_in(1), sharded.key_in(0)
    with sharded.connect(0) as admin, ExitStack() as stack:
        for name in ("kept", "changed", "recreated", "narrowed"):
            admin.request("ACL", "SETUSER", name, "on", ">old", "~*", "+@all")
        sharded[1].kill(1)
        wait_until(lambda: not sharded[1].status(0)["leader"], "shard 1 has no leader")

        def log_in(name):
            client = stack.enter_context(sharded.connect_proxy(1))
            client.request("AUTH", name, "old")
            return client

        kept = log_in("kept")
        assert kept.request("INCR", there) == 1
        assert [kept.request(*argv) for argv in (["MULTI"], ["INCR", there], ["EXEC"])][-1] == [2]
        assert kept.call("GET", here).startswith("CLUSTERDOWN")

        def change(*words):
            """Make an ACL change on shard 0, without waiting for shard 1 to confirm it."""
            before = admin.request("ACL", "LIST")
            stack.enter_context(sharded.connect(0)).send(encode(("ACL", *words)))
            wait_until(lambda: admin.request("ACL", "LIST") != before, "shard 0 has the change")

        change("SETUSER", "changed", "resetpass", ">new")
        change("SETUSER", "narrowed", "-incr")
        change("DELUSER", "recreated")
        change("SETUSER", "recreated", "on", ">old", "~*", "+@all")
        assert log_in("narrowed").call("INCR", there).startswith("NOPERM")
        for client in map(log_in, ("changed", "recreated")):
            assert client.call("INCR", there).startswith("CLUSTERDOWN this user has changed")
            assert [client.call(*argv) for argv in (["MULTI"], ["INCR", there], ["EXEC"])][-1].startswith("CLUSTERDOWN")
        assert kept.request("GET", there) == b"2"


def test_the_output_limit_applies_to_each_client_of_a_batch(sharded, proxy, other, key):
    job, default = b"x" * 600_000, Settings().client_output_buffer_limit
    with ExitStack() as stack:
        clients = [stack.enter_context(sharded.connect_proxy()) for _ in range(10)]
        proxy.request("RPUSH", key, *[job] * len(clients))
        for node in (proxy, other):
            node.request("CONFIG", "SET", "client_output_buffer_limit", 2**21)
            stack.callback(node.request, "CONFIG", "SET", "client_output_buffer_limit", default)
        for client in clients:
            client.request("LLEN", key)
        sharded[0].pause(0)  # so that it reads all commands at once
        for client in clients:
            client.send(encode(("LPOP", key)))
        sharded[0].resume(0)
        assert [client.read() == job for client in clients] == [True] * len(clients)

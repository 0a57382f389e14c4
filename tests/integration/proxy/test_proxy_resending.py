"""Writes through the proxy run exactly once when replies are lost and when another shard fails over."""

from __future__ import annotations

from contextlib import ExitStack, contextmanager
from itertools import count

import pytest

from chaos.cluster import wait_until
from chaos.patches import Patch
from chaos.shards import ShardedCluster
from raftkv.admin.resp import encode
from tests.injected.proxy import LOST_REPLY, lose_replies_to_proxies
from tests.integration.conftest import SHORT_SEGMENTS, assert_no_internal_errors, kill_cluster
from tests.integration.proxy.test_proxy_changes import repeating
from tests.integration.proxy.test_proxy_silence import wait_blocked
from tests.integration.web import ApiClient
from tests.ports import free_ports

ROUNDS = range(1, 8)
INCR = "return redis.call('INCR', KEYS[1])"


@contextmanager
def two_shards(directory, nodes, patches=()):
    """Yield a cluster whose first node has the HTTP API, and whose shard 1 has the patches."""
    sharded = ShardedCluster(directory, nodes, ports=free_ports, proxy=True, fsync="no", faults="yes", **SHORT_SEGMENTS)
    web = ApiClient(*free_ports(1))
    try:
        sharded.prepare().extra_args[0] = ["--api-listen", f"127.0.0.1:{web.port}"]
        sharded.prepare().patches.update(patches)
        sharded.start(2)
        yield sharded, web
        for shard in sharded.shards:
            assert_no_internal_errors(shard)
    finally:
        for shard in sharded.shards:
            kill_cluster(shard)


def exchange(connection, *commands):
    connection.send(b"".join(map(encode, commands)))
    return [connection.read() for _ in commands]


# ---------------------------------------------------------------- lost replies
@pytest.fixture(scope="module")
def patched(tmp_path_factory):
    with two_shards(tmp_path_factory.mktemp("lossy"), 1, {0: Patch.of(lose_replies_to_proxies)}) as running:
        yield running


@pytest.fixture
def lossy(patched, request):
    """A connection to the proxy of shard 0, and a new key in shard 1, which must lose some replies."""
    sharded = patched[0]
    before = sharded[1].log(0, 10**6).count(LOST_REPLY)
    with sharded.connect_proxy() as connection:
        yield connection, sharded.key_in(1, request.node.name).encode()
    assert sharded[1].log(0, 10**6).count(LOST_REPLY) > before


@pytest.mark.parametrize("proto", [2, 3])
def test_a_pipeline_gets_the_replies_of_its_first_attempt(lossy, proto):
    proxy, key = lossy
    proxy.request("HELLO", proto)
    for n in ROUNDS:
        before, after, wrong = exchange(proxy, ("GET", key), ("INCR", key), ("LPOP", key))
        assert (before, after) == (b"%d" % (n - 1) if n > 1 else None, n)
        assert wrong.startswith("WRONGTYPE")


def test_a_request_that_arrives_in_pieces(lossy):
    proxy, key = lossy
    assert [proxy.request("APPEND", key, b"x" * 1_000_000) for _ in ROUNDS] == [n * 1_000_000 for n in ROUNDS]


def test_the_script_of_a_restricted_user(lossy):
    proxy, key = lossy
    proxy.request("CLIENT", "SETNAME", "spared")
    proxy.request("ACL", "SETUSER", "narrow", "on", ">secret", b"~" + key, "+@all", "-del")
    proxy.request("CLIENT", "SETNAME", "")
    proxy.request("AUTH", "narrow", "secret")
    assert [proxy.request("EVAL", INCR, 1, key) for _ in ROUNDS] == [*ROUNDS]
    assert "can't run this command" in proxy.call("EVAL", "return redis.call('DEL', KEYS[1])", 1, key)


def test_a_transaction_publishes_once(patched, lossy):
    proxy, key = lossy
    with patched[0].connect(1) as subscriber:
        subscriber.request("SUBSCRIBE", "results")
        for n in ROUNDS:
            replies = exchange(proxy, ["MULTI"], ("INCR", key), ("PUBLISH", "results", n), ("ECHO", "x"), ["EXEC"])
            assert replies[-1] == [n, 1, b"x"]
        assert [int(subscriber.read()[2]) for _ in ROUNDS] == [*ROUNDS]


def test_a_transaction_in_a_shared_batch_runs_once(lossy):
    proxy, key = lossy
    for n in ROUNDS:
        assert proxy.request("WATCH", key) == "OK"
        assert exchange(proxy, ["MULTI"], ("INCR", key), ("INCR", key), ["EXEC"])[-1] == [2 * n - 1, 2 * n]


def test_a_blocking_pop_gets_the_element_of_its_first_attempt(lossy):
    proxy, key = lossy
    proxy.request("RPUSH", key, *ROUNDS)
    assert [int(proxy.request("BLPOP", key, 0)[1]) for _ in ROUNDS] == [*ROUNDS]
    assert [proxy.request("BLPOP", key, "0.01") for _ in range(3)] == [None] * 3


def test_http_with_and_without_an_idempotency_key(patched, lossy):
    web, (proxy, key) = patched[1], lossy
    for n in ROUNDS:
        for name in (None, f"request-{n}"):
            assert web(f"POST /counters/{key.decode()}", idempotency_key=name).status == 200
    assert int(proxy.request("GET", key)) == 2 * len(ROUNDS)


# ---------------------------------------------------------------- failover
@pytest.fixture(scope="module")
def replicated(tmp_path_factory):
    with two_shards(tmp_path_factory.mktemp("failover"), 3) as (sharded, _):
        yield sharded


def cut_off(shard, node):
    with shard.connect(node) as connection:
        connection.request("FAULT", "CUT", "*")


FAULTS = {
    "kill": lambda shard, node: shard.kill(node),
    "stop": lambda shard, node: shard.stop(node),
    "pause": lambda shard, node: shard.pause(node),
    "partition": cut_off,
}


def member_with_a_blocked_client(shard):
    for node in shard.running:
        with shard.connect(node) as connection:
            if b"blocked_clients:1\r" in connection.request("INFO", "clients"):
                return [node]
    return []


def make_leader(shard, node):
    if (leader := shard.leader()) != node:
        with shard.connect(leader) as connection:
            connection.call("RAFT.TRANSFER", shard.members[node].node_id)
    return shard.leader() == node


@pytest.mark.parametrize("turn", [0, *(pytest.param(turn, marks=pytest.mark.soak) for turn in range(1, 3))])
@pytest.mark.parametrize(("fault", "role"), [*((fault, "leader") for fault in FAULTS), ("pause", "follower")])
def test_a_failover_is_invisible(replicated, fault, role, turn):
    """The fault hits the member at which the proxy has blocked a pop."""
    shard, tag = replicated[1], replicated.key_in(1, f"{fault}-{role}-{turn}")
    rounds = {}

    def counter(name, commands, last=lambda reply: reply):
        connection, numbers, key = stack.enter_context(replicated.connect_proxy()), count(1), f"{{{tag}}}{name}"

        def increment():
            rounds[name] = next(numbers)
            replies = exchange(connection, *commands(key))
            assert last(replies[-1]) == rounds[name], replies

        return increment

    def wait_for_progress():
        before = dict(rounds)
        wait_until(
            lambda: len(rounds) == len(clients) and all(rounds[at] > before.get(at, 0) + 5 for at in rounds), "all run"
        )

    with ExitStack() as stack:
        clients = [
            *(counter(f"shared{at}", lambda key: [("INCR", key)]) for at in range(3)),
            counter("pipeline", lambda key: [("INCRBY", key, 2), ("GET", key), ("DECR", key)]),
            counter("script", lambda key: [("EVAL", INCR, 1, key)]),
            counter("read", lambda key: [("EVAL_RO", "return tonumber(ARGV[1])", 1, key, rounds["read"])]),
            counter("watch", lambda key: [("WATCH", key), ["MULTI"], ("INCR", key), ["EXEC"]], lambda reply: reply[0]),
            counter("multi", lambda key: [["MULTI"], ("INCR", key), ["EXEC"]], lambda reply: reply[0]),
            counter("pop", lambda key: [("RPUSH", key, rounds["pop"]), ("BLPOP", key, 0)], lambda reply: int(reply[1])),
        ]
        worker, producer = (stack.enter_context(replicated.connect_proxy()) for _ in range(2))
        worker.send(encode(("BLPOP", tag, 0)))
        (victim,) = wait_until(lambda: member_with_a_blocked_client(shard), "the pop has blocked")
        wait_until(lambda: make_leader(shard, victim if role == "leader" else (victim + 1) % 3), "the roles are set")
        with repeating(*clients):
            wait_for_progress()
            FAULTS[fault](shard, victim)
            stack.callback(heal, shard, victim, fault)
            wait_for_progress()
        assert producer.request("RPUSH", tag, "first", "second") == 2
        assert worker.read()[1] == b"first"
    with replicated.connect_proxy() as proxy:
        assert proxy.request("LRANGE", tag, 0, -1) == [b"second"]
        assert proxy.request("LLEN", f"{{{tag}}}pop") == 0
        del rounds["pop"], rounds["read"]
        assert {name: int(proxy.request("GET", f"{{{tag}}}{name}")) for name in rounds} == rounds


def heal(shard, node, fault):
    if fault == "partition":
        with shard.connect(node) as connection:
            connection.request("FAULT", "HEAL")
    shard.heal()
    shard.wait_converged()


def test_pops_outlast_a_shard_without_a_quorum(make_sharded):
    sharded = make_sharded(2, proxy=True, request_timeout_ms=500)
    key = sharded.key_in(1)
    with sharded.connect_proxy() as timed, sharded.connect_proxy() as patient:
        timed.send(encode(("BLPOP", key, 2)))
        patient.send(encode(("BLPOP", key, 0)))
        with sharded.connect(1) as direct:
            wait_blocked(direct, 2)
        sharded[1].kill(0)
        assert timed.read() is None
        sharded.heal()
        wait_until(lambda: isinstance(timed.call("RPUSH", key, "job", "job"), int), "the shard is back")
        assert patient.read()[1] == b"job"
        wait_until(lambda: timed.request("LLEN", key) == 1, "the pop that timed out holds no element")


# ---------------------------------------------------------------- refusals
def test_writes_keep_their_order_while_transactions_lock_their_key(sharded, proxy, other):
    here, there = sharded.key_in(0), sharded.key_in(1)
    queue, locked = f"{{{there}}}queue", count(1)

    def lock():
        commands = ["MULTI"], ("INCR", here), ("INCR", there), ("LTRIM", queue, 0, -1), ["EXEC"]
        assert exchange(other, *commands)[-1][0] == next(locked)

    with repeating(lock):
        for n in range(30):
            replies = exchange(proxy, ("INCR", there), ("RPUSH", queue, n), ("INCR", there), ("BLPOP", queue, 0))
            assert (replies[2] - replies[0] > 0, replies[1], int(replies[3][1])) == (True, 1, n)
            assert exchange(proxy, ["MULTI"], ("INCR", there), ["EXEC"])[-1][0] > replies[2]
    assert int(proxy.request("GET", there)) == 90 + int(proxy.request("GET", here))


def test_a_command_that_the_shard_rejects_fails_alone(make_sharded):
    sharded = make_sharded(2, proxy=True, fsync="no")
    key = sharded.key_in(1)
    with sharded.connect_proxy() as proxy, sharded.connect(1) as direct:
        proxy.request("RPUSH", key, "a", "b")
        direct.request("CONFIG", "SET", "disk_high_bytes", 2**40, "disk_low_bytes", 2**40)
        wait_until(lambda: direct.request("RAFT.ALARM", "LIST"), "the disk counts as full")
        refused, popped = exchange(proxy, ("RPUSH", key, "c"), ("LPOP", key))
    assert (refused.split()[0], popped) == ("NOSPACE", b"a")


# ---------------------------------------------------------------- the life of a session
def test_a_pop_keeps_its_session_alive(make_sharded):
    sharded = make_sharded(2, proxy=True, fsync="no", session_ttl_s=1)
    key = sharded.key_in(1)
    with sharded.connect_proxy() as proxy, sharded.connect(1) as direct:
        proxy.send(encode(("BLPOP", key, 0)))
        assert direct.request("BLPOP", sharded.key_in(1, "idle"), "1.5") is None
        direct.request("CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes")
        wait_blocked(direct, 1)
        direct.request("RPUSH", key, "job")
        assert proxy.read()[1] == b"job"


def test_a_shard_retires_without_waiting_for_the_sessions_of_a_proxy(make_sharded):
    sharded = make_sharded(2, proxy=True, fsync="no")
    key = sharded.key_in(1)
    with sharded.connect_proxy() as proxy:
        assert proxy.request("INCR", key) == 1
        sharded.remove(1, wait=False)
        sharded.wait_idle(10)
        wait_until(lambda: all(item["state"] == "retired" for item in sharded.status()["shards"][1:]), "it retires", 10)
        assert proxy.request("INCR", key) == 2

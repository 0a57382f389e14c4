"""Small nodes survive many large replies through the proxy, and one client's reply does not fail another's."""

from __future__ import annotations

import os
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from chaos.fuzz import resources
from chaos.fuzz.resources_target import Target
from chaos.shards import ShardedCluster
from raftkv.protocol.encoder import encode_commands
from tests.forks import NEW_INTERPRETER
from tests.integration.conftest import kill_cluster
from tests.ports import free_ports
from tests.repetition import in_soak

KEYS = ["{a}", "{b}"]
"""One on each shard."""
CROWDS = {
    "reads": (16, [["MGET", *KEYS * 5]]),
    "writes": (16, [["MULTI"], ["DEL", "{a}none", "{b}none"], ["MGET", *KEYS * 5], ["EXEC"]]),
    "copies": (60, [["EVAL_RO", "return #redis.call('GET', KEYS[1])", "2", *KEYS]]),
    "pipelines": (30, [["MGET", *KEYS]] * 9),
    "blocking reads": (80, [["XREAD", "BLOCK", "0", "STREAMS", "{a}stream", "0"]]),
}


@pytest.fixture
def target(request, tmp_path):
    cluster = ShardedCluster(tmp_path, 1, ports=free_ports, proxy=True, **resources.SETTINGS)
    target = Target(cluster, 2, NEW_INTERPRETER + resources.AS_IF_CAPPED)
    cluster.shards[0].extra_args[0] = getattr(request, "param", [])
    try:
        target.start()
        with target.connect() as connection:
            for key in KEYS:
                connection.call("SET", key, bytes(resources.MIB))
            connection.call("XADD", "{a}stream", "1", "f", bytes(2 * resources.MIB))
        yield target
    finally:
        for shard in cluster.shards:
            kill_cluster(shard)


@pytest.mark.parametrize("name", [name if name == "reads" else in_soak(name) for name in CROWDS])
def test_many_large_replies_stay_within_the_memory(target, name):
    resources._send_together(target, *CROWDS[name])
    resources.check_peaks(target, name)


def test_an_oversized_read_fails_alone(target):
    with ExitStack() as stack:
        clients = [stack.enter_context(target.connect()) for _ in range(5)]
        for key in map(str.encode, KEYS):
            for client in clients * 2:
                client.call("GET", "none")
            os.kill(target.pids[0], signal.SIGSTOP)  # so that the proxy reads all requests as one batch
            for at, client in enumerate(clients):
                client.send(encode_commands([[b"MGET", *[key] * 30] if at == 2 else [b"STRLEN", key]]))
            os.kill(target.pids[0], signal.SIGCONT)
            replies = [client.read() for client in clients]
            assert replies.pop(2).startswith("TRYAGAIN")
            assert replies == [resources.MIB] * 4


@pytest.mark.parametrize("target", [["--eventual", "1", "--client-output-buffer-limit", "8mb"]], indirect=True)
def test_simultaneous_large_replies_of_eventual_writes_all_arrive(target):
    value = bytes(resources.MIB)
    with ExitStack() as stack, ThreadPoolExecutor(40) as pool:
        clients = [stack.enter_context(target.connect()) for _ in range(40)]
        for client in clients:
            for command in (["SELECT", "1"], ["SET", "k", value], ["DEL", "none"]):
                client.request(*command)
        os.kill(target.pids[0], signal.SIGSTOP)
        for client in clients:
            client.send(encode_commands([[b"GETEX", b"k"]]))
        os.kill(target.pids[0], signal.SIGCONT)
        assert all(pool.map(lambda client: client.read() == value, clients))


def test_simultaneous_large_pops_all_arrive(target):
    element = bytes(resources.MIB)
    with ExitStack() as stack, ThreadPoolExecutor(40) as pool:
        clients = [stack.enter_context(target.connect()) for _ in range(40)]
        for tag in map(str.encode, KEYS):
            for at, client in enumerate(clients):
                client.call("RPUSH", b"%b%d" % (tag, at), element)
                client.call("DEL", "none")
            os.kill(target.pids[0], signal.SIGSTOP)
            for at, client in enumerate(clients):
                client.send(encode_commands([[b"LPOP", b"%b%d" % (tag, at)], [b"INCR", b"%b%d" % (tag, at)]]))
            os.kill(target.pids[0], signal.SIGCONT)
            assert [*pool.map(lambda client: (client.read() == element, client.read()), clients)] == [(True, 1)] * 40
    resources.check_peaks(target, "the pops")


@pytest.mark.parametrize("mib", [30, in_soak(25)])
def test_an_oversized_write_takes_no_other_reply_with_it(target, mib):
    """Without maxmemory, the output limit rises from 22 to 26 MiB, also for open upstream connections."""
    large = b"local v = ('x'):rep(2 ^ 20) return {%b}" % b", ".join([b"v"] * mib)
    with ExitStack() as stack:
        clients = [stack.enter_context(target.connect()) for _ in range(5)]
        for shard in target.cluster.shards:
            with shard.connect(0) as connection:  # so that no budget refuses the script
                connection.call("CONFIG", "SET", "maxmemory-policy", "noeviction", "maxmemory", "0")
        for key in (b"{a}q", b"{b}q"):
            for client in clients * 2:
                client.call("RPUSH", key, "job")
            os.kill(target.pids[0], signal.SIGSTOP)
            for at, client in enumerate(clients):
                client.send(encode_commands([[b"EVAL", large, b"1", key] if at == 2 else [b"LPOP", key]]))
            os.kill(target.pids[0], signal.SIGCONT)
            assert [client.read() for client in clients[:2] + clients[3:]] == [b"job"] * 4
            clients[2] = stack.enter_context(target.connect())


def test_transactions_wait_for_room_in_the_sessions(target):
    request, expected = [["MULTI"], ["GETEX", "{a}"], ["EXEC"]], [bytes(resources.MIB)]
    with ExitStack() as stack, ThreadPoolExecutor(60) as pool:
        clients = [stack.enter_context(target.connect()) for _ in range(60)]
        assert all(pool.map(lambda client: resources._send(client, request)[-1] == expected, clients))


@pytest.mark.parametrize("last", [[], in_soak([[b"DEL", b"{a}none", b"{b}none"]])])
def test_replies_that_wait_for_a_stalled_shard_all_arrive(target, last):
    with ExitStack() as stack, ThreadPoolExecutor(130) as pool:
        observer, *clients = (stack.enter_context(target.connect()) for _ in range(131))
        commands = [[b"GETEX", b"{b}"], [b"RPUSH", b"{b}ran", b"x"], [b"INCR", b"{a}n"], *last]
        os.kill(target.pids[1], signal.SIGSTOP)
        for client in clients:
            client.send(encode_commands(commands))
            observer.call("BLPOP", "{b}ran", "0")
        os.kill(target.pids[1], signal.SIGCONT)
        assert all(pool.map(lambda client: client.read() == bytes(resources.MIB), clients))
        assert sorted((client.read(), client.read()) for client in clients) == [(1, n) for n in range(1, 131)]
    resources.check_peaks(target, "the pipelines")

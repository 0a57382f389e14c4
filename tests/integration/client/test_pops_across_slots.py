"""The client's blocking pops with keys in several slots lose no element, and deliver none twice."""

from __future__ import annotations

import socket
import struct
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from chaos.cluster import wait_until
from chaos.patches import Patch
from chaos.shards import ShardedCluster
from raftkv.client import RaftKV
from tests.injected.proxy import hold_pops_of
from tests.integration.client.lost_replies import LOST, intercept
from tests.integration.conftest import SHORT_SEGMENTS
from tests.ports import free_ports
from tests.unit.hooks.hook_node import library


@pytest.fixture
def client(sharded):
    with RaftKV(sharded[1].addresses, decode_responses=True) as client:
        client.flushall()
        yield client


@pytest.fixture
def keys(sharded):
    """The last key is on the highest shard, which a pop asks first."""
    return [sharded.key_in(shard, "queue") for shard in range(3)]


def test_polling_empty_keys_logs_nothing(sharded, client, keys):
    def is_log_idle():
        before = [shard.applied(0) for shard in sharded.shards]
        assert [client.blpop(keys, 0.01), client.blmove(*keys[:2], 0.01, "LEFT", "LEFT")] == [None, None]
        return before == [shard.applied(0) for shard in sharded.shards]

    wait_until(is_log_idle, "no shard logs anything", 10)


def test_a_client_that_only_polls_keeps_its_session(make_sharded):
    sharded = make_sharded(2, fsync="no", session_ttl_s=2)
    keys = [sharded.key_in(shard) for shard in (0, 1)]
    with RaftKV(sharded[0].addresses) as client:
        for _ in range(25):
            assert client.blpop(keys, 0.1) is None
        intercept(client, lambda _exchange, _perform: LOST)
        assert client.blpop(keys, 0.1) is None


@pytest.mark.parametrize("has_hook", [False, True], ids=["plain", "hook on another shard"])
def test_the_element_of_a_client_that_dies_before_its_reply_returns(tmp_path, has_hook):
    gate = tmp_path / "gate"
    gate.touch()

    def die(exchange, _perform):
        host, _, port = exchange.address.rpartition(":")
        with socket.create_connection((host, int(port))) as connection:
            connection.sendall(exchange.payload)
            wait_until(gate.read_text, "the element is popped")
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        gate.unlink()
        raise SystemExit

    with closing(ShardedCluster(tmp_path, ports=free_ports, fsync="no", **SHORT_SEGMENTS)) as sharded:
        sharded.prepare()
        sharded.prepare().patches[0] = Patch.of(hold_pops_of, "job", str(gate))
        sharded.start(2)
        keys = [sharded.key_in(shard) for shard in (0, 1)]
        with RaftKV(sharded[0].addresses) as client:
            client.rpush(keys[1], "delivered", "delivered", "job")
            if has_hook:
                client.execute_command(*library(count=f"redis.call('INCR', '{sharded.key_in(0, 'count')}')"))
                client.execute_command("HOOK.ADD", "count", keys[1], "AFTER", "count", "ON", "BLPOP")
            assert [client.blpop(own, 20)[1] for own in (keys, keys[1:])] == [b"delivered"] * 2
            assert client.get(sharded.key_in(0, "count")) == (b"2" if has_hook else None)
            intercept(client, die)
            with pytest.raises(SystemExit):
                client.blpop(keys, 20)
            wait_until(lambda: client.lrange(keys[1], 0, -1) == [b"job"], "the element is back", 10)


@pytest.mark.parametrize("moves", [False, True])
def test_a_retry_gets_the_element_whose_reply_was_lost(sharded, client, moves):
    keys = [sharded.key_in(shard, f"lost-{moves}") for shard in (0, 2)]
    client.rpush(keys[1], "x", "y")

    def lose_reply(exchange, perform):
        assert perform(exchange).error is None
        assert client.llen(keys[1]) == 1
        if moves:
            sharded.move_key(keys[1], 1)
        return LOST

    intercept(client, lose_reply)
    assert list(client.blpop(keys, 20)) == [keys[1], "x"]
    assert client.lrange(keys[1], 0, -1) == ["y"]


def test_a_delayed_attempt_takes_nothing_after_its_retry(client, keys):
    delayed = []
    client.rpush(keys[2], "x", "y")
    intercept(client, lambda exchange, _perform: delayed.append(exchange) or LOST)
    assert list(client.blpop(keys, 20)) == [keys[2], "x"]
    assert client._pool.perform(delayed[0]).error is None
    assert client.lrange(keys[2], 0, -1) == ["y"]


def test_workers_with_opposite_priorities_get_each_job_once(sharded, client, keys):
    def work(order):
        with RaftKV(sharded[0].addresses, decode_responses=True) as worker:
            return [*iter(lambda: worker.blpop(order, 20)[1], "stop")]

    jobs = [str(number) for number in range(60)]
    with ThreadPoolExecutor(4) as pool:
        results = [pool.submit(work, order) for order in (keys, keys[::-1]) * 2]
        for at, job in enumerate(jobs):
            client.rpush(keys[at % 3], job)
        wait_until(lambda: not client.exists(*keys), "all jobs are taken", 30)
        client.rpush(keys[1], *["stop"] * len(results))
        assert sorted(job for result in results for job in result.result()) == sorted(jobs)

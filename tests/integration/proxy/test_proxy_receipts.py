"""An element returns to its key if the proxy exits before it has passed the element on, and only then."""

from __future__ import annotations

from contextlib import ExitStack, closing, contextmanager

import pytest

from chaos.cluster import wait_until
from chaos.patches import Patch
from chaos.shards import ShardedCluster
from raftkv.admin.resp import encode
from tests.injected.proxy import hang_before_passing_on, hang_in_put_back, hold_replies_with, lose_receipts
from tests.integration.conftest import SHORT_SEGMENTS, assert_no_internal_errors
from tests.integration.proxy.test_proxy_silence import wait_blocked
from tests.ports import free_ports
from tests.unit.hooks.hook_node import library

HELD = b"job-in-flight"


@contextmanager
def started(directory, patch, nodes=1):
    """Yield two shards. All nodes of shard 0 have the patch."""
    settings = SHORT_SEGMENTS | {"fsync": "no"}
    with closing(ShardedCluster(directory, nodes, ports=free_ports, proxy=True, **settings)) as sharded:
        sharded.prepare().patches.update(dict.fromkeys(range(nodes), patch))
        sharded.start(2)
        yield sharded
        for shard in sharded.shards:
            assert_no_internal_errors(shard)


def wait_for_list(connection, key, elements):
    wait_until(lambda: connection.call("LRANGE", key, 0, -1) == elements, f"the list is {elements}", 20)


def test_a_proxy_that_has_just_hung_and_is_killed_loses_nothing(make_sharded):
    sharded = make_sharded(2, proxy=True, fsync="no")
    queue, done = (sharded.key_in(1, name).encode() for name in ("queue", "done"))
    jobs = [b"%d" % number for number in range(5)]
    with ExitStack() as stack:
        owner, *workers = stack.enter_context(sharded.connect(1)), *(sharded.connect_proxy() for _ in range(6))
        served, *workers = map(stack.enter_context, workers)
        owner.request("RPUSH", done, "delivered")
        assert served.request("BLPOP", done, 0) == [done, b"delivered"]
        for worker in workers:
            worker.send(encode(("BLPOP", queue, 0)))
        wait_blocked(owner, len(workers))
        sharded[0].pause(0)
        owner.request("RPUSH", queue, *jobs)
        sharded[0].kill(0)
        wait_until(lambda: owner.request("LLEN", queue) == len(jobs), "the elements are back", 20)
        assert (sorted(owner.request("LRANGE", queue, 0, -1)), owner.request("LLEN", done)) == (jobs, 0)


@pytest.mark.parametrize("shard", [0, 1], ids=["local", "remote"])
def test_only_the_element_that_is_on_its_way_returns(tmp_path, shard):
    gate = tmp_path / "gate"
    gate.touch()
    with started(tmp_path, Patch.of(hold_replies_with, HELD.decode(), str(gate)), nodes=3) as sharded:
        queue, done = (sharded.key_in(shard, name).encode() for name in ("queue", "done"))
        with sharded.connect_proxy(1) as observer, ExitStack() as stack:
            doomed = (sharded[0].leader() + 1) % 3
            first, second = (stack.enter_context(sharded.connect_proxy(0, doomed)) for _ in range(2))
            observer.request("RPUSH", done, "delivered")
            observer.request("RPUSH", queue, HELD)
            first.send(encode(("BLPOP", queue, 0)))
            wait_until(gate.read_text, "the reply is on its way")
            assert second.request("BLPOP", done, 0) == [done, b"delivered"]
            sharded[0].kill(doomed)
            wait_for_list(observer, queue, [HELD])
            assert observer.request("LLEN", done) == 0


@pytest.mark.parametrize(
    ("pop", "shards"),
    [
        ("BRPOP A B 0", (0, 1)),
        ("BLMPOP 0 2 B A LEFT", (0, 1)),
        ("BZPOPMIN A B 0", (1, 1)),
        ("BLPOP A B 0", (1, 0)),
    ],
)
def test_a_pop_across_slots_is_undone_if_its_proxy_hangs_and_is_killed(tmp_path, pop, shards):
    hung = tmp_path / "hung"
    patch, nodes = Patch.of(hang_before_passing_on, HELD.decode(), str(hung)), 1 if shards[1] else 3
    with started(tmp_path, patch, nodes) as sharded:
        keys = {name: sharded.key_in(shard, name) for name, shard in zip("AB", shards, strict=True)}
        doomed = (sharded[0].leader() + 1) % nodes
        with sharded.connect_proxy(1) as owner, sharded.connect_proxy(0, doomed) as worker:
            worker.send(encode([keys.get(word, word) for word in pop.split()]))
            owner.request(*(("ZADD", keys["B"], 1) if pop.startswith("BZ") else ("RPUSH", keys["B"])), HELD)
            wait_until(hung.exists, "the proxy has the element")
            assert not owner.request("EXISTS", keys["B"])
            sharded[0].kill(doomed)
            wait_until(lambda: owner.call("EXISTS", keys["B"]) == 1, "the element is back", 20)


@pytest.mark.parametrize("keys", ["B", "AB"])
def test_a_pop_whose_hook_uses_another_shard_is_undone_too(tmp_path, keys):
    hung = tmp_path / "hung"
    with started(tmp_path, Patch.of(hang_before_passing_on, HELD.decode(), str(hung))) as sharded:
        *keys, counter = *(sharded.key_in(1, name).encode() for name in keys), sharded.key_in(0, "count")
        with sharded.connect_proxy(1) as owner, sharded.connect_proxy() as worker:
            owner.request(*library(count=f"redis.call('INCR', '{counter}')"))
            owner.request("HOOK.ADD", "count", keys[-1], "AFTER", "count", "ON", "BLPOP")
            owner.request("RPUSH", keys[-1], "delivered", HELD)
            assert worker.request("BLPOP", *keys, 0) == [keys[-1], b"delivered"]
            assert worker.request("KEYS", counter) == [counter.encode()]
            worker.send(encode(("BLPOP", *keys, 0)))
            wait_until(hung.exists, "the proxy has the element")
            sharded[0].kill(0)
            wait_for_list(owner, keys[-1], [HELD])


@pytest.mark.parametrize("is_done", [False, True], ids=["before", "after"])
def test_an_element_returns_once_if_the_proxy_dies_while_it_puts_it_back(tmp_path, is_done):
    gate, hung = tmp_path / "gate", tmp_path / "hung"
    gate.touch()
    patch = Patch.of(hold_replies_with, HELD.decode(), str(gate)) + Patch.of(hang_in_put_back, str(hung), is_done)
    with started(tmp_path, patch) as sharded, sharded.connect(1) as owner:
        queue = sharded.key_in(1, "queue")
        owner.request("RPUSH", queue, HELD)
        with sharded.connect_proxy() as worker:
            worker.send(encode(("BLPOP", queue, 0)))
            wait_until(gate.read_text, "the reply is on its way")
        gate.unlink()
        wait_until(hung.exists, "the proxy hangs")
        sharded[0].kill(0)
        sharded.heal()
        sharded.move_key(queue, 0)  # waits until the shard has settled the pop
        with sharded.connect(0) as target:
            assert target.request("LRANGE", queue, 0, -1) == [HELD]


def test_a_living_proxy_whose_receipt_is_lost_keeps_the_element(tmp_path):
    with started(tmp_path, Patch.of(lose_receipts)) as sharded, sharded.connect_proxy() as proxy:
        queue = sharded.key_in(1, "queue").encode()
        proxy.request("RPUSH", queue, "first", "second")
        assert proxy.request("BLPOP", queue, 0) == [queue, b"first"]
        sharded.move_key(queue.decode(), 0)  # waits until the shard has settled the pop
        assert proxy.request("LRANGE", queue, 0, -1) == [b"second"]

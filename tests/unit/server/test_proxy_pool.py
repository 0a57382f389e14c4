"""When the proxy opens connections, when it sends heartbeats, and when it leaves a member."""

from __future__ import annotations

import asyncio
from itertools import count
from types import SimpleNamespace

import pytest

from raftkv.consensus.transport.tunnels import TunnelTarget
from raftkv.server.proxy import Pool
from raftkv.server.proxy.context import Context
from raftkv.server.proxy.heartbeats import FAILED_STEPS, SLOWNESS_STEPS_MAX
from raftkv.server.proxy.pool import DIALS_MAX, RELEASED_S
from raftkv.server.proxy.upstream import Destination

LEADER, FOLLOWER = (TunnelTarget("cluster", name, "") for name in ("leader", "follower"))
SHARD = Destination(1, "default")


class Transport:
    closed = False

    def is_closing(self):
        return self.closed

    def abort(self):
        self.closed = True

    def set_protocol(self, _protocol):
        pass

    def write(self, _data):
        pass


class Node:
    """The node of a proxy. The other shard's follower answers heartbeats at once, and its leader when told to."""

    dials, accepts = 0, None
    run_id, now, clients_max = "run", 0.0, 1000
    settings = SimpleNamespace(node_id="proxy", request_timeout_ms=60_000, client_output_buffer_limit=1000)
    clients = SimpleNamespace(memory=SimpleNamespace(limit=1000))

    def __init__(self):
        self.clock = SimpleNamespace(monotonic=lambda: self.now)
        self.tunnels = self
        self.shards = SimpleNamespace(
            number=0,
            register=lambda *_: None,
            shards=list,
            sender=(0, "cluster"),
            identity=str,
            targets=lambda _shard: [LEADER, FOLLOWER],
            call_node=self._call,
        )
        self.heartbeats = []
        self.pool = Pool(self, None)

    async def open(self, _target, _request):
        self.dials += 1
        if self.accepts is not None:
            await self.accepts.wait()
        return SimpleNamespace(at_eof=bool), SimpleNamespace(transport=Transport())

    def _call(self, target, _method, _request, done):
        if target == LEADER:
            self.heartbeats.append(done)
        else:
            done(True, None)

    def step(self):
        self.now += 0.1
        self.pool.sweep()

    def begin_exchange(self):
        upstream = asyncio.run(self.pool.lease(SHARD))
        upstream.is_repeatable = True
        upstream.send(Context(0, 2, None, "", ""), b"", 1, lambda *_: self.pool.release(upstream))
        return upstream

    def answer_after(self, steps):
        while not self.heartbeats:
            self.step()
        for _ in range(steps):
            self.step()
        self.heartbeats.pop()(True, None)

    def steps_until_closed(self, upstream):
        return next(steps for steps in count() if upstream.transport.closed or self.step())


def test_short_exchanges_need_no_heartbeats():
    node = Node()
    for _ in range(10):
        upstream = node.begin_exchange()
        node.step()
        upstream.data_received(b"+OK\r\n")
    assert not node.heartbeats


@pytest.mark.parametrize(
    ("delays", "extra"), [([0], 0), ([2], 6), ([2, 8], SLOWNESS_STEPS_MAX), ([2, 8] + [0] * SLOWNESS_STEPS_MAX, 0)]
)
def test_a_member_whose_recent_answers_were_slow_may_be_silent_for_longer(delays, extra):
    node = Node()
    upstream = node.begin_exchange()
    for steps in delays:
        node.answer_after(steps)
    assert node.steps_until_closed(upstream) - FAILED_STEPS - extra in {0, 1}


async def run_ready_tasks():
    for _ in range(5):
        await asyncio.sleep(0)


async def start_leases(node, number):
    leases = [asyncio.ensure_future(node.pool.lease(SHARD)) for _ in range(number)]
    await run_ready_tasks()
    return leases


async def shard_that_stops_accepting():
    """Return a node whose further dials hang, and its one connection, which has been released once."""
    node = Node()
    node.pool.release(await node.pool.lease(SHARD))
    node.dials, node.accepts = 0, asyncio.Event()
    return node, node.pool.take(SHARD)


@pytest.mark.parametrize(("since_release_s", "dials"), [(0, 1), (RELEASED_S, DIALS_MAX)])
def test_the_pool_grows_slowly_while_connections_are_released(since_release_s, dials):
    async def scenario():
        node, _ = await shard_that_stops_accepting()
        node.now += since_release_s
        leases = await start_leases(node, 20)
        assert node.dials == dials
        node.accepts.set()
        assert len({*await asyncio.gather(*leases)}) == 20

    asyncio.run(scenario())


@pytest.mark.parametrize("mishap", [None, "cancelled before", "cancelled after", "closed"])
def test_a_released_connection_goes_to_the_lease_that_has_waited_longest(mishap):
    async def scenario():
        node, upstream = await shard_that_stops_accepting()
        _dialing, first, second = await start_leases(node, 3)
        if mishap == "cancelled before":
            first.cancel()
        node.pool.release(upstream)
        assert node.pool.take(SHARD) is None
        if mishap == "cancelled after":
            first.cancel()
        elif mishap == "closed":
            upstream.abort()
        await run_ready_tasks()
        if mishap == "closed":
            node.accepts.set()
            assert await first is not upstream
        else:
            assert (second if mishap else first).result() is upstream

    asyncio.run(scenario())


def test_a_cancelled_lease_passes_on_its_turn():
    async def scenario():
        node, _ = await shard_that_stops_accepting()
        dialing, second, _third = await start_leases(node, 3)
        dialing.cancel()
        asyncio.get_running_loop().call_soon(second.cancel)  # after it has got the turn, and before it runs
        await run_ready_tasks()
        assert node.dials == 2

    asyncio.run(scenario())


@pytest.mark.parametrize("is_frozen", [False, True])
def test_an_overdue_exchange_is_resent_only_if_its_member_still_answers_heartbeats(is_frozen):
    node = Node()
    node.settings = SimpleNamespace(**vars(Node.settings) | {"request_timeout_ms": 5000})
    node.shards.targets = lambda _shard: [LEADER]
    idle, upstream = asyncio.run(node.pool.lease(SHARD)), node.begin_exchange()
    node.pool.release(idle)
    while not upstream.transport.closed:
        node.step()
        if node.heartbeats and not is_frozen:
            node.heartbeats.pop()(True, None)
    assert upstream.is_repeatable != is_frozen
    assert idle.transport.closed  # or the next attempt would wait just as long

"""Gives the production proxy what it needs from a simulated node."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from random import Random
from types import SimpleNamespace
from typing import Any, cast

from chaos.sim.shards.group import STEP_S, ShardNode
from chaos.sim.shards.proxy.receiver import Receiver
from chaos.sim.shards.proxy.streams import LATENCY_S, RETRANSMIT_S, StreamEnd
from raftkv.consensus.transport.tunnels import TunnelTarget
from raftkv.errors import RaftKVError
from raftkv.server.client_state import ClientRegistry
from raftkv.server.connections import ConnectionHost
from raftkv.server.proxy import ProxyId, Router, context


class ProxyProcess:
    """The proxy of one node, from its start to its crash. It is the part of a ``ConnectionHost`` that a router uses."""

    clients_max = 1000
    clients = ClientRegistry()
    account = SimpleNamespace(record_requests=lambda _requests, _started: None)
    access = SimpleNamespace(up_to_date=True)

    def __init__(
        self, node: ShardNode, others: dict[str, ProxyProcess], on_pop: Callable[[ShardNode, bytes], None]
    ) -> None:
        """``others`` has the latest process of each node."""
        self.node, self._others, self._on_pop = node, others, partial(on_pop, node)
        self.loop, self.shards, self.machine, self.settings = node.loop, node.shards, node.machine, node.settings
        self.clock, self.now = node, node.monotonic()
        self.log, self.tunnels = node.control.replica.log, self
        self.replicator = node.control.replica
        self.run_id = f"{node.id}/{node.incarnation}"
        self._rng = Random(f"{node.world.label}/{self.run_id}/proxy")  # noqa: S311 -- seeded on purpose
        self._changes_seen = -1
        self.router: Router = Router(cast("ConnectionHost", self), self._serve)
        self.loop.call_soon(self._step)

    @property
    def is_serving(self) -> bool:
        return self.node.loop is self.loop and self.node.is_serving

    def _step(self) -> None:
        self.loop.call_later(STEP_S, self._step)
        self.now = self.node.monotonic()
        if self.shards.has_directory and self._changes_seen != (changes := self.shards.control.view.changed.count):
            self._changes_seen = changes
            self.router.reload()
        self.router.pool.sweep()
        self.router.sessions.step()

    def _serve(self, request: dict[str, Any]) -> Receiver:
        self.shards.check_identity(request.get("shard"))
        shard, node_id = request.get(context.PROXY_KEY, (0, ""))
        return Receiver(self.node, self.router.pool, ProxyId(shard, node_id, request.get("run_id", "")), self._on_pop)

    async def open(self, target: TunnelTarget, request: dict[str, Any]) -> tuple[StreamEnd, StreamEnd]:
        """Open a tunnel. Raises RaftKVError."""
        await asyncio.sleep(LATENCY_S)
        other, reaches = self._others.get(target.node_id), self.node.group.tunnels.reaches
        while other is not None and not (reaches(self.node, other.node) and reaches(other.node, self.node)):  # noqa: ASYNC110 -- as TCP does
            await asyncio.sleep(RETRANSMIT_S)
        if other is None or not other.is_serving or other.node.address != target.address:
            raise RaftKVError(f"{target.address} refused the connection")
        receiver = other._serve(request)
        near, far = StreamEnd(self.node, self._rng, is_proxy=True), StreamEnd(other.node, self._rng, is_proxy=False)
        near.other, far.other = far, near
        far.set_protocol(receiver)
        receiver.connection_made(far)
        return near, near

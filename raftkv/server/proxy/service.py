"""The proxy as a component of the node."""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from functools import partial
from typing import Any, Final, Protocol

from raftkv.server.client_state import LINEARIZABLE, Client, ResolvedCommand
from raftkv.server.connections import Connection, ConnectionHost, Relay, Special, relay_of
from raftkv.server.proxy import whole_keyspace
from raftkv.server.proxy.connection import Clients, ProxyDispatcher
from raftkv.server.proxy.context import REQUEST_KEY, sender_of
from raftkv.server.proxy.proxy_port import ProxyPortDispatcher
from raftkv.server.proxy.receiver import accept_upstream
from raftkv.server.proxy.router import Router, decode
from raftkv.server.proxy.subscriptions import ClientPortSubscribers
from raftkv.server.proxy.tracking import ProxyTracking
from raftkv.server.runtime import Component
from raftkv.store.slots import FOREIGN

FINISH_S: Final = 1.0
"""How long a stopping node waits for the proxy to put back the elements of its blocked clients."""
CLOSE_S: Final = 0.2
"""How long it then waits for its sessions to be closed."""


class Proxy(Component):
    """Creates the connections that see one keyspace, and keeps their view of the shards current."""

    def __init__(self, node: ConnectionHost) -> None:
        self._node = node
        self.router = Router(node, self.serve)
        self._clients = Clients(self.router)
        self.writes = self._clients.writes
        self._tracking = ProxyTracking(self.router)
        self._subscribers = ClientPortSubscribers(self.router)
        self._seen: object = None
        self._is_stale = True
        self._is_sharded = False
        self._has_all_slots = True
        node.shards.changed.subscribe(self._mark_stale)
        node.machine.shards.listeners.append(self._check_slots)

    def _check_slots(self) -> None:
        """Act within the applies that shard or unshard the cluster, and that take the first slots away. A lagging node
        may reach several in one step.
        """
        if self._node.shards.enabled != self._is_sharded:
            self._is_sharded, self._has_all_slots = self._node.shards.enabled, True
            for proxied in list(self._clients.by_id.values()):
                proxied.connection.refresh_dispatch()
        if self._has_all_slots and FOREIGN in (self._node.machine.keyspace.slot_states or b""):
            self._has_all_slots = False
            for proxied in list(self._clients.by_id.values()):
                proxied.close_if_unrouted()
                proxied.connection.refresh_dispatch()

    def _mark_stale(self) -> None:
        if not self._is_stale:
            self._is_stale = True
            if self._clients.by_id or self._subscribers.by_id:
                asyncio.get_running_loop().call_soon(self._reload)

    def _reload(self) -> None:
        node, router = self._node, self.router
        if not self._is_stale:
            return
        self._is_stale = False
        if not node.shards.has_directory:
            return
        router.reload()
        seen = router.shards(), node.machine.shards.directory.eventual
        if seen != self._seen:
            self._seen = seen
            for proxied in list(self._clients.by_id.values()):
                proxied.shards_changed()
            self._subscribers.shards_changed()

    def step(self) -> None:
        if self._clients.by_id:  # a change may have come between accepting the first connection and its start
            self._reload()
        self._tracking.step()
        self.writes.step()
        self.router.pool.sweep()
        self.router.sessions.step()

    async def drain(self) -> None:
        for proxied in list(self._clients.by_id.values()):
            if proxied.client.blocked:
                proxied.connection.close()
        await asyncio.sleep(0)
        await self.router.finish(FINISH_S)
        self.router.sessions.close_idle()
        await self.router.finish(CLOSE_S)

    async def stop(self) -> None:
        self._tracking.close()
        self.router.close()

    def accept(self, previous: Client | None) -> Connection:
        """Return the protocol for a connection on the proxy port."""
        self._reload()
        return Connection(self._node, partial(ProxyPortDispatcher, self._clients, self._tracking), previous)

    def connect(self, relay: Relay | None = None) -> Connection:
        """Return the protocol for a connection with one keyspace. Without a ``relay``, it has yet to log in."""
        self._reload()
        return Connection(self._node, partial(ProxyDispatcher, self._clients), relay=relay)

    def handler_of(self, client: Client, resolved: ResolvedCommand) -> Special | None:
        """Implement :class:`raftkv.server.connections.host.OtherShards`."""
        self._reload()
        is_coordinated = self._node.shards.enabled or any(client.watch_shards.values())  # also after Unshard
        if (handler := self._subscribers.handler_of(client, resolved)) is not None or not is_coordinated:
            return handler
        return whole_keyspace.handler_of(self.router, client, resolved)

    async def token(self, client: Client, slots: Collection[int]) -> bytes:
        """Return the RAFT.TOKEN of the owners of ``slots``, or else of this shard, whether or not the user may run
        that. Raises RaftKVError.
        """
        sender = sender_of(client, LINEARIZABLE).but(unrestricted=True)
        by_shard = {self.router.owner(client.db, slot): slot for slot in slots}
        asked: list[int | None] = [by_shard[shard] for shard in sorted(by_shard)] or [None]
        tokens = await self.router.run(sender, [[b"RAFT.TOKEN"]] * len(asked), asked, writes=False)
        return b",".join(map(decode, tokens))

    def serve(self, request: dict[str, Any], stream: asyncio.StreamWriter | None = None) -> Connection:
        """Return the protocol for a connection on behalf of a user. Raises RaftKVError to refuse it."""
        if request.get(REQUEST_KEY):
            return accept_upstream(self._node, self.router.pool, request, stream)
        return self.connect(relay_of(self._node, request, stream))


class ProxyHost(ConnectionHost, Protocol):
    """A node with its proxy."""

    proxy: Proxy

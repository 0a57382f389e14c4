"""CLIENT TRACKING across shards.

The proxy has its own tracking table, and learns every changed key from one BCAST connection to each shard. So it does
not matter by which path or connection a key was read. These rules keep stale values out of a cache:

- A tracking client's reads are linearizable, so a change that a reply lacks is reported after the command has started.
- Such a report can overtake the reply. A key that changes while its command is in flight is invalidated after the reply.
- All caches are flushed when a shard's connection is lost, and again when it is back. Meanwhile, that shard's keys are
  invalidated after each reply. A member that cannot pass a read barrier may be missing changes, and counts as lost.
- A shard flushes its BCAST clients when it gives slots away, since their new owner may have no connection yet.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any, Final

from raftkv.commands.registry import Argv
from raftkv.errors import RaftKVError
from raftkv.machine.authors import NO_AUTHOR
from raftkv.protocol.replies import Push
from raftkv.server.client_state import LINEARIZABLE, Client, Flight, PendingRequest
from raftkv.server.proxy.context import Context, Sender
from raftkv.server.proxy.feed import Feed, open_feed
from raftkv.server.proxy.router import Router
from raftkv.server.telemetry import contain
from raftkv.server.tracking import Tracking

BARRIER_EVERY_S: Final = 0.5
ANSWER_S: Final = 1.5
"""How long a member may take to answer. With BARRIER_EVERY_S, it bounds how long a silent member keeps a cache stale."""
RETRY_S: Final = 0.1
LINGER_S: Final = 2 * ANSWER_S
"""How long the connections stay open without a tracking client."""
CLIENT_NAME: Final = "proxy-tracking"
"""The client name under which a shard sees the connection."""


class ProxyTracking:
    """Serves the tracking clients of a node's proxy port, once the cluster is sharded."""

    def __init__(self, router: Router) -> None:
        self._router = router
        self._table = Tracking(self, router.node.clients, asyncio.get_running_loop().call_soon)
        self._followers: dict[int, asyncio.Task[None]] = {}
        self._live: set[int] = set()
        """The shards whose changes are arriving."""
        self._went_live = asyncio.Event()
        self._early: dict[int, Client] = {}
        """The clients that may still get replies to commands from before the cluster was sharded."""
        self._user = ""
        self._wanted_until = 0.0

    # ------------------------------------------------------------ clients
    async def connect(self, user: str) -> None:
        """Give the shards some time to start reporting, so that a new client is not greeted with a flush."""
        self._user, self._wanted_until = user, self._router.node.now + LINGER_S
        self.step()
        with suppress(TimeoutError):
            async with asyncio.timeout(ANSWER_S):
                while not self._live.issuperset(self._followers):
                    self._went_live.clear()
                    await self._went_live.wait()

    def adopt(self, client: Client, *, has_cache: bool) -> None:
        """Take a client over from the node's own table, or drop it if its tracking is off.

        CLIENT TRACKING acts on the node's table, also within a transaction, so call this after every command.
        """
        options, local = client.tracking, self._router.node.tracking
        if options is None:
            self._table.stop(client)
        elif client.id in local.clients:
            local.stop(client)
            self._table.start(client, options)
            if has_cache:
                self._early[client.id] = client
                self._table.flush(client)

    def hand_back(self, client: Client) -> None:
        """Return a client without pending replies to the node's own table, which knows nothing about its cache."""
        if (options := client.tracking) is not None:
            self._early.pop(client.id, None)
            self._table.stop(client)
            self._router.node.tracking.start(client, options)
            self._router.node.tracking.flush(client)

    def caches_unasked(self, client: Client, key: bytes, *, is_written: bool) -> bool:
        """Return whether the client may cache a key that is not tracked for this command: what it reads with BCAST, and
        what it writes with NOLOOP.
        """
        options = client.tracking
        is_cached = options is not None and (options.no_loop if is_written else options.broadcast)
        return is_cached and self._table.covers(client, key)

    def begin(self, client: Client) -> Flight:
        """Record that commands start. Those from before the cluster was sharded have been answered."""
        if self._early.pop(client.id, None) is not None:
            self._table.flush(client)
        return self._table.begin(client)

    def end(self, client: Client, flight: Flight | None, keys: Iterable[bytes]) -> None:
        """Record that the replies are being sent: invalidate the keys that may be stale already, and track the rest."""
        keys, owners, slot_of = {*keys}, self._router.owners, self._router.placement[client.db]
        unfollowed = {key for key in keys if owners[slot_of(key)] not in self._live}
        self._table.read_elsewhere(client, unfollowed)
        self._table.end(client, flight, keys - unfollowed)

    def flush(self, client: Client) -> None:
        """Tell one client to invalidate its whole cache."""
        self._table.flush(client)

    # ------------------------------------------------------------ the table's source of changes
    def listen(self, _listener: Any, *, wanted: bool) -> None:
        """Do nothing, because :meth:`step` opens and closes the connections."""

    def find_authors(self, _of_request: Callable[[PendingRequest], int] | None) -> None:
        """Do nothing. A shard does not know the proxy's clients, so NOLOOP hides no change."""

    def author(self) -> int:
        return NO_AUTHOR

    def _on_invalidation(self, keys: list[bytes] | None) -> None:
        if keys is None:
            self._table.replaced()
        for key in keys or ():
            self._table.changed(0, key)

    # ------------------------------------------------------------ shards
    def step(self) -> None:
        """Follow every shard while there are tracking clients. Called periodically."""
        now = self._router.node.now
        self._table.trim()
        if clients := self._table.clients.values():
            # A client that disables its own user stays connected, but the shards refuse new connections of that user.
            enabled = (item.user for item in clients if self._router.node.access.effective_user(item.user).enabled)
            self._user, self._wanted_until = next(enabled, self._user), now + LINGER_S
        elif not self._followers and now >= self._wanted_until:
            return
        shards = {*self._router.shards()} if now < self._wanted_until else set()
        for shard, task in list(self._followers.items()):
            if shard not in shards or task.done():
                self._followers.pop(shard).cancel()
                self._on_lost(shard)
        for shard in shards - self._followers.keys():
            self._followers[shard] = asyncio.create_task(self._follow(shard))
        for client in [client for client in self._early.values() if client.closing or not client.has_pending_replies()]:
            self._table.flush(self._early.pop(client.id))

    def close(self) -> None:
        """Stop following the shards."""
        for task in self._followers.values():
            task.cancel()

    def _on_lost(self, shard: int) -> None:
        if shard in self._live:
            self._live.remove(shard)
            self._table.replaced()

    async def _follow(self, shard: int) -> None:
        router = self._router
        # The client's own node checks its permissions. The user only has to exist.
        address = router.node.settings.proxy_listen
        context = Context(router.sharded_database(0), 3, LINEARIZABLE, CLIENT_NAME, address, unrestricted=True)
        with contain("listener"):
            while True:
                with suppress(RaftKVError):
                    async with open_feed(router, shard, Sender(self._user, context)) as feed:
                        await self._stay_live(shard, feed)
                self._on_lost(shard)
                router.node.shards.refresh(shard)
                await asyncio.sleep(RETRY_S)

    async def _stay_live(self, shard: int, feed: Feed) -> None:
        await self._ask(feed, [b"CLIENT", b"TRACKING", b"ON", b"BCAST"])
        await self._ask(feed, [b"RAFT.TOKEN"])
        self._table.replaced()
        self._live.add(shard)
        self._went_live.set()
        while True:
            with suppress(TimeoutError):
                await self._listen(feed, BARRIER_EVERY_S)
            await self._ask(feed, [b"RAFT.TOKEN"])

    async def _ask(self, feed: Feed, argv: Argv) -> None:
        feed.send(argv)
        await self._listen(feed, ANSWER_S)

    async def _listen(self, feed: Feed, timeout_s: float) -> None:
        """Handle invalidations until a reply arrives. Raises an error reply, or TimeoutError."""
        is_answered = False
        async with asyncio.timeout(timeout_s):
            while not is_answered:
                for message in await feed.receive():
                    if isinstance(message, RaftKVError):
                        raise message
                    if isinstance(message, Push):
                        self._on_invalidation(message[1])
                    else:
                        is_answered = True

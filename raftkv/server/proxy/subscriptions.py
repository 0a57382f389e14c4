"""Subscriptions that need other shards.

PUBLISH reaches every node, so ordinary channels need no help. But a shard channel exists only on the owner of its slot,
and each shard publishes keyspace notifications only for its own keys. For these the proxy subscribes on the client's
behalf, and subscribes again after a move or a failover. As in Redis, messages sent meanwhile are lost.
"""

from __future__ import annotations

import asyncio
import re
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final, TypeAlias

from raftkv.commands.registry import lookup
from raftkv.errors import BusyError, RaftKVError
from raftkv.protocol.decoder import ReplyParser
from raftkv.protocol.encoder import encode, encode_commands
from raftkv.protocol.replies import Push, Raw, Reply
from raftkv.server.client_state import CHANNEL, LINEARIZABLE, PATTERN, SHARD, Client, ResolvedCommand, SubscriptionType
from raftkv.server.connections import Connection, Special, authorize
from raftkv.server.proxy.context import sender_of
from raftkv.server.proxy.router import STILL_MOVING, Router
from raftkv.server.proxy.upstream import Destination, Upstream
from raftkv.store.slots import key_slot

Subscription: TypeAlias = tuple[SubscriptionType, bytes]

RETRY_S: Final = 0.1
CONFIRM_S: Final = 0.75
"""How long other shards may delay a confirmation on the client port. The Python client leaves a node after two seconds."""
_KINDS: Final = {"SUBSCRIBE": CHANNEL, "PSUBSCRIBE": PATTERN}
_PREFIXES: Final = {CHANNEL: b"", PATTERN: b"P", SHARD: b"S"}
_NOTIFICATIONS: Final = (b"__keyspace@", b"__keyevent@")
_LITERAL_START: Final = re.compile(rb"[^*?[\\]*")


def may_notify(kind: SubscriptionType, name: bytes) -> bool:
    """Return whether a channel or pattern can receive keyspace notifications."""
    if kind == CHANNEL:
        return name.startswith(_NOTIFICATIONS)
    start = _LITERAL_START.findall(name)[0]
    return any(prefix.startswith(start) or start.startswith(prefix) for prefix in _NOTIFICATIONS)


def asks_for_notifications(resolved: ResolvedCommand) -> bool:
    """Return whether a command subscribes to anything that can receive keyspace notifications."""
    kind = _KINDS.get(resolved.command.name)
    return kind is not None and any(may_notify(kind, name) for name in resolved.argv[1:])


class RemoteSubscriptions:
    """Keeps one client's subscriptions on the shards in line with those that the client has made."""

    def __init__(self, router: Router, client: Client, *, shard_channels: bool = True) -> None:
        """Without ``shard_channels``, those are left to the client's node."""
        self._router = router
        self._client = client
        self._kinds: tuple[SubscriptionType, ...] = (CHANNEL, PATTERN, SHARD) if shard_channels else (CHANNEL, PATTERN)
        self._feeds: dict[int, _Feed] = {}
        self._turn = asyncio.Lock()
        self._repair: asyncio.Task[None] | None = None
        self._is_stale = False
        self._expected: list[Subscription] = []

    # ------------------------------------------------------------ shard channels
    def _shard_channels(self) -> dict[bytes, None]:
        """Return the client's shard channels for changing. The node's own pub/sub service does not know of them."""
        client = self._client
        if client.subscriptions is None:
            client.subscriptions = tuple({} for _ in SubscriptionType)
        client.on_close(self._router.node.pubsub, self._forget, on_reset=True)
        return client.subscriptions[SHARD]

    def _forget(self, client: Client) -> None:
        client.subscribed(SHARD).clear()
        self._router.node.pubsub.forget(client)

    def adopt_shard_channels(self) -> None:
        """Take over the shard channels that the client subscribed to before the cluster was sharded."""
        if names := [*self._client.subscribed(SHARD)]:
            self._router.node.pubsub.unsubscribe(self._client, SHARD, names)
            self._shard_channels().update(dict.fromkeys(names))

    async def subscribe(self, names: list[bytes]) -> Reply:
        """Handle SSUBSCRIBE. Its channels may be in any slots, because nothing about it is atomic."""
        with self.expecting([(SHARD, name) for name in names]):
            await self.synchronize()
            argv = [b"SSUBSCRIBE", *names]
            self._router.node.access.check(self._client, lookup(argv), argv)  # its permissions may have changed
            own, replies = self._shard_channels(), []
            for name in names:
                own[name] = None
                replies.append(self._confirm(b"ssubscribe", name, len(own)))
        return Raw(b"".join(replies))

    def unsubscribe(self, names: list[bytes]) -> Reply:
        """Handle SUNSUBSCRIBE."""
        own, replies = self._shard_channels(), []
        for name in names or [*own]:
            own.pop(name, None)
            replies.append(self._confirm(b"sunsubscribe", name, len(own)))
        return Raw(b"".join(replies) or self._confirm(b"sunsubscribe", None, 0))

    def _confirm(self, verb: bytes, name: bytes | None, count: int) -> bytes:
        return encode(Push([verb, name, count]), self._client.proto)

    # ------------------------------------------------------------ keyspace notifications
    async def subscribe_on_all(
        self, connection: Connection, resolved: ResolvedCommand, wait_s: float | None = None
    ) -> Reply:
        """Handle SUBSCRIBE or PSUBSCRIBE: first on the other shards, which get ``wait_s`` to confirm, and then here."""

        async def on_others() -> None:
            with suppress(RaftKVError):  # a shard that is down has nothing to report
                await self.synchronize()

        with self.expecting([(_KINDS[resolved.command.name], name) for name in resolved.argv[1:]]):
            await asyncio.wait([self._router.spawn(on_others())], timeout=wait_s)
            authorize(connection.node, self._client, resolved)  # its permissions may have changed
            return connection.context.run(resolved.command, resolved.argv)

    # ------------------------------------------------------------ feeds
    @contextmanager
    def expecting(self, subscriptions: list[Subscription]) -> Iterator[None]:
        """Count subscriptions in that are about to be confirmed. No message is delivered before its confirmation."""
        self._expected = subscriptions
        try:
            yield
        finally:
            self._expected = []
            self.repair()

    def _wanted(self) -> dict[int, set[Subscription]]:
        router, client = self._router, self._client
        wanted: defaultdict[int, set[Subscription]] = defaultdict(set)
        if client.closing or not router.node.shards.has_directory:
            return wanted
        others = {*router.shards()} - {router.home}
        made = [(kind, name) for kind in self._kinds for name in client.subscribed(kind)]
        for kind, name in (*made, *self._expected):
            for shard in [router.owners[key_slot(name)]] if kind == SHARD else others if may_notify(kind, name) else ():
                wanted[shard].add((kind, name))
        return wanted

    async def synchronize(self) -> None:
        """Subscribe and unsubscribe on the shards as needed. Raises RaftKVError if that was not possible on all."""
        async with self._turn:
            async for _ in self._router.attempts():
                wanted = self._wanted()
                for shard in self._feeds.keys() - wanted.keys():
                    self._feeds.pop(shard).close()
                updates = (self._update(*item) for item in wanted.items())
                for result in await asyncio.gather(*updates, return_exceptions=True):
                    if isinstance(result, BaseException):
                        raise result
                if {shard: feed.subscribed for shard, feed in self._feeds.items()} == self._wanted():
                    return
            raise BusyError(STILL_MOVING)

    async def _update(self, shard: int, wanted: set[Subscription]) -> None:
        feed = self._feeds.get(shard)
        if feed is None or feed.upstream.transport.is_closing():
            upstream = await self._router.pool.lease(Destination(shard, self._client.user))
            feed = self._feeds[shard] = _Feed(self._router, self._client, upstream, self)
        await feed.update(wanted)

    def close(self) -> None:
        """Leave all subscriptions to the client's node."""
        self._kinds = ()
        self.repair()

    def repair(self) -> None:
        """Synchronize in the background, for as long as it takes."""
        self._is_stale = True
        if self._repair is None or self._repair.done():
            self._repair = self._router.spawn(self._keep_trying())

    async def _keep_trying(self) -> None:
        while self._is_stale:
            self._is_stale = False
            try:
                await self.synchronize()
            except RaftKVError:
                self._is_stale = True
                await asyncio.sleep(RETRY_S)


class ClientPortSubscribers:
    """The clients that have subscribed to keyspace notifications after RAFT.KEYSPACE ALL, sharded or not."""

    def __init__(self, router: Router) -> None:
        self._router = router
        self.by_id: dict[int, RemoteSubscriptions] = {}

    def handler_of(self, client: Client, resolved: ResolvedCommand) -> Special | None:
        """Return the handler of a command that changes such subscriptions, or None for any other."""
        if client.transaction is not None:
            return None
        if resolved.command.name in {"UNSUBSCRIBE", "PUNSUBSCRIBE"} and client.id in self.by_id:
            return self._unsubscribe
        return self._subscribe if asks_for_notifications(resolved) else None

    def _subscribe(self, connection: Connection, resolved: ResolvedCommand) -> Reply:
        client = connection.client
        if client.id not in self.by_id:
            self.by_id[client.id] = RemoteSubscriptions(self._router, client, shard_channels=False)
            client.on_close(self, lambda gone: self.by_id.pop(gone.id).repair(), on_reset=True)
        return self.by_id[client.id].subscribe_on_all(connection, resolved, CONFIRM_S)

    def _unsubscribe(self, connection: Connection, resolved: ResolvedCommand) -> Reply:
        self.by_id[connection.client.id].repair()  # it runs after the command
        return connection.context.run(resolved.command, resolved.argv)

    def shards_changed(self) -> None:
        """Follow a change of the list of shards."""
        for subscriptions in self.by_id.values():
            subscriptions.repair()


class _Feed:
    """One client's subscriptions on one shard."""

    def __init__(self, router: Router, client: Client, upstream: Upstream, owner: RemoteSubscriptions) -> None:
        self._router, self._client, self.upstream, self._owner = router, client, upstream, owner
        self.subscribed: set[Subscription] = set()
        self._parser = ReplyParser()
        self._settled = asyncio.Event()
        """Whether the shard has answered all commands."""
        self._error: RaftKVError | None = None
        upstream.on_stream = self._receive

    def close(self) -> None:
        self.upstream.abort()

    async def update(self, wanted: set[Subscription]) -> None:
        """Change the subscriptions, and wait for the confirmations. A redirected one stays missing."""
        dropped, added = self.subscribed - wanted, wanted - self.subscribed
        self.subscribed -= dropped
        commands = [[_PREFIXES[kind] + b"UNSUBSCRIBE", name] for kind, name in dropped]
        commands += ([_PREFIXES[kind] + b"SUBSCRIBE", name] for kind, name in added)
        if not commands:
            return
        # The client's own node checks its permissions, and disconnects it if they are withdrawn.
        context = sender_of(self._client, LINEARIZABLE).but(proto=3, unrestricted=True).context
        # PONG ends the exchange. The shard recognizes the next frame only if no command is unread before it.
        self.upstream.write(context, encode_commands([*commands, [b"PING"]]))
        self._settled.clear()
        await self._settled.wait()
        error, self._error = self._error, None
        if error is not None:
            raise error

    def _receive(self, data: bytes) -> None:
        if not data:
            self.subscribed = set()
            self._settled.set()
            self._owner.repair()
        for item in self._parser.feed(data):
            if isinstance(item, list):
                self._handle(item)
            elif not isinstance(item, RaftKVError):
                self._settled.set()
            elif item.code == "NOPERM":  # an ACL change has restricted this connection, so PONG may never come
                self.close()
            elif self._router.moved_slot(encode(item, 2)) is None:
                self._error = item

    def _handle(self, push: list[Any]) -> None:
        verb, name, client = push[0], push[1], self._client
        kind = SHARD if verb.startswith((b"sm", b"ss", b"sun")) else PATTERN if verb.startswith(b"p") else CHANNEL
        if verb.endswith(b"message"):
            # A shard of release 0.2.0 also sends ordinary messages.
            if name in client.subscribed(kind) and (kind == SHARD or push[-2].startswith(_NOTIFICATIONS)):
                client.push(encode(Push(push), client.proto))
        elif not verb.endswith(b"unsubscribe"):
            self.subscribed.add((kind, name))
        elif (kind, name) in self.subscribed:  # its slot has moved
            self.subscribed.remove((kind, name))
            self._owner.repair()

"""Manages the subscriptions of this node's clients and delivers messages to them."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from typing import Final

from raftkv.commands.glob import compile_glob
from raftkv.protocol.encoder import encode
from raftkv.protocol.replies import Push, Raw, Reply
from raftkv.server.clients import CHANNEL, PATTERN, SHARD, Client, Kind
from raftkv.server.pubsub.names import KINDS, Names
from raftkv.server.pubsub.ordering import HeldMessages
from raftkv.server.pubsub.others import Others
from raftkv.server.telemetry import contain

_VERBS: Final = {CHANNEL: b"subscribe", PATTERN: b"psubscribe", SHARD: b"ssubscribe"}
_MESSAGES: Final = {CHANNEL: b"message", SHARD: b"smessage"}


class PubSub:
    """A node's pub/sub service."""

    def __init__(
        self, others: Others, is_news: Callable[[], bool] = lambda: True, applied: Callable[[], int] = lambda: 0
    ) -> None:
        """``applied`` returns the applied index. ``is_live`` is False while entries from before startup are
        replayed.
        """
        self._held = HeldMessages(applied, contain("pubsub")(self.deliver), others.later)
        self._is_news = is_news
        self.others = others
        others.own, others.deliver = self._own, self._deliver_after
        self._listeners: Names[dict[int, Client]] = Names()
        """The subscribers, by name and client id."""
        self._coming: Counter[tuple[Kind, bytes]] = Counter()
        """Subscriptions that are waiting for acknowledgement. Counts sent to peers in the meantime include them."""
        self.of_entry: list[tuple[Kind, bytes, bytes]] = []
        """The messages of the entry being applied. If it fails, they are dropped: it will be applied again, or aborted."""

    # ------------------------------------------------------------ subscriptions
    def subscribe(self, client: Client, kind: Kind, names: list[bytes], *, wait: bool) -> Reply | Awaitable[Reply]:
        """Subscribe and return the confirmations. With ``wait``, confirm only after the peers have acknowledged.

        Raises CommandError for a pattern that is too long, before any of the names is registered or announced.
        """
        if kind == PATTERN:
            for name in names:
                compile_glob(name)
        if wait and any(name not in self._listeners.of[kind] for name in names):
            return self._subscribe(client, kind, names)
        return self._subscribed(client, kind, names)

    async def _subscribe(self, client: Client, kind: Kind, names: list[bytes]) -> Reply:
        heard = asyncio.Event()
        wanted = Counter({(kind, name): 1 for name in names if name not in client.listens(kind)})
        self._coming += wanted
        self.others.tell(self._counts(wanted), heard.set)
        try:
            await heard.wait()
        except asyncio.CancelledError:  # the client is gone
            self._coming -= wanted
            self._tell(kind, names)
            raise
        self._coming -= wanted
        return self._subscribed(client, kind, names)

    def _subscribed(self, client: Client, kind: Kind, names: list[bytes]) -> Reply:
        if client.subscriptions is None:
            client.subscriptions = tuple({} for _ in KINDS)
        own = client.subscriptions[kind]
        changed, said = [], []
        for name in names:
            if name not in own:
                if name not in self._listeners.of[kind]:
                    self._listeners.put(kind, name, {})
                self._listeners.of[kind][name][client.id] = client
                own[name] = None
                changed.append(name)
            said.append(_confirmation(client, _VERBS[kind], kind, name))
        self._tell(kind, changed)
        return Raw(b"".join(said))

    def unsubscribe(self, client: Client, kind: Kind, names: Iterable[bytes]) -> Reply:
        """Unsubscribe from ``names``, or from everything if there are none, and return the confirmations."""
        verb, own = b"un" + _VERBS[kind], client.listens(kind)
        if kind != CHANNEL:
            verb = _VERBS[kind][:1] + b"un" + _VERBS[kind][1:]
        changed, said = [], []
        for name in list(names) or list(own):
            if name in own:
                del own[name]
                self._leave(kind, name, client)
                changed.append(name)
            said.append(_confirmation(client, verb, kind, name))
        self._tell(kind, changed)
        return Raw(b"".join(said) or _confirmation(client, verb, kind, None))

    def forget(self, client: Client) -> None:
        """Remove all subscriptions of a client that has disconnected or sent RESET."""
        for kind in KINDS if client.subscriptions is not None else ():
            names = list(client.listens(kind))
            for name in names:
                self._leave(kind, name, client)
            self._tell(kind, names)
        client.subscriptions = None

    def _leave(self, kind: Kind, name: bytes, client: Client) -> None:
        clients = self._listeners.of[kind][name]
        del clients[client.id]
        if not clients:
            self._listeners.drop(kind, name)

    def _tell(self, kind: Kind, names: list[bytes]) -> None:
        if names:
            self.others.tell(self._counts((kind, name) for name in names))

    def _own(self) -> list[tuple[int, bytes, int]]:
        return self._counts([*((kind, name) for kind in KINDS for name in self._listeners.of[kind]), *self._coming])

    def _counts(self, names: Iterable[tuple[Kind, bytes]]) -> list[tuple[int, bytes, int]]:
        return [(int(kind), name, self._count(kind, name) + self._coming[kind, name]) for kind, name in names]

    def _count(self, kind: Kind, name: bytes) -> int:
        return len(self._listeners.of[kind].get(name, ()))

    # ------------------------------------------------------------ messages
    def publish(self, kind: Kind, channel: bytes, message: bytes, after: int = 0) -> int:
        """Send to the subscribers of all nodes, and count them. ``after`` is the publisher's last entry with a message."""
        return self._deliver_after(kind, channel, message, after) + self.others.publish(kind, channel, message, after)

    def receivers(self, kind: Kind, channel: bytes) -> int:
        """Return the number of clients in the cluster that would receive a message on this channel."""
        return self._receivers_here(kind, channel) + self.others.receivers(kind, channel)

    def _receivers_here(self, kind: Kind, channel: bytes) -> int:
        return sum(map(len, self._listeners.matching(kind, channel)))

    def _deliver_after(self, kind: Kind, channel: bytes, message: bytes, after: int) -> int:
        if not after:
            return self.deliver(kind, channel, message)
        self._held.deliver_after(after, kind, channel, message)
        return self._receivers_here(kind, channel)

    def deliver(self, kind: Kind, channel: bytes, message: bytes) -> int:
        """Send a message to this node's subscribers and return their number."""
        clients = self._listeners.of[kind].get(channel)
        told = 0 if clients is None else self._send(clients, Push([_MESSAGES[kind], channel, message]))
        if kind == CHANNEL:
            for pattern, clients in self._listeners.patterns_of(channel):
                told += self._send(clients, Push([b"pmessage", pattern, channel, message]))
        return told

    def _send(self, clients: dict[int, Client], message: Push) -> int:
        encoded: dict[int, bytes] = {}
        for client in list(clients.values()):
            proto = client.proto
            if proto not in encoded:
                encoded[proto] = encode(message, proto)
            client.push(encoded[proto])
        return len(clients)

    def published_here(self, command: bytes, channel: bytes, message: bytes) -> None:
        """Queue a message published by the entry being applied, until :meth:`deliver_entry`.

        Every node applies the entry, so the message goes to local subscribers only.
        """
        self._held.before_logged_message()
        if self._is_news():
            self.of_entry.append((SHARD if command == b"SPUBLISH" else CHANNEL, channel, message))

    def deliver_entry(self) -> None:
        """Deliver the messages of an entry that was applied completely."""
        messages, self.of_entry = self.of_entry, []
        for one in messages:
            with contain("pubsub"):
                self.deliver(*one)

    def published(self, command: bytes, channel: bytes, message: bytes) -> None:
        """Publish a message cluster-wide for a script that runs only on this node."""
        self.publish(SHARD if command == b"SPUBLISH" else CHANNEL, channel, message)

    # ------------------------------------------------------------ cluster-wide subscriber counts
    def channels(self, kind: Kind) -> dict[bytes, int]:
        """Return the subscriber count of each name."""
        found = self.others.counts(kind)
        for name, clients in self._listeners.of[kind].items():
            found[name] = found.get(name, 0) + len(clients)
        return found

    def count(self, kind: Kind, name: bytes) -> int:
        """Return the subscriber count of one name."""
        return self._count(kind, name) + self.others.count(kind, name)


def _confirmation(client: Client, verb: bytes, kind: Kind, name: bytes | None) -> bytes:
    kinds = (SHARD,) if kind == SHARD else (CHANNEL, PATTERN)
    return encode(Push([verb, name, sum(len(client.listens(one)) for one in kinds)]), client.proto)

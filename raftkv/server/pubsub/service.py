"""Manages the subscriptions of this node's clients and delivers messages to them."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final

from raftkv.commands.glob import compile_glob
from raftkv.errors import CommandError, LimitError
from raftkv.protocol.encoder import encode
from raftkv.protocol.replies import Push, Raw, Reply
from raftkv.server.client_state import CHANNEL, PATTERN, SHARD, Client, SubscriptionType
from raftkv.server.pubsub.ordering import HeldMessages
from raftkv.server.pubsub.peers import CHANNELS_MARK, PeerSubscriptions
from raftkv.server.pubsub.table import KINDS, SubscriptionTable
from raftkv.server.runtime import Component, GroupEvents
from raftkv.server.telemetry import contain

_VERBS: Final = {CHANNEL: b"subscribe", PATTERN: b"psubscribe", SHARD: b"ssubscribe"}
_MESSAGES: Final = {CHANNEL: b"message", SHARD: b"smessage"}
_SUBSCRIPTION_BYTES: Final = 400


def _size_of(kind: SubscriptionType, names: Iterable[bytes]) -> int:
    if kind == PATTERN:  # each part between stars is a compiled expression
        return sum(_SUBSCRIPTION_BYTES * (2 + name.count(b"*")) + 16 * len(name) for name in names)
    return sum(_SUBSCRIPTION_BYTES + len(name) for name in names)


class PubSub(Component):
    """A node's pub/sub service."""

    def __init__(
        self,
        peers: PeerSubscriptions,
        is_live: Callable[[], bool] = lambda: True,
        applied: Callable[[], int] = lambda: 0,
    ) -> None:
        """``applied`` returns this node's applied log index. ``is_live`` returns False while the node is replaying log
        entries from before its startup.
        """
        self._held = HeldMessages(applied, contain("pubsub")(self.deliver), peers.call_later)
        self.is_live = is_live
        self.peers = peers
        peers.local_counts, peers.deliver = self._local_counts, self._deliver_after
        peers.hold_until, peers.disconnect = self._held.hold_until, self._disconnect
        self._subscribers: SubscriptionTable[dict[int, Client]] = SubscriptionTable()
        """The subscribers, by name and client id."""
        self._proxies: SubscriptionTable[dict[int, Client]] = SubscriptionTable()
        """The connections on which other shards' proxies collect keyspace notifications. Their clients count there."""
        self._other_shards: list[PeerSubscriptions] = []
        self._unconfirmed: Counter[bytes] = Counter()
        """For each name, the number of announcements that other nodes have yet to acknowledge."""
        self.entry_messages: list[tuple[SubscriptionType, bytes, bytes, bool]] = []
        """The messages of the entry being applied, each with whether it is for the other shards too. If the entry
        fails, they are dropped: it will be applied again, or aborted.
        """
        self.serves: Callable[[bytes], bool] = lambda _channel: True
        """Returns whether a shard channel belongs to this shard."""
        self.relay: Callable[[bytes, bytes, bool], None] = lambda _channel, _message, _is_logged: None
        """Passes a message for an ordinary channel on to the other shards."""
        self._is_retired = False
        self._subscription_bytes = 0
        self._bytes_max = math.inf

    def limit_memory(self, bytes_max: int, unsent_bytes: Callable[[str], int]) -> None:
        """Set one limit for each of these: the subscriptions, the held messages, and those that wait for one peer."""
        self._bytes_max = self._held.bytes_max = bytes_max
        self.peers.is_backed_up = lambda peer: unsent_bytes(peer) > bytes_max

    def count_other_shards(self, nodes: PeerSubscriptions) -> None:
        """Exchange the counts of channels and patterns with the nodes of other shards. Messages take :attr:`relay`."""
        self._other_shards.append(nodes)
        nodes.disconnect = self._disconnect
        nodes.local_counts = lambda: [item for item in self._local_counts() if item[0] != SHARD]

    @property
    def has_subscribers(self) -> bool:
        """Whether any client of this node has an ordinary channel or a pattern."""
        return bool(self._subscribers.by_type[CHANNEL] or self._subscribers.by_type[PATTERN])

    def _table(self, client: Client, kind: SubscriptionType) -> SubscriptionTable[dict[int, Client]]:
        return self._proxies if client.is_internal and kind != SHARD else self._subscribers

    def _informed(self, kind: SubscriptionType) -> list[PeerSubscriptions]:
        return [self.peers] if kind == SHARD else [self.peers, *self._other_shards]

    def attach(self, events: GroupEvents) -> None:
        events.link_changed.subscribe(self.peers.on_link)
        events.messages.register(CHANNELS_MARK, self.peers.on_message)
        events.apply_failed.subscribe(lambda _error: self.entry_messages.clear())
        events.snapshot_received.subscribe(contain("pubsub")(self._on_snapshot))

    # ------------------------------------------------------------ subscriptions
    def subscribe(self, client: Client, kind: SubscriptionType, names: list[bytes], *, wait: bool) -> Reply:
        """Subscribe and return the confirmations. With ``wait``, the client gets them after the other nodes have
        acknowledged. It is subscribed at once all the same, because libraries publish without reading them.

        Raises CommandError for a long pattern or a lack of memory, before any of the names is registered or announced.
        """
        if self._is_retired:
            raise CommandError("this shard was removed, and gets no messages; subscribe on another", code="CLUSTERDOWN")
        added = _size_of(kind, (name for name in names if name not in client.subscribed(kind)))
        if added and self._subscription_bytes + added > self._bytes_max:
            raise LimitError(
                f"the subscriptions on this node would exceed {self._bytes_max} bytes, the most that its RAM can hold. Use "
                "fewer or shorter names, or give the nodes more RAM",
                code="OOM",
            )
        if kind == PATTERN:
            for name in names:
                compile_glob(name)
        if client.subscriptions is None:
            client.subscriptions = tuple({} for _ in KINDS)
            client.on_close(self, self.forget, on_reset=True)
        own, table = client.subscriptions[kind], self._table(client, kind)
        unknown = [name for name in names if name not in table.by_type[kind] or name in self._unconfirmed]
        changed, replies = [], []
        for name in names:
            if name not in own:
                if name not in table.by_type[kind]:
                    table.put(kind, name, {})
                table.by_type[kind][name][client.id] = client
                own[name] = None
                changed.append(name)
            replies.append(_confirmation(client, _VERBS[kind], kind, name))
        self._subscription_bytes += _size_of(kind, changed)
        if wait and unknown and table is self._subscribers:
            for nodes in self._informed(kind):
                self._unconfirmed.update(unknown)
                counts = self._counts((kind, name) for name in changed)
                nodes.announce(counts, partial(self._confirm, unknown, client.withhold_output()))
        else:
            self._announce(kind, changed)
        return Raw(b"".join(replies))

    def _confirm(self, names: list[bytes], release: Callable[[], None]) -> None:
        for name in names:
            if others := self._unconfirmed.pop(name) - 1:
                self._unconfirmed[name] = others
        release()

    def unsubscribe(self, client: Client, kind: SubscriptionType, names: Iterable[bytes]) -> Reply:
        """Unsubscribe from ``names``, or from everything if there are none, and return the confirmations."""
        verb, own = b"un" + _VERBS[kind], client.subscribed(kind)
        if kind != CHANNEL:
            verb = _VERBS[kind][:1] + b"un" + _VERBS[kind][1:]
        changed, replies = [], []
        for name in list(names) or list(own):
            if name in own:
                del own[name]
                self._leave(kind, name, client)
                changed.append(name)
            replies.append(_confirmation(client, verb, kind, name))
        self._announce(kind, changed)
        return Raw(b"".join(replies) or _confirmation(client, verb, kind, None))

    def forget(self, client: Client) -> None:
        """Remove all subscriptions of a client that has disconnected or sent RESET."""
        for kind in KINDS if client.subscriptions is not None else ():
            names = list(client.subscribed(kind))
            for name in names:
                self._leave(kind, name, client)
            self._announce(kind, names)
        client.subscriptions = None

    def drop_foreign_channels(self) -> None:
        """Unsubscribe all clients from the shard channels of other shards, and tell them so, as Redis does."""
        subscribers = self._subscribers.by_type[SHARD]
        for name in [name for name in subscribers if not self.serves(name)]:
            for client in [*subscribers[name].values()]:
                client.push(encode(self.unsubscribe(client, SHARD, [name]), client.proto))
                client.refresh_dispatch()

    def retire(self) -> None:
        """Disconnect all subscribers and refuse new ones, because the other shards no longer send messages here."""
        self._is_retired = True
        tables = *self._subscribers.by_type, *self._proxies.by_type
        groups = [clients for names in tables for clients in names.values()]
        for client in {number: client for clients in groups for number, client in clients.items()}.values():
            client.close()

    def _on_snapshot(self) -> None:
        """Disconnect all subscribers, because the entries that a snapshot replaces may have published to any of them."""
        for kind in KINDS:
            for name in [*self._subscribers.by_type[kind]]:
                self._disconnect(kind, name)

    def _disconnect(self, kind: SubscriptionType, name: bytes) -> None:
        for client in [*self._subscribers.by_type[kind].get(name, {}).values()]:
            self.forget(client)
            client.close()

    def _leave(self, kind: SubscriptionType, name: bytes, client: Client) -> None:
        table = self._table(client, kind)
        clients = table.by_type[kind][name]
        del clients[client.id]
        self._subscription_bytes -= _size_of(kind, (name,))
        if not clients:
            table.drop(kind, name)

    def _announce(self, kind: SubscriptionType, names: list[bytes]) -> None:
        for nodes in self._informed(kind) if names else ():
            nodes.announce(self._counts((kind, name) for name in names))

    def _local_counts(self) -> list[tuple[int, bytes, int]]:
        return self._counts((kind, name) for kind in KINDS for name in self._subscribers.by_type[kind])

    def _counts(self, names: Iterable[tuple[SubscriptionType, bytes]]) -> list[tuple[int, bytes, int]]:
        return [(int(kind), name, self._count(kind, name)) for kind, name in names]

    def _count(self, kind: SubscriptionType, name: bytes) -> int:
        return len(self._subscribers.by_type[kind].get(name, ()))

    # ------------------------------------------------------------ messages
    def publish(self, kind: SubscriptionType, channel: bytes, message: bytes, after: int = 0) -> int:
        """Like :meth:`publish_in_shard`, but a message for an ordinary channel also goes to the other shards."""
        elsewhere = 0
        if kind == CHANNEL:
            self.relay(channel, message, False)
            for nodes in self._other_shards:
                elsewhere += nodes.receivers(kind, channel)
        return self.publish_in_shard(kind, channel, message, after) + elsewhere

    def publish_in_shard(self, kind: SubscriptionType, channel: bytes, message: bytes, after: int = 0) -> int:
        """Send a message to the subscribers on all members of this Raft group, and return their number.

        ``after`` is the log index of the last transaction in which the same client published a message. To keep that
        client's messages in order, each node applies that log entry before delivering this message.
        """
        return self._deliver_after(kind, channel, message, after) + self.peers.publish(kind, channel, message, after)

    def wait_for_direct_messages(self, client: Client) -> None:
        """Hold back a client's output and next commands until the peers have its messages.

        A log entry reaches them through the leader, and its messages could otherwise arrive first.
        """
        client.has_direct_messages = False
        if awaited := self.peers.with_unconfirmed_messages():
            self.peers.when_received(awaited, 0, client.withhold_output())

    def receivers(self, kind: SubscriptionType, channel: bytes) -> int:
        """Return the number of clients in the cluster that would receive a message on this channel."""
        return self._local_receivers(kind, channel) + sum(
            nodes.receivers(kind, channel) for nodes in self._informed(kind)
        )

    def _local_receivers(self, kind: SubscriptionType, channel: bytes) -> int:
        return sum(map(len, self._subscribers.matching(kind, channel)))

    def _deliver_after(self, kind: SubscriptionType, channel: bytes, message: bytes, after: int) -> int:
        if not (after or self._held.index_min):
            return self.deliver(kind, channel, message)
        self._held.deliver_after(after, kind, channel, message)
        return self._local_receivers(kind, channel)

    def deliver(self, kind: SubscriptionType, channel: bytes, message: bytes) -> int:
        """Send a message to this node's subscribers and return their number."""
        return self._deliver_to(self._subscribers, kind, channel, message)

    def _deliver_to(
        self, table: SubscriptionTable[dict[int, Client]], kind: SubscriptionType, channel: bytes, message: bytes
    ) -> int:
        clients = table.by_type[kind].get(channel)
        receivers = 0 if clients is None else self._send(clients, Push([_MESSAGES[kind], channel, message]))
        if kind == CHANNEL and table.by_type[PATTERN]:
            for pattern, clients in table.patterns_of(channel):
                receivers += self._send(clients, Push([b"pmessage", pattern, channel, message]))
        return receivers

    def _send(self, clients: dict[int, Client], message: Push) -> int:
        encoded: dict[int, bytes] = {}
        for client in list(clients.values()):
            proto = client.proto
            if proto not in encoded:
                encoded[proto] = encode(message, proto)
            client.push(encoded[proto])
        return len(clients)

    def publish_from_entry(self, command: bytes, channel: bytes, message: bytes, *, relayed: bool = True) -> None:
        """Queue a message published by the entry being applied, until :meth:`deliver_entry`.

        Every node applies the entry, so the message goes to local subscribers only, and if it is ``relayed``, from
        the leader to the other shards.
        """
        self._held.before_logged_message()
        if self.is_live():
            kind = SHARD if command == b"SPUBLISH" else CHANNEL
            self.entry_messages.append((kind, channel, message, relayed and kind == CHANNEL))

    def deliver_entry(self) -> None:
        """Deliver the pub/sub messages that a log entry published, now that the whole entry has been applied."""
        messages, self.entry_messages = self.entry_messages, []
        for kind, channel, message, relayed in messages:
            with contain("pubsub"):
                self.deliver(kind, channel, message)
                if relayed:
                    self.relay(channel, message, True)
                else:
                    self._deliver_to(self._proxies, kind, channel, message)

    def publish_from_script(self, command: bytes, channel: bytes, message: bytes) -> None:
        """Publish a message to the whole cluster for a Lua script that runs on an eventually consistent database. Such
        a script runs only on this node, so the message must be sent to the other nodes.
        """
        self.publish(SHARD if command == b"SPUBLISH" else CHANNEL, channel, message)

    # ------------------------------------------------------------ cluster-wide subscriber counts
    def channels(self, kind: SubscriptionType) -> dict[bytes, int]:
        """Return the cluster-wide subscriber count of each channel or pattern of type ``kind``."""
        found = self.peers.counts(kind)
        for name, clients in self._subscribers.by_type[kind].items():
            found[name] = found.get(name, 0) + len(clients)
        return found

    def pattern_count(self) -> int:
        """Return the number of distinct patterns on all shards."""
        return len({*self.channels(PATTERN)}.union(*(nodes.counts(PATTERN) for nodes in self._other_shards)))

    def count(self, kind: SubscriptionType, name: bytes) -> int:
        """Return the cluster-wide subscriber count of the channel or pattern ``name``."""
        return self._count(kind, name) + self.peers.count(kind, name)


def _confirmation(client: Client, verb: bytes, kind: SubscriptionType, name: bytes | None) -> bytes:
    kinds = (SHARD,) if kind == SHARD else (CHANNEL, PATTERN)
    return encode(Push([verb, name, sum(len(client.subscribed(kind)) for kind in kinds)]), client.proto)

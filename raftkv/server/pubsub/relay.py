"""Passes the messages of ordinary channels to one node of every other shard, which publishes them there.

Each shard has one call in flight, which keeps a node's messages in order. As in Redis, delivery is at most once: the
messages of a failed call may be lost, so their subscribers are disconnected.

Messages from different shards take different paths. So a request that has published gets its reply only once the nodes with
subscribers have its messages, which no later message can then overtake.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from raftkv.errors import RaftKVError
from raftkv.machine.machine import StateMachine
from raftkv.server.client_state import CHANNEL, SHARD, Client, SubscriptionType
from raftkv.server.pubsub.acks import Acks
from raftkv.server.pubsub.service import PubSub
from raftkv.server.pubsub.shard_links import ShardLinks
from raftkv.server.pubsub.unconfirmed import Unconfirmed
from raftkv.server.shards import Method, ShardService
from raftkv.server.telemetry import Logger

PUBLISH: Final = Method[list[tuple[bytes, bytes]], int]("publish", list[tuple[bytes, bytes]], int, repeatable=False)
QUEUED_BYTES_MAX: Final = 8 * 1024 * 1024
"""Further messages for a shard are dropped while this much is waiting for it, and their subscribers are disconnected."""
_OVERHEAD_BYTES: Final = 100
_REPLAY_CHECK_S: Final = 0.05


@dataclass(slots=True)
class _Outbox:
    messages: list[tuple[bytes, bytes]] = field(default_factory=list)
    size: int = 0
    is_sending: bool = False
    is_losing: bool = False
    """Whether a loss has been logged since the last call that succeeded."""


class ShardRelay:
    """Connects a node's pub/sub service to the other shards, if any, and decides when a publisher gets its reply."""

    def __init__(
        self,
        pubsub: PubSub,
        machine: StateMachine,
        shards: ShardService,
        links: ShardLinks,
        is_leader: Callable[[], bool],
        log: Logger,
    ) -> None:
        self._pubsub = pubsub
        self._machine, self._state = machine, machine.shards
        self._links = links
        self._shards = shards
        self._is_leader = is_leader
        self._log = log
        self._outboxes: dict[int, _Outbox] = {}
        self._early = _Outbox()
        """The messages that were published before the replay of the log had shown whether there are other shards."""
        self._early_losses = Unconfirmed()
        """The channels of those that did not fit."""
        self._acks = Acks[int](pubsub.peers.call_later)
        self._due_peers: set[str] = set()
        self._due_shards: set[int] = set()
        """Those that have subscribers for the messages of this turn of the event loop."""
        self._logged_index = 0
        self.is_due = False
        """Whether a reply of this turn of the event loop must wait for :meth:`when_received`."""
        shards.register(PUBLISH, self._receive)

    def publish(self, client: Client, kind: SubscriptionType, channel: bytes, message: bytes) -> int:
        """Publish a client's message outside the log, and return the number of receivers. Then ask :meth:`delays_reply`."""
        receivers = self._pubsub.publish(kind, channel, message, client.published_index)
        if receivers and (kind == SHARD or self._state.number is None):  # otherwise the reply waits for the message
            client.has_direct_messages = True
        return receivers

    def delays_reply(self, client: Client) -> bool:
        """Return whether the reply to a client that has just published must wait for :meth:`when_reply_may_leave`."""
        return self.is_due or _may_change_connection(client)

    def when_reply_may_leave(self, client: Client, done: Callable[[], None]) -> None:
        peers = []
        if _may_change_connection(client):
            peers, client.has_direct_messages = self._pubsub.peers.with_unconfirmed_messages(), False
        self.when_received(done, peers)

    def withhold_reply(self, client: Client) -> None:
        """Keep back the output of a client that has just published, if :meth:`delays_reply` says so."""
        if self.delays_reply(client):
            self.when_reply_may_leave(client, client.withhold_output())

    def relay(self, channel: bytes, message: bytes, is_logged: bool) -> None:
        """Queue a message for the other shards. ``is_logged`` says whether a log entry has published it."""
        if is_logged and not self._is_leader():  # every member applies a logged message
            return
        if not self._pubsub.is_live() and (self._early.messages or self._state.number is None):
            self._keep_early(channel, message)
            return
        if self._early.messages:
            self._relay_early()
        if self._state.number is None:
            return
        self._note_subscribers(channel, is_logged=is_logged)
        for shard in self._state.directory.shards:
            if shard.number == self._state.number or shard.state == "retired":
                continue
            outbox = self._outboxes.get(shard.number) or self._outboxes.setdefault(shard.number, _Outbox())
            if outbox.size >= QUEUED_BYTES_MAX:
                self._report_loss(shard.number, f"over {QUEUED_BYTES_MAX >> 20} MiB are waiting for it")
                self._links.note_dropped(shard.number, channel)
                continue
            outbox.messages.append((channel, message))
            outbox.size += _OVERHEAD_BYTES + len(channel) + len(message)
            if not outbox.is_sending:
                outbox.is_sending = True
                self._pubsub.peers.call_later(0, partial(self._send, shard.number))

    def _keep_early(self, channel: bytes, message: bytes) -> None:
        early = self._early
        if not early.messages:
            self._pubsub.peers.call_later(_REPLAY_CHECK_S, self._relay_early)
        if early.size < QUEUED_BYTES_MAX:
            early.messages.append((channel, message))
            early.size += _OVERHEAD_BYTES + len(channel) + len(message)
        elif not (self._early_losses.overflow or (CHANNEL, channel) in self._early_losses.channels):
            self._early_losses.add(CHANNEL, channel, 1)
            early.messages.append((channel, b""))  # it will not fit into a shard's queue either, which reports the loss

    def _relay_early(self) -> None:
        if not self._pubsub.is_live():
            self._pubsub.peers.call_later(_REPLAY_CHECK_S, self._relay_early)
            return
        early, self._early, self._early_losses = self._early, _Outbox(), Unconfirmed()
        for channel, message in early.messages:
            self.relay(channel, message, False)

    def _note_subscribers(self, channel: bytes, *, is_logged: bool) -> None:
        self._due_peers.update(self._pubsub.peers.subscribed_to(CHANNEL, channel))
        self._due_shards.update(self._links.shards_subscribed_to(channel))
        if is_logged:
            self._logged_index = self._machine.index
        if not self.is_due and (self._due_peers or self._due_shards):
            self.is_due = True
            self._pubsub.peers.call_later(0, self._end_turn)

    def _end_turn(self) -> None:
        self._due_peers, self._due_shards, self.is_due = set(), set(), False

    def when_received(self, done: Callable[[], None], peers: Iterable[str] = ()) -> None:
        """Call ``done`` once the messages of this turn of the event loop have reached all nodes with subscribers, and
        ``peers`` have all earlier ones.
        """
        left = 3

        def received() -> None:
            nonlocal left
            if not (left := left - 1):
                done()

        self._acks.expect([shard for shard in self._due_shards if self._is_sending(shard)], received)
        self._pubsub.peers.when_received(self._due_peers.union(peers), self._logged_index, received)
        self._pubsub.peers.call_later(0, received)  # so that it is never called at once

    def _is_sending(self, shard: int) -> bool:
        return shard in self._outboxes and self._outboxes[shard].is_sending

    def _send(self, shard: int) -> None:
        outbox = self._outboxes[shard]
        messages, outbox.messages, outbox.size = outbox.messages, [], 0
        outbox.is_sending = bool(messages)
        if messages:
            self._shards.call(shard, PUBLISH, messages, partial(self._sent, shard, messages, self._acks.number))

    def _sent(
        self, shard: int, messages: list[tuple[bytes, bytes]], number: int, _result: object, error: RaftKVError | None
    ) -> None:
        outbox = self._outboxes[shard]
        number = number if outbox.messages else self._acks.number
        self._send(shard)
        if error is None:
            outbox.is_losing = False
            self._acks.acknowledge(shard, number)
        else:
            self._report_loss(shard, error.message)
            for channel in dict(messages):
                self._links.note_dropped(shard, channel)
            self._acks.give_up(shard)

    def _report_loss(self, shard: int, reason: str) -> None:
        if not self._outboxes[shard].is_losing:
            self._outboxes[shard].is_losing = True
            self._log.warning("published messages are not reaching a shard", shard=shard, reason=reason)

    def _receive(self, messages: list[tuple[bytes, bytes]], done: Callable[[int, RaftKVError | None], None]) -> None:
        pubsub = self._pubsub
        receivers = sum(pubsub.publish_in_shard(CHANNEL, channel, message) for channel, message in messages)
        peers = {peer for channel in dict(messages) for peer in pubsub.peers.subscribed_to(CHANNEL, channel)}
        pubsub.peers.when_received(peers, 0, partial(done, receivers, None))


def _may_change_connection(client: Client) -> bool:
    """Return whether a log entry could overtake the client's messages from another connection."""
    return client.has_direct_messages and client.is_transient and not client.eventual

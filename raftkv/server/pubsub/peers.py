"""Tracks the subscriptions on peer nodes and forwards published messages to them.

Each node announces its subscriber count per name to its peers. A publisher therefore sends a message only to nodes with
subscribers, and knows the receiver count without a round trip. A subscription is confirmed to the client once the peers
have acknowledged it. From then on the client receives every message published on any node. An unresponsive peer is
awaited for at most :data:`ACK_TIMEOUT_S`; when it returns, it receives the subscription before anything else.

Updates, messages and acknowledgements share one ordered link. When a link breaks, the peer's subscriptions are dropped.
When it is restored, both sides send their full state.

Messages for a peer that falls too far behind are dropped. The peer is told before it gets any later message, and disconnects
the subscribers who missed them, as Redis does at its output buffer limit. The same happens when a link is restored, for the
messages that the peer had not confirmed or that were published meanwhile.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Final, Protocol, TypeAlias

import msgspec

from raftkv.errors import CommandError, ProtocolError
from raftkv.serialization import encode_msgpack
from raftkv.server.client_state import CHANNEL, PATTERN, SubscriptionType
from raftkv.server.pubsub.acks import ACK_TIMEOUT_S, Acks, CallLater
from raftkv.server.pubsub.table import KINDS, SubscriptionTable
from raftkv.server.pubsub.unconfirmed import Unconfirmed
from raftkv.server.telemetry import containment
from raftkv.util.callbacks import ignore

CHANNELS_MARK: Final = b"P"
"""The type prefix of pub/sub messages between peers, like :data:`raftkv.server.writes.CALL_MARK` for calls."""
CONFIRM_S: Final = 0.1
"""How long after a message its peer is asked to confirm it. A link that fails sooner may have lost it."""


class SubscriptionUpdate(msgspec.Struct, array_like=True, tag=0):
    """Tells a peer how many of the sending node's clients are subscribed to each listed channel or pattern."""

    counts: list[tuple[int, bytes, int]]
    """(kind, name, clients)."""
    number: int = 0
    """The sequence number to acknowledge; 0 if no acknowledgement is needed."""
    complete: bool = False
    """Whether ``counts`` is the sender's full state."""
    wants_full_state: bool = False
    """Whether the sender requests the receiver's full state."""
    after: int = 0
    """The entry that has to be applied before any later message is delivered. Older versions ignore it."""
    missed: list[tuple[int, bytes]] = []
    """The receiver's subscriptions, as (kind, name), for which messages were dropped. Older versions ignore it."""


class SubscriptionAck(msgspec.Struct, array_like=True, tag=1):
    """Acknowledges a :class:`SubscriptionUpdate`."""

    number: int


class Published(msgspec.Struct, array_like=True, tag=2):
    """A published message for the receiving node's subscribers."""

    kind: int
    channel: bytes
    message: bytes
    after: int = 0
    """The entry that has to be applied first (:mod:`raftkv.server.pubsub.ordering`). Older versions ignore it."""


Item: TypeAlias = SubscriptionUpdate | SubscriptionAck | Published
_decode = msgspec.msgpack.Decoder(list[Item]).decode


class Links(Protocol):
    """The transport to peer nodes."""

    def can_send(self, peer: str, mark: bytes) -> bool:
        """Return whether the peer is reachable and handles the messages that begin with ``mark``."""
        ...

    def send_application(self, peer: str, data: bytes) -> bool: ...


class PeerSubscriptions:
    """The subscriptions of the peers, and the exchange of pub/sub traffic with them."""

    def __init__(self, links: Links, peers: Callable[[], Iterable[str]], call_later: CallLater) -> None:
        self._links = links
        self._peers = peers
        self.call_later = call_later
        self._names: dict[str, SubscriptionTable[int]] = {}
        """The subscriber counts of each peer."""
        self._outbox: dict[str, list[Item]] = {}
        """The items to send at the end of this event loop iteration."""
        self._missed: dict[str, set[tuple[int, bytes]]] = {}
        """The subscriptions of each peer that it has yet to end."""
        self._linked: set[str] = set()
        """The peers whose full state has arrived since their link last failed."""
        self._unconfirmed: defaultdict[str, Unconfirmed] = defaultdict(Unconfirmed)
        self._to_confirm: set[str] = set()
        """The peers for which a call of :meth:`_confirm` is scheduled."""
        self.disconnect: Callable[[SubscriptionType, bytes], None] = lambda *_: None
        """Disconnects this node's subscribers of a channel or pattern."""
        self._acks = Acks[str](call_later)
        self.is_backed_up: Callable[[str], bool] = lambda _peer: False
        """Returns whether so much waits for a peer that its messages are dropped."""
        self.local_counts: Callable[[], list[tuple[int, bytes, int]]] = list
        """Returns this node's subscriber counts."""
        self.deliver: Callable[[SubscriptionType, bytes, bytes, int], object] = lambda *_: None
        """Delivers a message to this node's subscribers."""
        self.hold_until: Callable[[int], None] = ignore
        """Holds later messages until this node has applied the given entry."""

    # ------------------------------------------------------------ out
    def publish(self, kind: SubscriptionType, channel: bytes, message: bytes, after: int) -> int:
        """Send a message to the peers that have subscribers, and return the number of those subscribers."""
        receivers = 0
        for peer, names in self._names.items():
            if count := sum(names.matching(kind, channel)):
                receivers += count
                if self.is_backed_up(peer):
                    self.note_dropped(peer, kind, channel)
                else:
                    self._send(peer, Published(kind, channel, message, after))
                    self._note_unconfirmed(peer, kind, channel)
        for peer in self._peers():
            if peer not in self._linked:
                self._note_unconfirmed(peer, kind, channel)
        return receivers

    def note_dropped(self, peer: str, kind: SubscriptionType, channel: bytes) -> None:
        """Have a peer disconnect the subscribers who should have received a message, if need be once its link is back."""
        if peer not in self._linked:
            self._note_unconfirmed(peer, kind, channel)
        if (names := self._names.get(peer)) is None or not names.matching(kind, channel):
            return
        self._note_unconfirmed(peer, kind, channel)  # the notice can be lost too
        missed = self._missed_by(peer)
        if channel in names.by_type[kind]:
            missed.add((kind, channel))
        if kind == CHANNEL:
            missed.update((PATTERN, pattern) for pattern, _ in names.patterns_of(channel))

    def ask_again(self, peer: str) -> None:
        """Ask for the subscriptions of a peer whose link may have failed unnoticed, and keep its losses until they arrive."""
        if peer in self._linked:
            self._linked.remove(peer)
            self._send(peer, SubscriptionUpdate([], wants_full_state=True))

    def _missed_by(self, peer: str) -> set[tuple[int, bytes]]:
        if peer not in self._missed:
            self.call_later(0, partial(self._confirm, peer))
        return self._missed.setdefault(peer, set())

    def _note_unconfirmed(self, peer: str, kind: SubscriptionType, channel: bytes) -> None:
        self._unconfirmed[peer].add(kind, channel, self._acks.number + 1)
        if peer not in self._to_confirm and peer in self._linked:
            self._to_confirm.add(peer)
            self.call_later(CONFIRM_S, partial(self._confirm, peer))

    def _confirm(self, peer: str) -> None:
        """Ask a peer to confirm the messages so far. Any notice of missed ones goes first."""
        if self.is_backed_up(peer):
            self.call_later(ACK_TIMEOUT_S, partial(self._confirm, peer))
            return
        self._to_confirm.discard(peer)
        if peer in self._names:
            self._acks.expect((), ignore)  # nothing waits for the answer
            self._send(peer, SubscriptionUpdate([], self._acks.number))

    def receivers(self, kind: SubscriptionType, channel: bytes) -> int:
        """Return the number of clients on peers that would receive a message on this channel."""
        return sum(sum(names.matching(kind, channel)) for names in self._names.values())

    def announce(self, counts: list[tuple[int, bytes, int]], on_acked: Callable[[], None] | None = None) -> None:
        """Send this node's changed subscriber counts to the peers. ``on_acked`` is called, possibly at once, when all
        reachable peers have acknowledged the update or the wait has timed out.
        """
        self._update(self._peers(), SubscriptionUpdate(counts), on_acked)

    def when_received(self, peers: Iterable[str], after: int, done: Callable[[], None]) -> None:
        """Call ``done`` once these peers have this node's messages, and will deliver those of the log up to index
        ``after`` before any that arrive later.
        """
        self._update(peers, SubscriptionUpdate([], after=after), done)

    def with_unconfirmed_messages(self) -> list[str]:
        return [
            peer
            for peer, sent in self._unconfirmed.items()
            if peer in self._linked and (sent.channels or sent.overflow)
        ]

    def _update(self, peers: Iterable[str], update: SubscriptionUpdate, on_acked: Callable[[], None] | None) -> None:
        reachable = [peer for peer in peers if self._links.can_send(peer, CHANNELS_MARK)]
        update.number = 0 if on_acked is None else self._acks.number + 1
        for peer in reachable:
            self._send(peer, update)
        if on_acked is not None:
            self._acks.expect(reachable, on_acked)

    def _send(self, peer: str, item: Item) -> None:
        if not self._outbox:
            self.call_later(0, self._flush)
        self._outbox.setdefault(peer, []).append(item)

    def _flush(self) -> None:
        outbox, self._outbox = self._outbox, {}
        for peer, items in outbox.items():
            if peer in self._missed:
                items.insert(0, SubscriptionUpdate([], missed=sorted(self._missed[peer])))
            if self._links.send_application(peer, CHANNELS_MARK + encode_msgpack(items)):
                self._missed.pop(peer, None)
            else:
                for item in items:
                    if isinstance(item, Published):
                        self.note_dropped(peer, KINDS[item.kind], item.channel)
                # The link was full, so resend the full state later.
                self.call_later(ACK_TIMEOUT_S, partial(self.on_link, peer, True))

    # ------------------------------------------------------------ in
    def on_link(self, peer: str, up: bool) -> None:
        """Handle a link to or from ``peer`` going up or down."""
        if not up:
            self._names.pop(peer, None)
            self._missed.pop(peer, None)  # they are still unconfirmed
            self._linked.discard(peer)
            self._acks.acknowledge(peer, self._acks.number)
        elif self._links.can_send(peer, CHANNELS_MARK):
            self._send(peer, SubscriptionUpdate(self.local_counts(), complete=True, wants_full_state=True))

    def on_message(self, peer: str, data: bytes) -> None:
        """Handle a peer's message. Raises ProtocolError if it is malformed."""
        try:
            items = _decode(data[len(CHANNELS_MARK) :])
        except msgspec.DecodeError as error:
            msg = f"pub/sub message of {len(data)} bytes cannot be read ({error})"
            raise ProtocolError(msg) from error
        for item in items:
            try:
                if isinstance(item, Published):
                    self.deliver(KINDS[item.kind], item.channel, item.message, item.after)
                elif isinstance(item, SubscriptionUpdate):
                    self._apply_update(peer, item)
                else:
                    if peer in self._linked:
                        self._unconfirmed[peer].confirm(item.number)
                    self._acks.acknowledge(peer, item.number)
            except Exception as error:  # noqa: BLE001 -- the remaining items are for other clients
                containment.handle("pubsub", error)

    def _apply_update(self, peer: str, update: SubscriptionUpdate) -> None:
        if update.complete or peer not in self._names:
            self._names[peer] = SubscriptionTable()
        names = self._names[peer]
        for number, name, clients in update.counts:
            if clients:
                with suppress(CommandError):  # older versions announce a pattern before they refuse it
                    names.put(KINDS[number], name, clients)
            else:
                names.drop(KINDS[number], name)
        if update.complete:
            self._on_full_state(peer)
        for number, name in update.missed:
            self.disconnect(KINDS[number], name)
        self.hold_until(update.after)
        if update.number:
            self._send(peer, SubscriptionAck(update.number))
        if update.wants_full_state:
            self._send(peer, SubscriptionUpdate(self.local_counts(), complete=True))

    def _on_full_state(self, peer: str) -> None:
        """Report the losses of a failed link, now that the peer's subscriptions are known. A restart excuses none, because
        the new process may have had subscribers for long.
        """
        if peer in self._linked:
            return
        self._linked.add(peer)
        if (lost := self._unconfirmed.pop(peer, None)) is None:
            return
        for kind, channel in lost.channels:
            self.note_dropped(peer, kind, channel)
        if lost.overflow:
            self._unconfirmed[peer].overflow = self._acks.number + 1
            self._missed_by(peer).update((kind, name) for kind in KINDS for name in self._names[peer].by_type[kind])

    # ------------------------------------------------------------ subscriber counts
    def counts(self, kind: SubscriptionType) -> dict[bytes, int]:
        """Return the subscriber counts by name, summed over all peers."""
        found: dict[bytes, int] = {}
        for names in self._names.values():
            for name, clients in names.by_type[kind].items():
                found[name] = found.get(name, 0) + clients
        return found

    def subscribed_to(self, kind: SubscriptionType, channel: bytes) -> list[str]:
        """Return the peers whose clients would receive a message on this channel."""
        return [peer for peer, names in self._names.items() if any(names.matching(kind, channel))]

    def with_subscribers(self) -> list[str]:
        return [peer for peer, names in self._names.items() if any(names.by_type)]

    def count(self, kind: SubscriptionType, name: bytes) -> int:
        return sum(names.by_type[kind].get(name, 0) for names in self._names.values())

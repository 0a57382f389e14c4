"""What clients of other nodes listen to, and the messages for them.

Each node tells the others how many clients it has for each name. So a publisher sends a message only where somebody
listens, and knows without asking how many will get it. A subscription is confirmed when the other nodes have heard of it:
from then on the client gets what anybody publishes anywhere. A node that does not answer is waited for no longer than
:data:`PATIENCE_S`; it learns of the subscription before anything else when it is back.

News, messages and confirmations share a link in the order in which they were sent. When a link breaks, what the other node
said is forgotten; when there is one again, each tells all.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, Protocol, TypeAlias

import msgspec

from raftkv.errors import CommandError, ProtocolError
from raftkv.server.clients import Kind
from raftkv.server.pubsub.names import KINDS, Names
from raftkv.server.telemetry import containment
from raftkv.versions import V3

CHANNELS_MARK: Final = b"P"
"""Begins each message, as :data:`raftkv.server.writes.CALL_MARK` does those of another kind."""
PATIENCE_S: Final = 1.0


class News(msgspec.Struct, array_like=True, tag=0):
    """How many clients listen to these names now."""

    counts: list[tuple[int, bytes, int]]
    """(kind, name, clients)."""
    number: int = 0
    """To be confirmed, unless it is 0."""
    complete: bool = False
    """There is nothing else."""
    wants: bool = False
    """The same is asked for."""


class Heard(msgspec.Struct, array_like=True, tag=1):
    """A confirmation of news."""

    number: int


class Published(msgspec.Struct, array_like=True, tag=2):
    """A message for clients of the node that gets this."""

    kind: int
    channel: bytes
    message: bytes
    after: int = 0
    """The entry that has to be applied first (:mod:`raftkv.server.pubsub.ordering`). Older versions ignore it."""


Item: TypeAlias = News | Heard | Published
_decode = msgspec.msgpack.Decoder(list[Item]).decode
_encode = msgspec.msgpack.Encoder().encode


class Links(Protocol):
    """The way to other nodes."""

    def supports(self, peer: str, version: int) -> bool:
        """Whether it can be reached, and supports that cluster version."""
        ...

    def send_application(self, peer: str, data: bytes) -> bool: ...


Later: TypeAlias = Callable[[float, Callable[[], object]], Any]
"""Calls a function after so many seconds."""


@dataclass(slots=True)
class _Waiting:
    peers: set[str]
    done: Callable[[], None]


class Others:
    """The other members, as far as channels go."""

    def __init__(self, links: Links, peers: Callable[[], Iterable[str]], later: Later) -> None:
        self._links = links
        self._peers = peers
        self.later = later
        self._names: dict[str, Names[int]] = {}
        """How many clients of each node listen to what."""
        self._outbox: dict[str, list[Item]] = {}
        """What leaves at the end of this turn of the loop."""
        self._number = 0
        self._waiting: dict[int, _Waiting] = {}
        self.own: Callable[[], list[tuple[int, bytes, int]]] = list
        """What this node's clients listen to."""
        self.deliver: Callable[[Kind, bytes, bytes, int], object] = lambda *_: None
        """Tells them."""

    # ------------------------------------------------------------ out
    def publish(self, kind: Kind, channel: bytes, message: bytes, after: int) -> int:
        """How many clients of other nodes it was sent to."""
        receivers = 0
        for peer, names in self._names.items():
            if count := sum(names.matching(kind, channel)):
                receivers += count
                self._send(peer, Published(kind, channel, message, after))
        return receivers

    def receivers(self, kind: Kind, channel: bytes) -> int:
        """How many clients of other nodes get a message on this channel."""
        return sum(sum(names.matching(kind, channel)) for names in self._names.values())

    def tell(self, counts: list[tuple[int, bytes, int]], heard: Callable[[], None] | None = None) -> None:
        """Tell of changes. ``heard`` is called when all who can be reached have heard of them; maybe at once."""
        peers = [peer for peer in self._peers() if self._links.supports(peer, V3)]
        number = 0
        if heard is not None and peers:
            self._number = number = self._number + 1
            self._waiting[number] = _Waiting(set(peers), heard)
            self.later(PATIENCE_S, lambda: self._confirmed(number, None))
        for peer in peers:
            self._send(peer, News(counts, number))
        if heard is not None and not peers:
            heard()

    def _send(self, peer: str, item: Item) -> None:
        if not self._outbox:
            self.later(0, self._flush)
        self._outbox.setdefault(peer, []).append(item)

    def _flush(self) -> None:
        outbox, self._outbox = self._outbox, {}
        for peer, items in outbox.items():
            if not self._links.send_application(peer, CHANNELS_MARK + _encode(items)):
                self.later(PATIENCE_S, partial(self.on_link, peer, True))  # the link was full: tell all anew

    # ------------------------------------------------------------ in
    def on_link(self, peer: str, up: bool) -> None:
        """A link to or from ``peer`` was made, or ended."""
        if not up:
            self._names.pop(peer, None)
            for number in list(self._waiting):
                self._confirmed(number, peer)
        elif self._links.supports(peer, V3):
            self._send(peer, News(self.own(), complete=True, wants=True))

    def on_message(self, peer: str, data: bytes) -> None:
        """Raises ProtocolError for what no node of this version sends."""
        try:
            items = _decode(data[len(CHANNELS_MARK) :])
        except msgspec.DecodeError as error:
            msg = f"message of {len(data)} bytes about channels cannot be read ({error})"
            raise ProtocolError(msg) from error
        for item in items:
            try:
                if isinstance(item, Published):
                    self.deliver(KINDS[item.kind], item.channel, item.message, item.after)
                elif isinstance(item, News):
                    self._learn(peer, item)
                else:
                    self._confirmed(item.number, peer)
            except Exception as error:  # noqa: BLE001 -- the other items are other clients'
                containment.handle("pubsub", error)

    def _learn(self, peer: str, news: News) -> None:
        if news.complete or peer not in self._names:
            self._names[peer] = Names()
        names = self._names[peer]
        for number, name, clients in news.counts:
            if clients:
                with suppress(CommandError):  # older versions announce a pattern before they refuse it
                    names.put(KINDS[number], name, clients)
            else:
                names.drop(KINDS[number], name)
        if news.number:
            self._send(peer, Heard(news.number))
        if news.wants:
            self._send(peer, News(self.own(), complete=True))

    def _confirmed(self, number: int, peer: str | None) -> None:
        """By ``peer``; None: nobody else is waited for."""
        waiting = self._waiting.get(number)
        if waiting is None:
            return
        waiting.peers.discard(peer or "")
        if peer is None or not waiting.peers:
            del self._waiting[number]
            waiting.done()

    # ------------------------------------------------------------ what they listen to
    def counts(self, kind: Kind) -> dict[bytes, int]:
        """Clients of all other nodes, by name."""
        found: dict[bytes, int] = {}
        for names in self._names.values():
            for name, clients in names.of[kind].items():
                found[name] = found.get(name, 0) + clients
        return found

    def count(self, kind: Kind, name: bytes) -> int:
        return sum(names.of[kind].get(name, 0) for names in self._names.values())

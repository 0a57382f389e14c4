"""Connects to a node by name, even while DNS still answers with its previous IP address.

A restarted container has a new IP address, and caches serve the old one, or no address, for as long as half a minute.
So if a name does not lead to its node at once, the dialler also tries the IP address at which it last saw that node: the
source of an authenticated connection from it, or the destination of one to it. The attempts overlap, as in Happy
Eyeballs (RFC 8305), and the first that reaches the right node wins.

A remembered address is only a guess. The handshake checks the node id, the secret and the certificate as always, so it
does no harm if the address is a NAT gateway's or now belongs to another node. Nothing is guessed for a node that is
configured by IP address, or that has a route (``peer_routes``), because a guess could bypass the route.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, TypeAlias

from raftkv.consensus.transport.connectors import Connector
from raftkv.consensus.transport.handshake import HANDSHAKE_S, HandshakeError
from raftkv.consensus.transport.resolver import Resolver
from raftkv.util.setting_types import is_ip_address, split_address

STAGGER_S: Final = 0.25
"""How long an attempt runs alone before the next one starts."""
DIAL_ERRORS: Final = (OSError, asyncio.IncompleteReadError, HandshakeError, ValueError)


class TunnelTarget(NamedTuple):
    """The node at the far end of a connection. ``address`` is its peer address."""

    cluster_id: str
    node_id: str
    address: str


class Greeted(NamedTuple):
    """A connection whose acceptor has proved who it is in ``reply``, and waits for the dialler's ``proof``."""

    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter
    reply: dict[str, Any]
    proof: str


Greet: TypeAlias = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[Greeted]]
"""Runs the first half of a handshake, which changes nothing at the acceptor."""


@dataclass(slots=True)
class _Sighting:
    host: str
    """The IP address at which the node was last seen."""
    source: str = ""
    """The source address of its latest connection."""
    target: TunnelTarget | None = None
    """Set once this node has reached it."""


class AddressBook:
    """Remembers where nodes were last seen, by node id, and opens the connections to them."""

    def __init__(self) -> None:
        self.connector = Connector()
        """Opens and accepts plain or TLS connections."""
        self.routes: dict[str, str] = {}
        """Local overrides of the addresses to dial, not shown in any status."""
        self.on_trouble: Callable[[TunnelTarget], None] = lambda _: None
        """Called when the name of a node does not lead to it at once."""
        self._resolver = Resolver()
        self._seen: dict[str, _Sighting] = {}

    def host_of(self, node_id: str) -> str:
        """Return the IP address at which a node was last seen, or an empty string."""
        return seen.host if (seen := self._seen.get(node_id)) else ""

    def reached(self) -> list[tuple[TunnelTarget, str]]:
        """Return the nodes that this node has dialled successfully, each with its latest IP address."""
        return [(seen.target, seen.host) for seen in self._seen.values() if seen.target is not None]

    def on_authenticated(self, node_id: str, writer: asyncio.StreamWriter) -> None:
        """Record the source of an inbound connection."""
        if node_id in self.routes or not (source := writer.get_extra_info("peername")):
            return
        seen = self._seen.setdefault(node_id, _Sighting(source[0]))
        if seen.source != source[0]:  # the unchanging address of a gateway must not replace one that works
            seen.host = seen.source = source[0]

    async def connect(self, target: TunnelTarget, greet: Greet) -> Greeted:
        """Return a greeted connection to ``target``. Raises the error of its own address, one of DIAL_ERRORS."""
        host = split_address(target.address)[0]
        if is_ip_address(host):
            return await self.connect_at(host, target, greet)
        lookup = asyncio.create_task(self._resolver.resolve(host, HANDSHAKE_S))
        attempts: dict[str, asyncio.Task[Greeted]] = {}
        winner = None
        try:
            winner = await self._race(target, greet, lookup, attempts)
            if winner is not None:
                return winner.result()
            errors = [error for host in lookup.result() if (error := attempts[host].exception())]
            # With several addresses, a node's refusal says more than a closed port.
            raise next((error for error in errors if type(error) is not ConnectionRefusedError), errors[0])
        finally:
            for task in (lookup, *attempts.values()):
                if task is not winner:
                    task.cancel()
                    task.add_done_callback(_discard)

    async def _race(
        self,
        target: TunnelTarget,
        greet: Greet,
        lookup: asyncio.Task[list[str]],
        attempts: dict[str, asyncio.Task[Greeted]],
    ) -> asyncio.Task[Greeted] | None:
        """Add to ``attempts`` until one succeeds, and return it. Return None once all have failed."""
        running: list[asyncio.Task[Any]] = [lookup]
        while running:
            await asyncio.wait(running, timeout=STAGGER_S, return_when=asyncio.FIRST_COMPLETED)
            if winner := next(filter(_has_succeeded, attempts.values()), None):
                return winner
            named = lookup.result() if _has_succeeded(lookup) else []
            untried = [host for host in named if host not in attempts]
            if not untried and target.node_id not in self.routes:
                self.on_trouble(target)
                untried = [host for host in [self.host_of(target.node_id)] if host and host not in attempts]
            if untried:
                attempts[untried[0]] = asyncio.create_task(self.connect_at(untried[0], target, greet))
            running = [task for task in (lookup, *attempts.values()) if not task.done()]
        return None

    async def connect_at(self, host: str, target: TunnelTarget, greet: Greet) -> Greeted:
        """Like :meth:`connect`, but only at the IP address ``host``."""
        try:
            # TCP with TLS takes two round trips, so it has a timeout of its own.
            async with asyncio.timeout(HANDSHAKE_S):
                reader, writer = await self.connector.dial(host, split_address(target.address)[1])
        except OSError:
            if self.host_of(target.node_id) == host:  # or a silent address would delay every later failure
                del self._seen[target.node_id]
            raise
        try:
            async with asyncio.timeout(HANDSHAKE_S):
                greeted = await greet(reader, writer)
        except BaseException:
            writer.close()
            raise
        if target.node_id not in self.routes:
            seen = self._seen.setdefault(target.node_id, _Sighting(host))
            seen.host, seen.target = host, target
        return greeted


def _has_succeeded(task: asyncio.Task[Any]) -> bool:
    return task.done() and not task.cancelled() and task.exception() is None


def _discard(task: asyncio.Task[Any]) -> None:
    if _has_succeeded(task) and isinstance(task.result(), Greeted):
        task.result().writer.close()

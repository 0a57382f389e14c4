"""The clients' port. It listens before the node serves.

A client so learns at once that the node is there and that nothing was done, and clients that know the code ``LOADING`` go
elsewhere or wait. What connected meanwhile is handed to the node when it serves; no client has to connect again, but for
those whose next commands may rest on a refused one: after a ``MULTI`` that was refused, a ``SET`` would be another one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from raftkv.config import Settings
from raftkv.config_values import listening_hosts, split_address
from raftkv.protocol.parser import Limits
from raftkv.server.access import Guard
from raftkv.server.clients import Client, ClientRegistry
from raftkv.server.connections.waiting import StartingNode, Waiting
from raftkv.server.telemetry import Metrics, Progress
from raftkv.tls.mistakes import PLAIN_CODE
from raftkv.tls.port import TlsPort

WAITING_MAX: Final = 1024
"""Clients that may be connected while the node recovers; one more is turned away, as at maxclients."""
TURNED_AWAY_MAX: Final = 16
"""Handshakes beyond the limit of clients, after which these can be told so."""
WITHOUT_TLS: Final = f"-{PLAIN_CODE} this port requires TLS: connect with --tls, ssl=True or rediss://\r\n".encode()


def limits_of(settings: Settings) -> Limits:
    """What a client that has just connected may declare, until it is known to be logged in."""
    return Limits(
        bulk=settings.proto_max_bulk_len,
        query_buffer=settings.client_query_buffer_limit,
        unauthenticated=True,
    )


class Door:
    """The listening socket, and who is behind it."""

    def __init__(
        self,
        settings: Settings,
        clients: ClientRegistry,
        metrics: Metrics,
        progress: Progress,
        guard: Guard,
        tls: TlsPort | None = None,
    ) -> None:
        """``clients``, ``metrics`` and ``guard`` are the node's to be."""
        self.settings = settings
        self.node = StartingNode(settings, metrics, progress, guard)
        self._clients = clients
        self._tls = tls
        self.clients_max: Callable[[], int] = lambda: WAITING_MAX
        """Handshakes count as clients: they must not take the descriptors that the log needs."""
        self._server: asyncio.Server | None = None
        self._serve: Callable[[Client | None], asyncio.Protocol] | None = None
        self.waiting: set[Waiting] = set()
        """Clients that hear LOADING."""

    async def listen(self) -> None:
        """Raises OSError when the address is taken."""
        host, port = split_address(self.settings.listen)
        self._server = await asyncio.get_running_loop().create_server(
            self._accept, listening_hosts(host), port, backlog=self.settings.tcp_backlog, reuse_address=True
        )

    def open(self, serve: Callable[[Client | None], asyncio.Protocol]) -> None:
        """From now on ``serve`` makes the protocol of each connection; it gets what is known of who has waited."""
        self._serve = serve
        waiting, self.waiting = self.waiting, set()
        for one in waiting:
            one.hand_over(serve)

    def close(self) -> None:
        """Listen no more. Idempotent; connections that the node serves are the node's to close."""
        if self._server is not None:
            self._server.close()
        for one in list(self.waiting):
            one.transport.close()

    def entered(self, client: Waiting) -> None:
        """Somebody connected before the node serves, though the loop may say so only after :meth:`open`."""
        if self._serve is not None:
            client.hand_over(self._serve)
        elif len(self.waiting) >= WAITING_MAX:
            client.transport.write(b"-ERR max number of clients reached\r\n")
            client.transport.close()
        else:
            self.waiting.add(client)

    def left(self, client: Waiting) -> None:
        """Its connection has ended."""
        self.waiting.discard(client)

    def _accept(self) -> asyncio.Protocol:
        if self._tls is None:
            return self._let_in()
        room = self.clients_max() - self._clients.count - len(self.waiting)
        return self._tls.accept(self._let_in, WITHOUT_TLS, max(room, 0) + TURNED_AWAY_MAX)

    def _let_in(self) -> asyncio.Protocol:
        if self._serve is not None:
            return self._serve(None)
        return Waiting(self, limits_of(self.settings), self._clients.next_id)

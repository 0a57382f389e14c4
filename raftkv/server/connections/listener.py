"""The listener for client connections, which starts accepting before the node is ready to serve.

During recovery a client gets ``-LOADING``, so the client knows at once that the node is up and that the command had no
effect. When the node is ready, it takes over the open connections, and clients need not reconnect. However, a
connection is closed if its later commands may depend on a rejected command. After a rejected ``MULTI``, for example, a
``SET`` would otherwise run outside the transaction.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import lru_cache
from typing import Final

from raftkv.config import Settings
from raftkv.platform.sockets import set_low_latency
from raftkv.protocol.parser import Limits
from raftkv.server.access import AccessControl
from raftkv.server.client_state import Client, ClientRegistry
from raftkv.server.connections.loading import LoadingConnection, StartingNode
from raftkv.server.telemetry import Metrics, Progress
from raftkv.tls.errors import PLAIN_CODE
from raftkv.tls.port import TlsPort
from raftkv.util.setting_types import listening_hosts, split_address

MAX_LOADING_CLIENTS: Final = 1024
"""Maximum connections while the node recovers. Further ones are rejected, as at ``maxclients``."""
MAX_EXTRA_HANDSHAKES: Final = 16
"""TLS handshakes allowed beyond the client limit, so that rejected clients can be sent the error."""
TLS_REQUIRED_REPLY: Final = (
    f"-{PLAIN_CODE} this port requires TLS: connect with --tls, ssl=True or rediss://\r\n".encode()
)


_limits: Final = lru_cache(maxsize=4)(Limits)


def limits_of(settings: Settings, *, unauthenticated: bool = True) -> Limits:
    """Return the parser limits for a connection, by default for one that has not authenticated yet."""
    return _limits(
        bulk=settings.proto_max_bulk_len,
        query_buffer=settings.client_query_buffer_limit,
        unauthenticated=unauthenticated,
        request=settings.max_request_bytes,
    )


class ClientListener:
    """Owns the listening socket, and holds the connections until the node is ready to serve."""

    def __init__(
        self,
        settings: Settings,
        clients: ClientRegistry,
        metrics: Metrics,
        progress: Progress,
        access: AccessControl,
        tls: TlsPort | None = None,
        *,
        standalone: bool = False,
    ) -> None:
        """``clients``, ``metrics`` and ``access`` are shared with the node that is created later. ``standalone`` marks
        the proxy port.
        """
        self.settings = settings
        self.standalone = standalone
        self.node = StartingNode(settings, metrics, progress, access)
        self._clients = clients
        self._tls = tls
        self.clients_max: Callable[[], int] = lambda: MAX_LOADING_CLIENTS
        """The client limit. TLS handshakes count against it, so they cannot use up the descriptors that the
        log needs.
        """
        self._server: asyncio.Server | None = None
        self.has_database: Callable[[int], bool] = lambda _number: False
        """Whether a database exists after recovery."""
        self._serve: Callable[[Client | None], asyncio.Protocol] | None = None
        self.loading_clients: set[LoadingConnection] = set()
        """The connections that currently get ``-LOADING``."""

    async def listen(self, address: str = "") -> None:
        """Listen on ``address``, by default the setting ``listen``. Raises OSError if the address is in use."""
        host, port = split_address(address or self.settings.listen)
        self._server = await asyncio.get_running_loop().create_server(
            self._accept, listening_hosts(host), port, backlog=self.settings.tcp_backlog, reuse_address=True
        )
        for listening in self._server.sockets:
            set_low_latency(listening)  # accepted sockets inherit the options

    def open(self, serve: Callable[[Client | None], asyncio.Protocol], has_database: Callable[[int], bool]) -> None:
        """Start serving, once recovery has finished.

        ``serve`` creates the protocol object of each connection. If the client connected during recovery, ``serve`` is
        given the state that the client has set up so far, for example with HELLO, AUTH or SELECT.
        """
        self._serve, self.has_database = serve, has_database
        waiting, self.loading_clients = self.loading_clients, set()
        for connection in waiting:
            connection.hand_over(serve)

    def close(self) -> None:
        """Stop listening. Idempotent. The node closes the connections that it has taken over."""
        if self._server is not None:
            self._server.close()
        for connection in list(self.loading_clients):
            connection.transport.close()

    def register(self, client: LoadingConnection) -> None:
        """Hold a connection that was accepted while the node was still recovering.

        asyncio may report the connection only after recovery has ended and :meth:`open` has been called. In that case,
        hand it to the node at once.
        """
        if self._serve is not None:
            client.hand_over(self._serve)
        elif len(self.loading_clients) >= MAX_LOADING_CLIENTS:
            client.transport.write(b"-ERR max number of clients reached\r\n")
            client.transport.close()
        else:
            self.loading_clients.add(client)

    def unregister(self, client: LoadingConnection) -> None:
        self.loading_clients.discard(client)

    def _accept(self) -> asyncio.Protocol:
        if self._tls is None:
            return self._make_protocol()
        free = self.clients_max() - self._clients.count - len(self.loading_clients)
        return self._tls.accept(self._make_protocol, TLS_REQUIRED_REPLY, max(free, 0) + MAX_EXTRA_HANDSHAKES)

    def _make_protocol(self) -> asyncio.Protocol:
        if self._serve is not None:
            return self._serve(None)
        return LoadingConnection(self, limits_of(self.settings), self._clients.next_id)

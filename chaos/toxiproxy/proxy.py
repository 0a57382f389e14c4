"""A TCP proxy: it accepts clients, connects each to the upstream server, and applies toxics to their connections."""

from __future__ import annotations

import asyncio
import logging
import socket
from contextlib import suppress
from typing import Any, Final

from chaos.toxiproxy.connection import Connection
from chaos.toxiproxy.toxics import Toxic
from raftkv.consensus.transport.resolver import Resolver
from raftkv.util.setting_types import is_ip_address, join_address, split_address

BACKLOG: Final = 1024
ACCEPT_RETRY_S: Final = 1.0
"""The delay after a failed accept, for example when the process has run out of file descriptors."""
LOOKUP_S: Final = 30.0

log: Final = logging.getLogger("raftkv.toxiproxy")


class Proxy:
    """A proxy, which listens once :meth:`start` is called. The constructor raises ValueError for an invalid address."""

    def __init__(self, name: str, listen: str, upstream: str, seed: int) -> None:
        self.name = name
        self.configured_listen = listen
        """The listen address as it was configured."""
        self.listen = listen
        """The actual listen address, with port 0 resolved to a real port."""
        self.upstream = upstream
        self.toxics: dict[str, Toxic] = {}
        split_listen(listen)
        split_address(upstream)
        self._seed = f"{seed} {name}"
        self._connections: set[Connection] = set()
        self._accepted = 0
        self._last_error = ""
        self._listener: tuple[socket.socket, asyncio.Task[None]] | None = None
        self._dialling: set[asyncio.Task[None]] = set()
        self._resolver = Resolver()

    @property
    def enabled(self) -> bool:
        """Whether the proxy is listening."""
        return self._listener is not None

    def to_json(self) -> dict[str, Any]:
        """Return the proxy's representation in the API."""
        return {
            "name": self.name,
            "listen": self.listen,
            "upstream": self.upstream,
            "enabled": self.enabled,
            "toxics": list(self.toxics.values()),
        }

    # ------------------------------------------------------------------ lifecycle
    async def start(self) -> None:
        """Start listening, unless the proxy already is. Raise OSError if the address cannot be bound."""
        if self._listener is None:
            listener = await _listen(self.listen)
            host, port = listener.getsockname()[:2]
            self.listen = join_address(host, port)
            self._listener = listener, asyncio.create_task(self._accept(listener))

    def stop(self) -> None:
        """Stop listening and abort all connections."""
        if self._listener is not None:
            listener, task = self._listener
            self._listener = None
            task.cancel()
            listener.close()
        for task in self._dialling:
            task.cancel()
        for connection in list(self._connections):
            connection.abort()

    async def _accept(self, listener: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        while True:
            try:
                client, _ = await loop.sock_accept(listener)
            except OSError as error:
                log.warning("%s cannot accept a connection: %s", self.name, error)
                await asyncio.sleep(ACCEPT_RETRY_S)
                continue
            self._accepted += 1
            task = asyncio.create_task(self._connect(client, self._accepted))
            self._dialling.add(task)
            task.add_done_callback(self._dialling.discard)

    async def _connect(self, client: socket.socket, number: int) -> None:
        """Connect to the upstream server for an accepted client and start relaying data."""
        loop = asyncio.get_running_loop()
        connection = Connection(f"{self._seed} {number}", list(self.toxics.values()), self._connections.discard)
        self._connections.add(connection)
        try:
            await self._dial(connection.server)
            await loop.connect_accepted_socket(lambda: connection.client, client)
            self._last_error = ""
        except (OSError, ValueError) as error:
            if self._last_error != str(error):  # log a repeated error only once
                self._last_error = str(error)
                log.warning("%s cannot connect to %s: %s", self.name, self.upstream, error)
        finally:
            if connection.client.transport is None:
                client.close()
                connection.abort()
                self._connections.discard(connection)

    async def _dial(self, server: asyncio.BaseProtocol) -> None:
        """Try the upstream's addresses in turn. The name of an absent container must not delay other proxies."""
        loop, (name, port) = asyncio.get_running_loop(), split_address(self.upstream)
        *others, last = [name] if is_ip_address(name) else await self._resolver.resolve(name, LOOKUP_S)
        for host in others:
            with suppress(OSError):
                await loop.create_connection(lambda: server, host, port)
                return
        await loop.create_connection(lambda: server, last, port)

    # ------------------------------------------------------------------ toxics
    def put_toxic(self, toxic: Toxic) -> None:
        """Append a toxic to the chain, or replace and restart the toxic of the same name."""
        self.toxics[toxic.name] = toxic
        self._update_connections(toxic)

    def remove_toxic(self, name: str) -> None:
        """Remove a toxic from the proxy and from its open connections."""
        self._update_connections(self.toxics.pop(name))

    def _update_connections(self, changed: Toxic) -> None:
        toxics = list(self.toxics.values())
        for connection in list(self._connections):
            connection.set_toxics(changed.stream, toxics, changed.name)


def split_listen(address: str) -> tuple[str, int]:
    """Parse a listen address like ``split_address``, except that an empty host means all interfaces and port 0 is
    allowed.
    """
    if address.startswith(":"):
        address = f"[::]{address}"
    if address.endswith(":0"):
        return split_address(f"{address[:-1]}1")[0], 0
    return split_address(address)


async def _listen(address: str) -> socket.socket:
    """Create one listening socket for ``address``. If the host name has several IP addresses, bind the first IPv4
    address, or else the first address.
    """
    host, port = split_listen(address)
    found = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
    family, *_, where = min(found, key=lambda item: item[0] != socket.AF_INET)
    both = host == "::" and socket.has_dualstack_ipv6()
    listener = socket.create_server(where[:2], family=family, backlog=BACKLOG, dualstack_ipv6=both)
    listener.setblocking(False)
    return listener

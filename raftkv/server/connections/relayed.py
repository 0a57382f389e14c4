"""Client connections that one node opens to another on behalf of a user, through a tunnel on the peer port.

The opening node has authenticated the user. The other node trusts that, and applies the user's ACL rules as usual.
"""

from __future__ import annotations

import asyncio
from typing import Any

from raftkv.consensus.transport.tunnels import Tunnels, TunnelTarget
from raftkv.errors import AuthError
from raftkv.server.client_state import Client
from raftkv.server.connections.connection import Connection
from raftkv.server.connections.host import ConnectionHost


async def connect_as(
    tunnels: Tunnels, target: TunnelTarget, client: Client
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Open a RESP connection to ``target`` that is logged in as the user of ``client``. Raises TunnelError, or
    AuthError if the client is not authenticated.
    """
    return await tunnels.open(target, identity_of(client))


def identity_of(client: Client) -> dict[str, Any]:
    """Return the request for a :class:`RelayedConnection`. Raises AuthError if the client is not authenticated."""
    if not client.authenticated:
        raise AuthError("Authentication required.")
    return {"user": client.user, "address": client.address}


class RelayedConnection(Connection):
    """A connection whose user is already authenticated: the receiving end of :func:`connect_as`."""

    __slots__ = ("_address", "_stream", "_user")

    def __init__(
        self, node: ConnectionHost, request: dict[str, Any], stream: asyncio.StreamWriter | None = None
    ) -> None:
        """Raises AuthError if this node does not know the user, who must not become the default user instead."""
        self._user, self._address, self._stream = str(request.get("user")), str(request.get("address")), stream
        if not node.access.effective_user(self._user).enabled:
            raise AuthError("it does not know this user yet, or the user is disabled")
        super().__init__(node)
        self.redirects = False

    def _identity(self) -> tuple[str, str]:
        return self._address, self._user

"""Client connections that one node opens to another on behalf of a user, through a tunnel on the peer port.

The opening node has authenticated the user. The other node trusts that, and applies the user's ACL rules as usual.
"""

from __future__ import annotations

import asyncio
from typing import Any, NamedTuple

from raftkv.consensus.transport.tunnels import Tunnels, TunnelTarget
from raftkv.errors import AuthError
from raftkv.server.client_state import Client
from raftkv.server.connections.host import ConnectionHost


async def connect_as(
    tunnels: Tunnels, target: TunnelTarget, client: Client
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Open a RESP connection to ``target`` that is logged in as the user of ``client``. Raises TunnelError, or
    AuthError if the client is not authenticated.
    """
    return await tunnels.open(target, identity_of(client))


def identity_of(client: Client) -> dict[str, Any]:
    """Return the request for :func:`relay_of`. Raises AuthError if the client is not authenticated."""
    if not client.authenticated:
        raise AuthError("Authentication required.")
    return {"user": client.user, "address": client.address}


class Relay(NamedTuple):
    """The client of a connection that another node, or the HTTP API, has authenticated."""

    address: str
    user: str
    stream: asyncio.StreamWriter | None
    """The tunnel, which would close if it were freed."""


def relay_of(node: ConnectionHost, request: dict[str, Any], stream: asyncio.StreamWriter | None) -> Relay:
    """Read a request. Raises AuthError if this node does not know the user, who must not become the default user."""
    user = str(request.get("user"))
    if not node.access.effective_user(user).enabled:
        raise AuthError("it does not know this user yet, or the user is disabled")
    return Relay(str(request.get("address")), user, stream)

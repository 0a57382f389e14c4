"""The connections over which a scheduled backup runs RAFT.BACKUP, on this node or through a tunnel on another."""

from __future__ import annotations

import asyncio
import socket
from contextlib import closing, suppress
from typing import Final

from raftkv.consensus.transport.tunnels import TunnelError, Tunnels, TunnelTarget
from raftkv.protocol.encoder import encode
from raftkv.server.connections import Connection, ConnectionHost, Dispatcher, Relay

BACKUP_SERVICE: Final = {"service": "backup"}
"""The request with which these tunnels are opened."""
_COPY_BYTES: Final = 256 * 1024


def backup_connection(node: ConnectionHost, stream: asyncio.StreamWriter | None = None) -> Connection:
    """Return a connection of the cluster itself, to which no user's ACL rules apply."""
    return Connection(node, _BackupDispatcher, relay=Relay("scheduled-backup:0", "", stream))


class _BackupDispatcher(Dispatcher):
    def __init__(self, connection: Connection) -> None:
        super().__init__(connection)
        self.client.has_pending_replies = lambda: True  # a hold is idle while the backup is written

    def commands_in(self, data: bytes) -> bytes:
        client = self.client  # each change of the users applies the rules of the default user again
        client.authenticated, client.rights = True, None
        return data


async def relay(stream: socket.socket, tunnels: Tunnels, target: TunnelTarget) -> None:
    """Connect ``stream`` to a :func:`backup_connection` on another node, until either end closes."""
    reader, writer = await asyncio.open_unix_connection(sock=stream)
    with closing(writer):
        try:
            far_reader, far_writer = await tunnels.open(target, BACKUP_SERVICE)
        except TunnelError as error:
            with suppress(OSError):
                await reader.read(_COPY_BYTES)
                writer.write(encode(error, 2))  # the reply to the first command
            return
        with closing(far_writer):
            await asyncio.gather(_copy(reader, far_writer), _copy(far_reader, writer))


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with closing(writer), suppress(OSError):
        while (data := await reader.read(_COPY_BYTES)) and not writer.is_closing():
            writer.write(data)
            await writer.drain()

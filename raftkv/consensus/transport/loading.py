"""Answers on the peer port while a node loads its data, which can take minutes.

Otherwise the node would look down, and peers that have lost their disks would found a new cluster without it
(:mod:`raftkv.consensus.membership.incarnation`). The answer needs no authentication, because it can only delay a founding.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final, cast

from raftkv.consensus.transport.connectors import Connector
from raftkv.consensus.transport.handshake import HANDSHAKE_S, pack_message
from raftkv.util.setting_types import listening_hosts

_ANSWER: Final = pack_message({"error": "it is loading its data", "loading": True})


class _Answer(asyncio.Protocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._timeout = asyncio.get_running_loop().call_later(HANDSHAKE_S, self._transport.abort)

    def data_received(self, _data: bytes) -> None:
        self._transport.write(_ANSWER)
        self._transport.close()

    def connection_lost(self, _exc: Exception | None) -> None:
        self._timeout.cancel()


@asynccontextmanager
async def announce_loading(connector: Connector, host: str, port: int) -> AsyncIterator[None]:
    """Answer every handshake at this address with "loading". Raises OSError if the address is in use."""
    server = await asyncio.get_running_loop().create_server(
        lambda: connector.accept(_Answer, _ANSWER), listening_hosts(host), port
    )
    try:
        yield
    finally:
        server.close()

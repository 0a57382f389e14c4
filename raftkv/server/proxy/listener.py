"""The listener for ``proxy_listen``."""

from __future__ import annotations

import asyncio

from raftkv.server.connections import ClientListener
from raftkv.util.setting_types import listening_hosts, split_address


class ProxyListener(ClientListener):
    """Accepts clients as the client port does, with its TLS, limits and replies during recovery."""

    async def listen(self) -> None:
        if self.settings.proxy_listen:
            host, port = split_address(self.settings.proxy_listen)
            self._server = await asyncio.get_running_loop().create_server(
                self._accept, listening_hosts(host), port, backlog=self.settings.tcp_backlog, reuse_address=True
            )

"""Makes a node behave like a container with one IP address, whose resolver a test controls."""

from __future__ import annotations

import asyncio
import json
import socket
import threading
from pathlib import Path

from chaos.patches import inject

HANGS = "hangs"
"""In place of an address, this makes every lookup of the name wait forever."""


def use_dns(table, address):
    """Resolve ``*.test`` from the JSON file ``table``, and open connections from ``address``."""
    resolve, connect = socket.getaddrinfo, asyncio.open_connection

    def getaddrinfo(host, *args, **kwargs):
        if str(host).endswith(".test"):
            host = json.loads(Path(table).read_text()).get(host)
            if host == HANGS:
                threading.Event().wait()
            if host is None:
                raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return resolve(host, *args, **kwargs)

    async def open_connection(host, port, *args, **kwargs):
        if host.endswith(".test"):  # the event loop's resolver does not go through the socket module
            host = (await asyncio.to_thread(getaddrinfo, host, port))[0][4][0]
        return await connect(host, port, *args, local_addr=(address, 0), **kwargs)

    inject(socket, "getaddrinfo", getaddrinfo)
    inject(asyncio, "open_connection", open_connection)

"""Adds ``GET /changes`` to a node's HTTP API, a stream of server-sent events with every change."""

from __future__ import annotations

from collections.abc import AsyncIterator

from chaos.patches import inject
from raftkv.server.http_api import streams
from raftkv.server.http_api.caller import Caller
from raftkv.server.http_api.routes.commands import Target
from raftkv.server.http_api.routing import route


def install():
    inject(streams, "CHECK_S", 0.05)
    inject(streams, "KEEP_ALIVE_S", 0.05)
    route("GET", "/changes", needs=("INFO",))(_changes)


async def _changes(caller: Caller, query: Target) -> AsyncIterator[str]:
    connection = await caller.connect(query.node)
    await connection.execute([b"RAFT.WATCH", b"PREFIX", b""])
    yield "ready"
    while True:
        yield repr(await connection.next_push())

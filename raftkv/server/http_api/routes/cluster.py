"""The state of the cluster, once or as a stream."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing
from typing import Final

from raftkv.server.http_api.caller import Caller
from raftkv.server.http_api.cluster import NEEDS, Cluster, Poller
from raftkv.server.http_api.routing import route

INTERVAL_S: Final = 0.5


@route("GET", "/cluster", needs=NEEDS)
async def describe_cluster(caller: Caller) -> Cluster:
    """Describe every member and link. It works without a leader."""
    async with aclosing(Poller(caller)) as poller:
        return await poller.poll()


@route("GET", "/cluster/events", needs=NEEDS)
async def watch_cluster(caller: Caller) -> AsyncIterator[Cluster]:
    """Describe the cluster about twice a second. A member that stops replying keeps its last known state."""
    async with aclosing(Poller(caller)) as poller:
        yield await poller.poll()
        while True:
            await asyncio.sleep(INTERVAL_S)
            yield await poller.poll(wait_s=INTERVAL_S)

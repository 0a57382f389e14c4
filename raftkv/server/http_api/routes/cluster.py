"""The state of the cluster, once or as a stream."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing
from itertools import cycle
from typing import Annotated, Final

from msgspec import Meta
from msgspec.structs import asdict

from raftkv.server.http_api.caller import Caller
from raftkv.server.http_api.cluster import NEEDS, Cluster, Poller
from raftkv.server.http_api.routes.history import ClusterHistory, HistoryReader
from raftkv.server.http_api.routing import route
from raftkv.server.http_api.schemas import Strict

INTERVAL_S: Final = 0.5


class ClusterOptions(Strict):
    """What the stream includes."""

    history: Annotated[bool, Meta(description="Include the events of /history/events, to save a connection.")] = False


class ClusterEvent(Cluster):
    """The state of the cluster, and about once a second the new history, if it was asked for."""

    history: ClusterHistory | None


@route("GET", "/cluster", needs=NEEDS)
async def describe_cluster(caller: Caller) -> Cluster:
    """Describe every member and link. It works without a leader."""
    async with aclosing(Poller(caller)) as poller:
        return await poller.poll()


@route("GET", "/cluster/events", needs=NEEDS)
async def watch_cluster(caller: Caller, query: ClusterOptions) -> AsyncIterator[ClusterEvent]:
    """Describe the cluster about twice a second. A member that stops replying keeps its last known state."""
    if query.history:
        caller.require([b"METRICS.HISTORY"])
    reader, wait_s = HistoryReader(caller), None
    reading: asyncio.Task[ClusterHistory] | None = None  # a task, so that a frozen member does not delay the states
    try:
        async with aclosing(Poller(caller)) as poller:
            for is_due in cycle((query.history, False)):
                if is_due and reading is None:
                    reading = asyncio.create_task(reader.read())
                cluster, history = await poller.poll(wait_s), None
                if reading is not None and reading.done():
                    history, reading = reading.result(), None
                yield ClusterEvent(**asdict(cluster), history=history)
                await asyncio.sleep(wait_s := INTERVAL_S)
    finally:
        if reading is not None:
            reading.cancel()
            await asyncio.gather(reading, return_exceptions=True)

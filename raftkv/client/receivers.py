"""The blocking and asyncio I/O of a subscription: each step connects if necessary and reads once.

On a sharded cluster, a subscription has a connection per shard. A step then waits for any of them.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Sequence
from typing import Any

from raftkv.client import sockets, streams
from raftkv.client.subscription import Event, Link, Subscription
from raftkv.errors import RaftKVError


class BlockingReceiver(Subscription[Event]):
    """Performs a subscription's I/O on sockets of its own."""

    def _step(self, limit_s: float = math.inf) -> None:
        """Connect if necessary, send any pending commands, and read once from the nodes. ``limit_s`` bounds only the
        wait for incoming data, so connecting and sending may make the call take longer.
        """
        links = self._links()
        if len(links) == 1:
            _step_link(links[0], limit_s)
            return
        readable = sockets.wait_readable(*_watched(links, limit_s))
        for link in _due(links, readable):
            _step_link(link, 0.0)


class AsyncReceiver(Subscription[Event]):
    """:class:`BlockingReceiver` for asyncio. Cancelling a step loses no events."""

    async def _step(self, limit_s: float = math.inf) -> None:
        links = self._links()
        if len(links) == 1:
            await _step_link_async(links[0], limit_s)
            return
        readable = await streams.wait_readable(*_watched(links, limit_s))
        for link in _due(links, readable):
            await _step_link_async(link, 0.0)


def _watched(links: Sequence[Link], limit_s: float) -> tuple[list[Any], float]:
    """Return the connections to wait for, and for how long."""
    connections = [link._connection for link in links if link._connection is not None and link._backoff_left_s() <= 0]
    return connections, max(0.0, min(limit_s, *(link._due_in_s() for link in links)))


def _due(links: Sequence[Link], readable: Sequence[Any]) -> list[Link]:
    return [link for link in links if link._connection in readable or link._due_in_s() <= 0]


def _step_link(link: Link, limit_s: float) -> None:
    if (backoff_s := link._backoff_left_s()) > 0:
        time.sleep(min(backoff_s, limit_s))
        return
    policy, (payload, wait_s) = link._policy, link._begin_step(limit_s)
    try:
        if link._connection is None:
            now = time.monotonic()
            until = policy.options.connect_until(now, now + link._read_timeout_s)
            link._connection = sockets.Connection(link._address, until, policy.tls.current())
        if payload:
            link._connection.send(payload, time.monotonic() + link._read_timeout_s)
        link._end_step(link._connection.receive(time.monotonic() + wait_s))
    except RaftKVError as error:
        link._fail_step(error)


async def _step_link_async(link: Link, limit_s: float) -> None:
    if (backoff_s := link._backoff_left_s()) > 0:
        await asyncio.sleep(min(backoff_s, limit_s))
        return
    now = asyncio.get_running_loop().time
    policy, (payload, wait_s) = link._policy, link._begin_step(limit_s)
    try:
        if link._connection is None:
            until = policy.options.connect_until(now(), now() + link._read_timeout_s)
            link._connection = await streams.Connection.open(link._address, until, policy.tls.current())
        if payload:
            link._connection.send(payload)
        link._end_step(await link._connection.receive(now() + wait_s))
    except RaftKVError as error:
        link._fail_step(error)

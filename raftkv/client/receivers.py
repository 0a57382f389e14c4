"""The blocking and asyncio I/O of a subscription: each step connects if necessary and reads once."""

from __future__ import annotations

import asyncio
import math
import time

from raftkv.client import sockets, streams
from raftkv.client.subscription import Event, Subscription
from raftkv.errors import RaftKVError


class BlockingReceiver(Subscription[Event]):
    """Performs a subscription's I/O on a socket of its own."""

    _connection: sockets.Connection | None

    def _step(self, limit_s: float = math.inf) -> None:
        """Connect if necessary, send any pending commands, and read once from the node. ``limit_s`` bounds only the
        wait for incoming data, so connecting and sending may make the call take longer.
        """
        if (backoff_s := self._backoff_left_s()) > 0:
            time.sleep(min(backoff_s, limit_s))
            return
        payload, wait_s = self._begin_step(limit_s)
        try:
            if self._connection is None:
                now = time.monotonic()
                until = self._policy.options.connect_until(now, now + self._read_timeout_s)
                self._connection = sockets.Connection(self._address, until, self._policy.tls.current())
            if payload:
                self._connection.send(payload, time.monotonic() + self._read_timeout_s)
            self._end_step(self._connection.receive(time.monotonic() + wait_s))
        except RaftKVError as error:
            self._fail_step(error)


class AsyncReceiver(Subscription[Event]):
    """:class:`BlockingReceiver` for asyncio. Cancelling a step loses no events."""

    _connection: streams.Connection | None

    async def _step(self, limit_s: float = math.inf) -> None:
        if (backoff_s := self._backoff_left_s()) > 0:
            await asyncio.sleep(min(backoff_s, limit_s))
            return
        now = asyncio.get_running_loop().time
        payload, wait_s = self._begin_step(limit_s)
        try:
            if self._connection is None:
                until = self._policy.options.connect_until(now(), now() + self._read_timeout_s)
                self._connection = await streams.Connection.open(self._address, until, self._policy.tls.current())
            if payload:
                self._connection.send(payload)
            self._end_step(await self._connection.receive(now() + wait_s))
        except RaftKVError as error:
            self._fail_step(error)

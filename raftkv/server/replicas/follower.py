"""One Redis server that follows this node: it gets the value of each key that has changed, now and then.

So it gets as much as changed, and not as much as was done: a counter that went up a thousand times is sent once. And
nothing that it gets has to be done again over there, where the clock and the dice are others: values come as DUMP writes
them, with their deadlines. A transaction may be seen in part for a moment.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import chain, islice, repeat
from typing import Final

from raftkv.protocol.encoder import encode_command
from raftkv.server.clients import Client
from raftkv.store import rdb
from raftkv.store.keyspace import DATABASES, Keyspace

PAUSE_S: Final = 0.1
"""Between two looks at what has changed."""
SHARE_MAX: Final = 0.3
"""Of the event loop's time, for this: who changes much all the time is followed more slowly."""
WORK_S: Final = 0.005
"""So long it is at it; the loop serves others in between."""
STEP_KEYS: Final = 32
"""Between two looks at the time."""
PING_S: Final = 10.0
"""As Redis does, so that the other side knows that the silent link works."""
PIECE_BYTES: Final = 1024 * 1024
STUCK_S: Final = 60.0
"""Who takes nothing for so long is given up (Redis' own repl-timeout)."""


class Follower:
    """``keyspace`` is asked for each time: a snapshot that was received takes its place."""

    def __init__(
        self, client: Client, keyspace: Callable[[], Keyspace], monotonic: Callable[[], float], *, modules: bool
    ) -> None:
        self.client = client
        self.online = False
        """It has the whole copy."""
        self.offset = 0
        """Bytes sent since then."""
        self._keyspace = keyspace
        self._modules = modules
        self._monotonic = monotonic
        self._changed: list[dict[bytes, None]] = [{} for _ in range(DATABASES)]
        self._under_way: Iterator[tuple[int, bytes]] = iter(())
        """Keys whose turn it is; what changes meanwhile waits for the next round."""
        self._left = 0
        self._selected = -1
        self._functions: dict[bytes, bytes] = {}
        """The libraries that it was told."""

    def changed(self, database: int, key: bytes) -> None:
        """The value at ``key``, or its deadline, is another one, or gone."""
        self._changed[database][key] = None

    @property
    def pending(self) -> int:
        """Keys that have changed and were not sent."""
        return self._left + sum(map(len, self._changed))

    async def put(self, data: bytes) -> None:
        """Send, as fast as it is taken. Raises ConnectionError when the client is gone, or takes nothing."""
        client = self.client
        for start in range(0, len(data), PIECE_BYTES):
            if not await client.drained(self._monotonic, STUCK_S):
                raise ConnectionError("it is gone, or takes nothing")
            client.write(data[start : start + PIECE_BYTES])

    async def follow(self) -> None:
        """Until the client is gone."""
        self.online = True
        pinged = self._monotonic()
        pause_s = PAUSE_S
        with suppress(ConnectionError):
            while True:
                await asyncio.sleep(pause_s)
                if self.client.closing:
                    return
                began = self._monotonic()
                data = self._batch(began + WORK_S)
                pause_s = (self._monotonic() - began) / SHARE_MAX if self._left else PAUSE_S
                if not data and began - pinged >= PING_S:
                    data = encode_command([b"PING"])
                if data:
                    pinged = began
                    self.offset += len(data)
                    await self.put(data)

    def _batch(self, until: float) -> bytes:
        """Commands that bring some of the changed keys up to date."""
        if not self._left:
            changed, self._changed = self._changed, [{} for _ in range(DATABASES)]
            self._left = sum(map(len, changed))
            self._under_way = chain.from_iterable(zip(repeat(number), keys) for number, keys in enumerate(changed))
        parts = self._libraries()
        while self._left and self._monotonic() < until:
            for number, key in islice(self._under_way, STEP_KEYS):
                if number != self._selected:
                    parts.append(encode_command([b"SELECT", b"%d" % number]))
                    self._selected = number
                parts.append(self._command(number, key))
                self._left -= 1
        return b"".join(parts)

    def _libraries(self) -> list[bytes]:
        """Commands that load the functions, if there are others than before."""
        functions = self._keyspace().library.functions
        if functions is self._functions or functions == self._functions:
            return []
        self._functions = functions
        loads = ([b"FUNCTION", b"LOAD", text] for text in functions.values())
        return [encode_command(words) for words in ([b"FUNCTION", b"FLUSH"], *loads)]

    def _command(self, number: int, key: bytes) -> bytes:
        database = self._keyspace().databases[number]
        value = database.raw(key)
        if value is None:
            return encode_command([b"DEL", key])
        if not self._modules:
            value = rdb.without_modules(value)
        deadline = b"%d" % database.expiries.get(key, 0)
        return encode_command([b"RESTORE", key, deadline, rdb.payload(value), b"REPLACE", b"ABSTTL"])

"""Streams changes to one Redis replica by periodically sending the current value of each changed key.

Traffic depends on how many keys changed, not on how many commands ran: a counter incremented a thousand times is sent
once. The replica never re-executes a command with its own clock or randomness, because values are sent in DUMP format
with absolute expiry times. A transaction may briefly be partly visible on the replica.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import chain, islice, repeat
from typing import Final

from raftkv.protocol.encoder import encode_command
from raftkv.server.client_state import Client
from raftkv.store.keyspace import DATABASES, Keyspace
from raftkv.store.rdb import writer

PAUSE_S: Final = 0.1
"""The interval between checks for changed keys."""
SHARE_MAX: Final = 0.3
"""The maximum share of event loop time spent streaming. Under heavy writes the replica lags instead."""
WORK_S: Final = 0.005
"""The length of one burst of work. The event loop serves other clients between bursts."""
STEP_KEYS: Final = 32
"""The number of keys processed between checks of the clock."""
PING_S: Final = 10.0
"""The interval between PINGs on an idle link, which tell the replica that the link is alive, as in Redis."""
CHUNK_BYTES: Final = 1024 * 1024
STALL_TIMEOUT_S: Final = 60.0
"""A replica that reads nothing for this long is disconnected (Redis' default repl-timeout)."""


class ReplicaStream:
    """The change stream of one Redis replica.

    ``keyspace`` is a function that returns the current keyspace, because installing a snapshot replaces the keyspace
    object.
    """

    def __init__(
        self, client: Client, keyspace: Callable[[], Keyspace], monotonic: Callable[[], float], *, modules: bool
    ) -> None:
        self.client = client
        self.online = False
        """Whether the replica has received the full copy."""
        self.offset = 0
        """The bytes sent since the full copy."""
        self._keyspace = keyspace
        self._modules = modules
        self._monotonic = monotonic
        self._changed: list[dict[bytes, None]] = [{} for _ in range(DATABASES)]
        self._round: Iterator[tuple[int, bytes]] = iter(())
        """The remaining keys of the current round. Keys that change meanwhile wait for the next round."""
        self._remaining = 0
        self._selected = -1
        self._functions: dict[bytes, bytes] = {}
        """The function libraries last sent to the replica."""

    def changed(self, database: int, key: bytes) -> None:
        """Mark a key as dirty because its value or expiry changed, or it was deleted."""
        self._changed[database][key] = None

    @property
    def pending(self) -> int:
        """The number of changed keys not yet sent."""
        return self._remaining + sum(map(len, self._changed))

    async def send(self, data: bytes) -> None:
        """Send data as fast as the replica reads it. Raises ConnectionError if the replica disconnects or stalls."""
        client = self.client
        for start in range(0, len(data), CHUNK_BYTES):
            if not await client.wait_drained(self._monotonic, STALL_TIMEOUT_S):
                raise ConnectionError("the replica disconnected or stopped reading")
            client.write(data[start : start + CHUNK_BYTES])

    async def follow(self) -> None:
        """Stream changes until the replica disconnects."""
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
                pause_s = (self._monotonic() - began) / SHARE_MAX if self._remaining else PAUSE_S
                if not data and began - pinged >= PING_S:
                    data = encode_command([b"PING"])
                if data:
                    pinged = began
                    self.offset += len(data)
                    await self.send(data)

    def _batch(self, until: float) -> bytes:
        """Return RESP commands that bring the Redis replica up to date for some of the changed keys. Keys are added
        until none is left or the monotonic clock reaches ``until``.
        """
        if not self._remaining:
            changed, self._changed = self._changed, [{} for _ in range(DATABASES)]
            self._remaining = sum(map(len, changed))
            self._round = chain.from_iterable(zip(repeat(number), keys) for number, keys in enumerate(changed))
        parts = self._libraries()
        while self._remaining and self._monotonic() < until:
            for number, key in islice(self._round, STEP_KEYS):
                if number != self._selected:
                    parts.append(encode_command([b"SELECT", b"%d" % number]))
                    self._selected = number
                parts.append(self._command(number, key))
                self._remaining -= 1
        return b"".join(parts)

    def _libraries(self) -> list[bytes]:
        """Return the commands that reload the Lua function libraries on the Redis replica, if the libraries have
        changed since they were last sent.
        """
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
            value = writer.without_modules(value)
        deadline = b"%d" % database.expiries.get(key, 0)
        return encode_command([b"RESTORE", key, deadline, writer.payload(value), b"REPLACE", b"ABSTTL"])

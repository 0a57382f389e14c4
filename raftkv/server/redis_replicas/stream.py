"""Streams changes to one Redis replica by periodically sending the current value of each changed key.

Traffic depends on how many keys changed, not on how many commands ran: a counter incremented a thousand times is sent
once. The replica never re-executes a command with its own clock or randomness, because values are sent in DUMP format
with absolute expiry times. A transaction may briefly be partly visible on the replica.

Large values are sent at the end of their round by a forked child, because a copy of one may not fit into the RAM.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import chain, islice, repeat
from typing import Any, Final, NamedTuple

from raftkv.errors import LimitError
from raftkv.fast import ColdValue
from raftkv.protocol.encoder import encode_command
from raftkv.server.client_state import Client
from raftkv.server.runtime import ChildOutput
from raftkv.server.telemetry import read_resident_bytes
from raftkv.store.cold import is_on_disk, read_through
from raftkv.store.expiring_hash import ExpiringHash
from raftkv.store.keyspace import Keyspace
from raftkv.store.pieces import LARGE_BYTES
from raftkv.store.rdb import writer
from raftkv.store.value_types.expiring_hashes import deadline_commands
from raftkv.store.value_types.registry import value_type_of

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
_RESIDENT_SHARE: Final = 64
"""A fork pauses the process for about as long as serializing this fraction of its memory, so smaller values need none."""
_LARGE_COPIES: Final = 8
_DEADLINES_AT_ONCE: Final = 1024
STALL_TIMEOUT_S: Final = 60.0
"""A replica that reads nothing for this long is disconnected (Redis' default repl-timeout)."""


class _ColdKey(NamedTuple):
    """A changed key whose value is on disk, as it was when its batch was made."""

    number: int
    key: bytes
    deadline_ms: int
    stub: ColdValue


class ReplicaStream:
    """The change stream of one Redis replica.

    ``keyspace`` is a function that returns the current keyspace, because installing a snapshot replaces the keyspace
    object.
    """

    def __init__(
        self,
        client: Client,
        keyspace: Callable[[], Keyspace],
        monotonic: Callable[[], float],
        *,
        modules: writer.Modules,
    ) -> None:
        self.client = client
        self.online = False
        """Whether the replica has received the full copy."""
        self.offset = 0
        """The bytes sent since the full copy."""
        self._keyspace = keyspace
        self._modules = modules
        self._monotonic = monotonic
        self._changed: defaultdict[int, dict[bytes, None]] = defaultdict(dict)
        self._round: Iterator[tuple[int, bytes]] = iter(())
        """The remaining keys of the current round. Keys that change meanwhile wait for the next round."""
        self._remaining = 0
        self._large: list[tuple[int, bytes]] = []
        """The keys of the current round that are left to a child."""
        self._large_bytes = LARGE_BYTES
        self._selected = -1
        self._functions: dict[bytes, bytes] = {}
        """The function libraries last sent to the replica."""

    def changed(self, database: int, key: bytes) -> None:
        """Mark a key as dirty because its value or expiry changed, or it was deleted."""
        self._changed[database][key] = None

    def mark_field_ttls(self) -> None:
        """Mark the hashes with field TTLs as dirty, because the full copy has only their values."""
        for number, database in enumerate(self._keyspace().databases):
            self._changed[number].update(dict.fromkeys(database.expiring_hashes))

    @property
    def pending(self) -> int:
        """The number of changed keys not yet sent."""
        return self._remaining + len(self._large) + sum(map(len, self._changed.values()))

    async def send(self, data: bytes) -> None:
        """Send data as fast as the replica reads it. Raises ConnectionError if the replica disconnects or stalls."""
        client = self.client
        for start in range(0, len(data), CHUNK_BYTES):
            if not await client.wait_drained(self._monotonic, STALL_TIMEOUT_S):
                raise ConnectionError("the replica disconnected or stopped reading")
            client.write(data[start : start + CHUNK_BYTES])

    async def follow(self) -> None:
        """Stream changes until the replica disconnects. Raises ChildProcessError if a large value cannot be serialized."""
        self.online = True
        pinged = self._monotonic()
        pause_s = PAUSE_S
        with suppress(ConnectionError):
            while True:
                await asyncio.sleep(pause_s)
                if self.client.closing:
                    return
                began = self._monotonic()
                parts = self._batch(began + WORK_S)
                stubs = [part.stub for part in parts if isinstance(part, _ColdKey)]
                worked_s = self._monotonic() - began
                records = await asyncio.to_thread(stubs[0].store.read, stubs) if stubs else []
                began = self._monotonic()
                data = self._join(parts, iter(records))
                rest_s = (worked_s + self._monotonic() - began) / SHARE_MAX
                pause_s = rest_s if self._remaining else max(rest_s, PAUSE_S)
                if not data and began - pinged >= PING_S:
                    data = encode_command([b"PING"])
                if data:
                    pinged = began
                    self.offset += len(data)
                    await self.send(data)
                if self._large and not self._remaining:
                    pause_s += await self._send_large() / SHARE_MAX

    async def _send_large(self) -> float:
        """Send the current values of the round's large keys, and return for how many seconds the fork paused the node."""
        databases, began = self._keyspace().databases, self._monotonic()
        has_cold = any(is_on_disk(databases[number].stored(key)) for number, key in self._large)
        try:
            child = ChildOutput.of("sending large values to a Redis replica", self._large_commands, borrows=has_cold)
        except OSError as error:
            raise ChildProcessError(f"cannot fork: {error.strerror}") from error
        paused_s = self._monotonic() - began
        with child:
            while chunk := await child.read(CHUNK_BYTES):
                self.offset += len(chunk)
                await self.send(chunk)
        self._selected, self._large = self._large[-1][0], []
        return paused_s

    def _large_commands(self) -> Iterator[bytes]:
        """Yield the commands for the round's large keys in chunks. Runs in the forked child."""
        for number, key in self._large:
            if number != self._selected:
                yield encode_command([b"SELECT", b"%d" % number])
                self._selected = number
            database = self._keyspace().databases[number]
            if (stored := database.stored(key)) is None:
                yield encode_command([b"DEL", key])
                continue
            ((_, value),) = read_through([(key, stored)])
            payload = writer.long_payload(_without_ttls(value), self._modules)
            head, _, tail = _restore_command(key, database.expiries.get(key, 0), b"").rpartition(b"$0\r\n")
            yield from chain([b"%b$%d\r\n" % (head, len(payload))], payload.chunks(), [tail], _ttl_commands(key, value))

    def _batch(self, until: float) -> list[bytes | _ColdKey]:
        """Return RESP commands that bring the Redis replica up to date for some of the changed keys. Keys are added
        until none is left, the monotonic clock reaches ``until``, or the values reach CHUNK_BYTES.
        """
        if not self._remaining:
            changed, self._changed = self._changed, defaultdict(dict)
            self._remaining = sum(map(len, changed.values()))
            self._round = chain.from_iterable(zip(repeat(number), keys) for number, keys in sorted(changed.items()))
            if self._remaining:
                self._large_bytes = max(LARGE_BYTES, read_resident_bytes() // _RESIDENT_SHARE)
        parts: list[bytes | _ColdKey] = [*self._libraries()]
        size = 0
        while self._remaining and size < CHUNK_BYTES and self._monotonic() < until:
            for number, key in islice(self._round, STEP_KEYS):
                if number != self._selected:
                    parts.append(encode_command([b"SELECT", b"%d" % number]))
                    self._selected = number
                parts.append(part := self._command(number, key))
                self._remaining -= 1
                if (size := size + (part.stub.size if isinstance(part, _ColdKey) else len(part))) >= CHUNK_BYTES:
                    break
        return parts

    def _join(self, parts: list[bytes | _ColdKey], records: Iterator[bytes]) -> bytes:
        """Return the commands of a batch, given the records of its cold values. These do not become resident."""
        return b"".join(
            self._restore(part.number, part.key, part.deadline_ms, part.stub.store.decode(part.stub, next(records)))
            if isinstance(part, _ColdKey)
            else part
            for part in parts
        )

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

    def _command(self, number: int, key: bytes) -> bytes | _ColdKey:
        database = self._keyspace().databases[number]
        value, deadline_ms = database.stored(key), database.expiries.get(key, 0)
        if value is None:
            return encode_command([b"DEL", key])
        if type(value) is not ColdValue:
            return self._restore(number, key, deadline_ms, value)
        if value.size <= self._large_bytes:
            return _ColdKey(number, key, deadline_ms, value)
        self._large.append((number, key))
        return b""

    def _restore(self, number: int, key: bytes, deadline_ms: int, value: Any) -> bytes:
        """Return the commands that store a value. If it is large, leave it to the child and return none."""
        with suppress(LimitError):
            if not value_type_of(value).is_large(value, self._large_bytes):
                payload = writer.payload(_without_ttls(value), self._require, self._modules)
                return b"".join([_restore_command(key, deadline_ms, payload), *_ttl_commands(key, value)])
        self._large.append((number, key))
        return b""

    def _require(self, size: int) -> None:
        """Stop serializing a value that is far longer than its memory suggests, such as a set of quantized vectors."""
        if size > _LARGE_COPIES * self._large_bytes:
            raise LimitError("the value is large")


def _restore_command(key: bytes, deadline_ms: int, payload: bytes) -> bytes:
    return encode_command([b"RESTORE", key, b"%d" % deadline_ms, payload, b"REPLACE", b"ABSTTL"])


def _without_ttls(value: Any) -> Any:
    """Only Redis 7.4 and later could read a payload with field TTLs."""
    return value.fields if type(value) is ExpiringHash else value


def _ttl_commands(key: bytes, value: Any) -> Iterator[bytes]:
    """Yield the commands that set the TTLs of a hash's fields. Redis 7.4 and Valkey 9 know them, and the others skip them."""
    if type(value) is ExpiringHash:
        rest = iter(value.deadlines.items())
        while deadlines := [*islice(rest, _DEADLINES_AT_ONCE)]:
            yield from map(encode_command, deadline_commands(key, deadlines))

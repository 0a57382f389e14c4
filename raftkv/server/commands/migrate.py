"""MIGRATE: move keys to another server. https://redis.io/docs/latest/commands/migrate/, version 7.0.

Redis blocks until the target replies, which a cluster cannot afford. Instead the keys are watched, copied, and then
deleted only if they did not change in the meantime.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from ssl import SSLContext
from typing import Any, Final

from raftkv.commands.args import parse_int, syntax_error
from raftkv.commands.registry import Argv, command
from raftkv.commands.traits import KeywordKeys
from raftkv.errors import BusyError, CommandError, ProtocolError, RaftKVError
from raftkv.machine.batch import TXN, WATCH, Group, WatchedKey
from raftkv.machine.shards.locks import Claim, claim_of_refused
from raftkv.protocol.decoder import ReplyParser
from raftkv.protocol.encoder import encode, encode_commands
from raftkv.protocol.replies import OK, Reply
from raftkv.replicator import Applied
from raftkv.server.client_state import IndirectGroup, completed, slot_of_result
from raftkv.server.context import ServerContext
from raftkv.tls.errors import explain, is_tls_failure

CHUNK_BYTES: Final = 64 * 1024
"""The size of each write to the target. The timeout applies per chunk, not to the whole transfer."""
REPLY_BYTES_MAX: Final = 4096
"""The reply size limit per command. A target that sends more is not a Redis server."""
_PASSWORDS: Final = {b"AUTH": 1, b"AUTH2": 2}


class TargetError(RaftKVError):
    """A failed migration. The keys still exist here, and may also exist on the target."""

    code = "IOERR"
    definite = False


@dataclass(slots=True)
class _Options:
    keys: list[bytes]
    copy: bool = False
    replace: Argv = field(default_factory=list)
    login: list[Argv] = field(default_factory=list)


def _parse(argv: Argv) -> _Options:
    found, at = _Options(argv[3:4]), 6
    while at < len(argv):
        word, at = argv[at].upper(), at + 1
        if word == b"COPY":
            found.copy = True
        elif word == b"REPLACE":
            found.replace = [word]
        elif word in _PASSWORDS and at + _PASSWORDS[word] <= len(argv):
            found.login = [[b"AUTH", *argv[at : at + _PASSWORDS[word]]]]
            at += _PASSWORDS[word]
        elif word != b"KEYS":
            raise syntax_error()
        elif argv[3]:
            raise CommandError("When using MIGRATE KEYS option, the key argument must be set to the empty string")
        else:
            found.keys, at = argv[at:], len(argv)
    return found


def _keys(argv: Argv) -> list[bytes]:
    with suppress(CommandError):
        return _parse(argv).keys
    return []


@command(
    "MIGRATE",
    arity=-6,
    flags="write dangerous movablekeys",
    key_flags="RW access delete",
    keyword_keys=(KeywordKeys("RW access delete incomplete", "KEYS", start=-2, last=-1),),
    keys=(3, 3, 1),
    key_finder=_keys,
    group="generic",
    since="2.6.0",
    scope="server",
    complexity="O(N) for N elements",
    syntax="host port key destination-db timeout [COPY] [REPLACE] [AUTH password | AUTH2 username password] [KEYS key [key ...]]",
    summary="Move keys to Redis or another cluster without blocking other clients. If a key changes meanwhile, no key is "
    "deleted here and an error is returned. Not allowed in transactions.",
)
async def migrate(context: ServerContext, argv: Argv) -> Reply:
    options, database = _parse(argv), context.client.db
    timeout_ms = parse_int(argv[5])
    setup = [*options.login, [b"SELECT", b"%d" % parse_int(argv[4])]]
    if context.client.eventual:
        raise CommandError(
            f"database {database} is eventual: MIGRATE cannot detect concurrent writes on other nodes. Use DUMP"
        )
    if not options.keys:
        return "NOKEY"
    since = 0 if options.copy else await _commit(context, WATCH, [options.keys])
    found = await _commit(context, TXN, [[name, key] for key in options.keys for name in (b"DUMP", b"PTTL")])
    restores = [
        [b"RESTORE", key, b"%d" % max(0, left_ms), payload, *options.replace]
        for key, payload, left_ms in zip(options.keys, found[::2], found[1::2], strict=True)
        if payload is not None
    ]
    if not restores:
        return "NOKEY"
    tls = context.node.tls.context("migrate") if context.node.settings.tls_migrate == "yes" else None
    replies = await _send_to_target(argv[1], argv[2], tls, timeout_ms / 1000 if timeout_ms > 0 else 1, setup, restores)
    moved = [words[1] for words, reply in zip(restores, replies, strict=True) if reply == b"OK"]
    if moved and not options.copy:
        await _remove(context, moved, since)
    _check(replies)
    return OK


async def _remove(context: ServerContext, keys: list[bytes], since: int) -> None:
    """Delete the migrated keys here, unless one was modified after log index ``since``.

    The target already has the keys, so no error raised here may claim that the migration had no effect.
    """
    watches = tuple(WatchedKey(context.client.db, key, since) for key in keys)
    try:
        if await _commit(context, TXN, [[b"DEL", *keys]], watches) is not None:
            return
        reason = "one was modified during the migration"
    except RaftKVError as error:
        if not error.definite:
            raise
        reason = f"deleting them failed ({error.code})"
    raise TargetError(f"the keys were copied, but {reason}: none was deleted here. Migrate again with REPLACE")


async def _commit(context: ServerContext, kind: int, commands: list[Argv], watches: tuple[WatchedKey, ...] = ()) -> Any:
    """Commit ``commands`` to the Raft log as one unit of the given ``kind``, such as a transaction. Wait for locks.

    Return the result as plain Python values, whether this node computed it or received it from the leader in RESP.
    """
    group = Group(kind, context.client.db, len(commands), encode_commands(commands), watches)
    node = context.node
    deadline = node.clock.monotonic() + node.settings.request_timeout_ms / 1000
    while True:
        try:
            return await _submit(context, group, commands)
        except RaftKVError as error:
            slot, shards = slot_of_result(error), node.machine.shards
            if slot is None or shards.is_moving(slot) or shards.map.owner(slot) != shards.number:
                raise
            if node.clock.monotonic() >= deadline:
                raise BusyError(
                    f"slot {slot} stayed locked for request_timeout_ms; nothing was done, try again"
                ) from None
        claim = claim_of_refused(node.machine.keyspace, context.client.db, commands, [slot], ())
        await completed(partial(_take_turn, context, claim))


def _take_turn(context: ServerContext, claim: Claim, done: Applied) -> None:
    context.node.shards.take_turn(claim, partial(done, None, None))


async def _submit(context: ServerContext, group: Group, commands: list[Argv]) -> Any:
    submit = context.node.forwarder.submit
    result: Reply = await completed(lambda done: submit(IndirectGroup(group, commands, context.client, done)))
    (value,) = ReplyParser().feed(encode(result, 2))
    if isinstance(value, RaftKVError):
        raise value
    return value


async def _send_to_target(
    host: bytes, port: bytes, tls: SSLContext | None, timeout_s: float, setup: list[Argv], restores: list[Argv]
) -> list[Any]:
    number = parse_int(port, "the port must be a number from 1 to 65535", low=1, high=65535)
    try:
        reader, writer = await asyncio.wait_for(asyncio.open_connection(host.decode(), number, ssl=tls), timeout_s)
    except (OSError, ValueError) as error:
        if is_tls_failure(error):
            raise TargetError(f"TLS handshake with the target failed (see tls_migrate): {explain(error)}") from None
        raise TargetError("error or timeout connecting to the client") from None
    try:
        # Check the setup replies before sending any key, or the keys could land in the wrong database.
        _check(await _exchange(reader, writer, setup, timeout_s))
        return await _exchange(reader, writer, restores, timeout_s)
    except (OSError, ProtocolError):
        raise TargetError("error or timeout reading to target instance") from None
    finally:
        writer.transport.abort()


async def _exchange(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, commands: list[Argv], timeout_s: float
) -> list[Any]:
    data = encode_commands(commands)
    for at in range(0, len(data), CHUNK_BYTES):
        if writer.is_closing():
            raise ConnectionError
        writer.write(data[at : at + CHUNK_BYTES])
        await asyncio.wait_for(writer.drain(), timeout_s)
    parser, budget = ReplyParser(), REPLY_BYTES_MAX * len(commands)
    replies: list[Any] = []
    while len(replies) < len(commands):
        chunk = await asyncio.wait_for(reader.read(budget), timeout_s)
        if not chunk:
            raise ConnectionError
        budget -= len(chunk)
        replies += parser.feed(chunk)
    return replies[: len(commands)]


def _check(replies: list[Any]) -> None:
    for reply in replies:
        if reply != b"OK":
            raise CommandError(f"Target instance replied with error: {reply}")

"""Batches of arbitrary Redis commands: which commands a request may hold, and running them as a transaction."""

from __future__ import annotations

from typing import Any, Final

from raftkv.commands.args import parse_int
from raftkv.commands.registry import Argv, Command, lookup
from raftkv.errors import CommandError
from raftkv.protocol import typed
from raftkv.protocol.decoder import ResponseError
from raftkv.server.http_api.connection import NodeConnection
from raftkv.server.http_api.problems import ProblemError, to_problem
from raftkv.server.http_api.replies import typed_replies

COMMANDS_MAX: Final = 1000
BLOCK_S_MAX: Final = 20
"""The longest timeout that a blocking command may have."""
BATCH_TIMEOUT_S: Final = 30.0

_REMEDIES: Final = {
    "it needs a lasting connection; use a Redis client": "SUBSCRIBE, PSUBSCRIBE, SSUBSCRIBE, UNSUBSCRIBE, PUNSUBSCRIBE, "
    "SUNSUBSCRIBE, MONITOR, PSYNC, REPLCONF, RAFT.WATCH, RAFT.UNWATCH, WATCH, UNWATCH, RAFT.SESSION RUN, "
    "RAFT.BACKUP BEGIN, RAFT.BACKUP READ, RAFT.BACKUP END, RAFT.PAST",
    "it changes a connection, and each request has a new one": "HELLO, RESET, QUIT, READONLY, READWRITE, ASKING, "
    "CLIENT REPLY, CLIENT TRACKING, CLIENT CACHING, CLIENT SETNAME, CLIENT SETINFO, CLIENT NO-EVICT, CLIENT NO-TOUCH, "
    "SCRIPT DEBUG, RAFT.KEYSPACE",
    'send the transaction\'s commands in one request, with "atomic": true': "MULTI, EXEC, DISCARD, RAFT.ONCE",
    "each request carries its own credentials": "AUTH",
    "choose the database with ?db=, or the field database in gRPC": "SELECT",
    "choose the read mode with ?consistency=, or that field in gRPC": "READ",
}
UNAVAILABLE: Final = {name: remedy for remedy, names in _REMEDIES.items() for name in names.split(", ")}
"""The commands that cannot run in a batch, each with the reason or the alternative."""
WAITING: Final = frozenset({"WAIT", "WAITAOF", "CRDT.WAIT"})
"""The server commands that block. Their last argument is the timeout in milliseconds."""


def check_batch(commands: list[Argv], *, atomic: bool, protocol: str) -> bool:
    """Raise ProblemError if a command cannot run in a batch. Return whether the batch may change something."""
    writes = False
    for argv in commands:
        try:
            command = lookup(argv)
        except CommandError:
            continue  # the node replies with this error, and counts it
        _check_available(command, argv, protocol, may_block=not atomic)
        writes |= "readonly" not in command.flags
    return writes


async def typed_transaction(
    connection: NodeConnection, commands: list[Argv], end: Argv | None = None, *, writes: bool
) -> Any:
    """Run commands as a transaction, and return the typed reply to ``end``, by default EXEC. Raises ProblemError."""
    await connection.execute([b"MULTI"])  # sent alone: if it were rejected, the commands would run individually
    replies = await typed_replies(connection, [*commands, end or [b"EXEC"]], writes=writes)
    for reply in replies:
        if isinstance(reply, typed.ErrorText):
            raise to_problem(ResponseError(reply))
    return replies[-1]


def _check_available(command: Command, argv: Argv, protocol: str, *, may_block: bool) -> None:
    name = command.full_name
    if name in UNAVAILABLE:
        raise ProblemError("INVALID", f"{name} cannot run over {protocol}: {UNAVAILABLE[name]}")
    timeout_ms = _timeout_ms(command, argv) if may_block else None
    if timeout_ms is not None and (timeout_ms == 0 or timeout_ms > BLOCK_S_MAX * 1000):
        raise ProblemError(
            "INVALID", f"over {protocol}, {name} needs a timeout above 0 and of at most {BLOCK_S_MAX} seconds"
        )


def _timeout_ms(command: Command, argv: Argv) -> int | None:
    """Return for how long the command may block, where 0 means forever. Return None if it does not block."""
    try:
        if command.name in WAITING:
            return parse_int(argv[-1])
        return None if command.blocking is None else command.blocking.timeout_ms(argv)
    except CommandError:
        return None

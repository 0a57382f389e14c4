"""MULTI, EXEC, DISCARD, WATCH and UNWATCH, declared here so that the command table is complete.

The handlers in this module only change the connection's transaction state. The client connection itself queues
commands, submits EXEC as one log entry, and runs the linearizable read that WATCH needs. For EXEC and WATCH, the
connection calls the handlers here only to check for errors.
Source: https://redis.io/docs/latest/develop/interact/transactions/.
"""

from __future__ import annotations

from functools import partial

from raftkv.commands.registry import Argv, command
from raftkv.errors import CommandError, InvariantError
from raftkv.protocol.replies import OK, Reply
from raftkv.server.commands.connection import leave_transaction
from raftkv.server.context import ServerContext

_FLAGS = "noscript loading stale fast allow_busy"
_transaction_command = partial(command, group="transactions", scope="server")


@_transaction_command(
    "MULTI",
    arity=1,
    flags=_FLAGS,
    since="1.2.0",
    summary="Start a transaction: queue the following commands until EXEC.",
)
def multi(context: ServerContext, _argv: Argv) -> Reply:
    client = context.client
    if client.transaction is not None:
        raise CommandError("MULTI calls can not be nested")
    client.transaction = []
    client.transaction_failed = False
    return OK


@_transaction_command(
    "DISCARD",
    arity=1,
    flags=_FLAGS,
    since="2.0.0",
    summary="Discard the queued commands and unwatch all keys.",
    complexity="O(N) with N the number of queued commands",
)
def discard(context: ServerContext, _argv: Argv) -> Reply:
    if context.client.transaction is None:
        raise CommandError("DISCARD without MULTI")
    leave_transaction(context.client)
    return OK


@_transaction_command(
    "EXEC",
    arity=1,
    flags="noscript loading stale skip_slowlog",
    since="1.2.0",
    summary="Run the queued commands as one log entry, unless a watched key changed.",
    complexity="Depends on the queued commands",
)
def exec_(context: ServerContext, _argv: Argv) -> Reply:
    if context.client.transaction is None:
        raise CommandError("EXEC without MULTI")
    raise InvariantError("EXEC reached the command table; the connection runs it")


@_transaction_command(
    "WATCH",
    arity=-2,
    flags=_FLAGS,
    key_flags="RO",
    since="2.2.0",
    keys=(1, -1, 1),
    syntax="key [key ...]",
    summary="Make the next EXEC fail if one of the keys changes before it is applied.",
    complexity="O(N) with N the number of keys",
)
def watch(context: ServerContext, _argv: Argv) -> Reply:
    if context.client.transaction is not None:
        raise CommandError("WATCH inside MULTI is not allowed")
    raise InvariantError("WATCH reached the command table; the connection runs it")


@_transaction_command(
    "UNWATCH",
    arity=1,
    flags=_FLAGS,
    since="2.2.0",
    summary="Unwatch all keys of this connection.",
)
def unwatch(context: ServerContext, _argv: Argv) -> Reply:
    context.client.unwatch()
    return OK

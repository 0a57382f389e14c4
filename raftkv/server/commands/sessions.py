"""RAFT.SESSION and RAFT.ONCE: exactly-once writes for clients that retry, such as raftkv's own client.

The connection runs these commands (:mod:`raftkv.server.connections.sessions`), because they are replicated. They are
declared here only so that the command table is complete.
"""

from __future__ import annotations

from typing import Final

from raftkv.commands.registry import Argv, command
from raftkv.commands.routing import refused
from raftkv.errors import InvariantError
from raftkv.protocol.replies import Reply
from raftkv.server.commands.common import declare_help
from raftkv.server.context import ServerContext

declare_help("RAFT.SESSION", "raft", "0.1.0")
_NOT_PROXIED: Final = refused("connect raftkv's Python client to the client port, where it follows the shards itself")


@command(
    "RAFT.SESSION OPEN",
    arity=2,
    flags="write noscript fast",
    group="raft",
    since="0.1.0",
    scope="server",
    summary="Open a client session in the replicated state and return its id: 32 hex digits, or 64 for a restricted user.",
    routing=_NOT_PROXIED,
)
def session_open(_context: ServerContext, _argv: Argv) -> Reply:
    raise InvariantError("RAFT.SESSION OPEN reached the command table; the connection runs it")


@command(
    "RAFT.SESSION RUN",
    arity=-6,
    flags="write noscript",
    group="raft",
    since="0.1.0",
    scope="server",
    syntax="id sequence acknowledged command [arg ...]",
    summary="Run a data command (or EXEC) at most once: a repeated sequence gets the first attempt's reply.",
    complexity="Depends on the command",
    routing=_NOT_PROXIED,
)
def session_run(_context: ServerContext, _argv: Argv) -> Reply:
    raise InvariantError("RAFT.SESSION RUN reached the command table; the connection runs it")


@command(
    "RAFT.ONCE",
    arity=3,
    flags="write noscript",
    group="raft",
    since="0.1.0",
    scope="server",
    syntax="name fingerprint",
    summary="Run EXEC unless this user already ran a transaction with this name. Returns the log index, whether this is a "
    "retry, and the first attempt's replies.",
    complexity="Depends on the queued commands",
)
def once(_context: ServerContext, _argv: Argv) -> Reply:
    raise InvariantError("RAFT.ONCE reached the command table; the connection runs it")

"""PING, ECHO, HELLO, AUTH, SELECT, READ, RESET and QUIT: commands that act on a single connection.

Source: https://redis.io/docs/latest/commands/?group=connection (7.0).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final

from raftkv import __version__
from raftkv.access.users import DEFAULT_NAME
from raftkv.branches.table import BranchHeader, headers_of
from raftkv.commands.args import parse_int, printable_arg
from raftkv.commands.registry import Argv, Command, command
from raftkv.errors import AuthError, BusyError, CommandError, RaftKVError
from raftkv.protocol.replies import OK, Reply
from raftkv.server.client_state import LINEARIZABLE, Client, completed, parse_consistency
from raftkv.server.commands.common import printable
from raftkv.server.commands.database_names import is_unknown_name, select_new
from raftkv.server.commands.modules import module_descriptions
from raftkv.server.commands.topology import is_cluster_node
from raftkv.server.context import ServerContext, has_database
from raftkv.versions import redis_version

_BRANCH_PREFIX: Final = b"branch:"
"""With this, SELECT takes the name of a branch. No configured name has a colon."""
_NO_AUTH = "noscript loading stale fast no_auth allow_busy"
_INT32_MAX: Final = 2**31 - 1
_NO_PASSWORD = (
    "AUTH <password> called without any password configured for the default user. "  # noqa: S105 -- a message
    "Are you sure your configuration is correct?"
)
_HELLO_NOAUTH = (
    "HELLO must be called with the client already authenticated, otherwise the HELLO <proto> AUTH <user> <pass> "
    "option can be used to authenticate the client and select the RESP protocol version at the same time"
)
_connection_command = partial(command, group="connection", scope="server")


@_connection_command(
    "PING",
    arity=-1,
    flags="fast",
    since="1.0.0",
    syntax="[message]",
    summary="Return PONG, or the message.",
)
def ping(context: ServerContext, argv: Argv) -> Reply:
    if len(argv) > 2:
        raise CommandError("wrong number of arguments for 'ping' command")
    if context.client.in_subscribed_mode:
        return [b"pong", argv[1] if len(argv) == 2 else b""]
    return argv[1] if len(argv) == 2 else "PONG"


@_connection_command(
    "ECHO",
    arity=2,
    flags="loading stale fast",
    since="1.0.0",
    syntax="message",
    summary="Return the message.",
)
def echo(_context: ServerContext, argv: Argv) -> Reply:
    return argv[1]


@_connection_command(
    "QUIT",
    arity=-1,
    flags=_NO_AUTH,
    since="1.0.0",
    summary="Close the connection once its replies are sent.",
)
def quit_(context: ServerContext, _argv: Argv) -> Reply:
    context.client.closing = True
    return OK


@_connection_command(
    "SELECT",
    arity=2,
    flags="loading stale fast",
    since="1.0.0",
    syntax="index|name|branch:name",
    summary="Select the database for this connection.",
)
def select(context: ServerContext, argv: Argv) -> Reply | Awaitable[Reply]:
    if argv[1].startswith(_BRANCH_PREFIX):
        return _select_branch(context, argv[1].removeprefix(_BRANCH_PREFIX))
    if is_unknown_name(context.node, argv[1]):
        return select_new(context, argv[1].decode(errors="replace"))
    index = parse_int(context.resolve_database(argv[1]))
    if not -_INT32_MAX - 1 <= index <= _INT32_MAX:
        raise CommandError(f"value is out of range, value must between {-_INT32_MAX - 1} and {_INT32_MAX}")
    if not has_database(context.node, index):
        if context.may_block and 0 <= index < context.node.settings.database_count:
            return _select_when_added(context, index)
        raise CommandError("DB index is out of range")
    if _needs_current_branches(context) and any(one.database == index for one in _branches(context)):
        return _select_when_current(context, index)
    context.client.db, context.client.deselected = index, ""
    if context.may_block:
        context.node.database_claims.selected(index)
    return OK


def selects_branch(found: Command, argv: Argv) -> bool:
    """Return whether a call is a SELECT of a branch by name."""
    return found.name == "SELECT" and argv[1].startswith(_BRANCH_PREFIX)


def _branches(context: ServerContext) -> list[BranchHeader]:
    return headers_of(context.node.machine.keyspace)


def _needs_current_branches(context: ServerContext) -> bool:
    """Return whether SELECT catches up with the leader first. A node that lags may still have a branch whose name or
    number a new one has taken, and would deselect the client when it drops the old one.
    """
    return context.may_block and context.client.consistency is LINEARIZABLE


async def _select_when_current(context: ServerContext, index: int) -> Reply:
    with suppress(RaftKVError):  # a failed SELECT would leave pipelined commands in the previous database
        await completed(context.node.replicator.read_barrier)
    context.client.db, context.client.deselected = index, ""
    return OK


async def _select_when_added(context: ServerContext, index: int) -> Reply:
    """Select a database that the node's settings ask for, but that the log has not added yet."""
    client, node = context.client, context.node
    client.deselected = f"SELECT {index} has failed"
    await completed(node.database_claims.add_databases)
    await completed(node.replicator.read_barrier)
    if index >= node.machine.database_count:
        raise BusyError(f"this node has not applied the addition of database {index} yet; try again")
    client.db, client.deselected = index, ""
    return OK


async def _select_branch(context: ServerContext, name: bytes) -> Reply:
    # Commands that were meant for a branch must never run in the previous database, which is often its parent.
    client = context.client
    client.deselected = f"SELECT of branch '{printable_arg(name)}' has failed"
    if client.consistency is LINEARIZABLE or all(header.name != name for header in _branches(context)):
        await completed(context.node.replicator.read_barrier)
    for header in _branches(context):
        if header.name == name:
            client.db, client.deselected = header.database, ""
            return OK
    raise CommandError(f"no such branch '{printable_arg(name)}'; BRANCH.LIST lists the branches")


@_connection_command(
    "RESET",
    arity=1,
    flags=_NO_AUTH,
    since="6.2.0",
    summary="Reset the connection to its initial state.",
)
def reset(context: ServerContext, _argv: Argv) -> Reply:
    client = context.client
    leave_transaction(client)
    client.run_reset_cleanups()
    client.name = ""
    client.proto = 2
    client.db, client.deselected = 0, ""
    client.no_evict = client.readonly = client.asking = client.redirect = client.is_cluster_manager = False
    client.replica = None
    client.script_debug = client.whole_keyspace = client.strict_scripts = client.assumes_unsharded = False
    client.is_stopped = False
    client.consistency = LINEARIZABLE
    client.reply_on = True
    client.reply_skip = 0
    context.node.access.init_client(client)
    return "RESET"


@_connection_command(
    "READ",
    arity=-1,
    flags="noscript loading stale fast",
    since="raftkv 0.1.0",
    syntax="[LINEARIZABLE | LOCAL | BOUNDED milliseconds | AT LEAST token]",
    summary="Set this connection's read consistency level, or return the current level.",
)
def read(context: ServerContext, argv: Argv) -> Reply:
    client = context.client
    if len(argv) == 1:
        return str(client.consistency)
    client.consistency = parse_consistency(argv[1:], context.node.machine.shards.number)
    return OK


def leave_transaction(client: Client) -> None:
    """Discard the MULTI queue and all watched keys. Used by DISCARD, RESET and a completed EXEC."""
    client.transaction = None
    client.transaction_failed = False
    client.unwatch()


# ---------------------------------------------------------------- passwords
def _log_in_then(context: ServerContext, user: bytes, password: bytes, then: Callable[[], Reply]) -> Reply:
    """Log in, asynchronously if necessary, and return the result of ``then``. Raises AuthError (WRONGPASS)."""
    guard, client = context.node.access, context.client

    async def later() -> Reply:
        await guard.log_in_async(client, user, password)
        return then()

    def ended(task: asyncio.Task[Reply]) -> None:
        if task.cancelled():  # the delay already told the client that its password was not recognized
            guard.failed_login(client, user)
        else:
            task.exception()  # retrieve it: if the connection is gone, an unretrieved error would count as an internal error

    if guard.log_in(client, user, password):
        return then()
    login = asyncio.ensure_future(later())
    login.add_done_callback(ended)
    return login


@_connection_command(
    "AUTH",
    arity=-2,
    flags=_NO_AUTH,
    since="1.0.0",
    syntax="[username] password",
    summary="Log in with a password.",
)
def auth(context: ServerContext, argv: Argv) -> Reply:
    if len(argv) > 3:
        raise CommandError("syntax error")
    if len(argv) == 2 and context.node.access.effective_user(DEFAULT_NAME).nopass:
        raise CommandError(_NO_PASSWORD)
    user = argv[1] if len(argv) == 3 else DEFAULT_NAME.encode()
    return _log_in_then(context, user, argv[-1], lambda: OK)


@dataclass(frozen=True, slots=True)
class _HelloOptions:
    """The validated arguments of HELLO."""

    proto: int
    """The requested protocol version, or 0 to keep the current one."""
    credentials: tuple[bytes, bytes] | None = None
    name: str | None = None


def _hello_options(argv: Argv) -> _HelloOptions:
    proto = parse_int(argv[1], "Protocol version is not an integer or out of range")
    if proto not in {2, 3}:
        raise CommandError("unsupported protocol version", code="NOPROTO")
    credentials: tuple[bytes, bytes] | None = None
    name: str | None = None
    at = 2
    while at < len(argv):
        word = argv[at].upper()
        if word == b"AUTH" and at + 2 < len(argv):
            credentials = (argv[at + 1], argv[at + 2])
            at += 3
        elif word == b"SETNAME" and at + 1 < len(argv):
            name = printable(argv[at + 1], "Client names")
            at += 2
        else:
            raise CommandError(f"Syntax error in HELLO option '{argv[at].decode('utf-8', 'replace')[:128]}'")
    return _HelloOptions(proto, credentials, name)


@_connection_command(
    "HELLO",
    arity=-1,
    flags=_NO_AUTH,
    since="6.0.0",
    syntax="[protover [AUTH username password] [SETNAME clientname]]",
    summary="Choose RESP2 or RESP3, log in and name the connection in one step.",
)
def hello(context: ServerContext, argv: Argv) -> Reply:
    options = _hello_options(argv) if len(argv) > 1 else _HelloOptions(0)
    if options.proto == 2 and context.client.is_watcher:
        raise CommandError("this connection has an active RAFT.WATCH, which requires RESP3: send RAFT.UNWATCH first")
    if options.credentials is not None:
        return _log_in_then(context, *options.credentials, lambda: _greet(context, options))
    if not context.client.authenticated:
        raise AuthError(_HELLO_NOAUTH)
    return _greet(context, options)


def _greet(context: ServerContext, options: _HelloOptions) -> Reply:
    client, node = context.client, context.node
    if options.name is not None:
        client.name = options.name
    if options.proto:
        client.proto = options.proto
    leads = client.standalone or node.replicator.status().role == "leader"
    return {
        b"server": b"redis",
        b"version": redis_version(node.machine.cluster_version).encode(),
        b"proto": client.proto,
        b"id": client.id,
        b"mode": b"cluster" if not client.standalone and is_cluster_node(node) else b"standalone",
        b"role": b"master" if leads else b"replica",
        b"modules": module_descriptions(node),
        **({b"availability_zone": node.settings.zone.encode()} if node.settings.zone else {}),  # as in Valkey
        b"raftkv_version": __version__.encode(),
    }


@command(
    "TIME",
    arity=1,
    flags="loading stale fast",
    group="server",
    since="2.6.0",
    scope="server",
    summary="Return this node's time: seconds since the epoch, and microseconds.",
)
def time_(context: ServerContext, _argv: Argv) -> Reply:
    seconds, millis = divmod(context.node.clock.wall_ms(), 1000)
    return [b"%d" % seconds, b"%d" % (millis * 1000)]

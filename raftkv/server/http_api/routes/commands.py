"""Runs any Redis command on any member, and lists the commands."""

from __future__ import annotations

from functools import cache
from typing import Annotated, Final

from msgspec import Meta, Struct

from raftkv.commands.args import parse_int
from raftkv.commands.registry import Argv, Command, all_commands, lookup
from raftkv.errors import CommandError
from raftkv.protocol import typed
from raftkv.protocol.decoder import ResponseError
from raftkv.server.commands.introspection import is_container, with_subcommands
from raftkv.server.http_api.caller import Caller
from raftkv.server.http_api.connection import NodeConnection
from raftkv.server.http_api.problems import ProblemError, to_problem
from raftkv.server.http_api.replies import JsonReply, to_json, typed_replies
from raftkv.server.http_api.routing import route
from raftkv.server.http_api.schemas import ReadParams, Strict, Texts, to_bytes

COMMANDS_MAX: Final = 1000
BLOCK_S_MAX: Final = 20
"""The longest timeout that a blocking command may have."""
REQUEST_TIMEOUT_S: Final = 30.0

_REMEDIES: Final = {
    "it needs a lasting connection; use a Redis client": "SUBSCRIBE, PSUBSCRIBE, SSUBSCRIBE, UNSUBSCRIBE, PUNSUBSCRIBE, "
    "SUNSUBSCRIBE, MONITOR, PSYNC, REPLCONF, RAFT.WATCH, RAFT.UNWATCH, WATCH, UNWATCH, RAFT.SESSION RUN, "
    "RAFT.BACKUP BEGIN, RAFT.BACKUP READ, RAFT.BACKUP END",
    "it changes a connection, and each request has a new one": "HELLO, RESET, QUIT, READONLY, READWRITE, ASKING, "
    "CLIENT REPLY, CLIENT TRACKING, CLIENT CACHING, CLIENT SETNAME, CLIENT SETINFO, CLIENT NO-EVICT, CLIENT NO-TOUCH, "
    "SCRIPT DEBUG",
    'send the transaction\'s commands in one request, with "atomic": true': "MULTI, EXEC, DISCARD, RAFT.ONCE",
    "each request carries its own credentials": "AUTH",
    "choose the database with ?db=": "SELECT",
    "choose the read mode with ?consistency=": "READ",
}
UNAVAILABLE: Final = {name: remedy for remedy, names in _REMEDIES.items() for name in names.split(", ")}
"""The commands that cannot run over HTTP, each with the reason or the alternative."""
DESTRUCTIVE: Final = frozenset(
    {"FLUSHALL", "FLUSHDB", "CLEAR", "SWAPDB", "MIGRATE", "SCRIPT FLUSH", "FUNCTION FLUSH", "FUNCTION DELETE"}
    | {"FUNCTION RESTORE", "ACL SETUSER", "ACL DELUSER", "ACL LOAD", "CONFIG SET", "CONFIG RESETSTAT", "SLOWLOG RESET"}
    | {"CLIENT KILL", "CLIENT PAUSE", "DEBUG", "FAULT ADD", "FAULT CUT", "COMPACT"}
    | {"RAFT.ADD", "RAFT.REMOVE", "RAFT.PROMOTE"}
    | {"RAFT.TRANSFER", "RAFT.ABORT", "RAFT.REPAIR", "RAFT.ALARM CLEAR", "RAFT.QUARANTINE CLEAR"}
)
"""The commands that discard data wholesale, or can disrupt clients or the cluster."""
WAITING: Final = frozenset({"WAIT", "WAITAOF", "CRDT.WAIT"})
"""The server commands that block. Their last argument is the timeout in milliseconds."""


class Target(ReadParams):
    """Where commands run."""

    node: (
        Annotated[str, Meta(description="The id of a member. By default, the node that serves the request.")] | None
    ) = None


class Commands(Strict):
    """Commands, each a name followed by arguments."""

    commands: Annotated[list[Texts], Meta(min_length=1, max_length=COMMANDS_MAX)]
    atomic: Annotated[bool, Meta(description="Run them as one transaction.")] = False


class Replies(Struct):
    """One reply for each command."""

    replies: list[JsonReply]


class CommandInfo(Struct):
    """A command or subcommand."""

    name: str
    syntax: str
    summary: str
    group: str
    complexity: str
    flags: list[str]
    destructive: Annotated[bool, Meta(description="Whether a user interface should ask for confirmation.")]
    unavailable: Annotated[str | None, Meta(description="Why POST /commands refuses it, if it does.")]


class CommandTable(Struct):
    """All commands."""

    commands: list[CommandInfo]


@cache
def runnable_commands() -> list[Command]:
    """Return all commands and subcommands, except those that only hold subcommands."""
    return [command for command in with_subcommands(all_commands()) if not is_container(command)]


@route("GET", "/commands")
async def list_commands() -> CommandTable:
    """List the commands with their syntax."""
    return CommandTable(
        [
            CommandInfo(
                name=command.full_name,
                syntax=command.syntax,
                summary=command.summary,
                group=command.group,
                complexity=command.complexity,
                flags=sorted(command.flags - {"logged"}),
                destructive=command.full_name in DESTRUCTIVE,
                unavailable=UNAVAILABLE.get(command.full_name),
            )
            for command in runnable_commands()
        ]
    )


@route("POST", "/commands")
async def run_commands(caller: Caller, query: Target, body: Commands) -> Replies:
    """Run Redis commands in order. A command that fails has an error as its reply, and the others still run."""
    commands = [[*map(to_bytes, words)] for words in body.commands]
    writes = False
    for argv in commands:
        try:
            command = lookup(argv)
        except CommandError:
            continue  # the node replies with this error, and counts it
        _check_available(command, argv, may_block=not body.atomic)
        writes |= "readonly" not in command.flags
    connection = await caller.connect(query.node, query.db, timeout_s=REQUEST_TIMEOUT_S)
    if query.consistency is not None:
        await connection.set_consistency(query.consistency)
    replies = await (_transact if body.atomic else typed_replies)(connection, commands, writes=writes)
    return Replies([*map(to_json, replies)])


async def _transact(connection: NodeConnection, commands: list[Argv], *, writes: bool) -> list[typed.Value]:
    await connection.execute([b"MULTI"])  # sent alone: if it were rejected, the commands would run individually
    replies = await typed_replies(connection, [*commands, [b"EXEC"]], writes=writes)
    for reply in replies:
        if isinstance(reply, typed.ErrorText):
            raise to_problem(ResponseError(reply))
    assert isinstance(replies[-1], list), "without WATCH, EXEC does not return nil"
    return replies[-1]


def _check_available(command: Command, argv: Argv, *, may_block: bool) -> None:
    name = command.full_name
    if name in UNAVAILABLE:
        raise ProblemError("INVALID", f"{name} cannot run over HTTP: {UNAVAILABLE[name]}")
    timeout_ms = _timeout_ms(command, argv) if may_block else None
    if timeout_ms is not None and (timeout_ms == 0 or timeout_ms > BLOCK_S_MAX * 1000):
        raise ProblemError("INVALID", f"over HTTP, {name} needs a timeout above 0 and of at most {BLOCK_S_MAX} seconds")


def _timeout_ms(command: Command, argv: Argv) -> int | None:
    """Return for how long the command may block, where 0 means forever. Return None if it does not block."""
    try:
        if command.name in WAITING:
            return parse_int(argv[-1])
        return None if command.blocking is None else command.blocking.timeout_ms(argv)
    except CommandError:
        return None

"""Runs any Redis command on any member, and lists the commands."""

from __future__ import annotations

from functools import cache
from typing import Annotated, Final

from msgspec import Meta, Struct

from raftkv.commands.registry import Command, all_commands
from raftkv.server.commands.introspection import is_container, with_subcommands
from raftkv.server.http_api.batches import BATCH_TIMEOUT_S, COMMANDS_MAX, UNAVAILABLE, check_batch, typed_transaction
from raftkv.server.http_api.caller import Caller
from raftkv.server.http_api.replies import JsonReply, to_json, typed_replies
from raftkv.server.http_api.routing import route
from raftkv.server.http_api.schemas import ReadParams, Strict, Texts, to_bytes

DESTRUCTIVE: Final = frozenset(
    {"FLUSHALL", "FLUSHDB", "CLEAR", "SWAPDB", "MIGRATE", "SCRIPT FLUSH", "FUNCTION FLUSH", "FUNCTION DELETE"}
    | {"FUNCTION RESTORE", "ACL SETUSER", "ACL DELUSER", "ACL LOAD", "CONFIG SET", "CONFIG RESETSTAT", "SLOWLOG RESET"}
    | {"CLIENT KILL", "CLIENT PAUSE", "DEBUG", "FAULT ADD", "FAULT CUT", "COMPACT"}
    | {"PLUGIN.DELETE", "HISTORY.DROP", "HISTORY.REVERT", "BRANCH.DROP", "BRANCH.MERGE", "HOOK.DEL", "SCHEMA.DEL"}
    | {"RAFT.ADD", "RAFT.REMOVE", "RAFT.PROMOTE", "RAFT.AUTOPILOT MEMBERS", "RAFT.AUTOPILOT OFF"}
    | {"RAFT.TRANSFER", "RAFT.ABORT", "RAFT.REPAIR", "RAFT.ALARM CLEAR", "RAFT.QUARANTINE CLEAR"}
)
"""The commands that discard data wholesale, or can disrupt clients or the cluster."""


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
    writes = check_batch(commands, atomic=body.atomic, protocol="HTTP")
    connection = await caller.connect(query.node, query.db, timeout_s=BATCH_TIMEOUT_S)
    if query.consistency is not None:
        await connection.set_consistency(query.consistency)
    replies = await (typed_transaction if body.atomic else typed_replies)(connection, commands, writes=writes)
    return Replies([*map(to_json, replies)])

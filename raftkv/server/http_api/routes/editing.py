"""What an editor needs for values of any type: bounded reads, and writes that depend on what was read."""

from __future__ import annotations

import asyncio
from typing import Annotated, Any, Final

from msgspec import Meta, Struct, field

from raftkv.commands.registry import Argv, lookup
from raftkv.errors import CommandError, RaftKVError
from raftkv.server.http_api.batches import COMMANDS_MAX, UNAVAILABLE
from raftkv.server.http_api.caller import Caller
from raftkv.server.http_api.connection import LocalConnection, NodeConnection
from raftkv.server.http_api.previews import CLIP_BYTES_MIN, Preview, matches, preview
from raftkv.server.http_api.problems import ProblemError, to_problem
from raftkv.server.http_api.replies import REPLY_BYTES_MAX, REPLY_ELEMENTS_MAX
from raftkv.server.http_api.routing import route
from raftkv.server.http_api.schemas import QueryParams, ReadParams, Strict, Texts, to_bytes

ATTEMPTS_MAX: Final = 32
"""WATCH covers a whole key, so a write to another of its elements also forces a new attempt."""


class Clipping(Strict, kw_only=True):
    """Base class for requests whose replies are previews."""

    clip_bytes: Annotated[
        int, Meta(ge=CLIP_BYTES_MIN, le=REPLY_BYTES_MAX, description="Longer strings in replies are clipped.")
    ] = 1024


class Reads(Clipping):
    """Read-only commands, each a name followed by arguments."""

    commands: Annotated[list[Texts], Meta(min_length=1, max_length=COMMANDS_MAX)]


class Previews(Struct):
    """One reply for each command."""

    replies: list[Preview]
    eventual: Annotated[bool, Meta(description="Whether the database is eventual.")]


class Expectation(Strict):
    """A read-only command, and the reply that it must have."""

    command: Texts
    reply: Preview


class Transaction(Clipping):
    """Commands that run only if all expectations hold."""

    commands: Annotated[list[Texts], Meta(min_length=1, max_length=COMMANDS_MAX)]
    expect: Annotated[list[Expectation], Meta(max_length=COMMANDS_MAX)] = field(default_factory=list)


class Outcome(Struct):
    """The result of a conditional transaction."""

    applied: bool
    atomic: Annotated[
        bool, Meta(description="False in an eventual database, where the check sees only this node's replica.")
    ]
    actual: Annotated[
        list[Preview] | None,
        Meta(
            description="The replies to the expectations' commands, if any differs. Together with applied, which is "
            "possible only in an eventual database, they show a write that arrived after the check and was overwritten."
        ),
    ]
    replies: Annotated[list[Preview], Meta(description="One for each command, if applied. An error undoes nothing.")]


@route("POST", "/preview")
async def preview_replies(caller: Caller, query: ReadParams, body: Reads) -> Previews:
    """Run read-only commands, and clip the long strings in their replies."""
    commands = [_data_command(words, read_only=True, may_search=True) for words in body.commands]
    connection = await caller.connect(db=query.db)
    connection.elements_max = REPLY_ELEMENTS_MAX
    if query.consistency is not None:
        await connection.set_consistency(query.consistency)
    replies = await _read(connection, commands)
    return Previews(await _preview(replies, body), _is_eventual(connection))


@route("POST", "/transaction")
async def compare_and_set(caller: Caller, query: QueryParams, body: Transaction) -> Outcome:
    """Run commands as one transaction, if read-only commands have the expected replies."""
    checks = [_data_command(expectation.command, read_only=True) for expectation in body.expect]
    commands = [_data_command(words, read_only=False) for words in body.commands]
    keys = sorted({key for argv in checks for key in lookup(argv).keys_of(argv)})
    connection = await caller.connect(db=query.db)
    connection.elements_max = REPLY_ELEMENTS_MAX
    atomic = not _is_eventual(connection)
    # An eventual database has no WATCH. Repeating the checks in the transaction at least reveals what it overwrote.
    repeated = [] if atomic else checks
    for _ in range(ATTEMPTS_MAX):
        if atomic and keys:
            await connection.execute([b"WATCH", *keys])
        if checks and (actual := await _differences(await _read(connection, checks), body)):
            return Outcome(applied=False, atomic=atomic, actual=actual, replies=[])
        await connection.execute([b"MULTI"])  # sent alone: if it were rejected, the commands would run individually
        replies = await connection.execute(*repeated, *commands, [b"EXEC"], writes=True)
        if replies is not None:
            actual = await _differences(replies[: len(repeated)], body) if repeated else None
            results = await _preview(replies[len(repeated) :], body)
            return Outcome(applied=True, atomic=atomic, actual=actual, replies=results)
    raise ProblemError(
        "TRYAGAIN",
        f"other clients wrote to the key during each of {ATTEMPTS_MAX} attempts, so nothing was changed; "
        "try again, or use a script",
    )


def _data_command(words: Texts, *, read_only: bool, may_search: bool = False) -> Argv:
    """Return a command that names keys, which a transaction can watch, or with ``may_search`` also FT.SEARCH."""
    argv = [*map(to_bytes, words)]
    try:
        command = lookup(argv)
        command.check_arity(argv)
        keys = command.keys_of(argv)
    except CommandError as error:
        raise to_problem(error) from None
    is_search = may_search and command.full_name == "FT.SEARCH"
    if not (keys or is_search) or command.blocking is not None or command.full_name in UNAVAILABLE:
        raise ProblemError("INVALID", f"{command.full_name} names no key, or can block; use POST /commands")
    if read_only and "readonly" not in command.flags:
        raise ProblemError("INVALID", f"{command.full_name} is not read-only; send it in the commands of a transaction")
    return argv


def _is_eventual(connection: NodeConnection) -> bool:
    assert isinstance(connection, LocalConnection)
    return connection.client.eventual


async def _read(connection: NodeConnection, commands: list[Argv]) -> list[Any]:
    """Return the replies. An error is a reply if it can describe the data, and otherwise fails the request."""
    replies = await connection.pipeline(*commands)
    for reply in replies:
        if isinstance(reply, RaftKVError) and reply.code not in {"ERR", "WRONGTYPE", "NOGROUP"}:
            raise to_problem(reply)
    return replies


async def _differences(replies: list[Any], body: Transaction) -> list[Preview] | None:
    """Return the previews of the replies, or None if they are as expected."""
    if await asyncio.to_thread(matches, [expectation.reply for expectation in body.expect], replies):
        return None
    return await _preview(replies, body)


async def _preview(replies: list[Any], body: Clipping) -> list[Preview]:
    return await asyncio.to_thread(preview, replies, body.clip_bytes)  # hashing large values would stall the node

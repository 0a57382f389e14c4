"""Runs one request's commands: selects the database and consistency level, then executes the plan.

A plan with an idempotency key runs at most once. Only the commands that a request needs are sent, so a user who may run
nothing but GET can still read.
"""

from __future__ import annotations

import asyncio
import contextlib
from hashlib import sha256
from typing import Any, Final

from raftkv.commands.registry import Argv
from raftkv.errors import RaftKVError
from raftkv.protocol.encoder import encode_commands
from raftkv.server.api.line import Line
from raftkv.server.api.problems import ProblemError, problem_of
from raftkv.server.api.routes import Plan
from raftkv.server.api.shapes import INDEX, REPLAYED, Reading, Where
from raftkv.server.commands.replication import acknowledged_index

INDEX_WITHIN_S: Final = 2.0
"""How long a follower waits to learn a completed write's log index before it responds without the index."""
_MULTI: Final = [b"MULTI"]


async def log_in(line: Line, credentials: tuple[bytes, bytes] | None) -> None:
    """Authenticate the request. Raises ProblemError if authentication fails."""
    if credentials is not None:
        await line.ask([b"AUTH", *credentials])
    elif not line.client.authenticated:
        await line.ask([b"PING"])  # rejected and counted by the normal access check


async def run(line: Line, plan: Plan[Any], where: Where, name: bytes | None, headers: dict[str, str]) -> Any:
    """Run a plan and return its response. ``name`` is the idempotency key. Raises ProblemError.

    Response headers are added to ``headers`` on both success and failure.
    """
    if where.db != "0":
        await _select(line, where.db)
    if line.client.eventual and plan.agreed:
        raise _not_eventual(plan.agreed)
    try:
        if isinstance(where, Reading):
            reply = await _read(line, plan.commands, where.consistency, headers)
        elif name is None:
            reply = await _write(line, plan.commands, headers)
        else:
            reply = await _write_once(line, plan.commands, name, headers)
    except ProblemError as error:
        if error.code == "ERR":
            raise ProblemError(plan.failure, error.message, definite=error.definite) from None
        raise
    return plan.answer(reply)


async def _select(line: Line, database: str) -> None:
    try:
        await line.ask([b"SELECT", database.encode()])
    except ProblemError as error:
        if error.code == "ERR":
            wrong = f"db is {database!r}; allowed: 0 to 15, and the names of the setting databases"
            raise ProblemError("INVALID", wrong) from None
        raise


async def _read(line: Line, commands: list[Argv], consistency: str | None, headers: dict[str, str]) -> Any:
    if line.client.eventual:
        if consistency not in {None, "local"}:
            raise _not_eventual(f"consistency={consistency}")
        return await _together(line, commands, writes=False)
    if consistency is not None:
        await line.ask([b"READ", *consistency.encode().split(b"-")])
    reply = await _together(line, commands, writes=False)
    headers[INDEX] = str(line.index)
    return reply


async def _write(line: Line, commands: list[Argv], headers: dict[str, str]) -> Any:
    node = line.node
    if line.client.eventual:
        return await _together(line, commands, writes=True)
    before = node.replicator.status()
    reply = await _together(line, commands, writes=True)
    if before.role == "leader" and node.replicator.status().term == before.term:
        headers[INDEX] = str(line.index)
    else:  # the leader's reply may arrive before the entry is applied here
        with contextlib.suppress(RaftKVError, TimeoutError):
            async with asyncio.timeout(INDEX_WITHIN_S):
                await acknowledged_index(node)
            headers[INDEX] = str(node.machine.index)
    return reply


async def _write_once(line: Line, commands: list[Argv], name: bytes, headers: dict[str, str]) -> Any:
    if line.client.eventual:
        raise _not_eventual("an idempotency key")
    end = [b"RAFT.ONCE", name, sha256(encode_commands(commands)).hexdigest().encode()]
    try:
        receipt = await _transact(line, commands, end, writes=True)
    except ProblemError as error:
        # A retry of a completed write must not fail for lack of space, so look up the cached result alone.
        receipt = await _transact(line, [], end, writes=False) if error.status == 507 else None
        if receipt is None:
            raise
    index, repeated, replies = receipt
    headers[INDEX] = str(index)
    if repeated:
        headers[REPLAYED] = "true"
    if isinstance(replies, RaftKVError):
        raise problem_of(replies)
    return _last(replies)


async def _together(line: Line, commands: list[Argv], *, writes: bool) -> Any:
    # MOVED would name a port that does not speak HTTP. A transaction is always forwarded, regardless of the setting.
    if len(commands) == 1 and line.node.settings.redirect != "moved":
        return await line.ask(commands[0], writes=writes)
    return _last(await _transact(line, commands, [b"EXEC"], writes=writes))


async def _transact(line: Line, commands: list[Argv], end: Argv, *, writes: bool) -> Any:
    await line.ask(_MULTI)  # sent alone: if it were rejected, the next commands would run individually
    return await line.ask(*commands, end, writes=writes)


def _last(replies: list[Any]) -> Any:
    """Return a transaction's last reply, or raise its first error.

    Plans are designed never to apply partially. If one does anyway, the error is not marked definite.
    """
    for reply in replies:
        if isinstance(reply, RaftKVError):
            untouched = all(not one or isinstance(one, RaftKVError) for one in replies)
            raise ProblemError(reply.code, reply.message, definite=untouched)
    return replies[-1]


def _not_eventual(what: str) -> ProblemError:
    return ProblemError("CONFLICT", f"{what} needs a linearizable database, and this one is eventual")

"""Runs the Redis commands that one HTTP or gRPC request translates to, after selecting the database and consistency level.

A request with an idempotency key runs at most once. Setup commands such as SELECT are sent only if the request needs
them, so a user whose ACL allows nothing but GET can still read.
"""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import replace
from hashlib import sha256
from typing import Any, Final

from raftkv.commands.registry import Argv, Context, lookup
from raftkv.commands.request_memory import new_budget
from raftkv.errors import RaftKVError, refused_retry
from raftkv.protocol import typed
from raftkv.protocol.decoder import ResponseError
from raftkv.protocol.encoder import encode_commands
from raftkv.server.commands.replication import acknowledged_index
from raftkv.server.http_api.batches import typed_transaction
from raftkv.server.http_api.connection import LocalConnection
from raftkv.server.http_api.problems import ProblemError, to_problem
from raftkv.server.http_api.replies import typed_replies
from raftkv.server.http_api.routing import Plan
from raftkv.server.http_api.schemas import INDEX, REPLAYED, QueryParams, ReadParams
from raftkv.server.proxy import keys_in
from raftkv.versions import EXTENSIONS

INDEX_TIMEOUT_S: Final = 2.0
"""How long a follower waits to learn a completed write's log index before it responds without the index."""
_MULTI: Final = [b"MULTI"]


async def log_in(connection: LocalConnection, credentials: tuple[bytes, bytes] | None) -> None:
    """Authenticate the request. Raises ProblemError if authentication fails."""
    if credentials is not None:
        await connection.execute([b"AUTH", *credentials])
    elif not connection.client.authenticated:
        await connection.execute([b"PING"])  # rejected and counted by the normal access check


async def run(
    connection: LocalConnection, plan: Plan[Any], params: QueryParams, name: bytes | None, headers: dict[str, str]
) -> Any:
    """Run the commands of a request (``plan``) and return the response. ``name`` is the idempotency key. Raises
    ProblemError.

    Response headers are added to ``headers`` on both success and failure.
    """
    if plan.validate is not None:
        machine = connection.node.machine
        plan.validate(new_budget(Context(machine.keyspace, growth=machine.runner.growth)))
    try:
        if params.db != "0":
            await connection.select(params.db)
        if connection.client.eventual and plan.needs_consensus:
            raise not_eventual(plan.needs_consensus)
        if plan.checked_form and _may_have_hooks(connection):
            plan = replace(plan, commands=plan.checked_form)
        if isinstance(params, ReadParams):
            reply = await _read(connection, plan, params.consistency, headers)
        elif name is None:
            reply = await _write(connection, plan, headers)
        else:
            reply = await _write_once(connection, plan, name, headers)
    except ProblemError as error:
        client, cache = connection.client, connection.node.machine.idempotency
        if client.deselected and error.definite and name is not None and cache.has_key(client.user, name):
            raise to_problem(refused_retry(error)) from None
        if error.code == "ERR":
            raise ProblemError(plan.failure, error.message, definite=error.definite) from None
        raise
    return plan.respond(reply)


def _may_have_hooks(connection: LocalConnection) -> bool:
    """Return whether the cluster has the version of hooks. Of other shards, that is known only once there are hooks."""
    machine = connection.node.machine
    if connection.node.shards.enabled:
        return machine.keyspace.write_gate is not None
    return machine.cluster_version in EXTENSIONS


async def _read(connection: LocalConnection, plan: Plan[Any], consistency: str | None, headers: dict[str, str]) -> Any:
    if connection.client.eventual:
        if consistency not in {None, "local"}:
            raise not_eventual(f"consistency={consistency}")
        return await _run_commands(connection, plan, writes=False)
    if consistency is not None:
        await connection.set_consistency(consistency)
    reply = await _run_commands(connection, plan, writes=False)
    if connection.node.shards.enabled:
        await _add_shard_token(connection, plan.commands, headers)
    else:
        headers[INDEX] = str(connection.index)
    return reply


async def _write(connection: LocalConnection, plan: Plan[Any], headers: dict[str, str]) -> Any:
    node = connection.node
    if connection.client.eventual:
        return await _run_commands(connection, plan, writes=True)
    before = node.replicator.status()
    reply = await _run_commands(connection, plan, writes=True)
    if node.shards.enabled:
        await _add_shard_token(connection, plan.commands, headers)
    elif before.role == "leader" and node.replicator.status().term == before.term:
        headers[INDEX] = str(connection.index)
    else:  # the leader's reply may arrive before the entry is applied here
        with contextlib.suppress(RaftKVError, TimeoutError):
            async with asyncio.timeout(INDEX_TIMEOUT_S):
                await acknowledged_index(node)
            headers[INDEX] = str(node.machine.index)
    return reply


async def _write_once(connection: LocalConnection, plan: Plan[Any], name: bytes, headers: dict[str, str]) -> Any:
    if connection.client.eventual:
        raise not_eventual("an idempotency key")
    end = [b"RAFT.ONCE", name, sha256(encode_commands(plan.commands)).hexdigest().encode()]
    transact = typed_transaction if plan.batch else _transact
    try:
        result = await transact(connection, plan.commands, end, writes=True)
    except ProblemError as error:
        # A retry of a completed write must not fail for lack of space, so look up the cached result alone.
        result = await transact(connection, [], end, writes=False) if error.status == 507 else None
        if result is None:
            raise
    index, repeated, replies = result
    if connection.node.shards.enabled:  # the record may have moved here from the shard whose index it holds
        await _add_shard_token(connection, plan.commands, headers)
    else:
        headers[INDEX] = str(index)
    if repeated:
        headers[REPLAYED] = "true"
    if isinstance(replies, RaftKVError):
        raise to_problem(replies)
    if isinstance(replies, typed.ErrorText):
        raise to_problem(ResponseError(replies))
    return replies if plan.batch else _last_reply(replies)


async def _add_shard_token(connection: LocalConnection, commands: list[Argv], headers: dict[str, str]) -> None:
    """Set the header to ``shard:index`` for each shard of the commands' keys, if they all answer in time."""
    with contextlib.suppress(RaftKVError, TimeoutError):
        slot_of = connection.node.machine.keyspace.placement[connection.client.db]
        slots = {slot_of(key) for argv in commands for key in keys_in(lookup(argv), argv)}
        async with asyncio.timeout(INDEX_TIMEOUT_S):
            headers[INDEX] = (await connection.node.proxy.token(connection.client, slots)).decode()


async def _run_commands(connection: LocalConnection, plan: Plan[Any], *, writes: bool) -> Any:
    commands = plan.commands
    if plan.batch == "pipeline":
        return await typed_replies(connection, commands, writes=writes)
    if plan.batch == "transaction":
        return await typed_transaction(connection, commands, writes=writes)
    if len(commands) == 1:
        return await connection.execute(commands[0], writes=writes)
    return _last_reply(await _transact(connection, commands, [b"EXEC"], writes=writes))


async def _transact(connection: LocalConnection, commands: list[Argv], end: Argv, *, writes: bool) -> Any:
    await connection.execute(_MULTI)  # sent alone: if it were rejected, the next commands would run individually
    return await connection.execute(*commands, end, writes=writes)


def _last_reply(replies: list[Any]) -> Any:
    """Return a transaction's last reply, or raise its first error.

    Each route chooses its commands so that nothing has changed if one of them fails. If something may have changed
    anyway, the error is not marked ``definite`` (certain to have had no effect).
    """
    for reply in replies:
        if isinstance(reply, RaftKVError):
            untouched = all(not reply or isinstance(reply, RaftKVError) for reply in replies)
            raise ProblemError(reply.code, reply.message, definite=untouched)
    return replies[-1]


def not_eventual(what: str) -> ProblemError:
    """Return the error for a feature that an eventual database lacks."""
    return ProblemError("CONFLICT", f"{what} needs a linearizable database, and this one is eventual")

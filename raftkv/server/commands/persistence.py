"""SAVE, BGSAVE, BGREWRITEAOF, LASTSAVE, SYNC and COMPACT: manage this node's snapshots and log.

Durability does not depend on the first four, because an acknowledged write is already in a majority of logs. A snapshot
compacts the log, which is all that an AOF rewrite would do. BGSAVE and BGREWRITEAOF therefore do the same work, one at
a time, and reply as Redis does while one of them is running.

SYNC (fsync the log) and COMPACT (take a snapshot and compact the log) exist for compatibility with the kvlite key-value
store. In Redis, SYNC instead requests a full copy of the data. SYNC has the Redis meaning here if the client first sent
REPLCONF (as Redis and ``redis-cli --rdb`` do) or CLUSTER NODES (as ``redis-cli --cluster backup`` does).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from raftkv.commands.registry import Argv, command
from raftkv.commands.routing import CLIENT_PORT_ONLY
from raftkv.errors import CommandError, RaftKVError
from raftkv.protocol.replies import OK, Reply
from raftkv.replicator import Compacted
from raftkv.server.client_state import completed
from raftkv.server.commands.redis_replicas import send_copy
from raftkv.server.commands.replication import acknowledged_index, sync_local, sync_peer
from raftkv.server.context import Node, ServerContext
from raftkv.util.callbacks import ignore

_FLAGS = "admin noscript no_async_loading"
_COMPLEXITY = "O(N) with N the number of keys"
_OTHER_CHILD: Final = (
    "Another child process is active (AOF?): can't BGSAVE right now. Use BGSAVE SCHEDULE in order to schedule a BGSAVE "
    "whenever possible."
)
_save_command = partial(command, group="server", scope="server")


# ---------------------------------------------------------------- Redis commands
@_save_command(
    "SAVE",
    arity=1,
    flags=_FLAGS + " no_multi",
    since="1.0.0",
    summary="Write a snapshot of this node and wait for it.",
    complexity=_COMPLEXITY,
)
async def save(context: ServerContext, _argv: Argv) -> Reply:
    await completed(context.node.saves.begin_snapshot)
    return OK


@_save_command(
    "BGSAVE",
    arity=-1,
    flags=_FLAGS,
    since="1.0.0",
    syntax="[SCHEDULE]",
    summary="Start writing a snapshot of this node.",
)
def bgsave(context: ServerContext, argv: Argv) -> Reply:
    if len(argv) > 2 or (len(argv) == 2 and argv[1].upper() != b"SCHEDULE"):
        raise CommandError("syntax error")
    if context.node.saves.in_progress == "rewrite":
        if len(argv) == 1:
            raise CommandError(_OTHER_CHILD)
        context.node.saves.scheduled = "save"
        return "Background saving scheduled"
    context.node.saves.begin_snapshot(ignore)
    return "Background saving started"


@_save_command(
    "BGREWRITEAOF",
    arity=1,
    flags=_FLAGS,
    since="1.0.0",
    summary="Start writing a snapshot of this node, so that its log can be compacted.",
)
def bgrewriteaof(context: ServerContext, _argv: Argv) -> Reply:
    in_progress = context.node.saves.in_progress
    if in_progress == "rewrite":
        raise CommandError("Background append only file rewriting already in progress")
    if in_progress:
        context.node.saves.scheduled = context.node.saves.scheduled or "rewrite"
        return "Background append only file rewriting scheduled"
    context.node.saves.begin_snapshot(ignore, "rewrite")
    return "Background append only file rewriting started"


@_save_command(
    "LASTSAVE",
    arity=1,
    flags="loading stale fast dangerous",
    acl_categories="admin",
    since="1.0.0",
    summary="Return the Unix time when this node last wrote or received a snapshot, or else its start time.",
)
def lastsave(context: ServerContext, _argv: Argv) -> Reply:
    return last_save_s(context.node)


def last_save_s(node: Node) -> int:
    """Return the Unix time that LASTSAVE reports."""
    return node.saves.last_s or node.saves.started_s


# ---------------------------------------------------------------- kvlite commands
def _on_all(argv: Argv) -> bool:
    if len(argv) > 2 or (len(argv) == 2 and argv[1].upper() != b"ALL"):
        raise CommandError("syntax error")
    return len(argv) == 2


async def _on_every_member(node: Node, local: Awaitable[Reply], remote: Callable[[str], Awaitable[Reply]]) -> Reply:
    """Run an operation on every member, and return each member's result or error by node id."""
    status = node.replicator.status()
    works = {status.node_id: local} | {peer: remote(peer) for peer in status.peers}
    answers = await asyncio.gather(*map(_result_or_error, works.values()))
    return {name.encode(): answer for name, answer in sorted(zip(works, answers, strict=True))}


async def _result_or_error(work: Awaitable[Reply]) -> Reply:
    try:
        return await work
    except RaftKVError as error:
        return error


@command(
    "SYNC",
    arity=-1,
    flags="admin noscript no_multi",
    group="raft",
    since="raftkv 0.1.0",
    scope="server",
    syntax="[ALL]",
    summary="Fsync the log of this node, or of all members, and return the synced index. For a Redis replica or redis-cli --rdb, "
    "it acts like PSYNC.",
    routing=CLIENT_PORT_ONLY,
)
async def sync(context: ServerContext, argv: Argv) -> Reply:
    """Return the log index up to which entries survive a power failure. With ALL, return a map by member."""
    node = context.node
    if len(argv) == 1 and (context.client.replica is not None or context.client.is_cluster_manager):
        return await send_copy(context)
    if not _on_all(argv):
        return await sync_local(node, 0)
    index = await acknowledged_index(node)
    return await _on_every_member(node, sync_local(node, index), lambda peer: sync_peer(node, peer, index))


async def _compacted(start: Callable[[Callable[[Compacted | None, RaftKVError | None], None]], None]) -> Reply:
    done = await completed(start)
    assert done is not None  # there is always a result when there is no error
    return {b"index": done.index, b"first_index": done.first_index, b"freed_bytes": done.freed_bytes}


@command(
    "COMPACT",
    arity=-1,
    flags="admin noscript no_multi",
    group="raft",
    since="raftkv 0.1.0",
    scope="server",
    syntax="[ALL]",
    summary="Write a snapshot of this node, or of all members, and truncate the log entries it covers.",
    complexity=_COMPLEXITY,
)
async def compact(context: ServerContext, argv: Argv) -> Reply:
    """Return the snapshot's index, the first remaining log index and the bytes freed. With ALL, return a map by member.

    The leader keeps entries that a live follower still needs. Only whole log segments are freed, and never the newest
    one.
    """
    node = context.node
    on_all = _on_all(argv)
    here = _compacted(node.saves.begin_compaction)
    if not on_all:
        return await here
    return await _on_every_member(node, here, lambda peer: _compacted(partial(node.calls.call, peer, "compact", 0)))

"""STATS and HEALTH: short summaries of this node, for compatibility with the kvlite key-value store. INFO and
RAFT.STATUS give the details.
"""

from __future__ import annotations

import asyncio
import json
from typing import Final

from raftkv import __version__
from raftkv.commands.registry import Argv, command
from raftkv.errors import RaftKVError
from raftkv.health import DEGRADED, HEALTHY, UNAVAILABLE, why_not_serving
from raftkv.protocol.replies import Reply
from raftkv.server.client_state import completed
from raftkv.server.commands.common import text
from raftkv.server.commands.own_health import group_health, own_problems
from raftkv.server.context import Node, ServerContext, databases_of

QUORUM_TIMEOUT_S: Final = 1.0
"""How long HEALTH waits for a majority to confirm that this node is up to date."""


@command(
    "STATS",
    arity=1,
    flags="loading stale",
    group="server",
    since="raftkv 0.1.0",
    scope="server",
    summary="Return this node's main statistics: keys, clients, commands, memory and log.",
)
def stats(context: ServerContext, _argv: Argv) -> Reply:
    node = context.node
    status, counted, databases = node.replicator.status(), node.statistics(), databases_of(node)
    return {
        b"node": status.node_id.encode(),
        b"role": status.role.encode(),
        b"uptime_s": int(node.clock.monotonic() - node.started),
        b"keys": sum(database.size for database in databases),
        b"keys_with_ttl": sum(database.expires_count for database in databases),
        b"expired_keys": counted.expired_keys,
        b"connections": node.clients.count,
        b"commands": counted.commands_processed,
        b"commands_per_s": round(counted.ops_per_s),
        b"hits": counted.keyspace_hits,
        b"misses": counted.keyspace_misses,
        b"errors": sum(counted.errors.values()),
        b"resident_bytes": node.process_usage().rss_bytes,
        b"log_bytes": node.replicator.disk().log_bytes,
        b"applied_index": status.applied_index,
        b"snapshot_index": status.snapshot_index,
    }


@command(
    "HEALTH",
    arity=1,
    flags="noscript loading stale no_multi",
    group="server",
    since="raftkv 0.1.0",
    scope="server",
    summary="Report as JSON whether this node is healthy, degraded or unavailable, and why.",
)
async def health(context: ServerContext, _argv: Argv) -> Reply:
    node = context.node
    failure = await _why_unavailable(node)
    status = node.replicator.status()
    problems = [failure] * bool(failure) + group_health(node).reasons
    body = {
        "status": UNAVAILABLE if failure else DEGRADED if problems else HEALTHY,  # reads work while writes are rejected
        "problems": problems,
        "node": status.node_id,
        "role": status.role,
        "leader": status.leader_id,
        "version": __version__,
    }
    return text(json.dumps(body))


async def _why_unavailable(node: Node) -> str:
    """Return why a linearizable read fails, or "" if it succeeds. Only a read can detect a recent partition."""
    if reason := why_not_serving(own_problems(node)):
        return reason
    try:
        await asyncio.wait_for(completed(node.replicator.read_barrier), QUORUM_TIMEOUT_S)
    except TimeoutError:
        return f"no read within {QUORUM_TIMEOUT_S:g} s: this node is catching up, or there is no leader with a majority"
    except RaftKVError as error:
        return error.message
    return ""

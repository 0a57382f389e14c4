"""REPLCONF and PSYNC, for a Redis server configured with REPLICAOF and for tools such as ``redis-cli --rdb``.

These clients receive a full copy and then a stream of changes (:mod:`raftkv.server.redis_replicas`). The protocol
follows replication.c of Redis 7.0.
"""

from __future__ import annotations

from itertools import pairwise

from raftkv.commands.args import parse_int
from raftkv.commands.registry import Argv, command
from raftkv.commands.routing import CLIENT_PORT_ONLY
from raftkv.errors import CommandError
from raftkv.protocol.replies import OK, Raw, Reply
from raftkv.server.client_state import ReplicaOptions
from raftkv.server.context import ServerContext


@command(
    "REPLCONF",
    arity=-1,
    flags="admin noscript loading stale allow_busy",
    group="server",
    since="3.0.0",
    scope="server",
    syntax="[option value ...]",
    summary="Configure a Redis replica's connection before it replicates this node.",
)
def replconf(context: ServerContext, argv: Argv) -> Reply:
    if not len(argv) % 2:
        raise CommandError("syntax error")
    replica = context.client.replica = context.client.replica or ReplicaOptions()
    for option, value in list(pairwise(argv[1:]))[::2]:
        match option.lower():
            case b"listening-port":
                replica.port = parse_int(value, low=0, high=65_535)
            case b"capa":
                replica.eof = replica.eof or value.lower() == b"eof"
            case b"rdb-only":
                replica.rdb_only = parse_int(value) != 0
            case b"rdb-filter-only":
                replica.empty = True
            case b"ip-address" | b"version":
                pass
            case b"ack":
                replica.offset = parse_int(value)
                return Raw(b"")  # ACK gets no reply
            case _:
                raise CommandError(f"Unrecognized REPLCONF option: {option.decode('utf-8', 'replace')[:64]}")
    return OK


@command(
    "PSYNC",
    arity=-3,
    flags="admin noscript no_async_loading no_multi",
    group="server",
    since="2.8.0",
    scope="server",
    syntax="replicationid offset",
    complexity="O(N) with N the number of keys",
    summary="Send a Redis replica a copy of all databases, followed by a stream of changes.",
    routing=CLIENT_PORT_ONLY,
)
async def psync(context: ServerContext, _argv: Argv) -> Reply:
    """Always start a full resynchronization, because no replication backlog is kept."""
    return await send_copy(context, announced=True)


async def send_copy(context: ServerContext, *, announced: bool = False) -> Reply:
    """Send a full copy of the data to a Redis replica, followed by a stream of changes. Both are written directly to
    the connection, so the reply returned here is empty.
    """
    context.client.replica = context.client.replica or ReplicaOptions()
    await context.node.replicas.copy(context.client, announced=announced)
    return Raw(b"")

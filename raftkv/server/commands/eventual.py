"""CRDT.* commands: inspect replication lag, per-key metadata and the conflicts resolved in eventual databases."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from typing import TYPE_CHECKING, Final

from raftkv.commands.registry import Argv, command
from raftkv.commands.traits import always
from raftkv.errors import CommandError
from raftkv.protocol.replies import Reply
from raftkv.server.commands.common import read_timeout_ms, while_blocked
from raftkv.server.context import ServerContext

if TYPE_CHECKING:
    from raftkv.server.eventual import EventualDatabases

_SINCE = "raftkv 0.1.0"
_POLL_S: Final = 0.005
_TIME_DIGITS_MAX: Final = 15


def _databases(context: ServerContext, *, selected: bool = False) -> EventualDatabases:
    found = context.node.eventual
    if found is None or (selected and context.client.db not in found):
        which = f"database {context.client.db} is not" if selected else "no database is"
        raise CommandError(f"{which} eventual: see the setting eventual")
    return found


@command(
    "CRDT.STATUS",
    arity=1,
    flags="loading stale",
    group="eventual",
    since=_SINCE,
    scope="server",
    summary="Report each peer's pending operations and replication lag.",
)
def status(context: ServerContext, _argv: Argv) -> Reply:
    databases = _databases(context)
    exchange, now_ms = databases.replicator, databases.store.clock.now_ms
    return [
        {
            b"member": name.encode(),
            b"connected": int(peer.up and peer.known is not None),
            b"pending": exchange.pending(peer),
            b"behind_ms": max(now_ms - peer.clock_ms, 0) if peer.clock_ms else -1,
            b"whole_shards_waiting": len(peer.full_sync),
            b"retention": exchange.retention.members[name].stage.encode(),
        }
        for name, peer in exchange.peers.items()
    ]


@command(
    "CRDT.TOKEN",
    arity=1,
    flags="noscript fast",
    group="eventual",
    since=_SINCE,
    scope="server",
    summary="Return a token that covers every write this node has, for CRDT.WAIT on another node.",
)
def token(context: ServerContext, _argv: Argv) -> Reply:
    databases = _databases(context, selected=True)
    return b"%s:%d" % (context.node.replicator.status().node_id.encode(), databases.store.clock.now_ms)


@command(
    "CRDT.WAIT",
    arity=3,
    flags="noscript",
    group="eventual",
    since=_SINCE,
    scope="server",
    syntax="token timeout",
    summary="Wait until this node has every write that a token covers. Returns 1, or 0 after the timeout in milliseconds.",
)
def wait(context: ServerContext, argv: Argv) -> Reply | Awaitable[Reply]:
    databases = _databases(context, selected=True)
    name, _, time = argv[1].decode("ascii", "replace").rpartition(":")
    if not time.isdecimal() or len(time) > _TIME_DIGITS_MAX:
        raise CommandError("invalid token: use one returned by CRDT.TOKEN")
    if name == context.node.replicator.status().node_id:
        return 1
    if name not in databases.replicator.peers:
        raise CommandError(f"the token was issued by {name[:64]}, which is not a peer of this node")
    timeout_ms = read_timeout_ms(argv[2])
    if not context.may_block:
        return int(databases.replicator.is_caught_up_with(name, int(time)))
    return while_blocked(context, _wait_until_received(context, databases, name, int(time), timeout_ms))


async def _wait_until_received(
    context: ServerContext, databases: EventualDatabases, name: str, time_ms: int, timeout_ms: int
) -> Reply:
    now = context.node.clock.monotonic
    deadline = now() + timeout_ms / 1000
    while not databases.replicator.is_caught_up_with(name, time_ms):
        if timeout_ms and now() >= deadline:
            return 0
        await asyncio.sleep(_POLL_S)
    return 1


@command(
    "CRDT.INFO",
    arity=2,
    flags="readonly",
    keys=(1, 1, 1),
    group="eventual",
    since=_SINCE,
    scope="server",
    syntax="key",
    complexity="O(N) for N elements",
    summary="Return a key's CRDT metadata: types, writes, counter sums, tombstones and the time of the last write.",
)
def info(context: ServerContext, argv: Argv) -> Reply:
    from raftkv.eventual.contents import NAMES
    from raftkv.eventual.timestamps import ms_of, replica_of

    store = _databases(context, selected=True).store
    row = store.row(context.client.db, argv[1])
    if row is None:
        return None
    cells = [cell for _, found in row.parts for cell in found]
    sums = [row for cell in cells for row in cell.sums]
    stamps = [stamp for cell in cells for stamp, _ in cell.writes] + [row.stamp for row in sums]
    return {
        b"types": [NAMES[kind].encode() for kind, _ in row.parts],
        b"writes": sum(len(cell.writes) for cell in cells),
        b"sums": sum(row.stamp > row.cut_stamp for row in sums),
        b"tombstones": sum(row.stamp <= row.cut_stamp for row in sums),
        b"written_ms": ms_of(max(stamps)),
        b"written_by": replica_of(max(stamps)).hex().encode(),
    }


@command(
    "CRDT.CONFLICTS",
    arity=-1,
    flags="readonly",
    reads_any_key=always,
    group="eventual",
    since=_SINCE,
    scope="server",
    syntax="[key]",
    complexity="O(N) for N conflicts retained",
    summary="List the conflicts this node resolved, newest last: the losing value, the reason and both write times.",
)
def conflicts(context: ServerContext, argv: Argv) -> Reply:
    from raftkv.eventual.timestamps import ms_of, replica_of

    if len(argv) > 2:
        raise CommandError("syntax error")
    store = _databases(context, selected=True).store
    return [
        {
            b"key": conflict.key,
            b"element": conflict.element,
            b"reason": conflict.reason.encode(),
            b"value": conflict.value,
            b"lost_ms": ms_of(conflict.lost),
            b"lost_by": replica_of(conflict.lost).hex().encode(),
            b"won_ms": ms_of(conflict.won),
            b"won_by": replica_of(conflict.won).hex().encode(),
        }
        for conflict in store.conflicts.find(context.client.db, *argv[1:])
    ]

"""CRDT.* commands: inspect replication lag, per-key metadata and the conflicts resolved in eventual databases."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Final

from raftkv.commands.args import parse_int
from raftkv.commands.registry import Argv, command
from raftkv.commands.routing import EVENTUAL
from raftkv.commands.traits import Growth, always
from raftkv.errors import BusyError, CommandError
from raftkv.machine.shards.guard import SlotError
from raftkv.protocol.replies import OK, Reply
from raftkv.server.client_state import completed, error_of
from raftkv.server.commands.common import read_timeout_ms, while_blocked
from raftkv.server.context import ServerContext

if TYPE_CHECKING:
    from raftkv.eventual.conflicts import Conflict
    from raftkv.eventual.store import Store
    from raftkv.server.eventual import EventualDatabases

_POLL_S: Final = 0.005
_TIME_DIGITS_MAX: Final = 15
_crdt_command = partial(command, group="eventual", since="raftkv 0.1.0", scope="server", routing=EVENTUAL)


def _databases(context: ServerContext, *, selected: bool = False) -> EventualDatabases:
    found = context.node.eventual
    if found is None or (selected and context.client.db not in found):
        which = f"database {context.client.db} is not" if selected else "no database is"
        raise CommandError(f"{which} eventual; the `eventual` setting lists the eventual databases")
    return found


@_crdt_command(
    "CRDT.STATUS",
    arity=1,
    flags="loading stale",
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


@_crdt_command(
    "CRDT.TOKEN",
    arity=1,
    flags="noscript fast",
    summary="Return a token that covers every write this node has, for CRDT.WAIT on another node.",
)
def token(context: ServerContext, _argv: Argv) -> Reply:
    databases = _databases(context, selected=True)
    return b"%s:%d" % (context.node.replicator.status().node_id.encode(), databases.store.clock.now_ms)


@_crdt_command(
    "CRDT.WAIT",
    arity=3,
    flags="noscript",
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


@_crdt_command(
    "CRDT.INFO",
    arity=2,
    flags="readonly",
    keys=(1, 1, 1),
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


@_crdt_command(
    "CRDT.DIGEST",
    arity=2,
    flags="readonly fast",
    keys=(1, 1, 1),
    syntax="key",
    summary="Return a hash of the writes that make up a key on this node. Nodes that have converged return the same hash.",
)
def digest(context: ServerContext, argv: Argv) -> Reply:
    from raftkv.eventual.restoring import key_digest

    return key_digest(_databases(context, selected=True).store, context.client.db, argv[1])


@_crdt_command(
    "CRDT.CONFLICTS",
    arity=-1,
    flags="readonly",
    reads_any_key=always,
    syntax="[key] [COUNT count] [MAXLEN bytes]",
    complexity="O(N) for N conflicts retained",
    summary="List the conflicts this node resolved, newest last: the losing value, the reason and both write times. "
    "COUNT returns only the newest, and MAXLEN shortens elements and values.",
)
def conflicts(context: ServerContext, argv: Argv) -> Reply:
    key = None if len(argv) % 2 else argv[1]  # options come in pairs, so a key may be called COUNT
    options = argv[1 if key is None else 2 :]
    limits: dict[bytes, int | None] = {b"COUNT": None, b"MAXLEN": None}
    for name, number in zip(options[::2], options[1::2], strict=True):
        if name.upper() not in limits:
            raise CommandError("syntax error")
        limits[name.upper()] = parse_int(number, "COUNT and MAXLEN must be integers of at least 0", low=0)
    store = _databases(context, selected=True).store
    newest = [*islice(store.conflicts.find(context.client.db, key), limits[b"COUNT"])]
    return [_describe(store, conflict, limits[b"MAXLEN"]) for conflict in reversed(newest)]


def _describe(store: Store, conflict: Conflict, bytes_max: int | None) -> Reply:
    from raftkv.eventual.contents import NAMES
    from raftkv.eventual.restoring import state_of
    from raftkv.eventual.timestamps import ms_of, replica_of

    value, lost_by, won_by = conflict.value, replica_of(conflict.lost), replica_of(conflict.won)
    return {
        b"key": conflict.key,
        b"element": conflict.element[:bytes_max],
        b"reason": conflict.reason.encode(),
        b"value": value[:bytes_max] if isinstance(value, bytes) else value,
        b"lost_ms": ms_of(conflict.lost),
        b"lost_by": lost_by.hex().encode(),
        b"won_ms": ms_of(conflict.won),
        b"won_by": won_by.hex().encode(),
        b"id": conflict.id,
        b"type": None if conflict.kind is None else NAMES[conflict.kind].encode(),
        b"state": state_of(store, conflict).encode(),
        b"element_length": len(conflict.element),
        b"value_length": len(value) if isinstance(value, bytes) else None,
        b"lost_here": int(lost_by == store.clock.replica),
        b"won_here": int(won_by == store.clock.replica),
    }


@_crdt_command(
    "CRDT.RESTORE",
    arity=4,
    flags="write denyoom noscript no_multi",
    growth=Growth.AMPLIFYING,
    keys=(1, 1, 1),
    syntax="key id digest",
    complexity="O(N) for N conflicts retained",
    summary="Write the losing value of a conflict again, unless the key has changed since CRDT.DIGEST returned the digest.",
)
def restore(context: ServerContext, argv: Argv) -> Awaitable[Reply]:
    from raftkv.eventual.restoring import key_digest, restoring_command

    databases, database = _databases(context, selected=True), context.client.db
    _, key, conflict_id, expected = argv
    store = databases.store

    def check() -> None:
        if key_digest(store, database, key) != expected:
            raise CommandError("the key has changed since its digest was read; nothing was done", code="CONFLICT")

    conflict = next((found for found in store.conflicts.find(database, key) if found.id == conflict_id), None)
    if conflict is None:
        raise CommandError("this node has no such conflict for the key: use an id from its CRDT.CONFLICTS")
    check()  # the command may contain a list index, which is valid only for this digest
    write = restoring_command(store, conflict)

    async def written() -> Reply:
        reply: Reply = await completed(lambda done: databases.submit_if(database, write, check, done))
        if isinstance(error := error_of(reply), SlotError):
            raise BusyError("the key's slot is moving, or has left this shard; nothing was done")
        return error or OK

    return written()

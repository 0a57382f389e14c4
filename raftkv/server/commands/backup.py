"""RAFT.BACKUP: stream this node's state in chunks. ``raftkv backup`` uses it to create a backup.

The data is a snapshot file, byte for byte, including its original checksums.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Final

from raftkv import __version__
from raftkv.commands.args import parse_int
from raftkv.commands.registry import Argv, command
from raftkv.errors import BusyError, CommandError, NoLeaderError
from raftkv.machine.shards.locks import EVERYTHING
from raftkv.protocol.replies import OK, Reply
from raftkv.replicator import OpenSnapshot
from raftkv.server.client_state import completed
from raftkv.server.commands.common import declare_help
from raftkv.server.context import Node, ServerContext
from raftkv.server.disk import PIECE_BYTES_MAX

_SINCE = "raftkv 0.1.0"
_LEASE_MS_MAX: Final = 600_000
_PAUSE_MS_MAX: Final = 10_000
_POLL_S: Final = 0.01
_ATTEMPTS: Final = 3
"""The number of attempts to get a snapshot that is recent enough. One may be spent on an older snapshot that is still
being written, and one on a snapshot that fails to start.
"""
_backup_command = partial(command, flags="admin noscript no_multi", group="raft", since=_SINCE, scope="server")

declare_help("RAFT.BACKUP", "raft", _SINCE)


@_backup_command(
    "RAFT.BACKUP BEGIN",
    arity=-2,
    syntax="[STALE] [EVENTUAL] [SHARD]",
    summary="Open a snapshot of this node for reading. It covers every write acknowledged so far; STALE uses the latest existing "
    "snapshot and needs no leader. Returns the id, log position and size. EVENTUAL appends a new snapshot of the "
    "eventual databases. A shard requires SHARD, because its snapshot is not the whole cluster's.",
    complexity="O(N) with N the number of keys; O(1) with STALE alone",
)
async def backup_begin(context: ServerContext, argv: Argv) -> Reply:
    options = {word.upper() for word in argv[2:]}
    if len(options) < len(argv) - 2 or options - {b"STALE", b"EVENTUAL", b"SHARD"}:
        raise CommandError("syntax error")
    node, stale = context.node, b"STALE" in options
    if node.shards.enabled and b"SHARD" not in options:
        raise CommandError("this node holds only one shard; back up all with a current raftkv backup", code="SHARDED")
    if not stale:
        await _ensure_current_snapshot(node)
        node.move_hold.resume(*node.move_hold.pauses)
    found = await _open_snapshot(node, stale=stale)
    try:
        eventual, about = await _eventual_part(node) if b"EVENTUAL" in options else (None, {})
    except BaseException:
        found.file.close()
        raise
    status = node.replicator.status()
    reply: dict[bytes, Reply] = {
        b"id": node.backups.hold(found, eventual),
        b"index": found.index,
        b"term": found.term,
        b"size": found.size_bytes,
        b"cluster": status.cluster_id.encode(),
        b"node": status.node_id.encode(),
        b"program": f"raftkv {__version__}".encode(),
        b"piece": PIECE_BYTES_MAX,
        b"left_out": b"" if eventual else ",".join(map(str, node.machine.eventual)).encode(),
    }
    return {**reply, **about}


async def _eventual_part(node: Node) -> tuple[OpenSnapshot | None, dict[bytes, Reply]]:
    """Write a snapshot of the eventual databases for a backup. Return the snapshot and the reply fields that describe
    it, or (None, {}) if backups have no such part.
    """
    if node.eventual is None or not node.eventual.belongs_in_backups:
        return None, {}
    from raftkv.server.eventual import catch_up, write_snapshot

    store = node.eventual.store
    missing = await catch_up(node.eventual.replicator, node.calls)
    async with node.backups.writing:
        about: dict[bytes, Reply] = {
            b"eventual_databases": ",".join(map(str, sorted(store.views))).encode(),
            b"eventual_keys": sum(view.size for view in store.views.values()),
            b"eventual_missing": ",".join(missing).encode(),
            b"eventual_quarantined": store.withheld.total(),
        }
        snapshot = await write_snapshot(store, node.settings.data_dir, node.settings.snapshot_level)
    return snapshot, about | {b"eventual_size": snapshot.size_bytes}


async def _open_snapshot(node: Node, *, stale: bool) -> OpenSnapshot:
    try:
        found = node.replicator.open_snapshot()
        if found is None and not stale:  # the snapshot file was deleted by hand
            await completed(node.replicator.take_snapshot)
            found = node.replicator.open_snapshot()
    except OSError as error:
        raise CommandError(f"the snapshot cannot be opened: {error.strerror or error}; try another node") from error
    if found is None:
        raise CommandError("this node has no snapshot yet; retry without STALE, or write one with RAFT.SNAPSHOT")
    return found


async def _ensure_current_snapshot(node: Node) -> None:
    """Ensure that a snapshot covers every write acknowledged so far, anywhere in the cluster."""
    await completed(node.replicator.read_barrier)
    wanted = node.replicator.status().applied_index
    for _ in range(_ATTEMPTS):
        if node.replicator.status().snapshot_index >= wanted:
            return
        await _take_snapshot(node)
    if node.replicator.status().snapshot_index < wanted:
        raise NoLeaderError(
            f"no snapshot of entry {wanted} could be written; see the node's log, or try another node", code="ERR"
        )


async def _take_snapshot(node: Node) -> None:
    """Write a snapshot, or wait for one that is being written. Paused transactions go on once a new one has begun."""
    replicator, hold = node.replicator, node.move_hold
    is_new = replicator.status().saving_s < 0
    written = asyncio.ensure_future(completed(replicator.take_snapshot))
    try:
        while is_new and hold.pauses and not written.done():
            if replicator.status().saving_s >= 0:
                hold.resume(*hold.pauses)
            await asyncio.wait([written], timeout=_POLL_S)
        await written
    finally:
        written.cancel()


@_backup_command(
    "RAFT.BACKUP READ",
    arity=5,
    syntax="id offset length",
    summary="Read bytes of the snapshot. Returns fewer than length at the end, and at most the piece size that BEGIN returned.",
    complexity="O(N) with N the length",
)
async def backup_read(context: ServerContext, argv: Argv) -> Reply:
    number, offset, length = (parse_int(item, low=0) for item in argv[2:])
    return await context.node.backups.read(number, offset, length)


@_backup_command(
    "RAFT.BACKUP END",
    arity=3,
    syntax="id",
    summary="Release the snapshot. A snapshot that is not read for a minute is released automatically.",
)
def backup_end(context: ServerContext, argv: Argv) -> Reply:
    context.node.backups.end(parse_int(argv[2], low=0))
    return OK


@_backup_command(
    "RAFT.BACKUP HOLD",
    arity=3,
    syntax="milliseconds",
    summary="On a shard's leader, start no move of slots for this long, or until the connection closes. Waits for an open "
    "move, and returns the shard's ranges as first slot, last slot and epoch.",
    complexity="O(N) with N the number of ranges",
)
async def backup_hold(context: ServerContext, argv: Argv) -> Reply:
    lease_ms = parse_int(argv[2], f"the lease must be 1 to {_LEASE_MS_MAX} milliseconds", low=1, high=_LEASE_MS_MAX)
    node, client, state = context.node, context.client, context.node.machine.shards
    if state.number is None:
        raise CommandError("this cluster is not sharded")
    node.move_hold.hold(client.id, lease_ms / 1000)
    client.on_close(node.move_hold, lambda closed: node.move_hold.release(closed.id))
    await completed(node.replicator.read_barrier)
    deadline = node.clock.monotonic() + lease_ms / 1000
    while node.shards.control.mover.moving or state.outgoing is not None:
        if node.clock.monotonic() > deadline:
            raise BusyError("a move of slots is still open; see raftkv shards status")
        await asyncio.sleep(_POLL_S)
    return [[item.first, item.last, item.epoch] for item in state.map.ranges() if item.shard == state.number]


@_backup_command(
    "RAFT.BACKUP PAUSE",
    arity=3,
    syntax="milliseconds",
    summary="On a shard's leader, wait until no transaction across slots is prepared, and hold back new ones for this long, "
    "or until BEGIN has started a snapshot or the connection closes. Returns the number of transactions across shards "
    "that the shard has committed. 0 ends the pause.",
)
async def backup_pause(context: ServerContext, argv: Argv) -> Reply:
    pause_s = (
        parse_int(argv[2], f"the pause must be 0 to {_PAUSE_MS_MAX} milliseconds", low=0, high=_PAUSE_MS_MAX) / 1000
    )
    node, client, hold = context.node, context.client, context.node.move_hold
    if node.machine.shards.number is None:
        raise CommandError("this cluster is not sharded")
    if not pause_s:
        hold.resume(client.id)
        return OK

    async def take_turn() -> None:
        end_turn = await node.shards.control.participant.queue.turn(EVERYTHING, pause_s)
        hold.pause(client.id, end_turn, pause_s)  # here, so that it ends even if the client has left meanwhile

    client.on_close(hold, lambda closed: hold.release(closed.id))
    if client.id not in hold.pauses:
        await node.shards.spawn(take_turn())
    await completed(node.replicator.read_barrier)
    state = node.machine.transactions
    if state.prepared:
        raise BusyError("this node cannot hold back transactions; send the command to the leader of its shard")
    return state.decided.total() + state.committed.total()

"""RAFT.BACKUP: the state of this node as a file, in pieces. ``raftkv backup`` makes a backup of it.

What is handed out is a snapshot, byte for byte, with the checksums that it was written with.
"""

from __future__ import annotations

from typing import Final

from raftkv import __version__
from raftkv.commands.args import parse_int
from raftkv.commands.registry import Argv, command
from raftkv.errors import CommandError, NoLeaderError
from raftkv.protocol.replies import OK, Reply
from raftkv.replicator import OpenSnapshot
from raftkv.server.clients import completed
from raftkv.server.commands.common import declare_help
from raftkv.server.context import Node, ServerContext
from raftkv.server.disk import PIECE_BYTES_MAX
from raftkv.versions import V4

_SINCE = "raftkv 0.1.0"
_ATTEMPTS: Final = 3
"""One snapshot may be under way that began too early, and one may fail to begin."""

declare_help("RAFT.BACKUP", "raft", _SINCE)


@command("RAFT.BACKUP BEGIN", arity=-2, flags="admin noscript no_multi", group="raft", since=_SINCE, scope="server",
         syntax="[STALE] [EVENTUAL]",
         summary="Hold a snapshot of this node for reading; it covers all that was acknowledged before, or is the newest there is "
         "with STALE (which needs no leader). Answers its id, what it covers and its size. With EVENTUAL, a new snapshot of "
         "eventual databases follows it.",
         complexity="O(N) with N the number of keys; O(1) with STALE alone")  # fmt: skip
async def backup_begin(context: ServerContext, argv: Argv) -> Reply:
    options = {word.upper() for word in argv[2:]}
    if len(options) < len(argv) - 2 or options - {b"STALE", b"EVENTUAL"}:
        raise CommandError("syntax error")
    node, stale = context.node, b"STALE" in options
    if not stale:
        await _snapshot_of_now(node)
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
    """A snapshot of eventual databases and the reply's fields about it.

    There is none below cluster version 4, where a backup must stay readable by the former release.
    """
    if node.eventual is None or not node.eventual.store.views or node.machine.cluster_version < V4:
        return None, {}
    from raftkv.server.eventual import catch_up, write_snapshot

    store = node.eventual.store
    missing = await catch_up(node.eventual.exchange, node.calls)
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
        if found is None and not stale:  # what covers it was removed by hand
            await completed(node.replicator.take_snapshot)
            found = node.replicator.open_snapshot()
    except OSError as error:
        raise CommandError(f"the snapshot cannot be opened: {error.strerror or error}; ask another node") from error
    if found is None:
        raise CommandError("this node has no snapshot yet; ask without STALE, or write one with RAFT.SNAPSHOT")
    return found


async def _snapshot_of_now(node: Node) -> None:
    """Have a snapshot that covers every write acknowledged before, anywhere in the cluster."""
    await completed(node.replicator.read_barrier)
    wanted = node.replicator.status().applied_index
    for _ in range(_ATTEMPTS):
        if node.replicator.status().snapshot_index >= wanted:
            return
        await completed(node.replicator.take_snapshot)
    if node.replicator.status().snapshot_index < wanted:
        raise NoLeaderError(
            f"no snapshot of entry {wanted} came about; see the node's log, or ask another one", code="ERR"
        )


@command("RAFT.BACKUP READ", arity=5, flags="admin noscript no_multi", group="raft", since=_SINCE, scope="server",
         syntax="id offset length",
         summary="Bytes of the snapshot; fewer than length at its end, and never more than the piece that BEGIN answered.",
         complexity="O(N) with N the length")  # fmt: skip
async def backup_read(context: ServerContext, argv: Argv) -> Reply:
    number, offset, length = (parse_int(one, low=0) for one in argv[2:])
    return await context.node.backups.read(number, offset, length)


@command("RAFT.BACKUP END", arity=3, flags="admin noscript no_multi", group="raft", since=_SINCE, scope="server", syntax="id",
         summary="Let the snapshot go. One that nobody read for a minute goes by itself.")  # fmt: skip
def backup_end(context: ServerContext, argv: Argv) -> Reply:
    context.node.backups.end(parse_int(argv[2], low=0))
    return OK

"""ROLE, WAIT and WAITAOF: Raft replication presented as a Redis master with replicas.

Sources: https://redis.io/docs/latest/commands/role/, wait/, waitaof/ (7.2).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Final

from raftkv.commands.args import parse_int
from raftkv.commands.registry import Argv, command
from raftkv.commands.routing import Merge, all_shards
from raftkv.errors import NodeStoppedError, RaftKVError
from raftkv.protocol.replies import Reply
from raftkv.replicator import ReplicationStatus
from raftkv.server.client_state import completed, succeeded
from raftkv.server.commands.common import read_timeout_ms, while_blocked
from raftkv.server.commands.sentinel import SENTINEL_USER, sentinel_role
from raftkv.server.commands.topology import leader, members
from raftkv.server.context import Node, ServerContext

if TYPE_CHECKING:
    from raftkv.eventual.replication import EventualReplicator

_WAIT_POLL_S: Final = 0.005
"""The polling interval of WAIT. It is shorter than the heartbeat interval, within which a follower acknowledges."""
_RETRY_DELAY_S: Final = 0.1
"""The delay before retrying a member that did not reply, and between checks of the membership."""
_NOT_NEGATIVE: Final = "value is out of range, must be positive"


@command(
    "ROLE",
    arity=1,
    flags="noscript loading stale fast dangerous",
    acl_categories="admin",
    group="server",
    since="2.8.12",
    scope="server",
    summary="Return master and the replicas on the leader, or slave and the leader's address on other nodes.",
)
def role(context: ServerContext, _argv: Argv) -> Reply:
    if context.client.user == SENTINEL_USER:
        return sentinel_role()
    status = context.node.replicator.status()
    found = members(context.node)
    if status.role == "leader":
        replicas = [member for member in found if not member.is_self and member.reachable]
        return [
            b"master",
            status.commit_index,
            [[member.host.encode(), str(member.port).encode(), str(member.offset).encode()] for member in replicas],
        ]
    if context.client.standalone:
        return [b"master", status.applied_index, []]
    head = leader(found)
    if head is None:
        return [b"slave", b"", 0, b"connect", status.applied_index]
    return [b"slave", head.host.encode(), head.port, b"connected", status.applied_index]


# ---------------------------------------------------------------- WAIT
def followers_holding(status: ReplicationStatus, index: int) -> int:
    """Return a lower bound on the number of voting followers that have the committed entry ``index`` on disk.

    Any member knows that a committed entry is on a majority, which includes the leader. During an uncommitted
    membership change the set of voters is uncertain, so the bound may be one lower. The leader can do better, because
    it knows each follower's match index. Learners do not count, because their copies play no part in an election.
    """
    by_commit = (status.voters - status.changing) // 2
    if status.role != "leader":
        return by_commit
    return max(by_commit, sum(peer.voter and peer.match_index >= index for peer in status.peers.values()))


@command(
    "WAIT",
    arity=3,
    flags="noscript",
    group="connection",
    since="3.0.0",
    scope="server",
    syntax="numreplicas timeout",
    summary="Wait until numreplicas followers hold all acknowledged writes, and return how many do (at most numreplicas).",
    routing=all_shards(Merge.MIN),
)
def wait(context: ServerContext, argv: Argv) -> Reply | Awaitable[Reply]:
    """WAIT: return the number of followers that hold every write acknowledged so far.

    An acknowledged write is already on a majority, so the command blocks only if the client asks for more followers
    than that. Unlike in Redis, asking for more followers than exist does not block forever: the reply is the number
    that exist.
    """
    wanted, timeout_ms = parse_int(argv[1]), read_timeout_ms(argv[2])
    eventual = context.node.eventual
    if eventual is not None and context.client.db in eventual and context.may_block:
        return while_blocked(context, _wait_eventual(context.node, eventual.replicator, wanted, timeout_ms))
    status = context.node.replicator.status()
    held = followers_holding(status, status.commit_index)
    if context.may_block and held < min(wanted, status.voters - 1):
        return while_blocked(context, _wait(context.node, wanted, timeout_ms))
    return max(0, min(wanted, held))


async def _wait(node: Node, wanted: int, timeout_ms: int) -> Reply:
    status = node.replicator.status()
    index = status.commit_index
    deadline = node.clock.monotonic() + timeout_ms / 1000
    while True:
        held = followers_holding(status, index)
        if held >= min(wanted, status.voters - 1) or (timeout_ms and node.clock.monotonic() >= deadline):
            return max(0, min(wanted, held))
        await asyncio.sleep(_WAIT_POLL_S)
        status = node.replicator.status()


async def _wait_eventual(node: Node, exchange: EventualReplicator, wanted: int, timeout_ms: int) -> Reply:
    """Handle WAIT for an eventually consistent database: wait for peers to receive this node's earlier writes, and
    return how many peers have them.
    """
    position, deadline = exchange.backlog.head, node.clock.monotonic() + timeout_ms / 1000
    exchange.request_acks(node.clock.monotonic())
    while True:
        held = exchange.count_acknowledged(position)
        if held >= min(wanted, len(exchange.peers)) or (timeout_ms and node.clock.monotonic() >= deadline):
            return max(0, min(wanted, held))
        await asyncio.sleep(_WAIT_POLL_S)


# ---------------------------------------------------------------- WAITAOF
async def acknowledged_index(node: Node) -> int:
    """Return a log index at or after every write that this node has acknowledged to its clients. The index is committed
    and applied on this node.

    The local applied index alone could be too low, because a forwarded write can be acknowledged before this node
    applies it. So this first waits for a read barrier, and raises the barrier's error if it fails.
    """
    replicator = node.replicator

    def start(done: Callable[[int, RaftKVError | None], None]) -> None:
        replicator.read_barrier(
            lambda _, error: done(0 if error is not None else replicator.status().applied_index, error)
        )

    return await completed(start)


async def sync_local(node: Node, index: int) -> int:
    """Fsync this node's log through the committed entry ``index``, and return the synced index."""
    await succeeded(partial(node.replicator.await_synced, index))
    return node.replicator.status().synced_index


async def sync_peer(node: Node, peer: str, index: int) -> int:
    """Ask a peer to fsync its log through ``index``, and return ``index``. Raises RaftKVError if it does not
    confirm.
    """
    await completed(partial(node.calls.call, peer, "sync", index))
    return index


@dataclass(slots=True)
class _SyncProgress:
    """The members known to have fsynced the requested index."""

    local: bool = False
    peers: set[str] = field(default_factory=set)


async def _retry_sync_local(node: Node, index: int, progress: _SyncProgress) -> None:
    while not progress.local:
        try:
            await sync_local(node, index)
            progress.local = True
        except NodeStoppedError:
            raise  # the disk has failed, so retrying is pointless
        except RaftKVError:
            await asyncio.sleep(_RETRY_DELAY_S)


async def _retry_sync_peer(node: Node, peer: str, index: int, progress: _SyncProgress) -> None:
    while peer not in progress.peers:
        try:
            await sync_peer(node, peer, index)
            progress.peers.add(peer)
        except RaftKVError:
            await asyncio.sleep(_RETRY_DELAY_S)


async def _sync_until(node: Node, wants_local: bool, wanted: int, progress: _SyncProgress) -> None:
    """Wait until all acknowledged writes are fsynced on ``wanted`` other voters, and on this node if ``wants_local``.

    If there are fewer than ``wanted`` other voters, wait for all of them.
    """
    index = await acknowledged_index(node)
    status = node.replicator.status()
    tasks: dict[str, asyncio.Task[None]] = {}
    try:
        progress.local = status.synced_index >= index
        if wants_local and not progress.local:
            tasks[status.node_id] = asyncio.create_task(_retry_sync_local(node, index, progress))
        while True:
            voters = {peer.node_id for peer in node.replicator.status().peers.values() if peer.voter}
            progress.peers &= voters
            for gone in tasks.keys() - voters - {status.node_id}:
                tasks.pop(gone).cancel()  # if it rejoins, it must fsync again
            if wants_local <= progress.local and len(progress.peers) >= min(wanted, len(voters)):
                return
            for peer in sorted(voters - tasks.keys()) if wanted else ():
                tasks[peer] = asyncio.create_task(_retry_sync_peer(node, peer, index, progress))
            pending = [task for task in tasks.values() if not task.done()]
            finished, _ = await asyncio.wait(pending, timeout=_RETRY_DELAY_S, return_when=asyncio.FIRST_COMPLETED)
            for task in finished:
                task.result()  # re-raise any error
    finally:
        for task in tasks.values():
            task.cancel()


async def _waitaof(node: Node, wants_local: bool, wanted: int, timeout_ms: int) -> Reply:
    progress = _SyncProgress()
    try:
        async with asyncio.timeout(timeout_ms / 1000 or None):
            await _sync_until(node, wants_local, wanted, progress)
    except TimeoutError:
        pass  # reply with the counts reached so far
    return [int(progress.local), len(progress.peers)]


@command(
    "WAITAOF",
    arity=4,
    flags="noscript blocking",
    group="connection",
    since="7.2.0",
    scope="server",
    syntax="numlocal numreplicas timeout",
    summary="Fsync all acknowledged writes on this node and on numreplicas other voters.",
    routing=all_shards(Merge.MIN),
)
def waitaof(context: ServerContext, argv: Argv) -> Reply | Awaitable[Reply]:
    """Handle WAITAOF. Return two numbers: 1 if this node has fsynced the earlier writes (else 0), and how many other
    voters have fsynced them. This works under any ``fsync`` setting.

    Unlike in Redis, the command triggers the fsyncs instead of waiting for them, works on any member, and does not
    block forever if more members are requested than exist. Inside MULTI the command contacts no peers and returns what
    is already known.
    """
    wants_local = parse_int(argv[1], "value is out of range, value must between 0 and 1", low=0, high=1) == 1
    wanted = parse_int(argv[2], _NOT_NEGATIVE, low=0)
    timeout_ms = read_timeout_ms(argv[3])
    if context.may_block:
        return while_blocked(context, _waitaof(context.node, wants_local, wanted, timeout_ms))
    status = context.node.replicator.status()
    leads = status.role == "leader"  # on a follower, only the leader may know of the previous write
    return [int(leads and status.synced_index >= status.commit_index), 0]

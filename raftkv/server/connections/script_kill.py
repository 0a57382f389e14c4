"""SCRIPT KILL and FUNCTION KILL, which cannot wait for the log as other commands do."""

from __future__ import annotations

import asyncio
from typing import Final

from raftkv.commands.scripts.evaluation import not_busy_error
from raftkv.errors import RaftKVError
from raftkv.protocol.replies import OK, Reply
from raftkv.server.context import Node

POLL_S: Final = 0.05
"""Well below the time for which a node listens between two attempts at a script."""


async def kill_script(node: Node) -> Reply:
    """Abort the script that blocks the log, once this node has interrupted it. Raises RaftKVError.

    A follower may begin the script only after its leader has interrupted it. So there is no script to kill only if this node
    passes a read barrier, and a barrier that times out is repeated while there is a leader.
    """
    raft, clock = node.replicator, node.clock
    deadline = clock.monotonic() + node.settings.script_time_limit_s
    barrier = _barrier(node)
    while not raft.kill_script():
        if barrier.done():
            if (error := barrier.result()) is None:
                raise not_busy_error()
            if not raft.status().leader_id or clock.monotonic() > deadline:
                raise error
            if (barrier := _barrier(node)).done() and (refusal := barrier.result()) is not None:
                raise refusal
        await asyncio.wait([barrier], timeout=POLL_S)
    return OK


def _barrier(node: Node) -> asyncio.Future[RaftKVError | None]:
    passed: asyncio.Future[RaftKVError | None] = asyncio.get_running_loop().create_future()
    node.replicator.read_barrier(lambda _now_ms, error: passed.set_result(error))
    return passed

"""RAFT.VERIFY compares the replicas' state digests on demand. RAFT.REPAIR lets an operator choose the member whose
state to copy when no majority of replicas agrees.
"""

from __future__ import annotations

from raftkv.commands.args import syntax_error
from raftkv.commands.registry import Argv, command
from raftkv.protocol.replies import OK, Reply
from raftkv.server.context import ServerContext

_SINCE = "raftkv 0.1.0"


@command(
    "RAFT.VERIFY",
    arity=1,
    flags="admin noscript no_multi",
    group="raft",
    since=_SINCE,
    scope="server",
    summary="Start a full comparison of the replicas' data; a diverging minority is repaired. Send it to the leader.",
    complexity="O(N) with N the number of keys, in a child process of every member",
)
def raft_verify(context: ServerContext, _argv: Argv) -> Reply:
    context.node.integrity.verify()
    return OK


@command(
    "RAFT.REPAIR",
    arity=-2,
    flags="admin noscript no_multi",
    group="raft",
    since=_SINCE,
    scope="server",
    syntax="node-id | NO ONE",
    summary="Start replacing this node's state with another member's. The old snapshots are kept. NO ONE declares a disputed state correct.",
    complexity="O(N) with N the number of keys",
)
def raft_repair(context: ServerContext, argv: Argv) -> Reply:
    match argv[1:]:
        case [source]:
            context.node.integrity.repair_from(source.decode("utf-8", "replace"))
        case [no, one] if (no.upper(), one.upper()) == (b"NO", b"ONE"):
            context.node.integrity.keep_state()
        case _:
            raise syntax_error()
    return OK

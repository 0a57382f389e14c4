"""FAULT: partition a node from its peers, for testing. Requires the ``faults`` setting."""

from __future__ import annotations

from raftkv.commands.args import parse_int
from raftkv.commands.registry import Argv, command
from raftkv.errors import CommandError
from raftkv.protocol.replies import OK, Reply
from raftkv.server.context import Node, ServerContext

_SINCE = "raftkv 0.1.0"


def _check_allowed(node: Node) -> None:
    if not node.settings.faults:
        raise CommandError(
            "fault injection is disabled: start the nodes with the `faults` setting (raftkv dev --faults)"
        )


@command(
    "FAULT CUT",
    arity=-3,
    flags="admin noscript no_multi loading stale",
    group="server",
    since=_SINCE,
    scope="server",
    syntax="member|* [milliseconds]",
    summary="Partition this node from one peer or all peers, until FAULT HEAL or for the given time.",
)
def cut(context: ServerContext, argv: Argv) -> Reply:
    node = context.node
    _check_allowed(node)
    peers = node.replicator.status().peers
    name = argv[2].decode("utf-8", "backslashreplace")
    if name != "*" and name not in peers:
        raise CommandError(f"unknown peer '{name[:32]}'; the peers are: {', '.join(peers)}")
    if len(argv) > 4:
        raise CommandError("syntax error")
    ms = parse_int(argv[3], "milliseconds must be positive", low=1) if len(argv) > 3 else 0
    node.partition_from(set(peers) if name == "*" else {name}, ms)
    return OK


@command(
    "FAULT HEAL",
    arity=2,
    flags="admin noscript no_multi loading stale",
    group="server",
    since=_SINCE,
    scope="server",
    summary="Reconnect this node to all its peers.",
)
def heal(context: ServerContext, _argv: Argv) -> Reply:
    _check_allowed(context.node)
    context.node.partition_from(set(), 0)
    return OK

"""FAULT: partition a node from its peers, for testing. Requires the ``faults`` setting."""

from __future__ import annotations

from functools import partial

from raftkv.commands.args import parse_int
from raftkv.commands.registry import Argv, command
from raftkv.errors import CommandError
from raftkv.protocol.replies import OK, Reply
from raftkv.server.context import Node, ServerContext

_fault_command = partial(
    command, flags="admin noscript no_multi loading stale", group="server", since="raftkv 0.1.0", scope="server"
)


def _check_allowed(node: Node) -> None:
    if not node.settings.faults:
        raise CommandError(
            "fault injection is disabled: start the nodes with the `faults` setting (raftkv dev --faults)"
        )


def _select(argument: bytes, peers: set[str]) -> set[str]:
    name = argument.decode("utf-8", "backslashreplace")
    if name != "*" and name not in peers:
        raise CommandError(f"unknown peer '{name[:32]}'; the peers are: {', '.join(sorted(peers))}")
    return peers if name == "*" else {name}


def _parse_cut(node: Node, argv: Argv) -> tuple[set[str], int]:
    """Return the peers to cut off and the duration in milliseconds, which is 0 if none is given."""
    _check_allowed(node)
    peers = _select(argv[2], set(node.replicator.status().peers))
    if len(argv) > 4:
        raise CommandError("syntax error")
    return peers, parse_int(argv[3], "milliseconds must be positive", low=1) if len(argv) > 3 else 0


@_fault_command(
    "FAULT CUT",
    arity=-3,
    syntax="member|* [milliseconds]",
    summary="Partition this node from one peer or all peers, until FAULT HEAL or for the given time. Replaces earlier cuts.",
)
def cut(context: ServerContext, argv: Argv) -> Reply:
    context.node.faults.replace(*_parse_cut(context.node, argv))
    return OK


@_fault_command(
    "FAULT ADD",
    arity=-3,
    syntax="member|* [milliseconds]",
    summary="Like FAULT CUT, but keep this node's other cuts.",
)
def add(context: ServerContext, argv: Argv) -> Reply:
    context.node.faults.add(*_parse_cut(context.node, argv))
    return OK


@_fault_command(
    "FAULT REMOVE",
    arity=3,
    syntax="member|*",
    summary="End this node's cut of the link to one peer or all peers.",
)
def remove(context: ServerContext, argv: Argv) -> Reply:
    node = context.node
    _check_allowed(node)
    cuts = node.faults.cuts()
    # A peer that was cut off may have left the cluster since.
    node.faults.remove(_select(argv[2], {*cuts, *node.replicator.status().peers}))
    return OK


@_fault_command(
    "FAULT LIST",
    arity=2,
    summary="List the peers that this node has cut off, each with the milliseconds left, or -1 if the cut is not timed.",
)
def list_cuts(context: ServerContext, _argv: Argv) -> Reply:
    _check_allowed(context.node)
    return {peer.encode(): -1 if ms is None else ms for peer, ms in context.node.faults.cuts().items()}


@_fault_command(
    "FAULT HEAL",
    arity=2,
    summary="Reconnect this node to all its peers.",
)
def heal(context: ServerContext, _argv: Argv) -> Reply:
    _check_allowed(context.node)
    context.node.faults.remove(context.node.faults.cuts())
    return OK

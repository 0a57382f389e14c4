"""MODULE LIST. A node loads no modules, but clients look for these names before they use the built-in equivalents."""

from __future__ import annotations

from raftkv.commands.registry import Argv, command
from raftkv.protocol.replies import Reply
from raftkv.server.commands.common import declare_help
from raftkv.server.context import Node, ServerContext
from raftkv.versions import redis_modules


def module_descriptions(node: Node) -> list[Reply]:
    """Return the modules in the form of MODULE LIST and HELLO."""
    return [
        {b"name": name.encode(), b"ver": version, b"path": b"", b"args": []}
        for name, version in redis_modules(node.machine.cluster_version).items()
    ]


@command(
    "MODULE LIST",
    arity=2,
    flags="admin noscript",
    group="server",
    since="4.0.0",
    scope="server",
    summary="List the Redis modules whose commands are built in. Empty below cluster version 8, and without bf below 10.",
)
def module_list(context: ServerContext, _argv: Argv) -> Reply:
    return module_descriptions(context.node)


declare_help("MODULE", "server", "5.0.0")

"""MODULE LIST. A node loads no modules, but clients look for these names before they use the built-in equivalents."""

from __future__ import annotations

from typing import Final

from raftkv.commands.registry import Argv, command
from raftkv.protocol.replies import Reply
from raftkv.server.commands.common import declare_help
from raftkv.server.context import Node, ServerContext
from raftkv.versions import V8, V10

_VERSIONS: Final = {"search": 80800, "ReJSON": 80800, "timeseries": 80800, "vectorset": 1}
"""The module versions of Redis 8.8."""


def module_versions(node: Node) -> dict[str, int]:
    """Return the version of each module whose commands the cluster accepts."""
    if node.machine.cluster_version >= V10:
        return _VERSIONS | {"bf": 80800}
    return _VERSIONS if node.machine.cluster_version >= V8 else {}


def module_descriptions(node: Node) -> list[Reply]:
    """Return the modules in the form of MODULE LIST and HELLO."""
    return [
        {b"name": name.encode(), b"ver": version, b"path": b"", b"args": []}
        for name, version in module_versions(node).items()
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

"""Sends the commands that change every shard to shard 0 (:mod:`raftkv.server.catalog`), instead of this shard's log."""

from __future__ import annotations

from typing import Any

from raftkv.commands.cluster_wide import cluster_wide_handler
from raftkv.commands.registry import Command
from raftkv.server.client_state import Client, ResolvedCommand
from raftkv.server.connections.host import ConnectionHost
from raftkv.server.connections.reply_sequencer import ReplySequencer


def is_cluster_wide(node: ConnectionHost, client: Client, command: Command) -> bool:
    """Return whether the command must be ordered by shard 0. Eventual databases have their own scripts."""
    return cluster_wide_handler(command) is not None and node.catalog.enabled and not client.eventual


def run_cluster_wide(connection: ReplySequencer, resolved: ResolvedCommand) -> Any:
    """Return an awaitable of the reply to a cluster-wide command."""
    node, client = connection.node, connection.client
    return node.catalog.run(client.db, resolved.authorized)

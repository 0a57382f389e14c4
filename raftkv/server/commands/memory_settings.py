"""CONFIG GET and CONFIG SET for the memory settings. They are cluster-wide, because every member holds all the data."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Final

from raftkv.config import CLUSTER_WIDE, SETTINGS, change_all
from raftkv.machine.memory import settings_group
from raftkv.replicator import Applied
from raftkv.server.client_state import PendingGroup, completed
from raftkv.server.context import Node

RESET_VALUE: Final = "default"
"""The CONFIG SET value that removes a cluster-wide setting, so that each node returns to the value it was
started with.
"""


def normalize(name: str) -> str:
    """Return the name of a setting as the schema spells it."""
    return name.lower().replace("-", "_")


def is_shared(name: str) -> bool:
    """Return whether ``name``, in any spelling, is a cluster-wide setting."""
    return normalize(name) in CLUSTER_WIDE


def shared_view(node: Node) -> dict[str, str]:
    """Return the cluster-wide memory settings for CONFIG GET. ``maxmemory`` is given in bytes, as Redis tools
    expect.
    """
    shown = {SETTINGS[name].config_name: str(getattr(node.memory.settings, name)) for name in CLUSTER_WIDE}
    return shown | {"maxmemory": str(node.memory.limit)}


def shared_values(node: Node, pairs: Sequence[tuple[str, str]]) -> dict[str, str]:
    """Validate the name-value pairs and return them in the form stored in the log. Raises ConfigError."""
    checked = change_all(node.settings, [pair for pair in pairs if pair[1].lower() != RESET_VALUE])
    return {
        normalize(name): "" if value.lower() == RESET_VALUE else str(getattr(checked, normalize(name)))
        for name, value in pairs
    }


def changes_nothing(node: Node, values: dict[str, str]) -> bool:
    """Return whether a CONFIG SET of these memory settings would change nothing, as when a tool sets ``maxmemory 0`` on
    a node without a limit.

    Such a command needs no log entry. Skipping the entry lets the command succeed even while some members run an older
    release that could not read it.
    """
    untouched = not (node.memory.accounting_enabled or node.machine.memory.settings)
    return untouched and all(value in {"", str(getattr(node.settings, name))} for name, value in values.items())


async def replicate_settings(node: Node, values: dict[str, str]) -> None:
    """Commit new memory settings through Raft, and wait until this node has applied them. Raises the same errors as a
    write, and CommandError if a member cannot turn tiering on or off as the settings ask.
    """

    def submit(done: Applied) -> None:
        node.forwarder.submit(PendingGroup(settings_group(values), [], 2, done))

    def await_applied(index: int, done: Applied) -> None:
        # Report success even if the wait fails: the entry is committed, although this node may lag.
        node.replicator.await_applied(index, lambda _: done(None, None))

    await completed(node.replicator.read_barrier)
    if not changes_nothing(node, values):
        await node.tier_switch.check(values)
        await completed(partial(await_applied, int(str(await completed(submit)))))

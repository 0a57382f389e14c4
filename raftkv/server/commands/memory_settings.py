"""CONFIG GET and CONFIG SET of the settings of memory, which are the cluster's: every member holds all data."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Final

from raftkv.config import CLUSTER_WIDE, SETTINGS, change_all
from raftkv.machine.memory import setting
from raftkv.replicator import Applied
from raftkv.server.clients import GroupTicket, completed
from raftkv.server.context import Node

OWN: Final = "default"
"""The value that gives each node back what it was started with."""


def _declared(name: str) -> str:
    return name.lower().replace("-", "_")


def is_shared(name: str) -> bool:
    """Whether this is one of them, however it is spelt."""
    return _declared(name) in CLUSTER_WIDE


def shared_view(node: Node) -> dict[str, str]:
    """As they hold now; ``maxmemory`` in bytes, which is what tools expect."""
    shown = {SETTINGS[name].config_name: str(getattr(node.memory.settings, name)) for name in CLUSTER_WIDE}
    return shown | {"maxmemory": str(node.memory.limit)}


def shared_values(node: Node, pairs: Sequence[tuple[str, str]]) -> dict[str, str]:
    """What these pairs say, as the log has it. Raises ConfigError."""
    checked = change_all(node.settings, [pair for pair in pairs if pair[1].lower() != OWN])
    return {
        _declared(name): "" if value.lower() == OWN else str(getattr(checked, _declared(name))) for name, value in pairs
    }


def changes_nothing(node: Node, values: dict[str, str]) -> bool:
    """A tool confirms that there is no limit. That needs no entry, which members of an older version could not read."""
    untouched = not (node.memory.counts or node.machine.memory.settings)
    return untouched and all(value in {"", str(getattr(node.settings, name))} for name, value in values.items())


async def share(node: Node, values: dict[str, str]) -> None:
    """Give them to all members, and wait until they hold here. Raises what a write raises."""

    def submit(done: Applied) -> None:
        node.forwarder.submit(GroupTicket(setting(values), [], 2, done))

    def await_applied(index: int, done: Applied) -> None:
        node.replicator.await_applied(index, lambda _: done(None, None))  # it is committed, even if this node lags

    await completed(node.replicator.read_barrier)
    if not changes_nothing(node, values):
        await completed(partial(await_applied, int(str(await completed(submit)))))

"""CONFIG GET and CONFIG SET for the settings of the whole keyspace (:mod:`raftkv.machine.settings`).

Limits, and the settings of connections, stay with their node or shard. These two decide what happens to any key:

* ``notify-keyspace-events`` applies to all nodes of all shards, because a subscriber may be served by any of them.
* ``maxmemory-policy`` applies to all shards if the connection sees them as one keyspace. Otherwise it is a memory setting
  like the others. So is any change to or from ``tier``, because a shard must first check its disks and its RAM.
  Any other change to or from a function applies to all shards, also to later ones, because protected keys can move.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from raftkv.config import SETTINGS, TIER_POLICY, change_all
from raftkv.config.policies import is_function
from raftkv.machine.settings import EVICTION_POLICY, NOTIFICATIONS, Changes
from raftkv.server.commands.memory_settings import RESET_VALUE, normalize
from raftkv.server.context import Node, ServerContext


def is_keyspace_wide(name: str) -> bool:
    """Return whether ``name``, in any spelling, is a setting of the whole keyspace on every connection."""
    return normalize(name) == NOTIFICATIONS


def keyspace_view(node: Node) -> dict[str, str]:
    """Return those settings for CONFIG GET."""
    value = node.machine.settings.get(NOTIFICATIONS, node.settings.notify_keyspace_events)
    return {SETTINGS[NOTIFICATIONS].config_name: value}


def keyspace_values(node: Node, pairs: Sequence[tuple[str, str]]) -> Changes:
    """Validate the name-value pairs of such settings, and return them as they are logged. Raises ConfigError."""
    change_all(node.settings, [(name, "" if value.lower() == RESET_VALUE else value) for name, value in pairs])
    return {normalize(name): None if value.lower() == RESET_VALUE else value for name, value in pairs}


def can_stay_local(node: Node, values: Changes) -> bool:
    """Return whether changing this node's own settings would give it these values."""
    return all(value is not None and node.machine.settings.get(name, value) == value for name, value in values.items())


def policy_for_all(context: ServerContext, memory: Mapping[str, str]) -> Changes:
    """Return the part of a change of memory settings that concerns the other shards too."""
    node, client, policy = context.node, context.client, memory.get(EVICTION_POLICY)
    if policy is None:
        return {}
    shared = node.machine.settings.get(EVICTION_POLICY, "")
    is_for_all = (client.standalone or client.whole_keyspace) if node.catalog.enabled else bool(shared)
    if not (is_for_all or is_function(policy) or is_function(shared)):
        return {}
    is_tiered = TIER_POLICY in {policy, node.settings.maxmemory_policy, node.memory.settings.maxmemory_policy}
    return {} if is_tiered else {EVICTION_POLICY: policy or None}

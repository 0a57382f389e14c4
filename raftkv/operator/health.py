"""Combines the health of a cluster's shards for its status. The rules are those of :mod:`raftkv.health`."""

from __future__ import annotations

from raftkv.health import Health, assess_shards
from raftkv.operator.observation import Observation
from raftkv.operator.record import Record


def of_cluster(seen: Observation, record: Record | None) -> Health:
    """Return the reasons of all shards, and the times to which all of them can be restored."""
    parts: dict[str, Health] = {}
    for index, recorded in enumerate(record.shards if record else ()):
        if recorded.phase != "founding":  # it has no slots yet
            state = seen.shard(index).nodes.state
            parts[seen.names(index).name] = state.health if state else Health(["no member runs"])
    if record and seen.directory and seen.directory.get("enabled"):
        # This adds transactions in doubt, the links between shards, and shards that the record lacks.
        own = {recorded.cluster_id for recorded in record.shards}
        covered = {"health": "", "reasons": (), "members": ()}
        listed = [item | covered if item["cluster_id"] in own else item for item in seen.directory["shards"]]
        parts["between shards"] = assess_shards(seen.directory | {"shards": listed})
    ranges = [part.restorable_ms for part in parts.values() if part.restorable_ms]
    first, last = max((first for first, _ in ranges), default=0), min((last for _, last in ranges), default=0)
    return Health(
        outages=[f"{name}: {reason}" for name, part in parts.items() for reason in part.outages],
        problems=[f"{name}: {reason}" for name, part in parts.items() for reason in part.problems],
        backup_problems=[f"{name}: {reason}" for name, part in parts.items() for reason in part.backup_problems],
        has_backups=any(part.has_backups for part in parts.values()),
        restorable_ms=(first, last) if 0 < first <= last else None,
    )

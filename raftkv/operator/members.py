"""Founds a shard, gives autopilot its desired members, and keeps a pod for each of them."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from raftkv.admin.autopilot import ShardState
from raftkv.operator import traffic, volumes
from raftkv.operator.admission import new_shard
from raftkv.operator.observation import Observation, Shard, is_deleted
from raftkv.operator.record import ShardRecord
from raftkv.operator.steps import Progress, SetMembers

REMOVED: Final = "this node was removed"
"""How the reason begins for which a removed member halts."""


def found(seen: Observation, index: int) -> ShardRecord:
    """Return the record of an additional shard. It gets the setting ``shard_only`` if shard 0's release knows that."""
    first = seen.shard(0).led
    return new_shard(seen, index, shard_only=first is not None and not first.missing_version)


def advance(seen: Observation, shard: Shard, record: ShardRecord, progress: Progress) -> ShardRecord:
    """Take the next step towards the spec's replicas, and return the shard's new record."""
    name, replicas, state = shard.names.name, seen.spec.replicas, shard.led
    undrained = traffic.drain(seen, shard, progress)
    if state is None:
        problems = "".join(f"; {pod}: {error}" for pod, error in list(shard.nodes.errors.items())[:1])
        progress.waiting.append(f"{name} has no leader{problems}")
        if record.phase == "founding" and replicas < record.size:
            progress.waiting.append(
                f"{name} can shrink only after its {record.size} pods have elected a leader; to start with fewer, "
                + ("first lower spec.shards" if shard.names.index else "delete the resource and its claims")
            )
        return record
    if record.phase == "founding":
        progress.events.append(f"{name} is founded as {record.cluster_id}; from now on, empty pods only join")
    record = replace(record, phase="running", voters=_voters(shard, state, record))
    wanted = shard.names.members(replicas)
    if state.missing_version:
        if set(state.voters) != set(wanted):
            progress.waiting.append(
                f"{name} needs cluster version {state.missing_version} to change its members, and has "
                f"{state.cluster_version}; upgrade spec.image"
            )
        return record
    record = replace(record, shard_only=shard.names.index > 0)
    spare = [pod for pod in shard.claims if pod not in shard.names.members(record.size)]
    if replicas > record.size:
        return _grow(shard, record, replicas, spare, progress)
    if not seen.spec.storage.retain:
        volumes.delete(shard, spare, "which is no longer a member's", progress)
    # The number of replicas fell and rose again, and a member was removed in between.
    removed = [pod for pod, node in state.nodes.items() if node.halted.startswith(REMOVED) and pod not in state.voters]
    volumes.delete(
        shard, [pod for pod in removed if pod in wanted and pod in shard.claims], "which cannot rejoin", progress
    )
    if set(state.desired) != set(wanted) and undrained:
        progress.waiting.append(f"clients are moving from {', '.join(undrained)} to the members that stay")
    elif set(state.desired) != set(wanted):
        progress.steps.append(SetMembers(shard.names.index, wanted, f"The desired members are {', '.join(wanted)}"))
        progress.waiting.append(f"{name} is changing its members")
    elif not state.settled:
        progress.waiting.append(f"{name} is changing its members: {state.waiting}")
    elif replicas < record.size and not state.learners:
        progress.events.append(f"Stopping the pods of {name} that are no longer members")
        return replace(record, size=replicas)
    return record


def _grow(shard: Shard, record: ShardRecord, replicas: int, spare: list[str], progress: Progress) -> ShardRecord:
    """Add pods, once the claims that earlier members left under their names are gone."""
    progress.waiting.append(f"{shard.names.name} is growing to {replicas} members")
    if reused := [pod for pod in spare if pod in shard.names.members(replicas)]:
        volumes.delete(shard, reused, "whose member was removed and cannot rejoin", progress)
        return record
    return replace(record, size=replicas)


def _voters(shard: Shard, state: ShardState, record: ShardRecord) -> dict[str, str]:
    voters = {}
    for pod in state.voters:
        node, claim = state.nodes.get(pod), shard.claims.get(pod)
        holds_data = node and node.has_data and claim and not is_deleted(claim)
        voters[pod] = claim["metadata"]["uid"] if claim and holds_data else record.voters.get(pod, "")
    return voters

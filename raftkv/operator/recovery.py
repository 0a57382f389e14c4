"""Detects that a shard has lost its quorum for good, and recovers it from a survivor on request.

The steps are those of docs/runbooks/quorum-loss.md. A request must quote the incident, which exists only from the loss
until the recovery. So a request that stays in the spec, or was made in advance, never forces a second recovery.
"""

from __future__ import annotations

import json

from msgspec.structs import replace

from raftkv.operator import jobs, volumes
from raftkv.operator.admission import new_cluster_id
from raftkv.operator.names import digest
from raftkv.operator.objects import new_object
from raftkv.operator.observation import Observation, Shard, is_deleted
from raftkv.operator.record import ShardRecord
from raftkv.operator.spec import Json
from raftkv.operator.steps import Progress


def survivors(shard: Shard, record: ShardRecord) -> list[str]:
    """Return the voters that may still have their data, the one with the newest log first."""
    nodes = shard.nodes.state.nodes if shard.nodes.state else {}

    def survives(pod: str) -> bool:
        if pod in nodes:
            return nodes[pod].has_data
        return pod in shard.claims and record.voters[pod] in {"", shard.claims[pod]["metadata"]["uid"]}

    return sorted(filter(survives, sorted(record.voters)), key=lambda pod: _position(shard, pod), reverse=True)


def _position(shard: Shard, pod: str) -> tuple[int, int]:
    node = shard.nodes.state.nodes.get(pod) if shard.nodes.state else None
    return (node.last_term, node.last_index) if node else (-1, -1)


def detect(seen: Observation, shard: Shard, record: ShardRecord) -> ShardRecord:
    """Return the record with an incident if the voters with data are no majority, and otherwise without one."""
    lost = shard.led is None and bool(record.voters) and len(survivors(shard, record)) <= len(record.voters) // 2
    return replace(record, incident=(record.incident or f"loss-{digest(record.cluster_id, seen.now)}") if lost else "")


def describe(shard: Shard, record: ShardRecord, *, sharded: bool) -> str:
    """Return the message of the condition QuorumLost."""
    if record.phase == "recovering":
        return f"{shard.names.name} is recovering from {record.survivor}"
    left = survivors(shard, record)
    text = f"{', '.join(sorted(set(record.voters) - set(left)))} lost their data, so {shard.names.name} has no quorum. "
    restore = "Mount the old volumes again, or create a new cluster with spec.restore"
    if not left:
        return f"{text}There is no survivor. {restore}"
    positions = {pod: _position(shard, pod) for pod in left}
    listed = (
        f"{pod} (term {term}, index {index})" if term >= 0 else f"{pod} (no answer)"
        for pod, (term, index) in positions.items()
    )
    text += f"Survivors: {', '.join(listed)}. "
    if sharded:
        return (
            f"{text}spec.recovery cannot recover a shard alone, because its log may lack a move of slots or a part of a "
            f"transaction. {restore}, or set spec.paused and follow docs/runbooks/quorum-loss.md"
        )
    request = json.dumps({"survivor": left[0], "incident": record.incident})
    return (
        f"{text}To continue from a survivor, losing the writes that had not reached it, set spec.recovery to {request}"
    )


def begin(seen: Observation, shard: Shard, record: ShardRecord, progress: Progress, *, sharded: bool) -> ShardRecord:
    """Start the recovery if the spec requests it for this incident."""
    request = seen.spec.recovery
    if request is None or request.incident != record.incident:
        return record
    left = survivors(shard, record)
    if sharded:
        refusal = "the operator cannot recover a shard alone"
    elif request.survivor not in left or request.survivor not in shard.claims:
        refusal = f"{request.survivor} is not a survivor"
    elif is_deleted(shard.claims[request.survivor]):
        refusal = f"the claim of {request.survivor} was deleted, and would go with its pod; take a backup with --stale"
    elif _position(shard, request.survivor) < _position(shard, left[0]):
        refusal = f"{left[0]} has a newer log than {request.survivor}, or is the only one to answer"
    else:
        progress.events.append(f"Stopping all pods, to recover from {request.survivor}")
        return replace(record, phase="recovering", survivor=request.survivor)
    progress.waiting.insert(0, f"spec.recovery is refused: {refusal}")
    return record


def advance(seen: Observation, shard: Shard, record: ShardRecord, progress: Progress) -> tuple[ShardRecord, list[Json]]:
    """Take the next step of a recovery. Return the new record, and the Job if it is to exist."""
    name, new_id = shard.names.recovery_job(record.incident), new_cluster_id(shard.names, record.incident)
    job = seen.jobs.get(name)
    if job is None and (shard.pods or (shard.stateful_set and shard.stateful_set["spec"]["replicas"])):
        progress.waiting.append("the recovery waits for all pods to stop")
        return record, []
    if job and job.stalled:
        if seen.spec.recovery is None:
            progress.events.append("The failed recovery is cancelled")
            return replace(record, phase="running", survivor="", incident=""), []
        progress.waiting.append(
            f"the recovery {'failed' if job.failed else 'is held up'}; correct the spec, delete the Job {name} to try "
            f"again, or remove spec.recovery: {job.problem or job.message}"
        )
    elif not (job and job.succeeded):
        progress.waiting.append(f"the Job {name} is recovering {record.survivor}")
    elif others := [pod for pod in shard.claims if pod != record.survivor]:
        volumes.delete(shard, others, "which belongs to the abandoned cluster", progress)
        progress.waiting.append("the recovery waits for the other claims to be deleted")
    else:
        copy = jobs.copy_path(record.incident)
        progress.events.append(f"Recovered from {record.survivor} as {new_id}; its former directory is kept in {copy}")
        voters = {record.survivor: record.voters[record.survivor]}
        return replace(record, phase="running", cluster_id=new_id, voters=voters, incident="", survivor=""), []
    spec = jobs.recover(seen.spec, shard.names, record.survivor, record.incident, new_id)
    return record, [new_object(seen, "Job", name, {"spec": spec})]

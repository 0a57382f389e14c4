"""Computes the steps of one pass from an observation. Nothing here or in the modules below does I/O."""

from __future__ import annotations

from dataclasses import dataclass, replace

from msgspec import structs

from raftkv.operator import (
    admission,
    guard,
    members,
    objects,
    recovery,
    restore,
    retention,
    rollout,
    rotation,
    shards,
    volumes,
)
from raftkv.operator.names import REVISION, record_name
from raftkv.operator.observation import Observation, annotation
from raftkv.operator.record import Record
from raftkv.operator.spec import Json, RefusedError, Storage
from raftkv.operator.steps import Apply, Patch, Progress


@dataclass(frozen=True, slots=True)
class Plan:
    """What one pass does. The steps assume the new record, so they are taken only if it has been saved."""

    record: Record | None
    save: Apply | None
    progress: Progress
    secrets: rotation.Rotation | None
    refusal: str
    """Why the spec is not applied to the cluster, which is only kept running."""


def plan(seen: Observation) -> Plan:
    """Return the next steps. Raises RefusedError if the resource is invalid and has no cluster to keep running."""
    progress, refusal, secrets = Progress(), "", None
    try:
        admission.check(seen)
    except RefusedError as error:
        if seen.own_record is None or seen.own_record.shards[0].phase == "restoring":
            raise
        refusal = str(error)
    if record := admission.admit(seen, progress):
        secrets = rotation.advance(seen, [seen.shard(index) for index in range(len(record.shards))], progress)
        record = _keep_running(seen, record, progress) if refusal else _apply_spec(seen, record, progress)
    guard.review(seen, record, progress)
    return Plan(record, _save(seen, record, progress) if record else None, progress, secrets, refusal)


def plan_retention(seen: Observation) -> Progress:
    """Return the steps that are taken even if the resource is paused, refused or deleted."""
    progress = Progress()
    retention.advance(seen, progress)
    guard.review(seen, seen.own_record, progress)
    return progress


def _keep_running(seen: Observation, record: Record, progress: Progress) -> Record:
    """Replace volumes and recover, with the members and the pod templates that the shards already have."""
    jobs: list[Json] = []
    for index in range(len(record.shards)):
        shard, size = seen.shard(index), record.shards[index].size
        replicas = min(size, len(shard.led.desired)) if shard.led and shard.led.desired else size
        unchanged = replace(seen, spec=structs.replace(seen.spec, replicas=replicas, storage=Storage()))
        record = _advance_shard(unchanged, record, index, jobs, progress)
        if shard.stateful_set and shard.stateful_set["spec"]["replicas"] != (count := record.shards[index].replicas):
            progress.steps.append(Patch("StatefulSet", shard.names.name, {"spec": {"replicas": count}}))
    objects.converge(seen, jobs, progress, pruned=("Job",))
    return record


def _apply_spec(seen: Observation, record: Record, progress: Progress) -> Record:
    wanted: list[Json] = []
    if record != seen.record:
        progress.waiting.append("the cluster is starting")  # its nodes are observed once there is a record
    elif record.shards[0].phase == "restoring":
        record, wanted = restore.advance(seen, record, progress)
    else:
        for index in range(len(record.shards)):
            record = _advance_shard(seen, record, index, wanted, progress)

    if seen.spec.restore and record.shards[0].phase != "restoring":
        record = structs.replace(record, restore_request=seen.spec.restore.target)
    observed = [seen.shard(index) for index in range(len(record.shards))]
    record = structs.replace(record, credentials=record.credentials or objects.credentials(seen))
    tls = rollout.tls_stage(seen, [pod for shard in observed for pod in shard.pods.values()])
    serving = [
        (shard, recorded.size, annotation(objects.template(seen, record, index, tls), REVISION))
        for index, (shard, recorded) in enumerate(zip(observed, record.shards, strict=True))
        if recorded.replicas
    ]
    if not any(recorded.incident for recorded in record.shards):  # survivors stay as they are
        rollout.advance(serving, seen.now, progress, hold=shards.is_moving(seen))
    if seen.nodes:
        record = shards.advance(seen, record, progress)
    for index in range(len(record.shards)):
        wanted += objects.of_shard(seen, record, index, tls)
    objects.converge(seen, wanted, progress)
    # These come last, because a volume that cannot grow must not hold up a change of the shards.
    for index, recorded in enumerate(record.shards):
        volumes.maintain(seen, seen.shard(index), recorded.size, progress)
    return record


def _advance_shard(seen: Observation, record: Record, index: int, wanted: list[Json], progress: Progress) -> Record:
    shard, recorded = seen.shard(index), record.shards[index]
    if recorded.phase == "recovering":
        recorded, jobs = recovery.advance(seen, shard, recorded, progress)
        wanted += jobs
        return record.with_shard(index, recorded)
    recorded = recovery.detect(seen, shard, members.advance(seen, shard, recorded, progress))
    if recorded.incident:
        recorded = recovery.begin(seen, shard, recorded, progress, sharded=len(record.shards) > 1)
    rollout.replace_volumes(shard, progress)
    return record.with_shard(index, recorded)


def _save(seen: Observation, record: Record, progress: Progress) -> Apply | None:
    body, found = objects.config_map(seen, record), seen.objects.get(("ConfigMap", record_name(seen.name)))
    if objects.contains(found, body):
        return None
    if found:  # the write fails if another operator has changed the record since this pass read it
        body["metadata"]["resourceVersion"] = found["metadata"]["resourceVersion"]
    return Apply(body, "; ".join(progress.events))

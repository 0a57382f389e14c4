"""Computes the steps of one pass from an observation. Nothing here or in the modules below does I/O."""

from __future__ import annotations

from dataclasses import dataclass

from raftkv.operator import (
    admission,
    members,
    objects,
    pods,
    recovery,
    restore,
    rollout,
    rotation,
    settings,
    shards,
    volumes,
)
from raftkv.operator.names import record_name
from raftkv.operator.observation import Observation
from raftkv.operator.record import Record
from raftkv.operator.spec import Json
from raftkv.operator.steps import Apply, Progress


@dataclass(frozen=True, slots=True)
class Plan:
    """What one pass does. The steps assume the new record, so they are taken only if it has been saved."""

    record: Record
    save: Apply | None
    progress: Progress
    secrets: rotation.Rotation


def plan(seen: Observation) -> Plan:
    """Return the next steps. Raises RefusedError if the resource is invalid."""
    admission.check(seen)
    progress = Progress()
    record = admission.admit(seen, progress)
    wanted: list[Json] = []
    if record != seen.record:
        progress.waiting.append("the cluster is starting")  # its nodes are observed once there is a record
    elif record.shards[0].phase == "restoring":
        record, wanted = restore.advance(seen, record, progress)
    else:
        for index in range(len(record.shards)):
            record = _advance_shard(seen, record, index, wanted, progress)

    observed = [seen.shard(index) for index in range(len(record.shards))]
    secrets = rotation.advance(seen, observed, progress)
    tls = rollout.tls_stage(seen, [pod for shard in observed for pod in shard.pods.values()])
    serving = [
        (shard, recorded.size, pods.revision(seen.spec, tls, settings.of_shard(seen.spec, record.settings, index)))
        for index, (shard, recorded) in enumerate(zip(observed, record.shards, strict=True))
        if recorded.phase in {"founding", "running"}
    ]
    if not any(recorded.incident for recorded in record.shards):  # survivors stay as they are
        rollout.advance(serving, seen.now, progress, hold=shards.is_moving(seen))
    if seen.nodes:
        record = shards.advance(seen, record, progress)
    for index in range(len(record.shards)):
        wanted += objects.of_shard(seen, record, index, tls)
    objects.converge(seen, wanted, progress)
    # These come last, because a volume that cannot grow must not hold up a change of the shards.
    for shard in observed:
        volumes.maintain(seen, shard, progress)
    return Plan(record, _save(seen, record, progress), progress, secrets)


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

"""Creates a cluster from a backup.

A Job restores the first pod of each shard as its only member, and autopilot then adds the others. The nodes' pods know
nothing of the restore, so a volume that is lost later is refilled by its peers and never from the backup.
"""

from __future__ import annotations

import json

from msgspec.structs import replace

from raftkv.operator import jobs, objects
from raftkv.operator.admission import new_cluster_id
from raftkv.operator.names import digest
from raftkv.operator.observation import Observation
from raftkv.operator.record import Record
from raftkv.operator.spec import Json, RefusedError
from raftkv.operator.steps import Progress


def advance(seen: Observation, record: Record, progress: Progress) -> tuple[Record, list[Json]]:
    """Take the next step of a restore. Return the new record, and the claims and Jobs that are to exist."""
    spec, request = seen.spec, seen.spec.restore
    if request is None or spec.shards != len(record.shards):
        raise RefusedError(
            "spec.shards cannot change and spec.restore must stay until the restore has finished; "
            "to start again, delete the resource and its claims"
        )
    shards = [seen.names(index) for index in range(spec.shards)]
    attempt = digest(request, spec.image, spec.resources)
    names = [f"{shard.name}-restore-{attempt}" for shard in shards]
    if any("-restore-" in name and name not in names for name in seen.jobs):
        progress.waiting.append("the Jobs of the former spec.restore are stopping")
        return record, []
    found = [seen.jobs.get(name) for name in names]
    results = [json.loads(job.message) for job in found if job and job.succeeded and job.message]
    if len(results) == len(shards):
        progress.events.append(f"Restored {sum(result['keys'] for result in results):,} keys from {request.source}")
        progress.waiting.append("the restored cluster is starting")
        restored = (
            replace(shard, phase="running", cluster_id=result["cluster_id"])
            for shard, result in zip(record.shards, results, strict=True)
        )
        return replace(record, shards=tuple(restored), restored_from=request.source), []
    wanted = []
    for shard, name, job in zip(shards, names, found, strict=True):
        if job and (job.failed or (job.succeeded and not job.message)):
            progress.waiting.append(
                f"the restore failed; correct spec.restore, or delete the Job {name} to try again: {job.message}"
            )
        if shard.pod(0) not in seen.shard(shard.index).claims:
            wanted.append(objects.claim(seen, shard, shard.pod(0)))
        body = jobs.restore(spec, request, shards, shard.index, new_cluster_id(shards[0], seen.uid))
        wanted.append(objects.new_object(seen, "Job", name, {"spec": body}))
    progress.waiting.append(f"restoring from {request.source}")
    return record, wanted

"""Creates a cluster from a backup.

A Job restores the first pod of each shard as its only member, and autopilot then adds the others. The nodes' pods know
nothing of the restore, so a volume that is lost later is refilled by its peers and never from the backup.

Shard 0 goes first and pins the point for the others, because the newest state changes while the source runs.
"""

from __future__ import annotations

from msgspec.structs import replace

from raftkv.operator import jobs, objects
from raftkv.operator.admission import new_cluster_id
from raftkv.operator.names import digest
from raftkv.operator.observation import Observation, is_deleted
from raftkv.operator.record import Record, Restored
from raftkv.operator.spec import Json, RefusedError, Restore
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
    attempt = digest(seen.uid, request, spec.image, spec.resources)
    names = [f"{shards[0].name}-restore-{attempt}"]
    if first := seen.jobs[names[0]].report if names[0] in seen.jobs else {}:
        names += [f"{shard.name}-restore-{digest(attempt, first)}" for shard in shards[1:]]
    # A deleted claim stays until its Job is gone, and takes the restored data with it.
    claims = [claim for shard in shards for claim in seen.shard(shard.index).claims.values()]
    if any(map(is_deleted, claims)) or any("-restore-" in name and name not in names for name in seen.jobs):
        progress.waiting.append("the restore waits for the Jobs and deleted claims of an earlier attempt to go")
        return record, []
    found = [seen.jobs.get(name) for name in names]
    reports = [job.report for job in found if job and job.report]
    # A shard's ID ends with the digest of the points of all shards.
    if len({report["cluster_id"].rpartition(".")[2] for report in reports}) > 1:
        progress.waiting.append(
            "the restore failed, because the shards reached different points; set spec.restore.toTime to a time that "
            "all have archived, or name one backup"
        )
    elif len(reports) == len(shards):
        return _finish(record, request, reports, progress), []
    wanted = []
    for shard, name, job in zip(shards, names, found, strict=False):
        if job and (job.failed or (job.succeeded and not job.report)):
            error = job.message.replace("--strict", "strict: true").replace("--to-time", "toTime")
            progress.waiting.append(
                f"the restore failed; correct spec.restore, or delete the Job {name} to try again: {error}"
            )
        elif job and job.problem:
            progress.waiting.append(job.problem)
        if shard.pod(0) not in seen.shard(shard.index).claims:
            wanted.append(objects.claim(seen, shard, shard.pod(0)))
        point = first.get("point", "") if shard.index else ""
        body = jobs.restore(spec, request, shards, shard.index, new_cluster_id(shards[0], seen.uid), point)
        wanted.append(objects.new_object(seen, "Job", name, {"spec": body}))
    if not progress.waiting:
        progress.waiting.append(f"restoring from {request.source}")
    return record, wanted


def _finish(record: Record, request: Restore, reports: list[Json], progress: Progress) -> Record:
    restored = Restored(
        request.to_time,
        reports[0].get("source", request.source),  # an image of release 0.2.0 reports only the ID and the keys
        reports[0].get("time", ""),
        sum(report["keys"] for report in reports),
        tuple(dict.fromkeys(warning for report in reports for warning in report.get("warnings", ()))),
    )
    progress.waiting.append("the restored cluster is starting")
    shards = (
        replace(shard, phase="running", cluster_id=report["cluster_id"])
        for shard, report in zip(record.shards, reports, strict=True)
    )
    return replace(record, shards=tuple(shards), restored_from=request.source, restored=restored)

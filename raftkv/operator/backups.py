"""Decides the step and the status of a RaftkvBackup, which runs once."""

from __future__ import annotations

from typing import Final

import msgspec

from raftkv.operator import jobs
from raftkv.operator.names import APP, ShardNames, digest
from raftkv.operator.objects import API_VERSIONS, owner_reference
from raftkv.operator.observation import Job
from raftkv.operator.spec import BackupSpec, ClusterSpec, Json
from raftkv.operator.status import Condition, with_conditions

FINAL: Final = ("Succeeded", "Failed")


def is_finished(resource: Json) -> bool:
    return resource.get("status", {}).get("phase") in FINAL


def job_name(resource: Json) -> str:
    metadata = resource["metadata"]
    return f"{metadata['name'][:40].rstrip('-.')}-{digest(metadata['uid'])}"


def decide(resource: Json, cluster: Json | None, job: Job | None, now: float) -> tuple[Json | None, Json]:
    """Return the Job to create, if any, and the new status."""
    request, namespace = msgspec.convert(resource["spec"], BackupSpec), resource["metadata"]["namespace"]

    def status(phase: str, message: str, address: str = "") -> Json:
        fields = {"phase": phase} | ({"address": address} if address else {})
        return with_conditions(resource, fields, [Condition("Complete", phase == "Succeeded", phase, message)], now)

    if job:
        address = job.raw["metadata"]["annotations"]["address"]
        if job.succeeded:
            return None, status("Succeeded", f"the backup is at {address}", address)
        return None, status("Failed" if job.failed else "Running", job.problem or job.message, address)
    if cluster is None:
        return None, status("Pending", f"there is no RaftkvCluster {request.cluster} in this namespace")
    spec = msgspec.convert(cluster["spec"], ClusterSpec)
    address = request.to or (f"{spec.backup.to.rstrip('/')}/manual/{job_name(resource)}" if spec.backup else "")
    if not address:
        return None, status("Pending", f"there is no destination; set spec.backup of {request.cluster}")
    shards = cluster.get("status", {}).get("shards", ())
    if not (shards and all("leader" in shard for shard in shards)):  # one that only rejects writes can be backed up
        return None, status("Pending", f"{request.cluster} is not available")
    metadata = {
        "name": job_name(resource),
        "namespace": namespace,
        "labels": {APP: jobs.JOB_APP},
        "annotations": {"address": address},
        "ownerReferences": [owner_reference(resource)],
    }
    body = jobs.backup(spec, ShardNames(namespace, request.cluster, 0), shards[0]["leader"], address)
    created = {"apiVersion": API_VERSIONS["Job"], "kind": "Job", "metadata": metadata, "spec": body}
    return created, status("Running", "", address)

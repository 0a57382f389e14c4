"""Finds the identity and the members of a cluster of which only the claims are left. A Job reads each volume."""

from __future__ import annotations

from itertools import count, takewhile

from raftkv.operator import jobs, objects
from raftkv.operator.names import claim_of, digest
from raftkv.operator.observation import Job, Observation, Shard, is_deleted, is_unbound
from raftkv.operator.record import ShardRecord
from raftkv.operator.spec import RefusedError
from raftkv.operator.steps import Progress


def read_shards(seen: Observation, progress: Progress) -> tuple[ShardRecord, ...]:
    """Return the shards that the claims hold, or nothing while that is unknown."""
    shards = list(takewhile(lambda shard: shard.claims or not shard.names.index, map(seen.shard, count())))
    if pods := [pod for shard in shards for pod in sorted(shard.pods)]:
        progress.waiting.append(f"the volumes are in use by {', '.join(pods)}; delete their StatefulSet if it exists")
        return ()
    wanted, ended = [], {}
    for shard in shards:
        for pod, claim in sorted(shard.claims.items()):
            if is_deleted(claim) or is_unbound(claim):
                continue
            name = f"{pod}-inspect-{digest(seen.uid, claim['metadata']['uid'])}"
            wanted.append(objects.new_object(seen, "Job", name, {"spec": jobs.inspect(seen.spec, shard.names, pod)}))
            if (job := seen.jobs.get(name)) and (job.succeeded or job.failed):
                ended[pod] = job
            else:
                progress.waiting.append(job.problem if job and job.problem else f"reading {claim_of(pod)}")
    if len(ended) == len(wanted):
        try:
            return tuple(_shard(shard, {pod: ended[pod] for pod in ended if pod in shard.claims}) for shard in shards)
        except RefusedError as error:  # the Jobs must still follow a corrected spec, and release deleted claims
            progress.waiting.append(f"the claims cannot be adopted: {error}")
    objects.converge(seen, wanted, progress, pruned=("Job",))
    return ()


def _shard(shard: Shard, ended: dict[str, Job]) -> ShardRecord:
    names = shard.names
    reports = {pod: report for pod, job in ended.items() if (report := job.report).get("members")}
    if not reports:
        errors = "".join(f"; {claim_of(pod)}: {job.message}" for pod, job in ended.items() if job.failed)
        raise RefusedError(f"none holds a member of {names.name}{errors}")
    if len({report["cluster_id"] for report in reports.values()}) > 1:
        listed = ", ".join(f"{claim_of(pod)} of {report['cluster_id']}" for pod, report in reports.items())
        raise RefusedError(f"they are of several clusters ({listed}); keep only those of one")
    newest = max(reports.values(), key=lambda report: (report["last_term"] or 0, report["last_index"] or 0))
    size = 1 + max(names.ordinal(member["node_id"]) or 0 for member in newest["members"])
    for member in newest["members"]:
        # Copies of another namespace's volumes would connect to the members that run there.
        if member["address"] not in {"", names.members(size).get(member["node_id"])}:
            raise RefusedError(
                f"their cluster has a member at {member['address']}; to copy a cluster, use spec.restore"
            )
    voters = {member["node_id"]: "" for member in newest["members"] if member["voter"]}
    return ShardRecord("running", newest["cluster_id"], names.peers(size), size, joined=names.index > 0, voters=voters)

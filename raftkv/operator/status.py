"""The status of a RaftkvCluster."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Final, NamedTuple

from raftkv.operator import recovery
from raftkv.operator.observation import Observation
from raftkv.operator.plan import Plan
from raftkv.operator.record import Record
from raftkv.operator.spec import Json

MESSAGE_LENGTH_MAX: Final = 1000


class Condition(NamedTuple):
    """A condition without its times."""

    type: str
    holds: bool
    reason: str
    message: str = ""


def timestamp(now: float) -> str:
    return datetime.fromtimestamp(now, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def with_conditions(resource: Json, fields: Json, conditions: list[Condition], now: float) -> Json:
    """Return a status. A condition keeps its time of transition for as long as its value stays."""
    before = {(one["type"], one["status"]): one for one in resource.get("status", {}).get("conditions", ())}
    generation = resource["metadata"]["generation"]
    listed = [
        {
            "type": one.type,
            "status": str(one.holds),
            "reason": one.reason,
            "message": one.message[:MESSAGE_LENGTH_MAX],
            "observedGeneration": generation,
            "lastTransitionTime": before.get((one.type, str(one.holds)), {}).get("lastTransitionTime", timestamp(now)),
        }
        for one in conditions
    ]
    return fields | {"observedGeneration": generation, "conditions": listed}


def identity(resource: Json) -> Json:
    """Return the fields of the present status from which a deleted record is written again."""
    return {key: value for key, value in resource.get("status", {}).items() if key in {"shards", "baseSettings"}}


def of_unchanged(seen: Observation, reason: str, message: str) -> Json:
    """Return the status after a pass that could take no step."""
    record = seen.record if seen.record and seen.record.owner == seen.uid else None
    return _status(seen, record, {}, [Condition("Ready", False, reason, message)])


def of_planned(seen: Observation, plan: Plan, problems: list[str]) -> Json:
    """Return the status after a pass. ``problems`` are the steps that were refused or failed."""
    waiting, secrets = [*problems, *plan.progress.waiting], plan.secrets
    if not secrets.applied:
        waiting.append(secrets.message)
    if seen.spec.paused:
        ready = Condition("Ready", False, "Paused", "spec.paused is set, so nothing is changed")
    elif waiting or plan.save:
        lost = any(shard.incident for shard in plan.record.shards)
        ready = Condition("Ready", False, "QuorumLost" if lost else "Progressing", "; ".join(waiting))
    else:
        ready = Condition("Ready", True, "Ready", "the cluster matches its spec")
    fields: Json = {}
    if secrets.applied and (own := seen.secret(seen.spec.secret_name)):
        fields["secretVersion"] = own["metadata"]["resourceVersion"]
    applied = Condition("SecretsApplied", secrets.applied, secrets.reason, secrets.message)
    return _status(seen, seen.record if seen.spec.paused else plan.record, fields, [ready, applied])


def _status(seen: Observation, record: Record | None, fields: Json, conditions: list[Condition]) -> Json:
    shards = [(seen.shard(index), recorded) for index, recorded in enumerate(record.shards if record else ())]
    # A shard that is being founded has no slots yet.
    leaderless = [shard.names.name for shard, recorded in shards if not shard.led and recorded.phase != "founding"]
    if leaderless or not (shards and shards[0][0].led):
        available = Condition("Available", False, "NoLeader", f"no leader: {', '.join(leaderless) or seen.name}")
    else:
        available = Condition("Available", True, "Serving", "every shard has a leader")
    lost = Condition("QuorumLost", False, "NoLoss")
    for shard, recorded in shards:
        if recorded.incident:
            reason = "Recovering" if recorded.phase == "recovering" else "VolumesLost"
            lost = Condition("QuorumLost", True, reason, recovery.describe(shard, recorded, sharded=len(shards) > 1))
            fields["incident"] = recorded.incident
    ready_pods = sum(pod.ready for shard, _ in shards for pod in shard.pods.values())
    fields["members"] = f"{ready_pods}/{seen.spec.replicas * seen.spec.shards}"
    if record:
        fields["shards"] = [
            {"name": shard.names.name, "clusterId": recorded.cluster_id, "voters": sorted(recorded.voters)}
            | ({"leader": shard.led.leader, "clusterVersion": shard.led.cluster_version} if shard.led else {})
            for shard, recorded in shards
        ]
        fields |= {"baseSettings": record.settings} if record.settings else {}
    else:
        fields |= identity(seen.resource)
    return with_conditions(seen.resource, fields, [*conditions, available, lost], seen.now)

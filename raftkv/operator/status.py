"""The status of a RaftkvCluster."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Final, NamedTuple

from raftkv.health import Health
from raftkv.operator import health, recovery, volumes
from raftkv.operator.observation import Observation
from raftkv.operator.plan import Plan
from raftkv.operator.record import Record, Restored
from raftkv.operator.spec import Json

MESSAGE_LENGTH_MAX: Final = 3000
"""It leaves room for the 2,048 bytes that Kubernetes keeps of a failed Job's output."""
RESTORABLE_STEP_MS: Final = 10_000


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
    return _status(seen, seen.own_record, {}, [Condition("Ready", False, reason, message)])


def of_planned(seen: Observation, plan: Plan, problems: list[str]) -> Json:
    """Return the status after a pass. ``problems`` are the steps that were refused or failed."""
    waiting, secrets = [*problems, *plan.progress.waiting], plan.secrets
    if secrets and not secrets.applied:
        waiting.append(secrets.message)
    found = health.of_cluster(seen, plan.record)
    if seen.spec.paused:
        ready = Condition("Ready", False, "Paused", "spec.paused is set, so nothing is changed")
    elif plan.refusal:
        ready = Condition("Ready", False, "Refused", "; ".join([plan.refusal, *waiting]))
    elif waiting:
        lost = plan.record is not None and any(shard.incident for shard in plan.record.shards)
        ready = Condition("Ready", False, "QuorumLost" if lost else "Progressing", "; ".join(waiting))
    elif reasons := found.outages + found.problems:
        ready = Condition("Ready", False, "Degraded", "; ".join(reasons))
    else:
        ready = Condition("Ready", True, "Ready", "the cluster matches its spec")
    if secrets is None:
        return _status(seen, None, {}, [ready])
    fields: Json = {}
    if secrets.applied and (own := seen.secret(seen.spec.secret_name)):
        fields["secretVersion"] = own["metadata"]["resourceVersion"]
    applied = Condition("SecretsApplied", secrets.applied, secrets.reason, secrets.message)
    return _status(seen, seen.own_record if seen.spec.paused else plan.record, fields, [ready, applied])


def _status(seen: Observation, record: Record | None, fields: Json, conditions: list[Condition]) -> Json:
    shards = [(seen.shard(index), recorded) for index, recorded in enumerate(record.shards if record else ())]
    found = health.of_cluster(seen, record)
    # A shard that is being founded has no slots yet.
    leaderless = [shard.names.name for shard, recorded in shards if not shard.led and recorded.phase != "founding"]
    if leaderless or not (shards and shards[0][0].led):
        available = Condition("Available", False, "NoLeader", f"no leader: {', '.join(leaderless) or seen.name}")
    elif found.outages:
        available = Condition("Available", False, "WritesFail", "; ".join(found.outages))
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
    if size := volumes.granted_size([shard for shard, _ in shards]):
        fields["storageSize"] = size
    conditions = [*conditions, available, lost]
    if found.restorable_ms:
        # Rounding down saves a write of the status in nearly every pass.
        first, last = (
            -(-found.restorable_ms[0] // 1000),
            found.restorable_ms[1] // RESTORABLE_STEP_MS * RESTORABLE_STEP_MS // 1000,
        )
        fields["restorable"] = {"from": timestamp(first), "to": timestamp(max(first, last))}
    if seen.spec.backup or found.has_backups:
        conditions.append(_backed_up(found, is_led=available.reason != "NoLeader"))
    if record and record.restored:
        fields["restore"], restored = _restore(record.restored)
        conditions.append(restored)
    return with_conditions(seen.resource, fields, conditions, seen.now)


def _backed_up(found: Health, *, is_led: bool) -> Condition:
    if found.backup_problems:
        return Condition("BackedUp", False, "Failing", "; ".join(found.backup_problems))
    if not is_led:
        return Condition("BackedUp", False, "NoLeader", "a shard without a leader is not backed up")
    if found.restorable_ms is None:
        return Condition("BackedUp", False, "Pending", "the nodes report no time that can be restored")
    return Condition("BackedUp", True, "Restorable", "status.restorable has the first and the last stored time")


def _restore(restored: Restored) -> tuple[Json, Condition]:
    fields = {"source": restored.source, "time": restored.time, "keys": restored.keys, "warnings": [*restored.warnings]}
    done = f"restored {restored.keys:,} keys from {restored.source}" + (restored.time and f", as of {restored.time}")
    reason = "Warnings" if restored.warnings else "Restored"
    return fields, Condition("Restored", True, reason, "; ".join([done, *restored.warnings]))

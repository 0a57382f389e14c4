"""One pass over one resource: observe, plan, take the steps, and report."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from raftkv.admin import autopilot
from raftkv.errors import RaftKVError
from raftkv.operator import backups, nodes, status
from raftkv.operator.kubernetes import MANAGER, Kubernetes, KubernetesError
from raftkv.operator.names import APP, CLAIM, claim_of
from raftkv.operator.objects import owner_reference
from raftkv.operator.observation import Observation, is_deleted
from raftkv.operator.observe import observe, with_message
from raftkv.operator.plan import plan, plan_retention
from raftkv.operator.spec import CLUSTER, Json, RefusedError
from raftkv.operator.steps import Apply, ChangeShards, Delete, Patch, Restart, SetMembers, Step

WARNINGS: Final = frozenset(
    {"Refused", "VolumesLost", "InvalidSecret", "Failed", "Warnings", "Degraded", "WritesFail", "Failing"}
)
"""The reasons of conditions that need the user."""

log: Final = logging.getLogger("raftkv.operator")


@dataclass(frozen=True, slots=True)
class Reconciler:
    """Takes the steps for resources. Its methods raise KubernetesError if they cannot observe or report."""

    kubernetes: Kubernetes
    is_leader: Callable[[], bool]

    def reconcile(self, resource: Json) -> None:
        self._report(resource, self._cluster(resource) if resource["kind"] == CLUSTER else self._backup(resource))

    def _cluster(self, resource: Json) -> Json:
        now, seen = time.time(), None
        try:
            seen = observe(self.kubernetes, resource, now)
            problems = self._take_all(seen, plan_retention(seen).steps)
            if is_deleted(resource):
                return status.of_unchanged(seen, "Failed", problems[0]) if problems else resource.get("status", {})
            planned = plan(seen)
        except RefusedError as error:
            if seen:
                return status.of_unchanged(seen, "Refused", str(error))
            refused = status.Condition("Ready", False, "Refused", str(error))
            return status.with_conditions(resource, status.identity(resource), [refused], now)
        if not seen.spec.paused:
            if planned.save and (problem := self._take(seen, planned.save)):
                return status.of_unchanged(seen, "Progressing", problem)
            problems += self._take_all(seen, planned.progress.steps)
        return status.of_planned(seen, planned, problems)

    def _take_all(self, seen: Observation, steps: list[Step]) -> list[str]:
        return [problem for step in steps if (problem := self._take(seen, step))]

    def _take(self, seen: Observation, step: Step) -> str:
        """Take a step, and return why it was refused or failed, or ""."""
        try:
            self._perform(seen, step)
        except (KubernetesError, *nodes.FAILURES) as error:
            reason = error.message if isinstance(error, RaftKVError) else str(error)
            return f"{step.pod} may not restart yet: {reason}" if isinstance(step, Restart) else reason
        if step.event:
            self._event(seen.resource, "Progressing", step.event)
        return ""

    def _perform(self, seen: Observation, step: Step) -> None:
        self._require_lease()
        match step:
            case Apply(body):
                self._require_free_name(seen, body["kind"], body["metadata"]["name"])
                self.kubernetes.apply(body)
            case Patch(kind, name, fields):
                self.kubernetes.patch(kind, seen.namespace, name, fields)
            case Delete(kind, name):
                self._delete(seen, kind, name, orphan=step.orphan)
            case Restart(shard, pod):
                stopped = [name for name, other in seen.shard(shard).pods.items() if not other.running]
                autopilot.request_restart(list(nodes.endpoints(seen, shard).values()), pod, stopped)
                self._require_lease()
                self._delete(seen, "Pod", pod)
            case SetMembers(shard, members):
                nodes.set_members(nodes.endpoints(seen, shard), members)
            case ChangeShards(words):
                first = seen.shard(0).led
                assert first, "the shards were read from this leader"
                nodes.change_shards(nodes.endpoints(seen, 0)[first.leader], words)

    def _delete(self, seen: Observation, kind: str, name: str, *, orphan: bool = False) -> None:
        # The guard saw the claim as it was before the nodes were asked, which can take many seconds.
        if claim := {"Pod": claim_of(name), CLAIM: name}.get(kind):
            then, now = seen.objects.get((CLAIM, claim)), self.kubernetes.get(CLAIM, seen.namespace, claim)
            if now and now["metadata"]["resourceVersion"] != (then and then["metadata"]["resourceVersion"]):
                raise KubernetesError(f"{claim} has just changed")
        self.kubernetes.delete(kind, seen.namespace, name, orphan=orphan)

    def _require_lease(self) -> None:
        if not self.is_leader():
            raise KubernetesError("this operator no longer holds the lease")

    def _require_free_name(self, seen: Observation, kind: str, name: str) -> None:
        """Keep an apply from taking over another application's object."""
        found = seen.objects.get((kind, name)) or self.kubernetes.get(kind, seen.namespace, name)
        if found and found["metadata"].get("labels", {}).get(APP) != "raftkv":
            raise KubernetesError(f"the {kind} {name} belongs to something else; delete it, or rename the cluster")

    def _backup(self, resource: Json) -> Json:
        namespace = resource["metadata"]["namespace"]
        cluster = self.kubernetes.get(CLUSTER, namespace, resource["spec"]["cluster"])
        found = self.kubernetes.get("Job", namespace, backups.job_name(resource))
        now = time.time()
        job, new = backups.decide(resource, cluster, with_message(self.kubernetes, found, now) if found else None, now)
        if job:
            self._require_lease()
            self.kubernetes.apply(job)
        return new

    def _report(self, resource: Json, new: Json) -> None:
        """Write the status if it has changed, with an event for each condition that has a new reason."""
        old = resource.get("status", {})
        if new == old:
            return
        self._require_lease()
        metadata = {key: resource["metadata"][key] for key in ("name", "namespace", "uid")}
        body = {"apiVersion": resource["apiVersion"], "kind": resource["kind"], "metadata": metadata, "status": new}
        self.kubernetes.apply(body, "status")
        before = {(one["type"], one["reason"]) for one in old.get("conditions", ())}
        for one in new["conditions"]:
            if (one["type"], one["reason"]) not in before and one["message"] and one["reason"] != "Progressing":
                self._event(resource, one["reason"], one["message"])

    def _event(self, resource: Json, reason: str, message: str) -> None:
        name, namespace = resource["metadata"]["name"], resource["metadata"]["namespace"]
        log.info("%s %s/%s: %s: %s", resource["kind"], namespace, name, reason, message)
        now = status.timestamp(time.time())
        event = {
            "apiVersion": "v1",
            "kind": "Event",
            "metadata": {"generateName": f"{name}.event-", "namespace": namespace},
            "involvedObject": owner_reference(resource) | {"namespace": namespace},
            "type": "Warning" if reason in WARNINGS else "Normal",
            "reason": reason,
            "message": message,
            "source": {"component": MANAGER},
            "firstTimestamp": now,
            "lastTimestamp": now,
        }
        with suppress(KubernetesError):  # the log has it too
            self.kubernetes.create(event)

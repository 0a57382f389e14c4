"""Decides whether a step may delete a pod or a claim. Every step of every plan passes through ``review``.

The guard checks a step by its effect, not by the module that asked for it. A pod also goes when its StatefulSet shrinks
or is deleted, and a claim that the user has deleted goes with its pod. The rules are:

* A volume goes only if a healthy majority has its data, if it never held any, or if the user has given it up.
* A running pod restarts only with a permit from its leader.
* A voter's pod is not removed for good.
* No voter is removed while a member that stays is about to lose its volume.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from raftkv.health import restart_refusal
from raftkv.operator import retention
from raftkv.operator.names import CLAIM, claim_of
from raftkv.operator.observation import Observation, Shard, is_deleted, is_unbound
from raftkv.operator.record import Record, ShardRecord
from raftkv.operator.spec import CLUSTER, Json
from raftkv.operator.steps import Apply, Delete, Patch, Progress, Restart, SetMembers, Step


class _UnsafeError(Exception):
    """A step must not be taken now. The text goes into the status."""


def review(seen: Observation, record: Record | None, progress: Progress) -> None:
    """Replace the unsafe steps with the reasons against them, and make each restart depend on a permit."""
    guard, allowed = _Guard(seen, record), []
    for step in progress.steps:
        try:
            allowed.append(guard.allow(step))
        except _UnsafeError as error:
            if str(error) not in progress.waiting:
                progress.waiting.insert(0, str(error))
    progress.steps = allowed


@dataclass(slots=True)
class _Guard:
    seen: Observation
    record: Record | None
    stopping: set[str] = field(default_factory=set)
    """The pods that earlier steps of this pass delete."""
    desired: dict[int, set[str]] = field(default_factory=dict)
    """The members that earlier steps of this pass ask for, by the shard's index."""

    def allow(self, step: Step) -> Step:
        """Return the step to take. Raises _UnsafeError."""
        match step:
            case Delete("Pod", pod) | Restart(_, pod):
                return self._restart(pod, step.event)
            case Delete(kind, name) if kind == CLAIM:
                pod = name.removeprefix(claim_of(""))
                self._lose_volume(self._shard_of(pod), pod)
            case Delete("StatefulSet", name, orphan=False):
                self._scale(name, 0)
            case Delete("Job", name):
                self._stop_job(name)
            case SetMembers(index, members):
                self._set_members(self.seen.shard(index), set(members))
            case Apply(body):
                self._write(body["kind"], body["metadata"]["name"], body)
            case Patch(kind, name, fields):
                self._write(kind, name, fields)
        return step

    def _set_members(self, shard: Shard, members: set[str]) -> None:
        deleted = [pod for pod in sorted(members & shard.claims.keys()) if is_deleted(shard.claims[pod])]
        # Raising the replicas again must work, even to fewer members than there are voters.
        if deleted and shard.led and set(shard.led.desired or shard.led.voters) & set(shard.led.voters) - members:
            raise _UnsafeError(f"no member is removed until the deleted claim of {deleted[0]} is replaced")
        self.desired[shard.names.index] = members

    def _write(self, kind: str, name: str, fields: Json) -> None:
        if kind == "StatefulSet" and "replicas" in fields.get("spec", {}):
            self._scale(name, fields["spec"]["replicas"])
        owners = fields.get("metadata", {}).get("ownerReferences", ())
        if kind == CLAIM and any(owner["kind"] == CLUSTER for owner in owners):
            raise _UnsafeError(f"{name} gets no owner, because Kubernetes would delete it whatever the spec then says")

    def _restart(self, name: str, event: str) -> Step:
        shard = self._shard_of(name)
        pod = shard.pods[name]
        if name in self.stopping:
            raise _UnsafeError(f"{name} is restarting")
        self._release_claim(shard, name)
        if pod.ready and not shard.led:
            raise _UnsafeError(
                f"{name} may not restart: it is ready, so it may have a leader that the operator cannot reach"
            )
        self.stopping.add(name)
        # Deleting a stopped pod takes nothing from the quorum, and must work when no leader can grant a permit.
        return Restart(shard.names.index, name, event) if pod.running else Delete("Pod", name, event)

    def _scale(self, name: str, replicas: int) -> None:
        shard = self._shard_of(f"{name}-0")
        recorded = self._recorded(shard)
        for pod in sorted(shard.pods.keys() - shard.names.members(replicas).keys()):
            if shard.pods[pod].terminating:
                continue
            if recorded and recorded.phase == "recovering":
                if pod == recorded.survivor:  # the user gave up the others, by the request and by deleting their claims
                    self._release_claim(shard, pod)
            elif pod in recorded.voters if recorded else not self._is_removed(shard):
                raise _UnsafeError(f"{pod} keeps running, because it has not been removed from the cluster")
            else:
                self._release_claim(shard, pod)

    def _stop_job(self, name: str) -> None:
        """A Job's pod, even a finished one, may be all that holds a deleted claim."""
        for volume in self.seen.objects["Job", name]["spec"]["template"]["spec"]["volumes"]:
            if claim := volume.get("persistentVolumeClaim"):
                pod = claim["claimName"].removeprefix(claim_of(""))
                if (recorded := self._recorded(shard := self._shard_of(pod))) and pod in recorded.voters:
                    self._release_claim(shard, pod)

    def _release_claim(self, shard: Shard, pod: str) -> None:
        if pod in shard.claims and is_deleted(shard.claims[pod]):
            self._lose_volume(shard, pod)

    def _lose_volume(self, shard: Shard, pod: str) -> None:
        claim = shard.claims[pod]
        if is_unbound(claim) or self._is_given_up(shard, pod):
            return
        if not self._others_have_quorum(shard, pod):
            raise _UnsafeError(
                f"{pod} keeps its {'deleted ' * is_deleted(claim)}claim, because the others have no quorum without its "
                "data; unless the shard is shrinking, repair them or raise spec.replicas to 3"
            )
        if shard.led and pod in shard.led.voters and not is_deleted(claim):
            raise _UnsafeError(f"{pod} keeps its claim, because it is a voter")

    def _is_given_up(self, shard: Shard, pod: str) -> bool:
        if retention.discards_volumes(self.seen):
            return True
        if (recorded := self._recorded(shard)) is None:
            return self._is_removed(shard)
        if recorded.phase != "recovering" or pod == recorded.survivor:
            return False
        job, kept = self.seen.jobs.get(shard.names.recovery_job(recorded.incident)), shard.claims.get(recorded.survivor)
        return bool(job and job.succeeded and kept and not is_deleted(kept))

    def _others_have_quorum(self, shard: Shard, pod: str) -> bool:
        if (state := shard.led) is None:
            return False
        staying = {name for name, other in shard.pods.items() if not other.terminating} - self.stopping
        running = {name: kind for name, kind in state.health.running.items() if name in staying}
        groups = [state.voters]
        if pod in state.voters:  # autopilot may remove the other voters at any moment
            goals = filter(None, (state.desired, self.desired.get(shard.names.index)))
            groups += [tuple(name for name in state.voters if name in goal or name == pod) for goal in goals]
        # With is_growing, the rule makes no exception for one or two voters, whose pod would return empty.
        return not any(restart_refusal(pod, voters, running, is_growing=True) for voters in groups)

    def _is_removed(self, shard: Shard) -> bool:
        return self.record is not None and len(self.record.shards) <= shard.names.index < self.record.removed_shards

    def _recorded(self, shard: Shard) -> ShardRecord | None:
        shards = self.record.shards if self.record else ()
        return shards[shard.names.index] if shard.names.index < len(shards) else None

    def _shard_of(self, pod: str) -> Shard:
        if (index := self.seen.index_of(pod)) is None:
            raise _UnsafeError(f"{pod} is not a pod of {self.seen.name}")
        return self.seen.shard(index)

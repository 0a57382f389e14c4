"""Chooses the pods to restart: those whose claim was deleted, and those made from an earlier spec.

Whether a pod may stop is for ``guard`` to decide. This module only adds an order, and stops a rollout at the first new pod
that does not become ready.
"""

from __future__ import annotations

from typing import Final

from raftkv.operator.names import REVISION
from raftkv.operator.observation import Observation, Pod, Shard, annotation, is_deleted, secret_of_volume
from raftkv.operator.spec import Tls, TlsMode
from raftkv.operator.steps import Delete, Progress

DNS_CACHE_S: Final = 30
"""The leader stops this long after the last restart, so that clients can resolve whichever pod takes over."""


def tls_stage(seen: Observation, pods: list[Pod]) -> Tls | None:
    """Return the TLS settings for new pods: the spec's, but optional where an existing pod has the opposite."""
    wanted = seen.spec.tls

    def stage(port: str) -> TlsMode:
        mode: TlsMode = getattr(wanted, port) if wanted else "no"
        return "optional" if any({pod.tls_mode(port), mode} == {"yes", "no"} for pod in pods) else mode

    clients, peers, http = stage("clients"), stage("peers"), stage("http")
    if wanted:
        return Tls(wanted.secret_name, clients, peers, http)
    if {clients, peers, http} == {"no"}:
        return None
    return Tls(max(secret_of_volume(pod.raw["spec"], "tls") for pod in pods), clients, peers, http)


def replace_volumes(shard: Shard, progress: Progress) -> None:
    """Restart a pod whose claim was deleted. Kubernetes keeps the claim until then, and then creates a new one."""
    for name, pod in sorted(shard.pods.items()):
        claim = shard.claims.get(name)
        if pod.terminating or (claim and not is_deleted(claim)):
            continue
        progress.waiting.append(f"the volume of {name} is to be replaced")
        if claim is None or "nodeName" in pod.raw["spec"]:  # a pod without a machine does not hold its claim
            progress.steps.append(_restart(pod, "its claim was deleted"))


def advance(shards: list[tuple[Shard, int, str]], now: float, progress: Progress, *, hold: bool) -> None:
    """Restart at most one outdated pod. Each shard comes with its number of pods and its wanted revision.

    With ``hold``, only a pod that is not running may be restarted.
    """
    outdated: list[tuple[Shard, Pod]] = []
    blocked = False
    for shard, size, revision in shards:
        for name in shard.names.members(size):
            pod = shard.pods.get(name)
            if pod is None or not pod.ready:
                progress.waiting.append(f"{name} is {pod.problem if pod else 'missing'}")
            if pod is None or pod.terminating:
                blocked = True
            elif pod.revision == revision:
                blocked |= not pod.ready
            else:
                outdated.append((shard, pod))
    if any(shard.names.members(size).keys() - shard.pods.keys() for shard, size, _ in shards):
        progress.waiting.append("if a pod stays missing, kubectl describe statefulset says why")
    if not outdated:
        return
    progress.waiting.append(f"pods to update: {len(outdated)}")
    shard, pod = min(outdated, key=lambda item: _order(*item))
    _, size, revision = next(item for item in shards if item[0] is shard)
    if shard.led and shard.led.leader == pod.name:
        hold |= any(now - one.started < DNS_CACHE_S for one in shard.pods.values() if one is not pod)
    running = sum(one.running and not one.terminating for one in shard.pods.values())
    # If all pods run and yet none leads, the new spec may be the remedy, and no pod is ready before a majority has it.
    stuck = not (shard.led or pod.ready) and running == size
    if _creates(shard, revision) and (not pod.running or stuck or not (blocked or hold)):
        progress.steps.append(_restart(pod, "the spec has changed"))


def _order(shard: Shard, pod: Pod) -> tuple[bool, bool, bool, int, bool, str]:
    """Sort stopped pods first, then unready ones, then the others shard by shard with the leader last.

    A pod with a deleted claim comes after all others, which it would hold up for as long as it must keep that claim.
    """
    holds_claim = pod.name in shard.claims and is_deleted(shard.claims[pod.name])
    leads = shard.led is not None and shard.led.leader == pod.name
    return holds_claim, pod.running, pod.ready, shard.names.index, leads, pod.name


def _creates(shard: Shard, revision: str) -> bool:
    """Return whether the StatefulSet would replace a pod with one of this revision."""
    found = shard.stateful_set
    return (
        found is not None
        and not is_deleted(found)
        and annotation(found["spec"]["template"], REVISION) == revision
        and found.get("status", {}).get("observedGeneration") == found["metadata"]["generation"]
    )


def _restart(pod: Pod, why: str) -> Delete:
    return Delete("Pod", pod.name, f"Restarting {pod.name}, because {why}")

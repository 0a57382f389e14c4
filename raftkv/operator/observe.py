"""Reads a cluster's objects and asks its nodes."""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime
from typing import Final

import msgspec

from raftkv.operator import nodes, record
from raftkv.operator.kubernetes import Kubernetes
from raftkv.operator.names import APP, OWNER, mounted_secret, record_name
from raftkv.operator.observation import Job, Observation, Pod, is_deleted, secret_of_volume
from raftkv.operator.spec import ClusterSpec, Json, RefusedError

LISTED: Final = ("StatefulSet", "Pod", "PersistentVolumeClaim", "Service", "PodDisruptionBudget", "Job")
"""Pods are read before claims: a claim is created before its pod, so a pod that is seen without one has lost it."""
JOB_START_S: Final = 30
"""A Job that has started no container by then counts as stalled. Only events name some causes, such as a quota."""


def observe(kubernetes: Kubernetes, resource: Json, now: float) -> Observation:
    """Return the present state of a cluster. Raises KubernetesError or RefusedError."""
    namespace, name = resource["metadata"]["namespace"], resource["metadata"]["name"]
    try:
        spec = msgspec.convert(resource["spec"], ClusterSpec)
    except msgspec.ValidationError as error:
        raise RefusedError(f"the spec is invalid: {error}") from None
    objects = {}
    if config_map := kubernetes.get("ConfigMap", namespace, record_name(name)):
        objects["ConfigMap", record_name(name)] = config_map
    for kind in LISTED:
        objects |= {
            (kind, item["metadata"]["name"]): item for item in kubernetes.list(kind, namespace, {APP: "raftkv"})
        }
    recorded = record.decode(config_map) if config_map else None
    seen = Observation(resource, spec, now, recorded, objects)
    indexes = range(len(recorded.shards) if recorded else 1)

    secrets = {spec.secret_name, mounted_secret(name), spec.tls.secret_name if spec.tls else ""}
    secrets.add(spec.backup.credentials_secret if spec.backup else "")
    pods = [pod for index in indexes for pod in seen.shard(index).pods.values()]
    secrets |= {secret_of_volume(pod.raw["spec"], volume) for pod in pods for volume in ("secret", "tls")}
    for secret in filter(None, secrets):
        if found := kubernetes.get("Secret", namespace, secret):
            objects["Secret", secret] = found
    jobs = {
        job: with_message(kubernetes, item, now)
        for (kind, job), item in objects.items()
        if kind == "Job" and item["metadata"]["labels"].get(OWNER) == name
    }
    if seen.own_record is None or seen.own_record.shards[0].phase == "restoring" or is_deleted(resource):
        return replace(seen, jobs=jobs)

    endpoints = [nodes.endpoints(seen, index) for index in indexes]
    seen = replace(seen, jobs=jobs, nodes=dict(enumerate(map(nodes.ask, endpoints))))
    first = seen.shard(0).led
    if first and first.leader in endpoints[0]:
        return replace(seen, directory=nodes.directory(endpoints[0][first.leader]))
    return seen


def with_message(kubernetes: Kubernetes, job: Json, now: float) -> Job:
    """Return a Job with the termination message of the pod that ended last, and what keeps a pod from starting."""
    pods = kubernetes.list("Pod", job["metadata"]["namespace"], job["spec"]["selector"]["matchLabels"])
    ended = [
        status["state"]["terminated"]
        for pod in pods
        for status in pod["status"].get("containerStatuses", ())
        if "terminated" in status["state"]
    ]
    last: Json = max(ended, key=lambda state: state.get("finishedAt") or "", default={})
    reason = last.get("reason", "") if last.get("exitCode") else ""
    problems = (f"the pod {pod.name} is {pod.problem}" for pod in map(Pod, pods) if pod.cannot_start)
    found = Job(job, str(last.get("message") or reason).strip(), next(problems, ""))
    name, created = job["metadata"]["name"], datetime.fromisoformat(job["metadata"]["creationTimestamp"])
    has_started = found.succeeded or any(pod["status"]["phase"] != "Pending" for pod in pods)
    if has_started or found.stalled or now < created.timestamp() + JOB_START_S:
        return found
    about = f"pod {Pod(pods[0]).name}" if pods else f"job {name}"
    return replace(found, problem=f"the Job {name} has not started (see kubectl describe {about})")

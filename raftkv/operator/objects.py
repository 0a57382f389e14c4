"""The Kubernetes objects of a cluster, and the steps that make the existing ones match them."""

from __future__ import annotations

from typing import Final

from raftkv.operator import pods, settings, traffic
from raftkv.operator.names import (
    APP,
    CLIENT_PORT,
    OWNER,
    PEER_PORT,
    REVISION,
    ShardNames,
    claim_of,
    digest,
    record_name,
)
from raftkv.operator.observation import Observation, annotation, is_deleted
from raftkv.operator.record import Record, encode
from raftkv.operator.spec import GROUP, ClusterSpec, Json, Tls
from raftkv.operator.steps import Apply, Delete, Progress

API_VERSIONS: Final = {
    **dict.fromkeys(("Pod", "PersistentVolumeClaim", "Service", "ConfigMap", "Secret", "Event"), "v1"),
    "StatefulSet": "apps/v1",
    "PodDisruptionBudget": "policy/v1",
    "Job": "batch/v1",
    "Lease": "coordination.k8s.io/v1",
}
PRUNED: Final = ("StatefulSet", "Service", "PodDisruptionBudget", "Job")
"""The kinds that are deleted when they are no longer wanted."""
CLAIM_REVISION: Final = f"{GROUP}/claim-revision"
"""The annotation with the digest of a StatefulSet's claim template, which cannot be changed in place."""


def owner_reference(resource: Json) -> Json:
    metadata = resource["metadata"]
    return {
        "apiVersion": resource["apiVersion"],
        "kind": resource["kind"],
        "name": metadata["name"],
        "uid": metadata["uid"],
    }


def new_object(seen: Observation, kind: str, name: str, fields: Json, *, owned: bool = True, **metadata: Json) -> Json:
    """Return an object of the cluster. If it is ``owned``, Kubernetes deletes it with the resource."""
    labels = {APP: "raftkv", OWNER: seen.name} | metadata.pop("labels", {})
    about: Json = {"name": name, "namespace": seen.namespace, "labels": labels}
    about |= {key: value for key, value in metadata.items() if value}
    if owned:
        about["ownerReferences"] = [owner_reference(seen.resource)]
    return {"apiVersion": API_VERSIONS[kind], "kind": kind, "metadata": about, **fields}


def config_map(seen: Observation, record: Record) -> Json:
    return stamped(new_object(seen, "ConfigMap", record_name(seen.name), {"data": encode(record)}, owned=False))


def claim(seen: Observation, names: ShardNames, pod: str) -> Json:
    """Return a pod's claim, as its StatefulSet would create it."""
    fields = {"spec": _claim_spec(seen.spec)}
    return new_object(seen, "PersistentVolumeClaim", claim_of(pod), fields, owned=False, labels=names.labels)


def _claim_spec(spec: ClusterSpec) -> Json:
    chosen = {"storageClassName": spec.storage.class_name} if spec.storage.class_name else {}
    return {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": spec.storage.size}}} | chosen


def has_claim_template(stateful_set: Json, spec: ClusterSpec) -> bool:
    return annotation(stateful_set, CLAIM_REVISION) == digest(_claim_spec(spec))


def credentials(seen: Observation) -> str | None:
    """Return the digest of the S3 keys, if there are any."""
    secret = seen.secret(seen.spec.backup.credentials_secret) if seen.spec.backup else None
    return digest(secret.get("data")) if secret else None


def template(seen: Observation, record: Record, index: int, tls: Tls | None) -> Json:
    """Return the pod template of a shard."""
    chosen, keys = settings.of_shard(seen.spec, record.settings, index), credentials(seen)
    return pods.node_template(
        seen.spec, seen.names(index), tls, chosen, keys if keys and keys != record.credentials else ""
    )


def of_shard(seen: Observation, record: Record, index: int, tls: Tls | None) -> list[Json]:
    """Return the StatefulSet, the Services and the disruption budget of a shard."""
    spec, names, shard = seen.spec, seen.names(index), record.shards[index]
    selector = {"matchLabels": names.labels}

    def service(suffix: str, ports: dict[str, int], fields: Json, annotations: Json) -> Json:
        listed = [{"name": name, "port": port, "targetPort": name} for name, port in ports.items()]
        body = {"spec": {"selector": traffic.selector(seen.shard(index)), "ports": listed} | fields}
        return new_object(seen, "Service", names.name + suffix, body, labels=names.labels, annotations=annotations)

    stateful_set = {
        "replicas": shard.replicas,
        "serviceName": f"{names.name}-nodes",
        "podManagementPolicy": "Parallel",  # no node is ready before a majority runs
        "updateStrategy": {"type": "OnDelete"},
        "selector": selector,
        "template": template(seen, record, index, tls),
        "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": _claim_spec(spec)}],
    }
    every_pod = {"publishNotReadyAddresses": True}
    node_ports = {"redis": CLIENT_PORT, "peers": PEER_PORT, "http": pods.HTTP_PORT}
    annotations = {CLAIM_REVISION: digest(_claim_spec(spec))}
    wanted = [
        service("-nodes", node_ports, every_pod | {"clusterIP": "None", "selector": names.labels}, {}),
        new_object(
            seen, "StatefulSet", names.name, {"spec": stateful_set}, labels=names.labels, annotations=annotations
        ),
    ]
    # Clients get no address before the record forbids founding, so no write can be lost to a second founding.
    if shard.phase in {"running", "recovering"}:
        wanted.append(service("", pods.client_ports(spec), {"type": spec.service.type}, spec.service.annotations))
        if index == 0:
            wanted.append(service("-eventual", {"redis": CLIENT_PORT}, every_pod, {}))
    if spec.disruption_budget:
        budget = {"maxUnavailable": 1, "selector": selector, "unhealthyPodEvictionPolicy": "AlwaysAllow"}
        wanted.append(new_object(seen, "PodDisruptionBudget", names.name, {"spec": budget}, labels=names.labels))
    return wanted


def stamped(body: Json) -> Json:
    """Return the object with its own digest as an annotation, which reveals that a field has been removed."""
    metadata = body["metadata"]
    return body | {"metadata": metadata | {"annotations": metadata.get("annotations", {}) | {REVISION: digest(body)}}}


def contains(found: object, wanted: object) -> bool:
    """Return whether ``found`` has all fields of ``wanted``. The API server adds defaults and drops empty values."""
    if isinstance(wanted, dict):
        return isinstance(found, dict) and all(
            contains(found[key], value) if key in found else not value for key, value in wanted.items()
        )
    if isinstance(wanted, list):
        return isinstance(found, list) and len(found) == len(wanted) and all(map(contains, found, wanted))
    return found == wanted


def converge(seen: Observation, wanted: list[Json], progress: Progress, pruned: tuple[str, ...] = PRUNED) -> None:
    """Add the steps that create, update and delete objects until exactly the wanted ones exist."""
    keys = {(body["kind"], body["metadata"]["name"]) for body in wanted}
    for (kind, name), found in seen.objects.items():
        ours = found["metadata"].get("labels", {}).get(OWNER) == seen.name
        if kind in pruned and ours and (kind, name) not in keys and not is_deleted(found):
            progress.steps.append(Delete(kind, name))
    for body in map(stamped, wanted):
        kind, name = body["kind"], body["metadata"]["name"]
        existing = seen.objects.get((kind, name))
        if existing is None:
            progress.steps.append(Apply(body))
        elif is_deleted(existing):
            progress.waiting.append(f"the {kind} {name} is being replaced")
        elif kind == "StatefulSet" and not has_claim_template(existing, seen.spec):
            # This also replaces Helm's StatefulSet, whose fields an apply would keep. The next one adopts the pods.
            progress.steps.append(Delete(kind, name, f"Replacing the StatefulSet {name}; its pods stay", orphan=True))
            progress.waiting.append(f"the {kind} {name} is being replaced")
        elif kind == "Job":  # it cannot change
            if seen.jobs[name].stalled and annotation(existing, REVISION) != annotation(body, REVISION):
                progress.steps.append(Delete(kind, name, f"Replacing the Job {name}, because the spec has changed"))
        elif not contains(existing, body):
            progress.steps.append(Apply(body))

"""Checks a resource, and decides once whether its cluster is new, restored, adopted or resumed from retained volumes."""

from __future__ import annotations

from itertools import count, takewhile
from typing import Final

from msgspec.structs import replace

from raftkv.operator import resume, settings
from raftkv.operator.names import OWNER, ShardNames, claim_of, digest, mounted_secret
from raftkv.operator.observation import Observation, Pod, Shard, is_deleted, secret_of_volume, secret_values, variables
from raftkv.operator.record import FORMAT, Record, ShardRecord
from raftkv.operator.spec import Json, RefusedError
from raftkv.operator.steps import Progress
from raftkv.operator.volumes import size_bytes
from raftkv.util.setting_types import SECRET_LENGTH_MAX

NAME_LENGTH_MAX: Final = 30
"""A pod's name is its node ID, which has at most 32 characters."""
MAXMEMORY: Final = "40%"
"""Of the memory limit, as in the chart."""
SECRET_KEYS: Final = ("password", "peer-secret")
TLS_KEYS: Final = ("tls.crt", "tls.key", "ca.crt")


def check(seen: Observation) -> None:
    """Raise RefusedError for what the schema cannot check."""
    spec = seen.spec
    if len(longest := seen.names(spec.shards - 1).name) > NAME_LENGTH_MAX:
        raise RefusedError(f"the name {longest} has over {NAME_LENGTH_MAX} characters; use a shorter one")
    settings.check(spec)
    if seen.secret(mounted_secret(seen.name)) is None and (problem := secret_problem(seen)):
        raise RefusedError(problem)
    if spec.tls and (missing := _missing_keys(seen, spec.tls.secret_name, TLS_KEYS)):
        raise RefusedError(missing)
    # No restarted pod could start without it. A new cluster's pods wait for it, and say so.
    if spec.backup and (name := spec.backup.credentials_secret) and seen.shard(0).pods and not seen.secret(name):
        raise RefusedError(f"the Secret {name} does not exist; create it with the AWS_ variables")
    record = seen.own_record
    if spec.restore and record and record.restore_request not in {None, spec.restore.target}:
        raise RefusedError(
            "this cluster cannot be restored again; undo the change of spec.restore or remove it, and restore under "
            "another name"
        )
    is_new = record is None or record.shards[0].phase == "restoring"
    if spec.restore and len(spec.restore.shard_numbers) not in {0, spec.shards} and is_new:
        raise RefusedError(f"spec.restore.shardNumbers must list {spec.shards} numbers, one for each shard")


def _origin(record: Record) -> str:
    if not record.restored_from:
        return "not restored"
    point = (record.restored.to_time or "its newest state") if record.restored else "a time that was not recorded"
    return f"restored from {record.restored_from} to {point}"


def secret_problem(seen: Observation) -> str:
    """Return why the user's Secret cannot be used, or ""."""
    name = seen.spec.secret_name
    if missing := _missing_keys(seen, name, SECRET_KEYS):
        return missing
    values = secret_values(seen.secret(name))
    for key in SECRET_KEYS:
        value = values[key]
        if not value.isprintable() or "\ufffd" in value or value.isspace() or len(value) > SECRET_LENGTH_MAX:
            return f"{key} in the Secret {name} must be one line of text, of at most {SECRET_LENGTH_MAX} characters"
    return ""


def _missing_keys(seen: Observation, name: str, keys: tuple[str, ...]) -> str:
    if seen.secret(name) is None:
        return f"the Secret {name} does not exist; create it with the keys {', '.join(keys)}"
    missing = [key for key in keys if not secret_values(seen.secret(name)).get(key)]
    return f"the Secret {name} lacks {', '.join(missing)}" if missing else ""


def new_cluster_id(names: ShardNames, *unique: object) -> str:
    """Return an ID that no earlier cluster of this name had, so that their nodes and archives cannot mix."""
    return f"{names.name}.{digest(*unique)}"


def new_shard(seen: Observation, index: int, *, shard_only: bool) -> ShardRecord:
    names, replicas = seen.names(index), seen.spec.replicas
    return ShardRecord(
        "founding", new_cluster_id(names, seen.uid, seen.now), names.peers(replicas), replicas, shard_only
    )


def earlier_claims(seen: Observation, indexes: range) -> str:
    """Return the names of the claims that exist for these shards."""
    return ", ".join(claim_of(pod) for index in indexes for pod in sorted(seen.shard(index).claims))


def admit(seen: Observation, progress: Progress) -> Record | None:
    """Return the cluster's record, which is new if the resource is, or None while its claims are read or deleted.

    Raises RefusedError.
    """
    spec, record = seen.spec, seen.record
    if record and record.owner == seen.uid:
        return record
    if record is None and (rebuilt := _from_status(seen)):
        progress.events.append("The record was deleted; writing it again from the status")
        return rebuilt
    source = spec.restore.source if spec.restore else ""
    indexes = range(max(spec.shards, len(record.shards) if record else 0))
    claims = earlier_claims(seen, indexes)
    release = seen.shard(0).stateful_set
    if release and OWNER not in release["metadata"].get("labels", {}) and not is_deleted(release):
        if not spec.adopt:
            raise RefusedError(
                f"the StatefulSet {seen.name} exists; set spec.adopt to take it over, or use another name"
            )
        progress.events.append(f"Adopting the release {seen.name}")
        return _adopt(seen, release)
    if record and claims:
        if all(_is_going(shard, pod) for shard in map(seen.shard, indexes) for pod in shard.claims):
            progress.waiting.append(f"the claims of an earlier cluster are being deleted ({claims})")
            return None
        if spec.restore and record.shards[0].phase != "restoring" and not record.fulfils(spec.restore):
            raise RefusedError(
                f"claims of an earlier cluster exist ({claims}), which was {_origin(record)}. To resume it, remove "
                "spec.restore. To restore, use another name, or delete those claims and their data"
            )
        progress.events.append("Resuming the cluster on its retained volumes")
        return replace(record, owner=seen.uid)
    defaults = {"maxmemory": MAXMEMORY} if "memory" in spec.resources.get("limits", {}) else {}
    if claims and not spec.adopt:
        raise RefusedError(
            f"claims of an earlier cluster exist ({claims}). To resume it, set spec.adopt and no spec.restore. "
            "For a new cluster, use another name"
        )
    if claims:
        if not (found := resume.read_shards(seen, progress)):
            return None
        progress.events.append(f"Resuming the cluster {found[0].cluster_id}, which the claims hold")
        return Record(FORMAT, seen.uid, found, defaults)
    if spec.adopt:
        raise RefusedError(
            f"spec.adopt is set, but there is no StatefulSet {seen.name} and no claim; name the resource like the release"
        )
    if spec.restore:
        shards = (
            ShardRecord("restoring", "", seen.names(index).peers(1), 1, index > 0) for index in range(spec.shards)
        )
        return Record(FORMAT, seen.uid, tuple(shards), defaults, restored_from=source)
    progress.events.append("Founding a new cluster")
    return Record(FORMAT, seen.uid, (new_shard(seen, 0, shard_only=False),), defaults)


def _is_going(shard: Shard, pod: str) -> bool:
    """Return whether a claim is deleted, and no pod will keep it. Only an orphaned pod outlives its resource."""
    holder, stateful_set = shard.pods.get(pod), shard.stateful_set
    is_orphan = stateful_set is not None and not stateful_set["metadata"].get("ownerReferences")
    return is_deleted(shard.claims[pod]) and not (holder and not holder.terminating and is_orphan)


def _from_status(seen: Observation) -> Record | None:
    """Return the record of a cluster that has run, so that deleting its ConfigMap does not found another."""
    status, shards = seen.resource.get("status", {}), []
    for index, shard in enumerate(takewhile(lambda shard: shard["voters"], status.get("shards", ()))):
        names = seen.names(index)
        size = 1 + max(names.ordinal(pod) or 0 for pod in (*shard["voters"], *seen.shard(index).pods))
        voters = dict.fromkeys(shard["voters"], "")
        shards.append(
            ShardRecord("running", shard["clusterId"], names.peers(size), size, joined=index > 0, voters=voters)
        )
    return Record(FORMAT, seen.uid, tuple(shards), status.get("baseSettings", {})) if shards else None


def _adopt(seen: Observation, release: Json) -> Record:
    sets = list(takewhile(bool, (seen.shard(index).stateful_set or {} for index in count())))
    if differences := _differences(seen, release, len(sets)):
        raise RefusedError(
            f"the spec must describe the release as it runs, and can change later; set {'; '.join(differences)}"
        )
    shards = []
    for stateful_set in sets:
        found = _settings(seen, stateful_set)
        if not (found.get("cluster_id") and found.get("peers")):
            raise RefusedError(f"the StatefulSet {stateful_set['metadata']['name']} was not made by raftkv's chart")
        size = stateful_set["spec"]["replicas"]
        shards.append(ShardRecord("running", found["cluster_id"], found["peers"], size, "shard_only" in found))
    kept = {name: value for name, value in _settings(seen, release).items() if name not in settings.MANAGED}
    kept.pop("host", None)  # the CLI's variable
    if seen.spec.backup:
        kept.pop("archive_dir", None)
    return Record(FORMAT, seen.uid, tuple(shards), kept)


def _settings(seen: Observation, stateful_set: Json) -> dict[str, str]:
    return {
        name.removeprefix("RAFTKV_").lower(): value.replace("$(POD_NAMESPACE)", seen.namespace)
        for name, value in variables(stateful_set["spec"]["template"]["spec"]).items()
        if name.startswith("RAFTKV_")
    }


def _differences(seen: Observation, release: Json, shards: int) -> list[str]:
    """Return the fields in which the spec would silently take something away from the release."""
    spec, template, found = seen.spec, release["spec"]["template"], _settings(seen, release)
    pod, claim = template["spec"], release["spec"]["volumeClaimTemplates"][0]["spec"]
    service = seen.objects.get(("Service", seen.name), {}).get("spec", {})
    size, limit = claim["resources"]["requests"]["storage"], _memory_limit(pod["containers"][0].get("resources", {}))
    equal = {
        "replicas": (release["spec"]["replicas"], spec.replicas),
        "shards": (shards, spec.shards),
        "storage.className": (claim.get("storageClassName", ""), spec.storage.class_name),
        "tls.secretName": (secret_of_volume(pod, "tls"), spec.tls.secret_name if spec.tls else ""),
        **{
            f"tls.{port}": (Pod(template).tls_mode(port), getattr(spec.tls, port))
            for port in ("clients", "peers", "http")
            if spec.tls
        },
        "service.type": (service.get("type", spec.service.type), spec.service.type),
        "nodeSelector": (pod.get("nodeSelector", {}), spec.node_selector),
        "tolerations": (pod.get("tolerations", []), list(spec.tolerations)),
        "imagePullSecrets": ([item["name"] for item in pod.get("imagePullSecrets", ())], list(spec.image_pull_secrets)),
    }
    different = {name: running for name, (running, wanted) in equal.items() if running != wanted}
    lost = {
        "storage.size": size_bytes(spec.storage.size) < size_bytes(size) and size,
        "resources.limits.memory": _memory_limit(spec.resources) < limit and "the release's limit or more",
        "proxy": "proxy_listen" in found and not spec.proxy and "true",
        "api.enabled": "api_hosts" in found and not spec.api.enabled and "true",
        "console": "console" in found and not spec.console and "true",
        "zones.enabled": "topologySpreadConstraints" in pod and not spec.zones.enabled and "true",
        "backup.to": spec.backup is None and found.get("backup_to"),
    }
    different |= {name: value for name, value in lost.items() if value}
    return [f"spec.{name} to {settings.as_text(value) or 'nothing'}" for name, value in different.items()]


def _memory_limit(resources: Json) -> float:
    limit = resources.get("limits", {}).get("memory")
    return size_bytes(str(limit)) if limit else float("inf")

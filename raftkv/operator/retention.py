"""Deletes the claims and the record with the resource, if its last spec says ``storage.retain: false``.

A finalizer keeps such a resource until the operator has read that spec. Owner references would instead act on the spec
that the operator saw last, which is an old one after a pause, a refusal or an outage of the operator.
"""

from __future__ import annotations

from typing import Final

from raftkv.operator import volumes
from raftkv.operator.names import CLAIM, claim_of, record_name
from raftkv.operator.objects import owner_reference
from raftkv.operator.observation import Observation, is_deleted
from raftkv.operator.spec import CLUSTER, GROUP, Json
from raftkv.operator.steps import Patch, Progress

FINALIZER: Final = f"{GROUP}/volumes"


def has_finalizer(resource: Json) -> bool:
    return FINALIZER in resource["metadata"].get("finalizers", ())


def discards_volumes(seen: Observation) -> bool:
    """Return whether the resource is deleted, and its claims are to go with it."""
    stateful_set = seen.shard(0).stateful_set
    # kubectl delete --cascade=orphan sets this finalizer, until Kubernetes has removed the owner references.
    orphaned = "orphan" in seen.resource["metadata"].get("finalizers", ()) or (
        stateful_set is not None and not stateful_set["metadata"].get("ownerReferences")
    )
    return is_deleted(seen.resource) and seen.own_record is not None and not (seen.spec.storage.retain or orphaned)


def advance(seen: Observation, progress: Progress) -> None:
    """Add or remove the finalizer. A deleted resource loses it when nothing else is left to do."""
    if record := seen.own_record:
        discards = discards_volumes(seen)
        for shard in map(seen.shard, range(max(len(record.shards), record.removed_shards))):
            if discards:
                volumes.delete(shard, list(shard.claims), "because storage.retain is false", progress)
            else:
                for pod in shard.claims:  # release 0.2.0 made the resource their owner
                    _set_owner(seen, CLAIM, claim_of(pod), progress, owned=False)
        _set_owner(seen, "ConfigMap", record_name(seen.name), progress, owned=discards)
    wanted = bool(progress.steps) if is_deleted(seen.resource) else record is not None and not seen.spec.storage.retain
    if wanted != has_finalizer(seen.resource):
        metadata = seen.resource["metadata"]
        finalizers = [name for name in metadata.get("finalizers", ()) if name != FINALIZER] + [FINALIZER] * wanted
        fields = {"metadata": {"finalizers": finalizers, "resourceVersion": metadata["resourceVersion"]}}
        progress.steps.append(Patch(CLUSTER, seen.name, fields))


def _set_owner(seen: Observation, kind: str, name: str, progress: Progress, *, owned: bool) -> None:
    owners = seen.objects[kind, name]["metadata"].get("ownerReferences", [])
    new = [owner for owner in owners if owner["kind"] != CLUSTER] + [owner_reference(seen.resource)] * owned
    if new != owners:
        progress.steps.append(Patch(kind, name, {"metadata": {"ownerReferences": new}}))

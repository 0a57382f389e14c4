"""Grows the volume claims, and ties them to the resource if they are not to be retained."""

from __future__ import annotations

from lightkube.utils.quantity import parse_quantity

from raftkv.operator.names import claim_of
from raftkv.operator.objects import owner_reference
from raftkv.operator.observation import Observation, Shard, is_deleted
from raftkv.operator.spec import CLUSTER, RefusedError
from raftkv.operator.steps import Delete, Patch, Progress

CLAIM = "PersistentVolumeClaim"


def size_bytes(quantity: str) -> int:
    try:
        return int(parse_quantity(quantity) or 0)
    except ValueError:
        raise RefusedError(f"{quantity} is not a size such as 2Gi") from None


def maintain(seen: Observation, shard: Shard, progress: Progress) -> None:
    storage = seen.spec.storage
    wanted = size_bytes(storage.size)
    for pod, claim in shard.claims.items():
        if is_deleted(claim):
            continue
        name, owners = claim_of(pod), claim["metadata"].get("ownerReferences", [])
        others = [owner for owner in owners if owner["kind"] != CLUSTER]
        if owners != (new := others if storage.retain else [*others, owner_reference(seen.resource)]):
            progress.steps.append(Patch(CLAIM, name, {"metadata": {"ownerReferences": new}}))
        capacity = claim.get("status", {}).get("capacity", {}).get("storage")
        if pod not in shard.pods or capacity is None or size_bytes(capacity) >= wanted:
            continue
        progress.waiting.append(f"{name} has {capacity}, and is to grow to {storage.size}")
        if size_bytes(claim["spec"]["resources"]["requests"]["storage"]) < wanted:
            fields = {"spec": {"resources": {"requests": {"storage": storage.size}}}}
            progress.steps.append(Patch(CLAIM, name, fields, f"Growing {name} to {storage.size}"))


def delete(shard: Shard, pods: list[str], why: str, progress: Progress) -> None:
    """Delete the claims of these pods."""
    progress.steps += [
        Delete(CLAIM, claim_of(pod), f"Deleting {claim_of(pod)}, {why}")
        for pod in pods
        if not is_deleted(shard.claims[pod])
    ]

"""Grows the volume claims, and replaces those that an earlier spec left without a volume."""

from __future__ import annotations

from lightkube.utils.quantity import parse_quantity

from raftkv.operator.names import CLAIM, claim_of
from raftkv.operator.objects import has_claim_template
from raftkv.operator.observation import Observation, Shard, is_deleted, is_unbound
from raftkv.operator.spec import Json, RefusedError
from raftkv.operator.steps import Delete, Patch, Progress


def size_bytes(quantity: str) -> int:
    try:
        return int(parse_quantity(quantity) or 0)
    except ValueError:
        raise RefusedError(f"{quantity} is not a size such as 2Gi") from None


def granted_size(shards: list[Shard]) -> str:
    """Return the size that all pods' volumes were asked to have and do have, or "" if there is no volume."""
    claims = [
        claim for shard in shards for pod, claim in shard.claims.items() if pod in shard.pods and _capacity(claim)
    ]
    return min([*map(_request, claims), *map(_capacity, claims)], key=size_bytes, default="")


def _request(claim: Json) -> str:
    return str(claim["spec"]["resources"]["requests"]["storage"])


def _capacity(claim: Json) -> str:
    return str(claim.get("status", {}).get("capacity", {}).get("storage", ""))


def maintain(seen: Observation, shard: Shard, size: int, progress: Progress) -> None:
    """Make the claims of the first ``size`` pods match the spec."""
    wanted = seen.spec.storage.size
    for pod in shard.names.members(size):
        name, claim = claim_of(pod), shard.claims.get(pod)
        if claim is None or is_deleted(claim):
            continue
        if is_unbound(claim):
            chosen = claim["spec"].get("storageClassName") or "(none)"
            progress.waiting.insert(0, f"{name} waits for a volume of {_request(claim)} in the storage class {chosen}")
            if _is_outdated(seen, shard, claim):
                delete(shard, [pod], "which has no volume and is of an earlier spec.storage", progress)
        elif _capacity(claim) and size_bytes(_capacity(claim)) < size_bytes(wanted):
            progress.waiting.append(f"{name} has {_capacity(claim)}, and is to grow to {wanted}")
            if size_bytes(_request(claim)) != size_bytes(wanted):
                fields = {"spec": {"resources": {"requests": {"storage": wanted}}}}
                progress.steps.append(Patch(CLAIM, name, fields, f"Growing {name} to {wanted}"))


def _is_outdated(seen: Observation, shard: Shard, claim: Json) -> bool:
    """Return whether the StatefulSet would replace a claim with a different one, which matches the spec."""
    storage, stateful_set = seen.spec.storage, shard.stateful_set
    if stateful_set is None or not has_claim_template(stateful_set, seen.spec):
        return False
    if size_bytes(_request(claim)) != size_bytes(storage.size):
        return True
    if storage.class_name:
        return bool(claim["spec"].get("storageClassName") != storage.class_name)
    # The operator does not know the default class, but every change of the class makes a new StatefulSet.
    return bool(claim["metadata"]["creationTimestamp"] < stateful_set["metadata"]["creationTimestamp"])


def delete(shard: Shard, pods: list[str], why: str, progress: Progress) -> None:
    """Delete the claims of these pods."""
    progress.steps += [
        Delete(CLAIM, claim_of(pod), f"Deleting {claim_of(pod)}, {why}")
        for pod in pods
        if not is_deleted(shard.claims[pod])
    ]

"""Adds and removes shards, one at a time. The cluster moves the slots itself; a shard's pods stay until it has retired."""

from __future__ import annotations

from msgspec.structs import replace

from raftkv.admin.shards import Candidate, is_running
from raftkv.operator import members, volumes
from raftkv.operator.admission import earlier_claims
from raftkv.operator.observation import Observation
from raftkv.operator.record import Record
from raftkv.operator.spec import Json
from raftkv.operator.steps import ChangeShards, Progress


def is_moving(seen: Observation) -> bool:
    """Return whether slots are moving. A plan that is held up does not count: a restart may be its remedy."""
    return seen.directory is not None and is_running(seen.directory) and not seen.directory["errors"]


def advance(seen: Observation, record: Record, progress: Progress) -> Record:
    """Take the next step towards the spec's shards. Plans start only if nothing else is waited for."""
    count, wanted, directory = len(record.shards), seen.spec.shards, seen.directory
    if not seen.spec.storage.retain:
        for index in range(count, record.removed_shards):
            _delete_claims(seen, index, progress)
    if count == wanted == 1:
        return record
    if count > wanted and record.shards[-1].phase == "founding":
        return _drop(seen, record, progress)
    if directory is None:
        progress.waiting.append(f"{seen.name} does not report its shards")
        return record
    entries = [_entry(directory, shard.cluster_id) for shard in record.shards]
    marked = (
        replace(shard, joined=True) if entry else shard for shard, entry in zip(record.shards, entries, strict=True)
    )
    record = replace(record, shards=tuple(marked))
    if is_running(directory):
        progress.waiting.append("; ".join(["slots are moving", *directory["errors"][:1]]))
        return record
    last = entries[-1]
    if count > 1 and (last["state"] == "retired" if last else count > wanted and not record.shards[-1].joined):
        return _drop(seen, record, progress)
    if count > 1 and last and last["state"] == "draining" and not last["slots"]:
        progress.waiting.append(
            f"{seen.names(count - 1).name} has no slots, and retires when its client sessions expire"
        )
        return record
    if progress.waiting:
        return record
    if count > 1 and last and (count > wanted or last["state"] == "draining"):
        event = f"Moving the slots of {seen.names(count - 1).name} to the other shards"
        progress.steps.append(ChangeShards(("REMOVE", last["number"]), event))
        progress.waiting.append("a shard is being removed")
    elif absent := [index for index in range(1, count) if entries[index] is None]:
        _add(seen, record, absent[0], progress)
    elif count < wanted:
        return _found(seen, record, progress)
    return record


def _entry(directory: Json, cluster_id: str) -> Json | None:
    return next((shard for shard in reversed(directory["shards"]) if shard["cluster_id"] == cluster_id), None)


def _add(seen: Observation, record: Record, index: int, progress: Progress) -> None:
    shard, recorded = seen.shard(index), record.shards[index]
    assert shard.led, "a shard without a leader is waited for"
    address = shard.names.members(recorded.size)[shard.led.leader]
    candidate = Candidate(recorded.cluster_id, shard.led.leader, address)
    progress.steps.append(ChangeShards(candidate.words, f"Adding {shard.names.name} as a shard"))
    progress.waiting.append(f"{shard.names.name} is being added")


def _found(seen: Observation, record: Record, progress: Progress) -> Record:
    index = len(record.shards)
    name = seen.names(index).name
    if claims := earlier_claims(seen, range(index, index + 1)):
        if index < record.removed_shards:
            _delete_claims(seen, index, progress)
        progress.waiting.append(f"{name} needs empty volumes; claims of an earlier shard must be deleted: {claims}")
        return record
    progress.events.append(f"Founding {name}")
    progress.waiting.append(f"{name} is starting")
    return record.with_shard(index, members.found(seen, index))


def _drop(seen: Observation, record: Record, progress: Progress) -> Record:
    name = seen.names(len(record.shards) - 1).name
    progress.events.append(f"Stopping {name}, which has no slots")
    progress.waiting.append(f"{name} is stopping")
    return replace(record, shards=record.shards[:-1], removed_shards=max(record.removed_shards, len(record.shards)))


def _delete_claims(seen: Observation, index: int, progress: Progress) -> None:
    shard = seen.shard(index)
    volumes.delete(shard, list(shard.claims), "whose shard was removed", progress)

"""What the operator must remember about a cluster. It is stored in a ConfigMap that lives as long as the volumes.

Pods read their cluster ID and whether they may found a cluster from that ConfigMap whenever they start. A change of
those therefore restarts no pod, yet applies to every later start, also while the operator is down.
"""

from __future__ import annotations

import json
from typing import Final, Literal

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from raftkv.operator.spec import Json, RefusedError, Restore

FORMAT: Final = 1
"""It rises only with a change that an earlier operator must not ignore."""

Phase = Literal["restoring", "founding", "running", "recovering"]


class ShardRecord(Struct, frozen=True):
    """One shard. Its pods can found an empty cluster only in the phase ``founding``."""

    phase: Phase
    cluster_id: str
    peers: str
    size: int
    """The number of pods. While the shard shrinks, it exceeds the spec's replicas."""
    shard_only: bool = False
    joined: bool = False
    """Whether it has been seen among the shards. From then on, only a report that it has retired stops its pods."""
    voters: dict[str, str] = {}
    """The voters when the shard last had a leader, each with the UID of the claim that held its data."""
    incident: str = ""
    """Identifies the present loss of the quorum."""
    survivor: str = ""
    """The pod from which the shard is recovering."""

    @property
    def replicas(self) -> int:
        """The number of pods that are to run now."""
        return self.size if self.phase in {"founding", "running"} else 0


class Restored(Struct, frozen=True):
    """A finished restore."""

    to_time: str
    """The time that was asked for."""
    source: str
    """The address of the history that was used."""
    time: str
    """Every shard has all writes up to this time."""
    keys: int
    warnings: tuple[str, ...]


class Record(Struct, frozen=True):
    """One cluster."""

    format: int
    owner: str
    """The UID of the resource."""
    shards: tuple[ShardRecord, ...]
    settings: dict[str, str] = {}
    """The defaults of a new cluster, or the settings of the adopted release, which the spec overrides."""
    removed_shards: int = 0
    """Claims of shards below this index that are not in ``shards`` are left from a removal, and hold no keys."""
    restored_from: str = ""
    restored: Restored | None = None
    """Release 0.2.0 recorded only the source."""
    restore_request: tuple[str, str] | None = None
    """The source and time in the spec when the operator first saw the cluster restored. They may not change."""
    credentials: str | None = None
    """The digest of the first S3 keys that the operator saw. Only other keys change a pod's revision."""

    def fulfils(self, request: Restore) -> bool:
        """Return whether the cluster is known to have been created by this restore."""
        return self.restored is not None and (self.restored_from, self.restored.to_time) == request.target

    def with_shard(self, index: int, shard: ShardRecord) -> Record:
        return replace(self, shards=(*self.shards[:index], shard, *self.shards[index + 1 :]))


def encode(record: Record) -> dict[str, str]:
    """Return the data of the ConfigMap: the record, and the keys that pods read."""
    fields = {name: value for name, value in msgspec.to_builtins(record).items() if value is not None}
    data = {"record": json.dumps(fields, sort_keys=True)}
    for index, shard in enumerate(record.shards):
        data[f"{index}.cluster_id"] = shard.cluster_id
        data[f"{index}.peers"] = shard.peers
        data[f"{index}.join"] = "no" if shard.phase == "founding" else "yes"
        if shard.shard_only:  # otherwise the key is absent, because older releases reject the setting
            data[f"{index}.shard_only"] = "yes"
    return data


def decode(config_map: Json) -> Record:
    """Return the record in a ConfigMap. Raises RefusedError."""
    name = config_map["metadata"]["name"]
    try:
        fields = json.loads(config_map["data"]["record"])
        if fields["format"] > FORMAT:
            raise RefusedError(f"a newer operator wrote the ConfigMap {name}; upgrade this one")
        return msgspec.convert(fields, Record)
    except (KeyError, TypeError, ValueError) as error:
        raise RefusedError(
            f"the ConfigMap {name} is not a valid record ({error}); restore it, or choose another name for the cluster"
        ) from None

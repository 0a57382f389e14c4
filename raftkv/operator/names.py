"""The names and labels of a cluster's objects. They equal those of the Helm chart, so that a release can be adopted."""

from __future__ import annotations

import json
from dataclasses import dataclass
from hashlib import sha256
from typing import Final

import msgspec

from raftkv.operator.spec import GROUP

CLIENT_PORT: Final = 7379
PEER_PORT: Final = 17379
VOLUME: Final = "/var/lib/raftkv"
DATA: Final = f"{VOLUME}/data"
UNUSED: Final = f"{VOLUME}/restored-unused"
"""A restore creates this file, and a node deletes it at its start. Only while it exists may a restore replace DATA."""
CLAIM: Final = "PersistentVolumeClaim"

APP: Final = "app.kubernetes.io/name"
INSTANCE: Final = "app.kubernetes.io/instance"
OWNER: Final = f"{GROUP}/cluster"
"""The label of the objects that the operator manages. Its value is the cluster's name."""
SERVING: Final = f"{GROUP}/serving"
"""The label that says with yes or no whether the Services send clients to a pod."""
REVISION: Final = f"{GROUP}/revision"
"""The annotation with the digest of what an object or a pod was made from."""


def digest(*values: object) -> str:
    return sha256(json.dumps(msgspec.to_builtins(values), sort_keys=True).encode()).hexdigest()[:10]


def claim_of(pod: str) -> str:
    return f"data-{pod}"


def mounted_secret(cluster: str) -> str:
    return f"{cluster}-mounted"


def record_name(cluster: str) -> str:
    return f"{cluster}-record"


@dataclass(frozen=True, slots=True)
class ShardNames:
    """The names of one shard. ``index`` is its position, which can differ from its shard number."""

    namespace: str
    cluster: str
    index: int

    @property
    def name(self) -> str:
        return f"{self.cluster}-s{self.index}" if self.index else self.cluster

    @property
    def labels(self) -> dict[str, str]:
        return {APP: "raftkv", INSTANCE: self.name}

    @property
    def domain(self) -> str:
        return f"{self.name}-nodes.{self.namespace}.svc"

    @property
    def peer_domain(self) -> str:
        """The domain of the certificate that identifies the nodes of all shards."""
        return f"{self.cluster}-nodes.{self.namespace}.svc"

    def pod(self, ordinal: int) -> str:
        return f"{self.name}-{ordinal}"

    def recovery_job(self, incident: str) -> str:
        return f"{self.name}-recover-{incident}"

    def ordinal(self, pod: str) -> int | None:
        """Return the ordinal in a pod's name, or None if the pod is not of this shard."""
        name, _, number = pod.rpartition("-")
        return int(number) if name == self.name and number.isdecimal() else None

    def members(self, count: int) -> dict[str, str]:
        """Return the peer addresses of the first ``count`` pods."""
        return {pod: f"{pod}.{self.domain}:{PEER_PORT}" for pod in map(self.pod, range(count))}

    def peers(self, count: int) -> str:
        return ",".join(f"{pod}={address}" for pod, address in self.members(count).items())

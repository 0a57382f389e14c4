"""Everything that one pass knows about a cluster. All decisions are functions of these values."""

from __future__ import annotations

import json
import re
from base64 import b64decode
from dataclasses import dataclass, field
from datetime import datetime
from typing import Final

from raftkv.admin.autopilot import ShardState
from raftkv.operator.names import CLAIM, REVISION, ShardNames, claim_of
from raftkv.operator.record import Record
from raftkv.operator.spec import ClusterSpec, Json

DETAIL_LENGTH_MAX: Final = 400


def is_deleted(item: Json) -> bool:
    return "deletionTimestamp" in item.get("metadata", {})


def is_unbound(claim: Json) -> bool:
    """Return whether a claim has never had a volume, and asks for an empty one."""
    names_data = any(map(claim["spec"].get, ("volumeName", "selector", "dataSource", "dataSourceRef")))
    return claim.get("status", {}).get("phase") == "Pending" and not names_data


def annotation(item: Json, name: str) -> str:
    return str(item["metadata"].get("annotations", {}).get(name, ""))


def has_condition(item: Json, kind: str) -> bool:
    return any((one["type"], one["status"]) == (kind, "True") for one in item.get("status", {}).get("conditions", ()))


def secret_values(secret: Json | None) -> dict[str, str]:
    """Return the keys of a Secret as text, without a final line break, as the server reads them."""
    return {
        key: b64decode(value).decode(errors="replace").removesuffix("\n").removesuffix("\r")
        for key, value in (secret or {}).get("data", {}).items()
    }


def variables(pod_spec: Json) -> dict[str, str]:
    """Return the environment variables of a node that have literal values."""
    return {item["name"]: item["value"] for item in pod_spec["containers"][0].get("env", ()) if "value" in item}


def secret_of_volume(pod_spec: Json, volume: str) -> str:
    """Return the name of the Secret behind a volume, or "" if there is no such volume."""
    return next((item["secret"]["secretName"] for item in pod_spec["volumes"] if item["name"] == volume), "")


@dataclass(frozen=True, slots=True)
class Pod:
    """The pod of a node or of a Job."""

    raw: Json

    @property
    def name(self) -> str:
        return str(self.raw["metadata"]["name"])

    @property
    def ip(self) -> str:
        return str(self.raw.get("status", {}).get("podIP", ""))

    @property
    def revision(self) -> str:
        return annotation(self.raw, REVISION)

    @property
    def terminating(self) -> bool:
        return is_deleted(self.raw)

    @property
    def ready(self) -> bool:
        return has_condition(self.raw, "Ready") and not self.terminating

    @property
    def running(self) -> bool:
        """Whether kubelet reports that the server's process exists."""
        return "running" in self._state

    @property
    def started(self) -> float:
        """The Unix time at which the server's process started, or 0."""
        time = self._state.get("running", {}).get("startedAt")
        return datetime.fromisoformat(time).timestamp() if time else 0.0

    @property
    def problem(self) -> str:
        """Why the pod is not ready, and how its process last ended."""
        if self.terminating:
            return "terminating"
        reason = next((state.get("reason", "stopped") for state in self._state.values()), "Pending")
        detail = self._obstacle if reason != "CrashLoopBackOff" else ""
        detail = (detail or self._last_exit)[:DETAIL_LENGTH_MAX]
        return ("not ready" if self.running else str(reason)) + (f" ({detail})" if detail else "")

    @property
    def cannot_start(self) -> bool:
        """Whether it lacks a machine, an image or a Secret."""
        return bool(self._obstacle) and not self.terminating

    @property
    def _obstacle(self) -> str:
        conditions = self.raw.get("status", {}).get("conditions", ())
        unscheduled = (one for one in conditions if (one["type"], one["status"]) == ("PodScheduled", "False"))
        return str(next(unscheduled, self._state.get("waiting", {})).get("message", ""))

    @property
    def _last_exit(self) -> str:
        ended = self._state.get("terminated") or self._status.get("lastState", {}).get("terminated")
        if not ended:
            return ""
        if ended.get("reason") == "OOMKilled":
            return "OOMKilled: raise spec.resources.limits.memory"
        return ": ".join([f"exit status {ended['exitCode']}", *ended.get("message", "").strip().splitlines()[-1:]])

    @property
    def _status(self) -> Json:
        statuses = self.raw.get("status", {}).get("containerStatuses", ())
        return next((item for item in statuses if item["name"] in {"raftkv", "job"}), {})

    @property
    def _state(self) -> Json:
        return dict(self._status.get("state", {}))

    def tls_mode(self, port: str) -> str:
        """Return yes, optional or no for clients, peers or http."""
        value = variables(self.raw["spec"]).get(f"RAFTKV_TLS_{port.upper()}", "no")
        return {"true": "yes", "false": "no"}.get(value, value)  # YAML made booleans of the chart's values


@dataclass(frozen=True, slots=True)
class Job:
    """A Job, and the termination message of its last pod."""

    raw: Json
    message: str = ""
    problem: str = ""
    """Why its pod cannot start."""

    @property
    def report(self) -> Json:
        """The result of a Job that has succeeded. It is empty if the Job or the pod that had it is deleted."""
        try:
            return dict(json.loads(self.message)) if self.succeeded and not is_deleted(self.raw) else {}
        except ValueError:
            return {}

    @property
    def stalled(self) -> bool:
        """Whether it will not succeed as it is. Deleting it then interrupts nothing."""
        return self.failed or bool(self.problem)

    @property
    def succeeded(self) -> bool:
        return has_condition(self.raw, "Complete")

    @property
    def failed(self) -> bool:
        return has_condition(self.raw, "Failed")


@dataclass(frozen=True, slots=True)
class Nodes:
    """What the nodes of one shard answered."""

    state: ShardState | None = None
    fingerprints: dict[str, dict[str, list[str]]] = field(default_factory=dict)
    """Each pod's reply to RAFT.SECRETS."""
    errors: dict[str, str] = field(default_factory=dict)
    """Why a pod did not give that reply."""


@dataclass(frozen=True, slots=True)
class Shard:
    """The objects and the nodes of one shard."""

    names: ShardNames
    stateful_set: Json | None
    pods: dict[str, Pod]
    claims: dict[str, Json]
    """By the name of their pod."""
    nodes: Nodes

    @property
    def led(self) -> ShardState | None:
        """The state, if the shard has a leader."""
        state = self.nodes.state
        return state if state and state.leader else None


@dataclass(frozen=True, slots=True)
class Observation:
    """One cluster at one moment."""

    resource: Json
    spec: ClusterSpec
    now: float
    record: Record | None
    objects: dict[tuple[str, str], Json] = field(repr=False)
    """The raftkv objects of the namespace and the Secrets that the cluster uses, by kind and name."""
    jobs: dict[str, Job] = field(default_factory=dict)
    nodes: dict[int, Nodes] = field(default_factory=dict)
    """By the shard's index."""
    directory: Json | None = None
    """The reply of shard 0's leader to RAFT.SHARDS STATUS."""

    @property
    def name(self) -> str:
        return str(self.resource["metadata"]["name"])

    @property
    def namespace(self) -> str:
        return str(self.resource["metadata"]["namespace"])

    @property
    def uid(self) -> str:
        return str(self.resource["metadata"]["uid"])

    @property
    def own_record(self) -> Record | None:
        """The record, unless an earlier resource has left it."""
        return self.record if self.record and self.record.owner == self.uid else None

    def index_of(self, pod: str) -> int | None:
        """Return the index of a pod's shard, or None if the name is not one of this cluster's."""
        found = re.fullmatch(rf"{re.escape(self.name)}(?:-s(\d+))?-\d+", pod)
        return int(found[1] or 0) if found else None

    def secret(self, name: str) -> Json | None:
        return self.objects.get(("Secret", name))

    def names(self, index: int) -> ShardNames:
        return ShardNames(self.namespace, self.name, index)

    def shard(self, index: int) -> Shard:
        names, pods, claims = self.names(index), {}, {}
        for (kind, name), item in self.objects.items():
            pod = name.removeprefix(claim_of(""))
            if kind == "Pod" and names.ordinal(name) is not None:
                pods[name] = Pod(item)
            elif kind == CLAIM and names.ordinal(pod) is not None:
                claims[pod] = item
        return Shard(names, self.objects.get(("StatefulSet", names.name)), pods, claims, self.nodes.get(index, Nodes()))

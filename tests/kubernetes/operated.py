"""Runs the operator as a pod under its own permissions, kills it repeatedly, and edits a RaftkvCluster."""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from random import Random
from typing import Any, Final

from raftkv.operator.manifest import render
from raftkv.operator.spec import API_VERSION, CLUSTER
from tests.kubernetes.harness import (
    IMAGE,
    PASSWORD,
    PEER_SECRET,
    WITHIN_S,
    CommandError,
    Namespace,
    new_namespace,
    wait_until,
)

OPERATOR_PODS: Final = "app.kubernetes.io/name=raftkv-operator"
LIFE_S: Final = (3, 14)
"""How long an operator works before it is killed."""


class Operator:
    """An operator in a namespace of its own. It manages the namespace ``watched``, or all."""

    def __init__(self, home: Namespace, watched: str) -> None:
        self.home, self.watched, self.kills = home, watched, 0

    def install(self, image: str = IMAGE) -> None:
        manifest = render(image, self.home.name, self.watched)
        # A container cannot send SIGKILL to its own process 1.
        manifest = manifest.replace(
            "      enableServiceLinks:", "      shareProcessNamespace: true\n      enableServiceLinks:"
        )
        apply = ["apply", "--server-side", "--force-conflicts", "-f", "-"]
        Namespace("").kubectl(*apply, stdin=manifest)
        self.home.kubectl(
            "wait", "--for=condition=Established", "crd/raftkvclusters.raftkv.io", "crd/raftkvbackups.raftkv.io"
        )

    def holder(self) -> tuple[str, str] | None:
        """Return the pod and the process ID of the operator that holds the lease, if that pod is ready."""
        pod, _, pid = self.home.get("lease", "raftkv-operator")["spec"].get("holderIdentity", "").rpartition("-")
        return (pod, pid) if pod in self.home.ready_pods(OPERATOR_PODS) else None

    def kill_until(self, stopped: threading.Event) -> None:
        """Delete the operator's pod again and again. Every third time, SIGKILL first, which leaves the lease taken."""
        random = Random()
        while not stopped.wait(2):
            try:
                if (holder := self.holder()) and not stopped.wait(random.uniform(*LIFE_S)):
                    if self.kills % 3 == 2:
                        self.home.kubectl("exec", holder[0], "--", "sh", "-c", f"kill -KILL {holder[1]}", check=False)
                    self.home.kubectl("delete", "pod", holder[0], "--wait=false")
                    self.kills += 1
            except CommandError:
                continue  # the lease does not exist yet

    @contextmanager
    def stopped(self) -> Iterator[None]:
        self.home.kubectl("scale", "deployment/raftkv-operator", "--replicas=0")
        wait_until(lambda: not self.home.pods(OPERATOR_PODS), "the operator has stopped")
        yield
        self.home.kubectl("scale", "deployment/raftkv-operator", "--replicas=1")

    @contextmanager
    def scenario(self, name: str) -> Iterator[None]:
        """Kill the operator repeatedly during the block, and print how long that took."""
        stopped, began, before = threading.Event(), time.monotonic(), self.kills
        killer = threading.Thread(target=self.kill_until, args=(stopped,))
        killer.start()
        try:
            yield
        finally:
            stopped.set()
            killer.join()
        print(f"{name}: {time.monotonic() - began:.0f} s, {self.kills - before} kills of the operator", flush=True)


@contextmanager
def new_operator(watched: str, image: str = IMAGE) -> Iterator[Operator]:
    with new_namespace("raftkv-operator") as home:
        operator = Operator(home, watched)
        operator.install(image)
        try:
            yield operator
        finally:
            print(home.kubectl("logs", "-l", OPERATOR_PODS, "--tail=30", check=False))
            if not watched:
                home.kubectl("delete", "clusterrole,clusterrolebinding", "raftkv-operator")


@dataclass(frozen=True)
class Cluster:
    """A RaftkvCluster."""

    namespace: Namespace
    name: str = "raftkv"

    def set_secret(self, name: str, values: dict[str, str]) -> str:
        """Write a Secret, and return its version."""
        self.namespace.apply({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "stringData": values})
        return self.namespace.get("secret", name)["metadata"]["resourceVersion"]

    def create(self, **spec: Any) -> None:
        if "secretName" not in spec:
            self.set_secret("passwords", {"password": PASSWORD, "peer-secret": PEER_SECRET})
        small = {"resources": {"requests": {"cpu": "50m", "memory": "128Mi"}}, "storage": {"size": "1Gi"}}
        spec = {"image": IMAGE, "secretName": "passwords"} | small | spec
        self.namespace.apply(
            {"apiVersion": API_VERSION, "kind": CLUSTER, "metadata": {"name": self.name}, "spec": spec}
        )

    def edit(self, **spec: Any) -> None:
        self.namespace.kubectl("patch", "raftkvcluster", self.name, "--type=merge", "-p", json.dumps({"spec": spec}))

    def delete(self) -> None:
        self.namespace.kubectl("delete", "raftkvcluster", self.name, "--ignore-not-found", f"--timeout={WITHIN_S}s")
        wait_until(lambda: not self.namespace.pods(f"app.kubernetes.io/instance={self.name}"), "the pods are gone")

    def wait_for_passes(self, count: int = 4) -> None:
        """Wait until the operator has made further passes, each of which reports a harmless edit."""
        for number in range(count):
            self.edit(oldPasswordSeconds=4000 + number)
            wait_until(self.status, "the operator has seen the edit")

    def status(self) -> dict[str, Any]:
        """Return the status, or nothing while it is that of an earlier spec."""
        resource = self.namespace.get("raftkvcluster", self.name)
        status = resource.get("status", {})
        return status if status.get("observedGeneration") == resource["metadata"]["generation"] else {}

    def condition(self, kind: str) -> dict[str, str]:
        return next((item for item in self.status().get("conditions", ()) if item["type"] == kind), {})

    def wait_for(self, kind: str, reason: str, text: str = "", within_s: float = 2 * WITHIN_S) -> str:
        """Wait until a condition has this reason, and ``text`` in its message. Return the message."""

        def message() -> str:
            found = self.condition(kind)
            if found.get("reason") != reason or text not in found["message"]:
                raise CommandError(found)
            return found["message"]

        return wait_until(message, f"{kind} has the reason {reason}", within_s)

    def wait_ready(self) -> None:
        self.wait_for("Ready", "Ready")

    def voters(self) -> list[list[str]]:
        return [shard["voters"] for shard in self.status()["shards"]]

    def uids(self, kind: str = "pods") -> dict[str, str]:
        items = self.namespace.get(kind, "-l", "app.kubernetes.io/name=raftkv")["items"]
        return {item["metadata"]["name"]: item["metadata"]["uid"] for item in items}

    def wait_replaced(self, pod: str, claim_uid: str) -> None:
        """Wait until ``pod`` is a ready voter on another claim."""
        self.wait_refilled(pod, claim_uid)
        self.wait_ready()

    def wait_refilled(self, pod: str, claim_uid: str) -> None:
        def replaced() -> bool:
            record = json.loads(self.namespace.get("configmap", f"{self.name}-record")["data"]["record"])
            return record["shards"][0]["voters"].get(pod, claim_uid) not in {"", claim_uid}

        wait_until(replaced, f"{pod} has data on a new claim")

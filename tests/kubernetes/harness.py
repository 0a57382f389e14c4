"""Runs kubectl and Helm against the Kubernetes context that ``make test-kubernetes`` names, and no other."""

from __future__ import annotations

import json
import os
import subprocess
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, TypeVar

T = TypeVar("T")

ROOT: Final = Path(__file__).parents[2]
CHART: Final = ROOT / "docker" / "kubernetes" / "chart"
OLD_RELEASE: Final = "61f1494d"
CONTEXT: Final = os.environ.get("KUBERNETES_TEST_CONTEXT", "")
IMAGE: Final = os.environ.get("KUBERNETES_TEST_IMAGE", "")
OLD_IMAGE: Final = os.environ.get("KUBERNETES_TEST_OLD_IMAGE", "")
"""The image of OLD_RELEASE."""
OLD_OPERATOR_IMAGE: Final = os.environ.get("KUBERNETES_TEST_OLD_OPERATOR_IMAGE", "")
"""The image of release 0.2.0, the first with an operator."""
PASSWORD: Final = "first-password"
PEER_SECRET: Final = "first-peer-secret"
WITHIN_S: Final = 240


class CommandError(AssertionError):
    """kubectl or Helm failed. The message has its output."""


def wait_until(condition: Callable[[], T], what: str, within_s: float = WITHIN_S) -> T:
    """Return the first true result of ``condition``. A CommandError counts as false."""
    deadline = time.monotonic() + within_s
    while True:
        try:
            if last := condition():
                return last
        except CommandError as error:
            last = error
        assert time.monotonic() < deadline, f"not within {within_s:g} s: {what}; last result: {last}"
        time.sleep(2)


def image_values(image: str) -> dict[str, str]:
    """Return the value ``image`` of a chart."""
    repository, _, tag = image.rpartition(":")
    return {"repository": repository, "tag": tag}


def chart_values(image: str = IMAGE, **more: Any) -> dict[str, Any]:
    """Return the values of a release that fits on a small machine."""
    return {
        "image": image_values(image),
        "secret": {"password": PASSWORD, "peerSecret": PEER_SECRET},
        "resources": {"requests": {"cpu": "50m", "memory": "128Mi"}},
        "storage": {"size": "1Gi"},
    } | more


def _run(words: list[Any], stdin: str, *, check: bool) -> str:
    words = [str(word) for word in words]
    done = subprocess.run(words, input=stdin, capture_output=True, text=True, check=False)
    if check and done.returncode:
        raise CommandError(f"{' '.join(words)}: exit status {done.returncode}\n{done.stdout}{done.stderr}")
    return done.stdout if check else done.stdout + done.stderr


@dataclass(frozen=True)
class Namespace:
    """A namespace of the test cluster. With ``check=False``, a command also returns its errors instead of raising."""

    name: str

    def kubectl_words(self, *words: Any) -> list[str]:
        assert CONTEXT, "name a context: make test-kubernetes CONTEXT=..."
        return ["kubectl", "--context", CONTEXT, "--namespace", self.name, *map(str, words)]

    def kubectl(self, *words: Any, stdin: str = "", check: bool = True) -> str:
        return _run(self.kubectl_words(*words), stdin, check=check)

    def helm(self, *words: Any, values: dict[str, Any] | None = None, check: bool = True) -> str:
        assert CONTEXT, "name a context: make test-kubernetes CONTEXT=..."
        given = [] if values is None else ["--values", "-"]
        command = ["helm", "--kube-context", CONTEXT, "--namespace", self.name, *words, *given]
        return _run(command, json.dumps(values), check=check)

    def install(self, values: dict[str, Any], chart: Path = CHART, release: str = "raftkv") -> None:
        """Install a chart and wait until it is ready."""
        self.helm("install", release, chart, "--wait", "--wait-for-jobs", f"--timeout={WITHIN_S}s", values=values)

    def apply(self, *documents: dict[str, Any]) -> None:
        self.kubectl("apply", "-f", "-", stdin=json.dumps({"apiVersion": "v1", "kind": "List", "items": documents}))

    def get(self, *words: str) -> dict[str, Any]:
        return json.loads(self.kubectl("get", *words, "-o", "json"))

    def pods(self, selector: str = "app.kubernetes.io/name=raftkv") -> dict[str, dict[str, Any]]:
        return {pod["metadata"]["name"]: pod for pod in self.get("pods", "-l", selector)["items"]}

    def ready_pods(self, selector: str = "app.kubernetes.io/name=raftkv") -> list[str]:
        """Return the sorted names of the pods that are ready and not terminating."""
        return sorted(
            name
            for name, pod in self.pods(selector).items()
            if "deletionTimestamp" not in pod["metadata"]
            and any((item["type"], item["status"]) == ("Ready", "True") for item in pod["status"].get("conditions", ()))
        )

    def raftkv(self, *words: Any, pod: str = "raftkv-0", check: bool = True) -> str:
        """Run the CLI in a node's pod, with that pod's password."""
        script = 'REDISCLI_AUTH=$(cat /etc/raftkv/password) exec raftkv "$@"'
        return self.kubectl("exec", pod, "--", "sh", "-c", script, "sh", *words, check=check)

    def delete_volumes(self, *pods: str) -> None:
        """Delete pods together with their volume claims, and wait until the claims are gone or new."""
        claims = [f"data-{pod}" for pod in pods]
        old = {self.get("pvc", claim)["metadata"]["uid"] for claim in claims}
        self.kubectl("delete", "pvc", *claims, "--wait=false")
        self.kubectl("delete", "pod", *pods, "--wait=false")
        wait_until(
            lambda: not old & {claim["metadata"]["uid"] for claim in self.get("pvc")["items"]}, "the claims are gone"
        )

    def create(self) -> None:
        self.kubectl("create", "namespace", self.name)
        wait_until(lambda: self.get("serviceaccount", "default"), "the namespace accepts pods")

    def delete(self, *, wait: bool = True) -> None:
        self.kubectl("delete", "namespace", self.name, "--ignore-not-found", f"--wait={str(wait).lower()}")

    def describe(self) -> str:
        """Return the pods, warnings and last log lines, for the report of a failed test."""
        parts = [self.kubectl("get", "pods,pvc,jobs", check=False)]
        parts.append(self.kubectl("get", "events", "--field-selector=reason!=Unhealthy,type=Warning", check=False))
        for pod in self.kubectl("get", "pods", "-o", "name").split():
            parts += [f"--- {pod}", self.kubectl("logs", pod, "--all-containers", "--tail=40", check=False)]
        return "\n".join(parts)


@contextmanager
def new_namespace(prefix: str = "raftkv-test") -> Iterator[Namespace]:
    """Create a namespace with a random name, and delete it afterwards."""
    namespace = Namespace(f"{prefix}-{uuid.uuid4().hex[:6]}")
    namespace.create()
    try:
        yield namespace
    finally:
        namespace.delete(wait=False)

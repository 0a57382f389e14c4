"""Runs the pods of docker/kubernetes as local processes, each with its own loopback address."""

from __future__ import annotations

import json
import os
import random
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final
from urllib.error import HTTPError, URLError
from urllib.request import urlopen

import pytest
import redis
import yaml
from redis.backoff import ConstantBackoff
from redis.retry import Retry

MANIFESTS: Final = Path(__file__).parents[3] / "docker" / "kubernetes" / "raftkv.yaml"
PASSWORD: Final = "correct horse"
WITHIN_S: Final = 30.0


def wait_until(condition: Callable[[], Any], what: str) -> Any:
    deadline = time.monotonic() + WITHIN_S
    while not (value := condition()):
        assert time.monotonic() < deadline, f"not within {WITHIN_S:g} s: {what}"
        time.sleep(0.05)
    return value


class Pods:
    """Simulates the StatefulSet's pods, with local addresses and folders in place of those that Kubernetes assigns."""

    def __init__(self, folder: Path) -> None:
        documents = yaml.safe_load_all(MANIFESTS.read_text(encoding="utf-8"))
        self.spec = next(document["spec"] for document in documents if document["kind"] == "StatefulSet")
        self.container = self.spec["template"]["spec"]["containers"][0]
        self.folder = folder
        self.network = f"127.{random.randint(1, 254)}.{random.randint(0, 255)}"
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        (folder / "secret").mkdir()
        (folder / "secret" / "password").write_text(PASSWORD)
        (folder / "secret" / "peer-secret").write_text("battery staple")

    def host(self, number: int) -> str:
        return f"{self.network}.{number + 1}"

    def local(self, number: int, text: str) -> str:
        """Replace the manifest's host names and paths in ``text`` with the local ones of pod ``number``."""
        for other in range(9):
            text = text.replace(f"raftkv-{other}.{self.spec['serviceName']}.default.svc", self.host(other))
        text = text.replace("0.0.0.0", self.host(number)).replace("/etc/raftkv", str(self.folder / "secret"))
        return text.replace("/var/lib/raftkv", str(self.volume(number)))

    def volume(self, number: int) -> Path:
        return self.folder / f"data-{number}"

    def environment(self, number: int) -> dict[str, str]:
        fields = {"metadata.name": f"raftkv-{number}", "metadata.namespace": "default"}
        env: dict[str, str] = {}
        for item in self.container["env"]:
            if item.get("valueFrom", {}).get("configMapKeyRef", {}).get("optional"):
                continue
            value = item.get("value") or fields[item["valueFrom"]["fieldRef"]["fieldPath"]]
            for name, known in env.items():
                value = value.replace(f"$({name})", known)
            env[item["name"]] = value
        return {name: self.local(number, value) for name, value in env.items()}

    def start(self, number: int) -> None:
        (self.volume(number) / "lost+found").mkdir(parents=True, exist_ok=True)  # as in a new file system
        path = os.pathsep.join([str(Path(sys.executable).parent), os.defpath])
        with (self.folder / f"log-{number}").open("ab") as log:
            self.processes[number] = subprocess.Popen(
                [self.local(number, word) for word in self.container["command"]],
                env=self.environment(number) | {"PATH": path},
                stdout=log,
                stderr=log,
                stdin=subprocess.DEVNULL,
            )

    def stop(self, number: int) -> int:
        self.processes[number].terminate()
        return self.processes[number].wait(self.spec["template"]["spec"]["terminationGracePeriodSeconds"])

    def probe(self, number: int, kind: str) -> tuple[int, dict[str, Any]]:
        """Run a probe and return the status and body. The status is 0 if the pod does not respond."""
        asked = self.container[kind]
        port = next(
            item["containerPort"] for item in self.container["ports"] if item["name"] == asked["httpGet"]["port"]
        )
        url = f"http://{self.host(number)}:{port}{asked['httpGet']['path']}"
        try:
            with urlopen(url, timeout=asked["timeoutSeconds"]) as answer:
                return answer.status, json.load(answer)
        except HTTPError as error:
            return error.code, json.load(error)
        except (URLError, TimeoutError):
            return 0, {}

    def wait_ready(self, *numbers: int) -> None:
        for number in numbers:
            wait_until(
                lambda number=number: self.probe(number, "readinessProbe")[0] == 200, f"raftkv-{number} is ready"
            )

    def client(self, number: int) -> redis.Redis:
        retry = Retry(ConstantBackoff(0.1), 50)
        return redis.Redis(self.host(number), 7379, password=PASSWORD, decode_responses=True, retry=retry)

    def leader(self) -> int:
        name = wait_until(lambda: self.probe(0, "readinessProbe")[1].get("leader"), "a leader")
        return int(name.removeprefix("raftkv-"))

    def change(self, *words: str) -> None:
        """Run ``raftkv cluster ...`` as kubectl exec would in the first pod."""
        done = subprocess.run(
            [sys.executable, "-m", "raftkv", "cluster", *words, "-h", self.host(0)],
            env=os.environ | {"REDISCLI_AUTH": PASSWORD},
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0, done.stdout + done.stderr


@pytest.fixture
def pods(tmp_path) -> Iterator[Pods]:
    made = Pods(tmp_path)
    yield made
    for process in made.processes.values():
        process.kill()
        process.wait()
    for log in sorted(tmp_path.glob("log-*")):
        print(f"{log.name}:\n{log.read_text()}")


@pytest.fixture
def founders(pods) -> list[int]:
    """Start all pods of the manifest and wait until they are ready."""
    numbers = list(range(pods.spec["replicas"]))
    for number in numbers:
        pods.start(number)
    pods.wait_ready(*numbers)
    pods.client(0).set("greeting", "hello")
    return numbers


@pytest.mark.extended
@pytest.mark.integration
def test_pods_form_a_cluster_that_survives_a_leader_restart(pods, founders):
    assert [pods.probe(number, "livenessProbe")[0] for number in founders] == [200] * 3
    assert pods.client(2).get("greeting") == "hello"
    leader = pods.leader()
    assert pods.stop(leader) == 0
    pods.start(leader)
    pods.wait_ready(leader)
    assert pods.client(leader).get("greeting") == "hello"


@pytest.mark.soak
def test_cluster_grows_and_recovers_from_a_lost_volume(pods, founders):
    """Changes the members by hand, as a release without autopilot does."""
    pods.start(3)
    wait_until(lambda: "not a member yet" in pods.probe(3, "readinessProbe")[1].get("reason", ""), "raftkv-3 waits")
    assert pods.probe(3, "livenessProbe")[0] == 200
    pods.change("add", "raftkv-3", f"{pods.host(3)}:17379", "--wait")
    pods.wait_ready(3)
    assert pods.client(3).get("greeting") == "hello"

    assert pods.stop(1) == 0
    shutil.rmtree(pods.volume(1))
    pods.start(1)
    wait_until(lambda: "wiped or replaced" in pods.probe(1, "livenessProbe")[1].get("reason", ""), "raftkv-1 halts")
    pods.change("remove", "raftkv-1")
    (pods.volume(1) / "join").touch()
    shutil.rmtree(pods.volume(1) / "data")
    assert pods.stop(1) == 0
    pods.start(1)
    pods.change("add", "raftkv-1", f"{pods.host(1)}:17379", "--wait")
    pods.wait_ready(1)
    assert pods.client(1).get("greeting") == "hello"

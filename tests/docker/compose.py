"""docker/compose.yaml as its users have it: built, started, hit and ended with compose, asked at the host's ports.

pytest does not look for a file of this name: only ``make test-docker`` names it, because it needs a Docker engine and
minutes for the first image. Containers, volumes and network are removed at the end; the image stays for the next run.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import pytest
from redis import Redis
from redis.exceptions import RedisError

from chaos.cluster import wait_until
from raftkv.cli import probe
from raftkv.client import BoltClient
from tests.ports import free_ports

ROOT: Final = Path(__file__).resolve().parents[2]
NODES: Final = ("n1", "n2", "n3")
OWN_VARIABLES: Final = ("RAFTKV_REQUIREPASS", "RAFTKV_PEER_SECRET", "BIND", "CLIENT_HOST")


def run(*words: str, env: dict[str, str] | None = None) -> str:
    """Standard output; fails the test with all that the command said when it fails."""
    done = subprocess.run(words, cwd=ROOT, env=env, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{' '.join(words)}\n{done.stdout[-4000:]}\n{done.stderr[-4000:]}"
    return done.stdout


def works(*words: str, env: dict[str, str] | None = None) -> bool:
    return subprocess.run(words, env=env, capture_output=True, check=False).returncode == 0


def compose_command() -> list[str]:
    """Docker's plugin, or the program that was there before it."""
    if works("docker", "compose", "version"):
        return ["docker", "compose"]
    assert shutil.which("docker-compose"), "install Docker's plugin compose, or the Debian package docker-compose"
    return ["docker-compose"]


def builder() -> dict[str, str]:
    """Variables that choose BuildKit, where a client on the PATH has it: Docker's old builder takes twice the time."""
    for folder in os.get_exec_path():
        client = Path(folder, "docker")
        chosen = {"DOCKER_BUILDKIT": "1", "PATH": f"{folder}{os.pathsep}{os.environ['PATH']}"}
        if client.exists() and works(str(client), "build", "--help", env=os.environ | chosen):
            return chosen
    return {}


class Compose:
    """A project of its own: other names, ports and image than a cluster that somebody uses."""

    def __init__(self) -> None:
        ports = free_ports(3 * len(NODES))
        self.ports = dict(zip(NODES, ports, strict=False))
        self.env = {name: value for name, value in os.environ.items() if name not in OWN_VARIABLES}
        self.env |= {"IMAGE": "raftkv-test"} | {f"{name.upper()}_PORT": str(port) for name, port in self.ports.items()}
        self.env |= {f"{name.upper()}_HTTP_PORT": str(port) for name, port in zip(NODES, ports[3:6], strict=True)}
        self.env |= {f"{name.upper()}_API_PORT": str(port) for name, port in zip(NODES, ports[6:], strict=True)}
        self._words = [*compose_command(), "-p", f"raftkv-test-{os.getpid()}", "-f", "docker/compose.yaml"]
        self._words += ["-f", "docker/compose.api.yaml"]

    def __call__(self, *words: str, **variables: str) -> str:
        return run(*self._words, *words, env=self.env | variables)

    def container(self, node: str) -> str:
        return self("ps", "-q", node).strip()

    def state(self, node: str) -> dict[str, Any]:
        return json.loads(run("docker", "inspect", "--format", "{{json .State}}", self.container(node)))

    def start(self, **variables: str) -> None:
        self("up", "-d", **variables)
        self.password = self("exec", "-T", "n1", "cat", "/etc/raftkv/password")
        self.leader()

    def client(self, node: str) -> Redis:
        """A plain client at the host's port."""
        return Redis(port=self.ports[node], password=self.password, decode_responses=True, socket_timeout=10)

    def leader(self) -> str:
        addresses = [("127.0.0.1", port) for port in self.ports.values()]
        return NODES[probe.wait_leader(addresses, password=self.password)]

    def wait_healthy(self) -> None:
        for node in NODES:
            wait_until(lambda node=node: self.state(node)["Health"]["Status"] == "healthy", f"{node} is healthy", 60)


@pytest.fixture(scope="module")
def compose() -> Iterator[Compose]:
    compose = Compose()
    try:
        compose("build", **builder())
        compose.start()
        yield compose
    finally:
        compose("down", "--volumes", "--remove-orphans", "--timeout", "5")


def test_a_write_at_one_node_is_read_at_the_others_and_the_map_leads_to_the_hosts_ports(compose):
    compose.client("n1").set("greeting", "hello")
    assert [compose.client(node).get("greeting") for node in NODES] == ["hello"] * 3
    mapped = compose.client("n2").execute_command("RAFT.STATUS", "client_addresses")
    assert mapped["client_addresses"] == [f"127.0.0.1:{port}" for port in compose.ports.values()]


def test_data_over_http_as_who_comes_from_volt_asks_for_it(compose):
    first, second = (f"http://localhost:{compose.env[f'{node}_API_PORT']}/kv/volt" for node in ("N1", "N2"))
    curl = ["curl", "-s", "--noproxy", "*", "-H", f"Authorization: Bearer {compose.password}"]
    assert json.loads(run(*curl, first, "-d", '{"value": "v"}')) == {"success": True}
    assert json.loads(run(*curl, second)) == {"value": "v"}
    assert json.loads(run(*curl[:-2], second))["code"] == "NOAUTH"


def test_one_container_as_who_comes_from_bolt_starts_it(compose):
    (port,) = free_ports(1)
    settings = ("ADMIN_PASSWORD=secret", f"ADVERTISE=127.0.0.1:{port}", "MAXMEMORY=25%")
    words = ["-p", f"127.0.0.1:{port}:7379", *(f"--env=RAFTKV_{one}" for one in settings)]
    container = run("docker", "run", "-d", *words, compose.env["IMAGE"]).strip()
    try:
        probe.wait_leader([("127.0.0.1", port)], user="admin", password="secret")
        with BoltClient(host="127.0.0.1", port=port, username="admin", password="secret") as client:
            client.put("user:1", "Alice")
            assert client.get("user:1") == "Alice"
        assert not probe.serves(("127.0.0.1", port))
    finally:
        run("docker", "rm", "--force", "--volumes", container)


def test_all_become_healthy_and_none_is_root_or_runs_the_slow_path(compose):
    compose.wait_healthy()
    for node in NODES:
        processes = run("docker", "top", compose.container(node), "-eo", "uid,pid,args").splitlines()[1:]
        assert any("raftkv server" in line for line in processes)
        assert {line.split()[0] for line in processes} == {"10001"}
        assert compose.client(node).info("server")["fast_path"] == "c"


def test_what_was_acknowledged_survives_kill_9_of_the_leaders_container(compose):
    leader = compose.leader()
    others = [node for node in NODES if node != leader]
    writer = compose.client(others[0])
    container = compose.container(leader)
    acknowledged: list[int] = []
    kill = None
    killed_at = 0

    def write(number: int) -> None:
        try:
            writer.set(f"key:{number}", number)
            acknowledged.append(number)
        except RedisError:
            pass  # it may have happened or not; nobody was promised anything

    for number in range(100_000):
        write(number)
        if kill is None and len(acknowledged) >= 100:
            kill = subprocess.Popen(["docker", "kill", "--signal", "KILL", container], stdout=subprocess.DEVNULL)
        elif kill is not None and kill.poll() is not None:
            killed_at = killed_at or len(acknowledged)
            if len(acknowledged) >= killed_at + 100:
                break
    assert kill is not None
    assert kill.wait() == 0
    assert compose.state(leader)["ExitCode"] == 137
    assert compose.leader() in others
    run("docker", "start", container)
    for node in NODES:
        client = compose.client(node)
        wait_until(lambda client=client: answers(client), f"{node} serves", 60)
        assert client.mget([f"key:{number}" for number in acknowledged]) == [str(number) for number in acknowledged]


def answers(client: Redis) -> bool:
    try:
        return client.exists("nothing") == 0
    except RedisError:
        return False


def test_a_leader_that_is_told_to_stop_hands_over_and_ends_with_exit_code_0(compose):
    leader = compose.leader()
    container = compose.container(leader)
    run("docker", "stop", "--time", "30", container)
    assert compose.state(leader)["ExitCode"] == 0
    assert compose.leader() != leader
    run("docker", "start", container)


def test_down_and_up_keep_the_data_and_take_a_new_password_as_it_is_written(compose):
    compose.client("n2").set("kept", "yes")
    assert len(compose.password) == 48  # made up, as nobody gave one
    compose("down")
    compose.start(RAFTKV_REQUIREPASS=(given := 'it\'s "$HOME" \\n ü'))
    assert compose.password == given
    assert [compose.client(node).get("kept") for node in NODES] == ["yes"] * 3

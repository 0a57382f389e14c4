"""Tests docker/compose.yaml as a user would: build, start, kill and stop with Compose, and connect through host ports.

pytest does not collect this file by default. Only ``make test-docker`` runs it, because it needs a Docker engine and
the first build takes minutes. Containers, volumes and the network are removed afterwards; the image is kept for the
next run.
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
from raftkv.admin import probe
from raftkv.client import BoltClient
from raftkv.server.console.files import STATIC
from tests.ports import free_fixed_layout, free_ports

ROOT: Final = Path(__file__).resolve().parents[2]
NODES: Final = ("n1", "n2", "n3")
OWN_VARIABLES: Final = ("RAFTKV_REQUIREPASS", "RAFTKV_PEER_SECRET", "BIND", "CLIENT_HOST")
BUILD_ARGUMENTS: Final = ("PIP_INDEX_URL", "PIP_EXTRA_INDEX_URL", "PIP_TRUSTED_HOST", "PIP_CERT")
"""These are always passed, as in ``tests/setup/docker.sh``, so that the build uses the layers that it has cached."""


def run(*words: str, env: dict[str, str] | None = None) -> str:
    """Run a command and return its standard output. If it fails, fail the test with its output."""
    done = subprocess.run(words, cwd=ROOT, env=env, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{' '.join(words)}\n{done.stdout[-4000:]}\n{done.stderr[-4000:]}"
    return done.stdout


def succeeds(*words: str, env: dict[str, str] | None = None) -> bool:
    return subprocess.run(words, env=env, capture_output=True, check=False).returncode == 0


def compose_command() -> list[str]:
    """Return the command for the Compose plugin, or for the older standalone docker-compose."""
    if succeeds("docker", "compose", "version"):
        return ["docker", "compose"]
    assert shutil.which("docker-compose"), "install Docker's plugin compose, or the Debian package docker-compose"
    return ["docker-compose"]


def builder() -> dict[str, str]:
    """Return the variables that enable BuildKit, if a client on the PATH has it. The legacy builder is twice
    as slow.
    """
    for folder in os.get_exec_path():
        client = Path(folder, "docker")
        chosen = {"DOCKER_BUILDKIT": "1", "PATH": f"{folder}{os.pathsep}{os.environ['PATH']}"}
        if client.exists() and succeeds(str(client), "build", "--help", env=os.environ | chosen):
            return chosen
    return {}


class Compose:
    """An isolated Compose project, whose names, ports and image do not clash with a real cluster."""

    def __init__(self) -> None:
        ports = free_ports(5 * len(NODES))
        self.ports = dict(zip(NODES, ports, strict=False))
        self.env = {name: value for name, value in os.environ.items() if name not in OWN_VARIABLES}
        self.env = dict.fromkeys(BUILD_ARGUMENTS, "") | self.env
        self.env |= {"IMAGE": "raftkv-test"} | {f"{name.upper()}_PORT": str(port) for name, port in self.ports.items()}
        self.env |= {f"{name.upper()}_HTTP_PORT": str(port) for name, port in zip(NODES, ports[3:6], strict=True)}
        self.env |= {f"{name.upper()}_API_PORT": str(port) for name, port in zip(NODES, ports[6:9], strict=True)}
        self.env |= {f"{name.upper()}_CONSOLE_PORT": str(port) for name, port in zip(NODES, ports[9:12], strict=True)}
        self.env |= {f"{name.upper()}_PROXY_PORT": str(port) for name, port in zip(NODES, ports[12:], strict=True)}
        self.env |= {"RAFTKV_CONSOLE": "yes"}  # compose.api.yaml turns it off otherwise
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
        """Return a redis-py client connected to the node's host port."""
        return Redis(port=self.ports[node], password=self.password, decode_responses=True, socket_timeout=10)

    def leader(self) -> str:
        addresses = [("127.0.0.1", port) for port in self.ports.values()]
        try:
            return NODES[probe.wait_leader(addresses, password=self.password)]
        except TimeoutError as error:
            reason = str(error)
        # Without a traceback, which each test of the module would repeat after the logs.
        pytest.fail(f"{reason}\n{self.describe()}", pytrace=False)

    def describe(self) -> str:
        """Return what tells a node that failed from a network that Docker did not set up."""
        answers = {
            node: probe.status(("127.0.0.1", port), "role", "term", password=self.password)
            for node, port in self.ports.items()
        }
        return f"{self('ps')}{self('logs', '--no-color', '--tail', '12', *NODES)}through the host ports: {answers}"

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


def test_write_is_readable_on_all_nodes_and_host_ports_are_advertised(compose):
    compose.client("n1").set("greeting", "hello")
    assert [compose.client(node).get("greeting") for node in NODES] == ["hello"] * 3
    mapped = compose.client("n2").execute_command("RAFT.STATUS", "client_addresses")
    assert mapped["client_addresses"] == [f"127.0.0.1:{port}" for port in compose.ports.values()]


def test_http_api_serves_volt_style_requests(compose):
    first, second = (f"http://localhost:{compose.env[f'{node}_API_PORT']}/kv/volt" for node in ("N1", "N2"))
    curl = ["curl", "-s", "--noproxy", "*", "-H", f"Authorization: Bearer {compose.password}"]
    assert json.loads(run(*curl, first, "-d", '{"value": "v"}')) == {"success": True}
    assert json.loads(run(*curl, second)) == {"value": "v"}
    assert json.loads(run(*curl[:-2], second))["code"] == "NOAUTH"


def test_proxy_port_of_each_node_is_a_standalone_master(compose):
    for node in NODES:
        port = int(compose.env[f"{node.upper()}_PROXY_PORT"])
        with Redis(port=port, password=compose.password, socket_timeout=10) as client:
            info = client.info()
            assert (info["cluster_enabled"], info["role"]) == (0, "master")
            assert client.mset({"a": node, "b": node})


def console_request(port: str, path: str, *options: str) -> str:
    """Send a request as the console's page does, and return the body."""
    origin = f"http://localhost:{port}"
    return run("curl", "-sS", "--fail-with-body", "--noproxy", "*", "-H", f"Origin: {origin}", *options, origin + path)


def run_on_member(port: str, node: str, command: str, *options: str) -> Any:
    body = json.dumps({"commands": [command.split()]})
    return json.loads(console_request(port, f"/commands?node={node}", "--json", body, *options))["replies"][0]


def reaches(port: str, node: str) -> bool:
    origin = f"http://localhost:{port}"
    request = ("-H", f"Origin: {origin}", "--json", '{"commands": [["PING"]]}', f"{origin}/commands?node={node}")
    return succeeds("curl", "-sf", "--noproxy", "*", *request)


def test_the_image_serves_every_file_of_the_console_on_loopback(compose):
    """The image installs a wheel, so this also checks the package data."""
    port = compose.env["N1_CONSOLE_PORT"]
    for path in STATIC.rglob("*.*"):
        name = path.relative_to(STATIC).as_posix()
        served = console_request(port, "/console" if name == "index.html" else f"/console/{name}")
        assert served == path.read_text(encoding="utf-8"), name
    assert f"127.0.0.1:{port}" in run("docker", "port", compose.container("n1"), "9379").split()


def test_the_console_reaches_every_member(compose):
    login = ("-H", f"Authorization: Bearer {compose.password}")
    for node in NODES:
        reply = run_on_member(compose.env["N2_CONSOLE_PORT"], node, "CONFIG GET node-id", *login)
        assert reply == {"map": [["node-id", node]]}


def test_the_chaos_cluster_serves_its_console_and_passes_a_run_of_transactions(compose, tmp_path):
    members = [f"n{number}" for number in range(1, 6)]
    first = free_fixed_layout(5, tmp_path)
    ports = [str(port) for port in free_ports(11) if not first <= port < first + 5]
    env = compose.env | {f"{node.upper()}_CONSOLE_PORT": port for node, port in zip(members, ports, strict=False)}
    env |= {"TOXIPROXY_PORT": ports[5], "CLIENT_PORTS": f"{first}-{first + 4}"}
    env |= {"WORKLOAD": "txn", "NEMESIS": "partition-follower", "TIME": "1"}
    words = [*compose_command(), "-p", f"raftkv-test-chaos-{os.getpid()}", "-f", "docker/compose.chaos.yaml"]
    try:
        run(*words, "up", "-d", *members, env=env)
        for port in ports[:5]:
            health = ("curl", "-sf", "--noproxy", "*", f"http://localhost:{port}/health")
            wait_until(lambda health=health: succeeds(*health), "the node serves", 90)
        assert "<title>raftkv" in console_request(ports[0], "/console")
        assert json.loads(console_request(ports[0], "/whoami"))["faults"]
        wait_until(lambda: reaches(ports[0], "n5"), "n1 reaches n5", 90)  # a quorum serves without this link
        assert run_on_member(ports[0], "n5", "FAULT CUT n1") == {"status": "OK"}
        assert run_on_member(ports[0], "n5", "FAULT HEAL") == {"status": "OK"}
        verdict = run(*words, "run", "--rm", "--no-deps", "-T", "chaos", env=env)
        assert "VALID    txn: transactions are strictly serializable" in verdict
    finally:
        run(*words, "down", "--volumes", "--timeout", "0", env=env)


def test_single_container_serves_a_bolt_client(compose):
    (port,) = free_ports(1)
    settings = ("ADMIN_PASSWORD=secret", f"ADVERTISE=127.0.0.1:{port}", "MAXMEMORY=25%")
    words = ["-p", f"127.0.0.1:{port}:7379", *(f"--env=RAFTKV_{setting}" for setting in settings)]
    container = run("docker", "run", "-d", *words, compose.env["IMAGE"]).strip()
    try:
        probe.wait_leader([("127.0.0.1", port)], user="admin", password="secret")
        with BoltClient(host="127.0.0.1", port=port, username="admin", password="secret") as client:
            client.put("user:1", "Alice")
            assert client.get("user:1") == "Alice"
        assert not probe.serves(("127.0.0.1", port))
    finally:
        run("docker", "rm", "--force", "--volumes", container)


def test_all_nodes_are_healthy_run_as_non_root_and_use_the_fast_path(compose):
    compose.wait_healthy()
    for node in NODES:
        processes = run("docker", "top", compose.container(node), "-eo", "uid,pid,args").splitlines()[1:]
        assert any("raftkv server" in line for line in processes)
        assert {line.split()[0] for line in processes} == {"10001"}
        assert compose.client(node).info("server")["fast_path"] == "c"


def test_acknowledged_writes_survive_kill_9_of_the_leader_container(compose):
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
            pass  # the outcome is unknown, and nothing was acknowledged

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
        wait_until(lambda client=client: is_serving(client), f"{node} serves", 60)
        assert client.mget([f"key:{number}" for number in acknowledged]) == [str(number) for number in acknowledged]


def is_serving(client: Redis) -> bool:
    try:
        return client.exists("nothing") == 0
    except RedisError:
        return False


def test_stopped_leader_transfers_leadership_and_exits_with_0(compose):
    leader = compose.leader()
    container = compose.container(leader)
    run("docker", "stop", "--time", "30", container)
    assert compose.state(leader)["ExitCode"] == 0
    assert compose.leader() != leader
    run("docker", "start", container)


def test_the_password_rotates_without_a_restart(compose):
    def accepts(password):
        return {probe.serves(("127.0.0.1", port), password=password) for port in compose.ports.values()}

    old = compose.password
    compose("run", "--rm", "-T", "secrets", "rotate", "password")
    compose.password = compose("exec", "-T", "n1", "cat", "/etc/raftkv/password")
    wait_until(lambda: accepts(compose.password) == accepts(old) == {True}, "both passwords are valid")
    compose("run", "--rm", "-T", "secrets", "finish", "password")
    wait_until(lambda: (accepts(compose.password), accepts(old)) == ({True}, {False}), "only the new one is valid")


def test_down_and_up_keep_the_data_and_accept_a_new_password_verbatim(compose):
    compose.client("n2").set("kept", "yes")
    assert len(compose.password) == 48  # generated, because none was given
    compose("down")
    compose.start(RAFTKV_REQUIREPASS=(given := 'it\'s "$HOME" \\n ü'))
    assert compose.password == given
    assert [compose.client(node).get("kept") for node in NODES] == ["yes"] * 3

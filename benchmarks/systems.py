"""The systems under test. Each starts its own processes on free loopback ports and stops them by pid."""

from __future__ import annotations

import http.client
import json
import os
import select
import shutil
import signal
import subprocess
import threading
import time
from base64 import b64encode
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, ClassVar, Final, Self

from benchmarks import tools
from benchmarks.processor import CpuMeter, Roles, children, exact_cpu_s
from benchmarks.tools import BenchError, Sample
from chaos.cluster import Cluster
from persistence.spares import PREPARATION_SUFFIX
from raftkv.admin import probe
from raftkv.admin.children import RAFTKV
from raftkv.admin.connection import Connection
from raftkv.admin.topology import LOOPBACK, Member, free_layout, free_ports
from raftkv.protocol.typed import ErrorText

READY_WITHIN_S: Final = 60.0
STOP_WITHIN_S: Final = 20.0
POLL_S: Final = 0.02
FILL_WITHIN_S: Final = 300.0
QUIET_WINDOW_S: Final = 0.05
QUIET_SHARE: Final = 0.2
"""A process counts as quiet if it uses less than this share of a core for ``QUIET_WINDOW_S``."""
SYNCED: Final = (
    "--appendonly",
    "yes",
    "--appendfsync",
    "always",
    "--no-appendfsync-on-rewrite",
    "no",
    "--auto-aof-rewrite-percentage",
    "0",
)
"""Options that make Redis fsync every write before it replies."""


def wait_until(condition: Callable[[], Any], what: str, within_s: float = READY_WITHIN_S) -> Any:
    """Poll ``condition`` and return its first true value. Raises BenchError after ``within_s``."""
    deadline = time.monotonic() + within_s
    while not (value := condition()):
        if time.monotonic() > deadline:
            raise BenchError(f"not within {within_s:g} s: {what}")
        time.sleep(POLL_S)
    return value


def resident_mib(pid: int) -> float:
    """Resident memory of a process (VmRSS of /proc/<pid>/status)."""
    for line in Path(f"/proc/{pid}/status").read_text().splitlines():
        if line.startswith("VmRSS:"):
            return int(line.split()[1]) / 1024
    raise BenchError(f"process {pid} is gone")


def kill_now(pid: int) -> None:
    """Send SIGKILL and wait until the process has exited, so that it can send no more replies."""
    handle = os.pidfd_open(pid)
    try:
        signal.pidfd_send_signal(handle, signal.SIGKILL)
        select.select([handle], [], [])
    finally:
        os.close(handle)


def _signal_all(pids: Sequence[int], number: signal.Signals) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):  # it has just ended
            os.kill(pid, number)


@dataclass(frozen=True, slots=True)
class Host:
    """The network location of a node."""

    client: str = LOOPBACK
    """The address for clients."""
    peer: str = LOOPBACK
    """The address for the other nodes."""
    enter: tuple[str, ...] = ()
    """The command prefix that runs a program on this host."""


class ThreadGroup:
    """Runs threads for the duration of a ``with`` block. Each thread must poll ``stop``."""

    def __init__(self) -> None:
        self.stop = threading.Event()
        self.threads: list[threading.Thread] = []

    def __enter__(self) -> Self:
        for thread in self.threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop.set()
        for thread in self.threads:
            thread.join()


class System:
    """A context manager that starts a system, and on exit removes its processes and files."""

    name: ClassVar[str]

    def __init__(self, directory: Path) -> None:
        self.directory = directory / self.name
        self.processes: dict[int, subprocess.Popen[bytes]] = {}

    def __enter__(self) -> Self:
        shutil.rmtree(self.directory, ignore_errors=True)
        self.directory.mkdir(parents=True)
        try:
            self.start()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.stop_all()
        shutil.rmtree(self.directory, ignore_errors=True)

    def start(self) -> None:
        """Start all processes and wait until the system serves."""
        raise NotImplementedError

    def launch(self, node: int, command: list[str]) -> None:
        """Start the process of ``node`` with its output in ``log<node>``, shielded from the terminal's Ctrl-C."""
        with (self.directory / f"log{node}").open("ab") as log:
            self.processes[node] = subprocess.Popen(
                command,
                cwd=self.directory,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                process_group=0,
            )

    def launch_missing(self, count: int, command: Callable[[int], list[str]]) -> None:
        """Start whichever of the ``count`` processes are not running."""
        for node in range(count):
            running = self.processes.get(node)
            if running is None or running.poll() is not None:
                self.launch(node, command(node))

    def stop_all(self) -> None:
        """Send SIGTERM to all processes, then SIGKILL to those that do not exit."""
        running = [process for process in self.processes.values() if process.poll() is None]
        for item in running:
            item.terminate()
        for item in running:
            try:
                item.wait(STOP_WITHIN_S)
            except subprocess.TimeoutExpired:
                item.kill()
                item.wait()
        self.processes.clear()

    def log(self, node: int = 0) -> str:
        """Return the tail of a process's output."""
        path = self.directory / f"log{node}"
        return path.read_text(errors="replace")[-2000:] if path.exists() else ""


class LoadedSystem(System):
    """A system that the load generators drive."""

    title: str
    """The name in tables."""
    write_op: ClassVar[str] = "set"
    """The operation of :meth:`load` that writes with the durability that this system stands for."""
    first: ClassVar[str] = ""
    """A command that each connection of the load generator sends first."""
    ports: list[int]
    """The client ports of all nodes."""
    route_peers: Callable[[Sequence[int]], list[int]] | None = None
    """Given the ports at which the members of raftkv or etcd listen for each other, returns those that they dial."""

    def roles(self) -> Roles:
        """Return the system's pids by their current role."""
        raise NotImplementedError

    def describe(self) -> str:
        """Return the version of the running software."""
        raise NotImplementedError

    def pids(self) -> list[int]:
        """Return the pids of the server processes, without asking them."""
        return [process.pid for process in self.processes.values() if process.poll() is None]

    def _is_quiet(self) -> bool:
        pids = self.pids()
        before = [exact_cpu_s(pid) for pid in pids]
        time.sleep(QUIET_WINDOW_S)
        used_s = max(exact_cpu_s(pid) - was for pid, was in zip(pids, before, strict=True))
        is_preparing = any(self.directory.rglob(f"*{PREPARATION_SUFFIX}"))
        return used_s < QUIET_SHARE * QUIET_WINDOW_S and not children(pids) and not is_preparing

    def wait_quiet(self) -> None:
        """Wait until replication and background work, such as a snapshot, have ended."""
        wait_until(self._is_quiet, f"{self.name} is idle", FILL_WITHIN_S)

    def _signal(self, number: signal.Signals) -> None:
        pids = self.pids()
        _signal_all(pids, number)
        _signal_all(children(pids), number)  # listed only now, because stopped parents fork no further children

    def suspend(self) -> None:
        """Stop all processes and their children, so that they take nothing from a system that is being measured.

        A cluster keeps its leader, because all its members pause together.
        """
        self._signal(signal.SIGSTOP)

    @contextmanager
    def resumed(self) -> Iterator[None]:
        """Let a suspended system run for the duration of a ``with`` block."""
        try:
            self._signal(signal.SIGCONT)
            yield
        finally:
            self.suspend()

    def stop_all(self) -> None:
        self._signal(signal.SIGCONT)  # a suspended process cannot handle SIGTERM
        super().stop_all()

    def load(self, op: str, *, clients: int, pipeline: int = 1, seconds: float, keys: int) -> Sample:
        """Load the leader with one operation: ``set``, ``get``, ``fill`` (each key once), or a system-specific one."""
        return tools.resp(
            self.port, op, clients=clients, pipeline=pipeline, seconds=seconds, keys=keys, first=self.first
        )

    @property
    def port(self) -> int:
        """The leader's client port, which gives the best results."""
        raise NotImplementedError

    def prepare_reads(self, keys: int) -> None:
        """Write every key once."""
        self.load("fill", clients=50, pipeline=16, seconds=FILL_WITHIN_S, keys=keys)

    def metered(self, measure: Callable[[], Sample]) -> Sample:
        """Take a sample and add the CPU time per command. Raises BenchError if the leader changed meanwhile."""
        roles = self.roles()
        meter = CpuMeter(roles)
        sample = measure()
        cost = meter.cost(sample.commands)
        if self.roles() != roles:
            raise BenchError("the leader changed, so the measurement is invalid")
        return replace(sample, processor_us=cost if sample.commands else {})


class RedisStandalone(LoadedSystem):
    """A single Redis without persistence or replication."""

    name = "redis"
    title = "Redis"
    program: ClassVar[str] = "redis-server"
    options: ClassVar[tuple[str, ...]] = ("--appendonly", "no")
    count: ClassVar[int] = 1

    def start(self) -> None:
        self.ports = free_ports(self.count)
        for node, port in enumerate(self.ports):
            (self.directory / f"data{node}").mkdir()
            follow = ["--replicaof", f"{LOOPBACK} {self.ports[0]}"] if node else []
            self.launch(
                node,
                [
                    self.program,
                    "--port",
                    str(port),
                    "--bind",
                    LOOPBACK,
                    "--save",
                    "",
                    "--dir",
                    str(self.directory / f"data{node}"),
                    *self.options,
                    *follow,
                ],
            )
        for port in self.ports:
            wait_until(partial(probe.serves, (LOOPBACK, port)), f"redis at {port} serves")
        if self.count > 1:
            wait_until(self._replicated, "both replicas follow")

    def describe(self) -> str:
        return tools.version(self.program)

    def _replicated(self) -> bool:
        """Return whether every replica acknowledges a write. One that is listed as online may not do so yet."""
        with Connection(LOOPBACK, self.port, timeout_s=READY_WITHIN_S) as connection:
            connection.call("SET", "replicated", "")
            connection.call("DEL", "replicated")
            return connection.call("WAIT", self.count - 1, 100) == self.count - 1

    def roles(self) -> Roles:
        leader, *followers = (self.processes[node].pid for node in range(self.count))
        return {"leader": [leader], **({"follower": followers} if followers else {})}

    @property
    def port(self) -> int:
        return self.ports[0]


class RedisSynced(RedisStandalone):
    """A single Redis that fsyncs its append-only file on every write."""

    name = "redis-always"
    options = SYNCED


class RedisEverySecond(RedisStandalone):
    """A single Redis that fsyncs its append-only file every second."""

    name = "redis-everysec"
    options = ("--appendonly", "yes", "--appendfsync", "everysec")


class RedisReplicated(RedisStandalone):
    """A primary and two replicas, each with an append-only file that is synced at every write."""

    name = "redis-wait"
    title = "Redis + WAIT"
    write_op = "setwait"
    options = (*SYNCED, "--repl-diskless-sync-delay", "0")
    count = 3


class Redis8(RedisStandalone):
    """A single Redis 8.8 without persistence or replication."""

    name = "redis8"
    title = "Redis 8.8"
    program = str(tools.EXTRA_PEERS / "bin" / "redis-server")


class ValkeyStandalone(RedisStandalone):
    """A single Valkey without persistence or replication."""

    name = "valkey"
    title = "Valkey"
    program = str(tools.EXTRA_PEERS / "bin" / "valkey-server")


class ValkeyReplicated(RedisReplicated):
    """Valkey, set up like :class:`RedisReplicated`."""

    name = "valkey-wait"
    title = "Valkey + WAIT"
    program = ValkeyStandalone.program


class RaftKV(LoadedSystem):
    """A :class:`chaos.cluster.Cluster` of three nodes, with fsync always and the server's default timeouts."""

    name = "raftkv"
    title = "raftkv"
    nodes = 3
    spares: ClassVar[int] = 0
    """Further nodes, which can join later."""
    has_api: ClassVar[bool] = True
    """Whether the nodes open the HTTP API, as those of ``raftkv dev`` do. It counts towards their resident memory."""
    settings: Mapping[str, object] = {}
    """The settings of every node that differ from the defaults."""
    ready_within_s: ClassVar[float] = READY_WITHIN_S

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.cluster = Cluster([])
        self.api_ports: list[int] = []

    def start(self) -> None:
        count = self.nodes + self.spares
        self.cluster = Cluster(free_layout(count, self.directory), self.spares)
        self.ports = self.cluster.ports
        if self.has_api:
            self.api_ports = free_ports(count)
            for node, port in enumerate(self.api_ports):
                self.cluster.extra_args[node] = ["--api-listen", f"{LOOPBACK}:{port}"]
        if self.route_peers:
            dialed = zip(self.members, self.route_peers([member.peer_port for member in self.members]), strict=True)
            self.cluster.founders = [replace(member, peer_port=port) for member, port in dialed][: self.nodes]
        self.configure()
        self.start_nodes()

    def configure(self) -> None:
        """Set up :attr:`cluster` before its first start. This replaces the relaxed timeouts that tests use."""
        settings = {"fsync": "always", **self.settings}
        self.cluster.env = {f"RAFTKV_{name.upper()}": str(value) for name, value in settings.items()}

    def start_nodes(self) -> None:
        """Start every node that does not run, and wait until all serve."""
        self.cluster.start_all()
        self.cluster.wait_ready(self.ready_within_s)

    def stop_all(self) -> None:
        super().stop_all()
        self.cluster.close()

    @property
    def members(self) -> list[Member]:
        return self.cluster.members

    def leader(self) -> int:
        """Return the index of the serving leader."""
        return self.cluster.leader(self.ready_within_s)

    @property
    def port(self) -> int:
        return self.ports[self.leader()]

    def roles(self) -> Roles:
        leader = self.leader()
        followers = [self.pid(node) for node in range(self.nodes) if node != leader]
        return {"leader": [self.pid(leader)], **({"follower": followers} if followers else {})}

    def pids(self) -> list[int]:
        return [self.pid(node) for node in self.cluster.running]

    def info(self, node: int, section: str) -> dict[str, str]:
        """Return the fields of a section of a node's INFO."""
        with self.cluster.connect(node, READY_WITHIN_S) as connection:
            info = connection.request("INFO", section)
        assert isinstance(info, bytes)
        return dict(line.split(":", 1) for line in info.decode().splitlines() if ":" in line)

    def describe(self) -> str:
        """Return the Python version and the fast path implementation that the nodes report."""
        fields = self.info(0, "server")
        return f"Python {fields['python_version']}, fast path {fields.get('fast_path', 'not reported')}"

    def pid(self, node: int) -> int:
        pid = self.cluster.pids[node]
        assert pid is not None, f"node {node} was never started"
        return pid

    def kill(self, node: int) -> None:
        """SIGKILL a node, and wait until it has exited."""
        self.cluster.kill(node)

    def heal(self) -> None:
        """Start every node that does not run, and wait until all have applied everything."""
        self.start_nodes()
        self.settle()

    def settle(self) -> None:
        """Wait until every node has applied everything."""

        def same() -> bool:
            found = [self.cluster.status(node) for node in range(self.nodes)]
            indexes = {item[name] for item in found if item for name in ("commit_index", "applied_index")}
            return all(found) and len(indexes) == 1

        wait_until(same, "all nodes applied the same entries")

    def write(self, node: int, timeout_s: float) -> Callable[[bytes], bool]:
        """Connect to a node, and return a function that SETs a key and says whether it was acknowledged. Raises
        OSError.
        """
        connection = Connection(*self.members[node].client, timeout_s=timeout_s)
        return lambda key: not isinstance(connection.call("SET", key, b"x" * 64), ErrorText)


class OtherRaftKV(RaftKV):
    """The same cluster from another checkout, run by the interpreter of that checkout's virtual environment."""

    name = "raftkv-other"
    title = "other checkout"

    def __init__(self, directory: Path, checkout: Path) -> None:
        super().__init__(directory)
        self._checkout = checkout.resolve()

    @staticmethod
    def python(checkout: Path) -> Path:
        """Return the path of a checkout's interpreter."""
        return checkout / ".venv" / "bin" / "python"

    def configure(self) -> None:
        super().configure()
        self.cluster.env["PYTHONPATH"] = str(self._checkout)
        self.cluster.programs = dict.fromkeys(range(self.nodes), (str(self.python(self._checkout)), *RAFTKV[1:]))


@dataclass(frozen=True, slots=True)
class _HostedMember(Member):
    host: str = LOOPBACK

    @property
    def client(self) -> tuple[str, int]:
        return self.host, self.client_port


class RaftKVOnHosts(RaftKV):
    """Three nodes, each on a host of its own."""

    has_api = False

    def __init__(self, directory: Path, hosts: Sequence[Host]) -> None:
        super().__init__(directory)
        self.hosts = hosts

    def configure(self) -> None:
        super().configure()
        placed = list(zip(self.members, self.hosts, strict=True))
        peers = ",".join(f"{member.node_id}={host.peer}:{member.peer_port}" for member, host in placed)
        for node, (member, host) in enumerate(placed):
            self.members[node] = _HostedMember(**asdict(member), host=host.client)
            self.cluster.programs[node] = (*host.enter, *RAFTKV)
            self.cluster.extra_args[node] = [  # these come last, so they replace the loopback addresses
                f"--listen={host.client}:{member.client_port}",
                f"--peer-listen={host.peer}:{member.peer_port}",
                f"--peers={peers}",
                "--insecure",
            ]


class Eventual(RaftKV):
    """One node, with the load on an eventual database."""

    name = "raftkv-eventual"
    nodes = 1
    settings: Mapping[str, object] = {"eventual": 1}
    first = "SELECT 1"


class ThreeEventual(Eventual):
    """Three nodes, each of which takes writes."""

    name = "raftkv-eventual-three"
    nodes = 3
    settings: Mapping[str, object] = {"eventual": 1, "faults": "yes"}


class Etcd(LoadedSystem):
    """Three nodes, etcd's defaults (fsync of every batch; heartbeat 100 ms, election 1000 ms)."""

    name = "etcd"
    title = "etcd"
    write_op = "put"
    program: ClassVar[str] = "etcd"
    nodes = 3

    def __init__(self, directory: Path, hosts: Sequence[Host] = (Host(),) * nodes) -> None:
        super().__init__(directory)
        self.hosts = hosts

    def start(self) -> None:
        ports = free_ports(2 * self.nodes)
        self.client_ports, self.peer_ports = ports[: self.nodes], ports[self.nodes :]
        self._dialed_ports = self.route_peers(self.peer_ports) if self.route_peers else self.peer_ports
        self.start_nodes()

    def start_nodes(self) -> None:
        """Start every node that does not run, and wait for a leader."""
        self.launch_missing(self.nodes, self._command)
        wait_until(
            lambda: None not in [self._status(node) for node in range(self.nodes)], f"etcd answers\n{self.log()}"
        )
        self.leader()

    def _command(self, node: int) -> list[str]:
        peers = [f"http://{host.peer}:{port}" for host, port in zip(self.hosts, self._dialed_ports, strict=True)]
        client = f"http://{self.hosts[node].client}:{self.client_ports[node]}"
        return [
            *self.hosts[node].enter,
            self.program,
            "--name",
            f"e{node}",
            "--data-dir",
            str(self.directory / f"data{node}"),
            "--listen-client-urls",
            client,
            "--advertise-client-urls",
            client,
            "--listen-peer-urls",
            f"http://{self.hosts[node].peer}:{self.peer_ports[node]}",
            "--initial-advertise-peer-urls",
            peers[node],
            "--initial-cluster",
            ",".join(f"e{number}={url}" for number, url in enumerate(peers)),
            "--initial-cluster-state",
            "new",
            "--logger",
            "zap",
            "--log-level",
            "error",
        ]

    def _post(self, node: int, path: str, body: dict[str, str], timeout_s: float = 1.0) -> dict[str, Any] | None:
        connection = http.client.HTTPConnection(self.hosts[node].client, self.client_ports[node], timeout=timeout_s)
        try:
            connection.request("POST", path, json.dumps(body))
            response = connection.getresponse()
            found: dict[str, Any] = json.loads(response.read())
        except (OSError, http.client.HTTPException, ValueError):
            return None
        finally:
            connection.close()
        return found if response.status == http.HTTPStatus.OK else None

    def describe(self) -> str:
        return tools.version(self.program)

    def _status(self, node: int) -> dict[str, Any] | None:
        return self._post(node, "/v3/maintenance/status", {})

    def leader(self) -> int:
        """Return the index of the leader."""

        def found() -> tuple[int] | None:
            for node in range(self.nodes):
                status = self._status(node) if self.processes[node].poll() is None else None
                if status and status.get("leader") == status["header"]["member_id"]:
                    return (node,)
            return None

        node: int = wait_until(found, "etcd has a leader")[0]
        return node

    @property
    def port(self) -> int:
        return self.client_ports[self.leader()]

    def roles(self) -> Roles:
        leader = self.leader()
        pids = {node: self.processes[node].pid for node in range(self.nodes)}
        return {"leader": [pids.pop(leader)], "follower": list(pids.values())}

    def load(self, op: str, *, clients: int, pipeline: int = 1, seconds: float, keys: int) -> Sample:
        assert pipeline == 1  # its protocol has no pipelines
        leader = self.leader()
        endpoint = f"{self.hosts[leader].client}:{self.client_ports[leader]}"
        return tools.etcd(endpoint, op, clients=clients, seconds=seconds, keys=keys)

    def prepare_reads(self, keys: int) -> None:
        """Write every key once, then restart all nodes, so that reads do not pay for the preceding writes."""
        self.load("fill", clients=1000, seconds=FILL_WITHIN_S, keys=keys)
        self.stop_all()
        self.start_nodes()

    def kill(self, node: int) -> None:
        """SIGKILL a node."""
        kill_now(self.processes[node].pid)

    def write(self, node: int, timeout_s: float) -> Callable[[bytes], bool]:
        """Like :meth:`RaftKV.write`, with a put through etcd's JSON gateway."""
        connection = http.client.HTTPConnection(self.hosts[node].client, self.client_ports[node], timeout=timeout_s)
        connection.connect()

        def put(key: bytes) -> bool:
            body = {"key": b64encode(key).decode(), "value": b64encode(b"x" * 64).decode()}
            try:
                connection.request("POST", "/v3/kv/put", json.dumps(body))
                response = connection.getresponse()
                response.read()
            except http.client.HTTPException as error:
                raise ConnectionError(str(error)) from None
            return response.status == http.HTTPStatus.OK

        return put


class ExtraEtcd(Etcd):
    """The etcd among the optional peers, in place of the system's."""

    name = "etcd-extra"
    title = "etcd (extra)"
    program = str(tools.EXTRA_PEERS / "bin" / "etcd")

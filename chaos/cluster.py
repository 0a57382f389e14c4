"""Runs a real cluster on this machine, with one ``raftkv server`` process per node that can be killed, stopped, paused
and restarted.

Nodes are identified by their index, starting at 0. Every wait is for a condition and has a deadline; on a timeout, an
AssertionError names the condition.
"""

from __future__ import annotations

import os
import signal
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final, TypeVar

from chaos.patches import NO_PATCH, Patch
from raftkv.admin import probe
from raftkv.admin.children import PYTHON, search_path
from raftkv.admin.connection import Connection
from raftkv.admin.topology import Member, log_tail, server_command, spawn

RELAXED_TIMEOUTS: Final = {"RAFTKV_ELECTION_TIMEOUT_MS": "800", "RAFTKV_HEARTBEAT_MS": "80"}
"""Relaxed timeouts, so that scheduling delays on a busy two-core machine do not trigger an election."""
STOP_WITHIN_S: Final = 20.0
POLL_S: Final = 0.03
LOG_LINES_SHOWN: Final = 40


T = TypeVar("T")


class DeadlineError(AssertionError):
    """A condition did not hold in time."""


def wait_until(condition: Callable[[], T | None], what: str, within_s: float = 30.0) -> T:
    """Poll ``condition`` and return its first truthy value. Raise DeadlineError on a timeout."""
    deadline = time.monotonic() + within_s
    while True:
        value = condition()
        if value:
            return value
        if time.monotonic() > deadline:
            raise DeadlineError(f"timed out after {within_s:g} s waiting for: {what}")
        time.sleep(POLL_S)


def spawn_patched(
    member: Member, founders: Sequence[Member], args: Sequence[str], env: Mapping[str, str], patch: Patch
) -> subprocess.Popen[bytes]:
    """Start a node that applies ``patch`` before it imports the server."""
    launcher = Path(__file__).with_name("patched_node.py")
    return spawn_program(member, founders, args, env, [*PYTHON, str(launcher), patch.encode()])


def spawn_program(
    member: Member, founders: Sequence[Member], args: Sequence[str], env: Mapping[str, str], program: Sequence[str]
) -> subprocess.Popen[bytes]:
    """Start a node with the command ``program`` in place of ``raftkv``."""
    member.directory.mkdir(parents=True, exist_ok=True)
    command = server_command(member, founders, args)
    with member.log.open("ab") as log:
        return subprocess.Popen(
            [*program, *command[command.index("server") :]],
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            process_group=0,
            env={**os.environ, **search_path(), **env},
        )


class Cluster:
    """A cluster of local processes. ``settings`` are server settings that apply to every node."""

    wait_until = staticmethod(wait_until)

    def __init__(self, members: Sequence[Member], spares: int = 0, **settings: object) -> None:
        """Prepare the cluster. The last ``spares`` of the ``members`` are reserved for nodes that
        :meth:`join` later.
        """
        nodes = len(members) - spares
        self.members = list(members)
        self.founders = self.members[:nodes]
        self.absent = set(range(nodes, nodes + spares))
        """The nodes that are not members because they have not joined or were removed. Cluster-wide operations skip
        them.
        """
        self.extra_args: dict[int, list[str]] = {}
        """Additional command-line arguments per node, used at every later start."""
        self.extra_env: dict[int, dict[str, str]] = {}
        """Additional environment variables per node, used at every later start."""
        self.patches: dict[int, Patch] = {}
        """The patch per node, applied at every later start."""
        self.programs: dict[int, Sequence[str]] = {}
        """The command per node that replaces ``raftkv``, for example to use another interpreter. A patch overrides it."""
        self.env = RELAXED_TIMEOUTS | {f"RAFTKV_{name.upper()}": str(value) for name, value in settings.items()}
        self.password = str(settings.get("requirepass", ""))
        self.processes: list[subprocess.Popen[bytes] | None] = [None] * len(self.members)
        self.paused: set[int] = set()
        self.probe_timeout_s = probe.REQUEST_TIMEOUT_S
        """How long a node may take to answer one probe."""
        self.may_diverge = False
        """Set by tests that make a replica diverge. Otherwise :meth:`wait_converged` fails even for a repaired
        divergence.
        """

    # ------------------------------------------------------------------ addresses
    @property
    def ports(self) -> list[int]:
        return [member.client_port for member in self.members]

    @property
    def http_ports(self) -> list[int]:
        return [member.http_port for member in self.members]

    @property
    def addresses(self) -> list[str]:
        return [f"{host}:{port}" for host, port in (member.client for member in self.members)]

    @property
    def pids(self) -> list[int | None]:
        return [None if process is None else process.pid for process in self.processes]

    @property
    def running(self) -> list[int]:
        """The members whose process is alive and not paused."""
        return [
            node
            for node, process in enumerate(self.processes)
            if process is not None and process.poll() is None and node not in self.paused | self.absent
        ]

    # ------------------------------------------------------------------ processes
    def start(self, node: int) -> None:
        """Start a node that is down. Use :meth:`wait_ready` to wait until it serves requests."""
        process = self.processes[node]
        assert process is None or process.poll() is not None, f"node {node} is already running"
        args = self.extra_args.get(node, [])
        founders = [] if "--join" in args else self.founders
        if patch := self.patches.get(node):
            self.processes[node] = spawn_patched(self.members[node], founders, args, self.environment(node), patch)
        elif program := self.programs.get(node):
            self.processes[node] = spawn_program(self.members[node], founders, args, self.environment(node), program)
        else:
            self.processes[node] = spawn(self.members[node], founders, args, env=self.environment(node))

    def join(self, node: int) -> None:
        """Start a spare node with ``--join``. The node then waits to be added to the cluster."""
        status = wait_until(lambda: self.status(self.running[0]), "the id of the cluster")
        self.extra_args[node] = ["--join", "--cluster-id", status["cluster"]]
        self.absent.discard(node)
        self.start(node)

    def start_patched(self, node: int, patch: Patch) -> None:
        """Start a node that is down, with a patch that later starts do not use."""
        usual = self.patches.pop(node, NO_PATCH)
        self.patches[node] = patch
        self.start(node)
        self.patches[node] = usual

    def environment(self, node: int) -> dict[str, str]:
        """Return the environment variables that a node gets in addition to those of this process."""
        return self.env | self.extra_env.get(node, {})

    def start_all(self) -> None:
        for node in range(len(self.members)):
            if node not in self.running and node not in self.absent:
                self.start(node)

    def kill(self, *indexes: int) -> None:
        """Send SIGKILL to all the given nodes at once, then wait for them to exit."""
        for node in indexes:
            self._process(node).kill()
        for node in indexes:
            self._process(node).wait()
            self.paused.discard(node)

    def stop(self, node: int) -> int:
        """Send SIGTERM to a node and return its exit code, which is 0 for a clean shutdown."""
        process = self._process(node)
        process.terminate()
        return process.wait(STOP_WITHIN_S)

    def pause(self, node: int) -> None:
        """Freeze a node with SIGSTOP."""
        self._process(node).send_signal(signal.SIGSTOP)
        self.paused.add(node)

    def resume(self, node: int) -> None:
        self._process(node).send_signal(signal.SIGCONT)
        self.paused.discard(node)

    def heal(self) -> None:
        """Resume paused nodes, restart stopped ones, and wait until all serve requests."""
        for node in sorted(self.paused):
            self.resume(node)
        self.start_all()
        self.wait_ready()

    def close(self) -> None:
        """Terminate every process with SIGTERM, or with SIGKILL after a timeout."""
        alive = [process for process in self.processes if process is not None and process.poll() is None]
        for process in alive:
            process.send_signal(signal.SIGCONT)
            process.terminate()
        for process in alive:
            try:
                process.wait(STOP_WITHIN_S)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()

    def _process(self, node: int) -> subprocess.Popen[bytes]:
        process = self.processes[node]
        assert process is not None, f"node {node} was never started"
        return process

    # ---------------------------------------------------------------------- state
    def connect(self, node: int, timeout_s: float = 10.0) -> Connection:
        """Open a RESP connection to a node. The caller closes it or uses it as a context manager."""
        connection = Connection(*self.members[node].client, timeout_s=timeout_s)
        connection.handshake(password=self.password)
        return connection

    def status(self, node: int, *fields: str) -> dict[str, str] | None:
        """Return a node's RAFT.STATUS, or only the given ``fields``, as text. Return None if the node does
        not reply.
        """
        return probe.status(self.members[node].client, *fields, password=self.password, timeout_s=self.probe_timeout_s)

    def serves(self, node: int) -> bool:
        """Return whether a node answers a linearizable read."""
        return probe.serves(self.members[node].client, password=self.password, timeout_s=self.probe_timeout_s)

    def leader(self, within_s: float = 30.0) -> int:
        """Wait for a leader that serves a linearizable read, and return its index."""

        def found() -> tuple[int] | None:
            if not (indexes := self.running):
                self.assert_alive()
            here = [self.members[node].client for node in indexes]
            best = probe.leader(here, password=self.password, timeout_s=self.probe_timeout_s)
            if best is None or not self.serves(indexes[best]):
                return None
            return (indexes[best],)

        return wait_until(found, "a leader that serves", within_s)[0]

    def follower(self) -> int:
        """Return the index of a running node that is not the leader."""
        leader = self.leader()
        return next(node for node in self.running if node != leader)

    def wait_ready(self, within_s: float = 60.0) -> None:
        """Wait until there is a leader and every running node serves linearizable reads and has applied all committed
        entries.
        """
        deadline = time.monotonic() + within_s

        def ready() -> bool:
            self.assert_alive()
            return all(map(self.serves, self.running))

        leader = self.leader(within_s)
        wait_until(ready, "every running node serves", max(0.0, deadline - time.monotonic()))
        target = int((self.status(leader) or {}).get("commit_index", "0"))
        wait_until(
            lambda: all(self.applied(node) >= target for node in self.running),
            f"every running node has applied entry {target}",
            max(0.0, deadline - time.monotonic()),
        )

    def wait_founded(self) -> None:
        """Wait until a new cluster serves and has raised its cluster version, which a killed member would prevent."""

        def is_raised(node: int) -> bool:
            status = self.status(node)
            return status is not None and status["cluster_version"] == status["supported_version"]

        self.wait_ready()
        if not any("VERSION" in name for name in self.env):
            wait_until(lambda: all(map(is_raised, self.running)), "the cluster version is raised")

    def applied(self, node: int) -> int:
        """Return a node's applied index, or -1 if the node does not reply."""
        return int((self.status(node) or {}).get("applied_index", "-1"))

    def assert_alive(self) -> None:
        """Raise AssertionError if a process has exited with an error."""
        for node, process in enumerate(self.processes):
            if process is not None and (process.poll() or 0) > 0:
                raise AssertionError(f"node {node} exited with code {process.returncode}:\n{self.log(node)}")

    def wait_converged(self, within_s: float = 30.0) -> str:
        """Wait until all running nodes have applied the same entries, assert that their digests match, and return the
        digest.
        """

        def same() -> list[dict[str, str]] | None:
            wanted = ("applied_index", "commit_index", "digest")
            found = [self.status(node, *wanted) for node in self.running]
            if any(item is None for item in found):
                return None
            known = [item for item in found if item is not None]
            indexes = {item["applied_index"] for item in known} | {item["commit_index"] for item in known}
            return known if len(indexes) == 1 else None

        states = wait_until(same, "all nodes applied the same entries", within_s)
        digests = {state["digest"] for state in states}
        assert len(digests) == 1, f"the replicas differ: {states}"
        for node, member in enumerate(self.members):
            diverged = not self.may_diverge and member.log.exists() and b" diverged" in member.log.read_bytes()
            assert not diverged, f"the replicas diverged, according to the log of node {node}:\n{self.log(node)}"
        return digests.pop()

    def log(self, node: int, lines: int = LOG_LINES_SHOWN) -> str:
        return log_tail(self.members[node], lines=lines)

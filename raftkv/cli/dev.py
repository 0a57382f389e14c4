"""``raftkv dev``: run and supervise a local cluster, one process per node, until Ctrl-C.

The supervisor sleeps in ``select`` on the signal wakeup pipe. A child's exit or a Ctrl-C therefore wakes it
immediately, and no signal is lost between a check and the sleep.
"""

from __future__ import annotations

import os
import select
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from shlex import quote
from typing import Final

from raftkv.admin import probe
from raftkv.admin.endpoint import Endpoint
from raftkv.admin.shards import Candidate, ShardAdmin, is_running
from raftkv.admin.topology import LOOPBACK, Member, log_tail, ports_in_use, spawn
from raftkv.cli.program import program
from raftkv.cli.progress import Progress
from raftkv.cli.shards.render import progress_text
from raftkv.config import SETTINGS, Settings, load
from raftkv.config.temporary import SMALL_FILES
from raftkv.errors import ConfigError, RaftKVError
from raftkv.util.temporary import LockedDirectory

STOP_GRACE_S: Final = 10.0
"""Grace period between SIGTERM and SIGKILL."""
READY_POLL_S: Final = 0.1
SLOW_START_S: Final = 20.0
"""Time without a leader after which a one-time notice is printed."""
FOLLOWERS_GRACE_S: Final = 5.0
"""How long to wait for the followers, once a leader serves, before printing ``ready``."""
RESTART_DELAY_S: Final = 1.0
"""Delay before ``--restart`` restarts a node, so that a node that cannot start does not spin."""


@dataclass(slots=True)
class NodeProcess:
    """A node and its process."""

    member: Member
    process: subprocess.Popen[bytes]
    log_start: int
    """Size of the log file when the process started; this process's output begins at that offset."""
    restart_at: float | None = None
    """time.monotonic() of the scheduled restart; None if no restart is scheduled."""
    reported: bool = False

    @property
    def alive(self) -> bool:
        return self.process.poll() is None


@dataclass(frozen=True, slots=True)
class TlsFlags:
    """The TLS flags and URL scheme to put in the example commands that ``raftkv dev`` prints."""

    cli: str = ""
    curl: str = ""
    scheme: str = "http"

    @classmethod
    def of(cls, settings: Settings, client: Mapping[str, object]) -> TlsFlags:
        """Derive the flags from the node settings and ``client``, the client arguments from :mod:`raftkv.admin.tls`."""
        trust = f" --cacert {_shell_path(settings.tls_ca_cert_file)}" if settings.tls_ca_cert_file else ""
        cli = "" if settings.tls_clients == "no" else f" --tls{trust}"
        if settings.tls_auth_clients == "yes":
            for option in ("cert", "key"):
                file = client.get(f"ssl_{option}file")
                cli += f" --{option} {_shell_path(file) if file else 'FILE'}"
        return cls(cli) if settings.tls_http == "no" else cls(cli, trust, "https")


@dataclass(slots=True)
class Cluster:
    """The nodes of one ``raftkv dev``."""

    members: list[Member]
    extra: list[str] = field(default_factory=list)
    """Extra arguments for every ``raftkv server``."""
    node_flags: dict[int, list[str]] = field(default_factory=dict)
    """Further arguments by a node's position in its shard."""
    restart: bool = False
    temporary: LockedDirectory | None = None
    """The directory of ``--in-memory``. The nodes inherit its lock, because they outlive a killed supervisor."""
    user: str = ""
    password: str = field(default="", repr=False)
    """The credentials with which new shards are added."""
    has_console: bool = True
    tls_flags: TlsFlags = field(default_factory=TlsFlags)
    api_ports: dict[str, int] = field(default_factory=dict)
    """HTTP data API port by node id, for the members that serve the API."""
    grpc_ports: dict[str, int] = field(default_factory=dict)
    proxy_ports: dict[str, int] = field(default_factory=dict)
    nodes: list[NodeProcess] = field(default_factory=list)
    stop_requests: int = 0

    @property
    def shards(self) -> list[list[Member]]:
        numbers = range(self.members[-1].shard + 1)
        return [[member for member in self.members if member.shard == number] for number in numbers]

    def run(self) -> int:
        """Start, supervise and stop the nodes. Return 0 after a requested, clean stop, and 1 otherwise.

        Raises ConfigError, before starting anything, if a port is in use.
        """
        self._check_ports_free()
        with self._signals() as wake:
            self.nodes = [self._start(member) for member in self.members]
            self._print_layout()
            try:
                served = self._wait_ready(wake)
                if served:
                    self._supervise(wake)
            finally:
                clean = self._stop(wake)
        return 0 if self.stop_requests and clean else 1

    # ------------------------------------------------------------------ start
    def _check_ports_free(self) -> None:
        taken = ports_in_use(self.members)
        if not taken:
            return
        lines = [f"in use: {', '.join(f'{LOOPBACK}:{port}' for port in taken)}; nothing was started."]
        lines += [
            f"{member.pid_file} refers to process {pid}, which is still running; to stop it: kill {pid}"
            for member in self.members
            if set(member.ports) & set(taken) and (pid := _running_pid(member))
        ]
        lines.append(f"Stop the process that listens there, or choose other ports: {program()} dev --port PORT")
        raise ConfigError("\n".join(lines))

    def _start(self, member: Member) -> NodeProcess:
        size = member.log.stat().st_size if member.log.exists() else 0
        api = f"{LOOPBACK}:{self.api_ports[member.node_id]}" if member.node_id in self.api_ports else ""
        extra = [*self.extra, "--api-listen", api]
        extra += self.node_flags.get(self.shards[member.shard].index(member), [])
        if member.shard:  # eventual databases exist only on shard 0
            extra += ["--eventual", ""]
        if member.node_id in self.grpc_ports:
            extra += ["--grpc-listen", f"{LOOPBACK}:{self.grpc_ports[member.node_id]}"]
        if member.node_id in self.proxy_ports:
            extra += ["--proxy-listen", f"{LOOPBACK}:{self.proxy_ports[member.node_id]}"]
        start = spawn if self.temporary is None else partial(spawn, pass_fds=[self.temporary.lock])
        return NodeProcess(member, start(member, self.shards[member.shard], extra), size)

    def _api_url(self, member: Member) -> str:
        scheme = "https" if self.tls_flags.cli else "http"
        return f"{scheme}://{LOOPBACK}:{self.api_ports[member.node_id]}" if member.node_id in self.api_ports else ""

    def _print_layout(self) -> None:
        nodes = "1 node; its" if len(self.members) == 1 else f"{len(self.members)} nodes, one process each; their"
        echo(f"{nodes} files are in {self.members[0].directory.parent}")
        for node in self.nodes:
            client, peer, http = node.member.ports
            name, proxy = node.member.node_id, self.proxy_ports.get(node.member.node_id)
            echo(
                f"  {name:{len(self.members[-1].node_id)}}  clients {LOOPBACK}:{client}  {self.tls_flags.scheme}://{LOOPBACK}:{http}"
                f"  peers {LOOPBACK}:{peer}  pid {node.process.pid}  api {self._api_url(node.member) or 'off (--api-port)'}"
                + (f"  grpc {LOOPBACK}:{self.grpc_ports[name]}" if self.grpc_ports else "")
                + (f"  proxy {LOOPBACK}:{proxy}" if proxy else "")
            )

    # ------------------------------------------------------------------ ready
    def _wait_ready(self, wake: int) -> bool:
        """Wait until every shard has a leader that serves. Return False if startup failed or a stop was requested."""
        began, warned = time.monotonic(), False
        while not self.stop_requests:
            if failed := [node for node in self.nodes if not node.alive and node.process.returncode >= 0]:
                self._report_exits()
                echo(f"{failed[0].member.node_id} could not start: stopping the others")
                return False
            self._report_exits()
            if not any(node.alive for node in self.nodes):
                return False
            leaders = [member for member in self.members if self._role(member) == "leader"]
            if len({leader.shard for leader in leaders}) == len(self.shards):
                self._wait_followers(wake)
                if len(self.shards) > 1 and not self._add_shards(wake):
                    return False
                self._announce(leaders[0])
                return True
            if not warned and time.monotonic() - began > SLOW_START_S:
                warned = True
                echo(f"still no leader after {SLOW_START_S:g} s; the nodes' logs: {self.members[0].log} ...")
            self._sleep(wake, READY_POLL_S)
        return False

    def _role(self, member: Member) -> str | None:
        return probe.role_if_ready(member.http_port, tls=self.tls_flags.scheme == "https")

    def _wait_followers(self, wake: int) -> None:
        """Wait briefly for the remaining nodes, so that "ready" usually means that every node serves."""
        deadline = time.monotonic() + FOLLOWERS_GRACE_S
        waiting = list(self.members)
        while not self.stop_requests and time.monotonic() < deadline:
            waiting = [member for member in waiting if not self._role(member)]
            if not waiting:
                return
            self._sleep(wake, READY_POLL_S)
        for member in waiting:
            echo(f"{LOOPBACK}:{member.client_port} is not serving yet")

    def _add_shards(self, wake: int) -> bool:
        """Add the shards that are new, and wait for their slots. Return False if that failed or a stop was requested.

        A shard that has not been added would serve its clients as a separate cluster. A plan that an earlier run left
        unfinished is no such problem, and continues in the background.
        """
        first, *others = (
            Endpoint(*members[0].client, self.user, self.password, SLOW_START_S, retry=True) for members in self.shards
        )
        try:
            with closing(ShardAdmin(first)) as admin:
                for number, endpoint in enumerate(others, 1):
                    candidate = Candidate.at(endpoint)
                    if candidate.shard_in(admin.status()) is None:
                        echo(f"adding shard {number}")
                        if not self._wait_plan(admin, wake):
                            return False
                        admin.change(*candidate.words)
                        if not self._wait_plan(admin, wake):
                            return False
        except (OSError, RaftKVError) as error:
            self._report_exits()
            echo(f"the shards could not be added: {error}")
            return False
        return True

    def _wait_plan(self, admin: ShardAdmin, wake: int) -> bool:
        """Wait until no plan is running. Return False if a stop was requested."""
        with Progress.on_stderr() as progress:
            while not self.stop_requests and is_running(status := admin.status()):
                progress(progress_text(status))
                self._report_exits()
                self._sleep(wake, READY_POLL_S)
        return not self.stop_requests

    def _examples(self, leader_member: Member) -> list[tuple[str, str]]:
        """Return shell commands to try, each with a comment that may be empty."""
        first, last, raftkv = self.members[0], self.members[-1], program()
        flags, curl = self.tls_flags.cli, f"curl{self.tls_flags.curl} {self.tls_flags.scheme}"
        for_api = flags.removeprefix(" --tls")
        if self.user:
            flags, for_api = f"{flags} --user admin --pass PASSWORD", f"{for_api} -u admin:PASSWORD"
        own_cli = f"{raftkv} cli{flags}"
        cli, redirects = (f"redis-cli{flags}", " -c") if shutil.which("redis-cli") else (own_cli, "")
        proxy = next(iter(self.proxy_ports.values()), None)
        prompt_port = proxy if proxy and len(self.shards) > 1 else first.client_port
        if len(self.shards) > 1:
            examples = [(f"{cli}{redirects} -p {first.client_port} set greeting hello", "follows redirects")]
            if proxy:
                examples.append((f"{cli} -p {proxy} get greeting", "a proxy port serves all keys to any client"))
            examples.append((f"{raftkv} shards status{flags} -p {first.client_port}", ""))
        else:
            examples = [
                (f"{cli} -p {first.client_port} set greeting hello", ""),
                (f"{cli} -p {last.client_port} get greeting", ""),
            ]
            if proxy:
                examples.append((f"{cli} -p {proxy} get greeting", "the proxy port, for Redis applications"))
        if api := self._api_url(first):
            examples.append((f"curl{for_api} {api}/kv/greeting", "the HTTP API, described at /openapi.json"))
        return [
            *examples,
            (f"{own_cli} -p {prompt_port}", "a prompt with completion; try RAFT.STATUS"),
            (f"{curl}://{LOOPBACK}:{first.http_port}/ready", "also /health and /metrics"),
            (f"kill -9 $(cat {_shell_path(leader_member.pid_file)})", "kill the leader; acknowledged writes survive"),
        ]

    def _announce(self, leader_member: Member) -> None:
        sharded = len(self.shards) > 1
        echo("")
        if sharded:
            echo(f"The keys are spread over {len(self.shards)} shards. In another terminal, try:")
        else:
            echo("Every node accepts every command. In another terminal, try:")
        for command, comment in self._examples(leader_member):
            echo(f"  {command}   # {comment}" if comment else f"  {command}")
        echo(f"Ctrl-C here stops all nodes and {'discards' if self.temporary else 'keeps'} their data.")
        echo("")
        if self.has_console and (url := next(filter(None, map(self._api_url, self.members)), "")):
            echo(f"Open the web console:  {url}/console")
            echo("")
        echo(
            f"ready: {leader_member.node_id} is the leader{' of shard 0' if sharded else ''} at {LOOPBACK}:{leader_member.client_port}"
        )

    # ------------------------------------------------------------------ watch
    def _supervise(self, wake: int) -> None:
        """Supervise the nodes until a stop is requested, or until all have exited and none will be restarted."""
        while not self.stop_requests:
            self._report_exits()
            due = [node.restart_at for node in self.nodes if node.restart_at is not None]
            if not due and not any(node.alive for node in self.nodes):
                echo("all nodes have exited")
                return
            for index, node in enumerate(self.nodes):
                if node.restart_at is not None and node.restart_at <= time.monotonic():
                    self.nodes[index] = self._start(node.member)
                    echo(f"{node.member.node_id} restarted, pid {self.nodes[index].process.pid}")
            now = time.monotonic()
            due = [node.restart_at for node in self.nodes if node.restart_at is not None]
            self._sleep(wake, max(0.0, min(due) - now) if due else None)

    def _report_exits(self) -> None:
        for node in self.nodes:
            if node.alive or node.reported:
                continue
            node.reported = True
            echo(f"{node.member.node_id} (pid {node.process.pid}) exited: {describe_exit(node.process.returncode)}")
            if tail := log_tail(node.member, since=node.log_start):
                echo(f"last lines of {node.member.log}:")
                echo("\n".join("  | " + line for line in tail.splitlines()))
            if self.restart and not self.stop_requests:
                node.restart_at = time.monotonic() + RESTART_DELAY_S

    # ------------------------------------------------------------------- stop
    def _stop(self, wake: int) -> bool:
        """Send SIGTERM to every node, then SIGKILL after the grace period. Return whether all nodes exited cleanly."""
        before = self.stop_requests
        running = [node for node in self.nodes if node.alive]
        if running:
            echo(f"stopping {', '.join(node.member.node_id for node in running)}")
        for node in running:
            node.process.terminate()
        deadline = time.monotonic() + STOP_GRACE_S
        while any(node.alive for node in running):
            left = deadline - time.monotonic()
            if left <= 0 or self.stop_requests > max(before, 1):
                break
            self._sleep(wake, min(left, READY_POLL_S))
        for node in running:
            if node.alive:
                echo(f"{node.member.node_id} (pid {node.process.pid}) did not stop: killed")
                node.process.kill()
            node.process.wait()
        for node in self.nodes:
            node.member.pid_file.unlink(missing_ok=True)
        # SIGTERM kills a process that is still importing modules. That is harmless, because the node had not started.
        failed = [node for node in running if node.process.returncode not in (0, -signal.SIGTERM)]
        for node in failed:
            if not node.reported:
                echo(
                    f"{node.member.node_id} exited: {describe_exit(node.process.returncode)}; its log: "
                    f"{node.member.log}"
                )
        if running and not failed:
            echo("all stopped")
        return not failed

    # ---------------------------------------------------------------- signals
    @contextmanager
    def _signals(self) -> Iterator[int]:
        """Install signal handlers for the ``with`` block. SIGINT, SIGTERM and SIGHUP increment ``stop_requests``. Yield
        a file descriptor that becomes readable on any of these signals, and when a child process exits.
        """
        reader, writer = os.pipe()
        os.set_blocking(reader, False)
        os.set_blocking(writer, False)

        def on_stop(_number: int, _frame: object) -> None:
            self.stop_requests += 1

        wakes = {signal.SIGINT: on_stop, signal.SIGTERM: on_stop, signal.SIGHUP: on_stop, signal.SIGCHLD: _ignore}
        before = {number: signal.signal(number, handler) for number, handler in wakes.items()}
        old_writer = signal.set_wakeup_fd(writer, warn_on_full_buffer=False)
        try:
            yield reader
        finally:
            signal.set_wakeup_fd(old_writer)
            for number, handler in before.items():
                signal.signal(number, handler)
            os.close(reader)
            os.close(writer)

    @staticmethod
    def _sleep(wake: int, timeout_s: float | None) -> None:
        """Sleep until a signal arrives or ``timeout_s`` passes."""
        if select.select([wake], [], [], timeout_s)[0]:
            try:
                os.read(wake, 4096)
            except BlockingIOError:
                return


def _shell_path(path: object) -> str:
    """Return a path as a shell word that is valid in any working directory."""
    return quote(str(Path(str(path)).absolute()))


def _ignore(_number: int, _frame: object) -> None:
    """Do nothing. Python writes to the wakeup pipe only for signals that have a Python handler."""


def _running_pid(member: Member) -> int | None:
    """Return the pid from the member's pid file, if that process still exists."""
    try:
        pid = int(member.pid_file.read_text())
        os.kill(pid, 0)
    except (OSError, ValueError):
        return None
    return pid


def placement_flags(nodes: int, zones: str, priorities: str) -> dict[int, list[str]]:
    """Turn ``--zones`` and ``--priorities`` into arguments by position in a shard. Raises ConfigError."""
    flags: dict[int, list[str]] = {}
    for option, setting, text in (("--zones", "zone", zones), ("--priorities", "leader_priority", priorities)):
        values = [value.strip() for value in text.split(",")] if text else []
        if values and len(values) != nodes:
            raise ConfigError(f"{option} needs one value for each of the {nodes} nodes, and has {len(values)}")
        for position, value in enumerate(values):
            load(None, {}, {setting: value})  # report an invalid value once, before any node starts
            flags.setdefault(position, []).append(f"{SETTINGS[setting].flag}={value}")
    return flags


def in_memory_flags(settings: Settings) -> list[str]:
    """Return the nodes' arguments for ``--in-memory``. The supervisor owns the files, so a restarted node keeps its log."""
    return ["--no-in-memory", *(f"{SETTINGS[name].flag}={getattr(settings, name)}" for name in SMALL_FILES)]


def describe_exit(code: int) -> str:
    """Describe a :mod:`subprocess` return code in words."""
    return f"killed by {signal.Signals(-code).name}" if code < 0 else f"exit code {code}"


def echo(text: str) -> None:
    """Print a line and flush, so that it appears immediately even through a pipe."""
    with suppress(OSError):  # the terminal or pipe is closed, and the nodes must still be stopped
        print(text, flush=True)

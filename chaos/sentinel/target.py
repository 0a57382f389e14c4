"""A Redis or Valkey deployment on this machine, as the target of a run."""

from __future__ import annotations

import secrets
import shutil
import signal
import subprocess
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final, TypeVar

from chaos.cluster import wait_until
from chaos.power import Power, build
from chaos.run.targets import CONVERGED_WITHIN_S, Ability, Target
from chaos.run.tier_probe import TierProbe
from chaos.sentinel.config import SERVICE, Deployment
from chaos.sentinel.network import OWN_ADDRESS, Host, SentinelMesh, check_routing, own_ip
from chaos.sentinel.process import Process
from chaos.toxiproxy.launch import start_server
from raftkv.admin.connection import ReplyError, as_fields
from raftkv.admin.topology import LOOPBACK, free_ports
from raftkv.errors import ConfigError

ABILITIES: Final[frozenset[Ability]] = frozenset({"processes", "links", "power", "commands"})
_TROUBLE_FLAGS: Final = frozenset({"s_down", "o_down", "disconnected", "failover_in_progress"})

T = TypeVar("T")


class RedisTarget(Target):
    """Each node is a server and, unless it is the only node, a Sentinel. The leader is the primary.

    Kills, restarts and partitions strike both processes of a node. A pause strikes only the server, because a Sentinel
    that was paused stays passive for 30 seconds (TILT mode).
    """

    def __init__(
        self,
        directory: Path,
        deployment: Deployment,
        wanted: frozenset[Ability],
        toxiproxy: str = "",
        round_trip_ms: int = 0,
    ) -> None:
        """Start the nodes and wait until they are ready. Raise ConfigError if they do not start.

        The arguments are like those of :class:`~chaos.run.targets.LocalCluster`.
        """
        self.deployment = deployment
        self.kind = deployment.kind
        self.abilities: frozenset[Ability] = wanted | {"processes", "commands"}
        self.tiers: Sequence[TierProbe] = ()
        self.user, self.password = "", secrets.token_hex(16)
        proxied, ports = "links" in wanted, free_ports(2 * deployment.nodes)
        self._announced = OWN_ADDRESS if proxied else LOOPBACK
        self._hosts = [
            Host(f"n{node + 1}", own_ip(node) if proxied else LOOPBACK, *ports[2 * node : 2 * node + 2])
            for node in range(deployment.nodes)
        ]
        self.names: Sequence[str] = [host.name for host in self._hosts]
        self.addresses: Sequence[str] = [f"{LOOPBACK}:{host.port}" for host in self._hosts]
        self.servers = [self._server(directory, host) for host in self._hosts]
        self.sentinels = [self._sentinel(directory, host) for host in self._hosts if deployment.sentinel]
        self.sentinel_addresses = [f"{LOOPBACK}:{host.sentinel_port}" for host in self._hosts if deployment.sentinel]
        self._down: set[int] = set()
        self._paused: set[int] = set()
        self._powers: list[Power] = []
        self._cleanup = ExitStack()
        try:
            if "power" in wanted:
                self._prepare_power(directory)
            if proxied:
                self._route_links(directory, toxiproxy, round_trip_ms)
            self._start_all()
        except BaseException:
            self.close()
            raise

    # ------------------------------------------------------------ starting
    def _listening(self, host: Host, port: int) -> list[str]:
        return [f"bind {host.ip}", f"bind-source-addr {host.ip}", f"port {port}", f"requirepass {self.password}"]

    def _server(self, directory: Path, host: Host) -> Process:
        first = self._hosts[0]
        config = [
            *self._listening(host, host.port),
            f"masterauth {self.password}",
            f"replica-announce-ip {self._announced}",
            "enable-debug-command local",  # for DEBUG DIGEST
            *([] if host is first else [f"replicaof {self._announced} {first.port}"]),
            *(f"{name} {value}" for name, value in self.deployment.server.items()),
        ]
        return Process(directory / host.name, [self.deployment.program], (host.ip, host.port), self.password, config)

    def _sentinel(self, directory: Path, host: Host) -> Process:
        settings = self.deployment.sentinel | {"auth-pass": self.password}
        config = [
            *self._listening(host, host.sentinel_port),
            f"sentinel announce-ip {self._announced}",
            f"sentinel monitor {SERVICE} {self._announced} {self._hosts[0].port} {settings.pop('quorum')}",
            *(f"sentinel {name} {SERVICE} {value}" for name, value in settings.items()),
        ]
        command, address = [self.deployment.program, "--sentinel"], (host.ip, host.sentinel_port)
        return Process(directory / f"{host.name}-sentinel", command, address, self.password, config)

    def _prepare_power(self, directory: Path) -> None:
        library = build(directory)
        for server in self.servers:
            # Redis does not sync the entry of this directory, which a real file system soon does by itself.
            (server.data / "appendonlydir").mkdir()
            self._powers.append(Power(library, server.data))
            server.environment = self._powers[-1].environment()

    def _route_links(self, directory: Path, toxiproxy: str, round_trip_ms: int) -> None:
        check_routing()
        if not toxiproxy:
            proxy, toxiproxy = start_server(directory)
            self._cleanup.callback(_terminate, proxy)
        self.mesh = SentinelMesh(toxiproxy, self._hosts)
        self._cleanup.callback(self.mesh.close)
        if round_trip_ms:
            self.mesh.add_round_trip(round_trip_ms)

    def _start_all(self) -> None:
        for process in (*self.servers, *self.sentinels):
            self._cleanup.callback(process.kill)
        try:
            for server in self.servers:
                server.start()
            # A Sentinel asks the primary for its replicas at once, and then only every ten seconds.
            self._await(lambda: self._replicates(self._hosts[0]), "the replicas are connected")
            for sentinel in self.sentinels:
                sentinel.start()
            self.heal()
        except AssertionError as error:
            raise ConfigError(f"{self.deployment.product} did not start: {error}") from error

    # ------------------------------------------------------------ nodes
    @property
    def present(self) -> list[int]:
        return [node for node in range(len(self.names)) if node not in self._down | self._paused]

    def _processes(self, *nodes: int) -> list[Process]:
        return [group[node] for group in (self.servers, self.sentinels) if group for node in nodes]

    def kill(self, *indexes: int) -> None:
        self._down |= set(indexes)
        self._paused -= set(indexes)
        for process in self._processes(*indexes):
            process.send_signal(signal.SIGKILL)
        for process in self._processes(*indexes):
            process.kill()

    def stop(self, node: int) -> None:
        self._down.add(node)
        for process in self._processes(node):
            process.stop()

    def start(self, node: int) -> None:
        for process in self._processes(node):
            process.start()
        self._down.discard(node)

    def pause(self, node: int) -> None:
        self._paused.add(node)
        self.servers[node].send_signal(signal.SIGSTOP)

    def resume(self, node: int) -> None:
        self.servers[node].send_signal(signal.SIGCONT)
        self._paused.discard(node)

    def cut_power(self) -> None:
        """Simulate a power failure of all nodes at once, discarding the servers' unsynced data."""
        running = self.present
        self.kill(*running)
        for node in running:
            self._powers[node].cut()

    def fail_over(self, old: int) -> None:
        """Ask the primary's Sentinel to promote a replica, and wait for the end. Valkey 9 first lets it catch up."""
        sentinel = self.sentinels[old]

        def accepted() -> bool:
            try:
                sentinel.request("SENTINEL", "FAILOVER", SERVICE, *(["COORDINATED"] if self._coordinates else []))
            except ReplyError as error:
                if error.code not in {"INPROG", "NOGOODSLAVE"}:
                    raise
                return False
            return True

        self._await(accepted, "Sentinel accepts the failover")
        self._await(lambda: "failover_in_progress" not in self._view(old).get("flags", ""), "the failover ends")

    @property
    def _coordinates(self) -> bool:
        return self.deployment.product == "Valkey" and int(self.deployment.version.partition(".")[0]) >= 9

    # ------------------------------------------------------------ state
    def status(self, node: int) -> dict[str, str] | None:
        role = self.servers[node].info("replication").get("role")
        return None if role is None else {"role": "leader" if role == "master" else "follower"}

    def execute(self, node: int, *args: str) -> Any:
        return self.servers[node].request(*args)

    def leader(self) -> int:
        return self._hosts.index(self._await(self._primary, "the Sentinels agree on a primary"))

    def _view(self, node: int) -> dict[str, str]:
        """Return what a node's Sentinel knows about the primary."""
        return as_fields(self.sentinels[node].probe("SENTINEL", "MASTER", SERVICE) or [])

    def _primary(self) -> Host | None:
        """Return the node that all running Sentinels hold to be a healthy primary, if there is one."""
        if not self.sentinels:
            return self._hosts[0]
        views = {view["port"] if _is_healthy(view) else None for view in map(self._view, self.present)}
        return next((host for host in self._hosts if views == {str(host.port)}), None)

    def _replicates(self, primary: Host) -> bool:
        """Return whether all servers have loaded and rewritten their files, and all others replicate ``primary``."""
        found = {host: self.servers[node].info("replication", "persistence") for node, host in enumerate(self._hosts)}
        idle = {"loading": "0", "aof_rewrite_in_progress": "0", "aof_rewrite_scheduled": "0"}
        follows = {"master_port": str(primary.port), "master_link_status": "up"}
        online = sum("state=online" in value for value in found[primary].values())
        return online == len(found) - 1 and all(
            (idle | ({"role": "master"} if host == primary else follows)).items() <= info.items()
            for host, info in found.items()
        )

    def _is_watching(self, sentinel: Process) -> bool:
        """Return whether a Sentinel reaches all replicas and all other Sentinels, so that it could fail over."""
        groups = (sentinel.probe("SENTINEL", group, SERVICE) or [] for group in ("REPLICAS", "SENTINELS"))
        return all(sum(_is_healthy(as_fields(item)) for item in group) == len(self.names) - 1 for group in groups)

    def _await(self, condition: Callable[[], T | None], what: str) -> T:
        def holds() -> T | None:
            for process in (*self.servers, *self.sentinels):
                process.assert_alive()
            return condition()

        return wait_until(holds, what, CONVERGED_WITHIN_S)

    # ------------------------------------------------------------ afterwards
    def heal(self) -> None:
        if self.mesh is not None:
            self.mesh.heal()
        for node in sorted(self._paused):
            self.resume(node)
        for node in sorted(self._down):
            self.kill(node)  # Ctrl-C may have left it half stopped or half started
            self.start(node)

        def ready() -> bool:
            primary = self._primary()
            return primary is not None and self._replicates(primary) and all(map(self._is_watching, self.sentinels))

        self._await(ready, "all replicas follow one primary, and the Sentinels agree")

    def settle(self) -> None:
        def same() -> bool:
            digests = {server.probe("DEBUG", "DIGEST") for server in self.servers}
            return len(digests) == 1 and None not in digests

        self._await(same, "all servers have the same digest")

    def save_logs(self, folder: Path) -> list[str]:
        processes = (*self.servers, *self.sentinels)
        for process in processes:
            shutil.copy(process.log, folder / f"{process.name}.log")
        return [process.name for process in processes]

    def close(self) -> None:
        self._cleanup.close()


def _is_healthy(view: dict[str, str]) -> bool:
    """Return whether a Sentinel's description of a server or of another Sentinel shows no trouble."""
    return bool(view) and _TROUBLE_FLAGS.isdisjoint(view["flags"].split(","))


def _terminate(process: subprocess.Popen[bytes]) -> None:
    process.terminate()
    process.wait()

"""The interface of a cluster under test, and its implementation for local processes that the run starts.

A :class:`Target` lists the classes of faults that it supports, such as network or disk faults, in ``abilities``. These
determine which nemeses can run against it. Nodes are identified by their index, starting at 0.
"""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Callable, Sequence
from pathlib import Path
from random import Random
from typing import Any, Final, Literal, Protocol, TypeAlias

from chaos.cluster import Cluster, DeadlineError, wait_until
from chaos.linux import require_linux
from chaos.patches import NO_PATCH, Patch
from chaos.power import Power, build
from chaos.run import tier_probe
from chaos.run.other_release import highest_version
from chaos.run.tier_probe import TierProbe
from chaos.toxiproxy.launch import start_server
from chaos.toxiproxy.mesh import Mesh
from chaos.trouble import FailingDisk, JumpingClock
from chaos.workloads import EVENTUAL_DATABASE
from raftkv.admin import probe
from raftkv.admin.children import search_path
from raftkv.admin.topology import LOOPBACK, free_layout
from raftkv.client.conversion import report, reports
from raftkv.config import Settings
from raftkv.errors import RaftKVError
from raftkv.server.writes import JUMP_MS
from raftkv.versions import LATEST

Ability: TypeAlias = Literal[
    "processes", "links", "disk", "clock", "power", "members", "versions", "upgrade", "commands", "shards", "tier"
]
"""A class of faults that a target supports: killing and pausing processes, network faults, disk faults, clock jumps,
power failures, membership changes, version changes, a rolling upgrade, administrative commands, moving slots between
shards, or damage to the disk tier. With ``tier``, the nodes run with tiering. With ``upgrade``, they start on another
release.
"""
CONVERGED_WITHIN_S: Final = 90.0
PROBE_TIMEOUT_S: Final = 15.0
"""The limit for a probe that a verdict depends on. It exceeds a node's request timeout, so slow does not count as down."""
SMALL_SIZES: Final = {"segment_bytes": "4mb", "snapshot_log_bytes": "4mb", "disk_reserve_bytes": "1mb"}
"""Small sizes, so that segments roll, snapshots are written and the log is compacted during a run.

They also help the power failure library, which copies whole files.
"""
SPARES: Final = 2


class Target(Protocol):
    """A cluster under test."""

    kind: str
    abilities: frozenset[Ability]
    names: Sequence[str]
    addresses: Sequence[str]
    """The addresses that clients connect to."""
    user: str
    password: str
    tiers: Sequence[TierProbe]
    """One probe per node if the target's abilities include ``tier``, and otherwise none."""
    mesh: Mesh | None = None

    @property
    def present(self) -> list[int]:
        """The indexes of the members whose process should currently respond."""
        ...

    def leader(self) -> int:
        """Wait for a leader and return its index."""
        ...

    def others(self, node: int) -> list[int]:
        """Return the members other than ``node`` whose process should currently respond."""
        return [item for item in self.present if item != node]

    @property
    def links(self) -> Mesh:
        """The proxies between the nodes and from clients to nodes. Available only if the target's abilities include
        ``links``.
        """
        assert self.mesh is not None, "a network nemesis needs a cluster with proxies"
        return self.mesh

    def kill(self, *indexes: int) -> None:
        """Kill nodes with SIGKILL.

        This method, :meth:`stop`, :meth:`start`, :meth:`pause` and :meth:`resume` are available only if the target's
        abilities include ``processes``.
        """
        ...

    def stop(self, node: int) -> None:
        """Send SIGTERM to a node and wait for it to exit."""
        ...

    def start(self, node: int) -> None:
        """Start a node that is down."""
        ...

    def pause(self, node: int) -> None:
        """Freeze a node's process."""
        ...

    def resume(self, node: int) -> None:
        """Resume a paused node."""
        ...

    def status(self, node: int) -> dict[str, str] | None:
        """Return a node's role and term from RAFT.STATUS, or None if it does not reply."""
        ...

    def execute(self, node: int, *args: str) -> Any:
        """Send a command to a node and return the reply."""
        ...

    def heal(self) -> None:
        """Heal all faults and wait until all nodes serve requests and have caught up. Raise DeadlineError on a
        timeout.
        """
        ...

    def settle(self) -> None:
        """Wait until all nodes have applied the same entries and hold the same state."""
        ...

    def save_logs(self, folder: Path) -> list[str]:
        """Save the nodes' logs in ``folder`` as ``<name>.log``, and return the names of the nodes that had a log."""
        ...

    def close(self) -> None: ...


class LocalCluster(Target):
    """A cluster that the run starts, with one process per node. For network faults, every link goes through a
    toxiproxy.
    """

    kind: str = "dev"

    def __init__(
        self,
        directory: Path,
        nodes: int,
        wanted: frozenset[Ability],
        rng: Random,
        toxiproxy: str = "",
        patch: Patch = NO_PATCH,
        other: str = "",
        timeout_s: float = CONVERGED_WITHIN_S,
        shard: Cluster | None = None,
        round_trip_ms: int = 0,
        **settings: object,
    ) -> None:
        """Start the cluster and wait until it is ready.

        - ``wanted``: the abilities that the nemeses need. No other fault injection layer is installed.
        - ``toxiproxy``: the URL of a running toxiproxy. By default a new one is started.
        - ``patch``: what each node applies first, to inject a bug.
        - ``other``: the source tree of another version.
        - ``timeout_s``: how long the cluster may take to elect a leader, recover or converge.
        - ``shard``: the nodes of one shard of a sharded cluster. The caller routes their links and starts them.
        - ``round_trip_ms``: the permanent latency between nodes. It needs the ability ``links``.
        """
        self.abilities: frozenset[Ability] = wanted | {"processes", "commands"}
        self.rng = rng
        self.timeout_s = timeout_s
        spares = SPARES if "members" in wanted else 0
        eventual = {"eventual": str(EVENTUAL_DATABASE)}
        self.cluster = shard or Cluster(
            free_layout(nodes + spares, directory), spares, **local_settings(wanted) | eventual | settings
        )
        self.has_eventual_data = shard is None
        self.cluster.probe_timeout_s = PROBE_TIMEOUT_S
        self.names: Sequence[str] = [member.node_id for member in self.cluster.members]
        self.user, self.password = "", self.cluster.password
        self.addresses: Sequence[str] = self.cluster.addresses
        self._other = other
        self._on_other: set[int] = set()
        if "upgrade" in wanted:
            for node in range(nodes):
                self.use_release(node, other=True)
        if "versions" in wanted and (limit := highest_version(other)) and limit < LATEST:
            self.cluster.env["RAFTKV_MAX_CLUSTER_VERSION"] = str(limit)  # or the other release could never join
        self._proxy: subprocess.Popen[bytes] | None = None
        self._powers: list[Power] = []
        self.disks = [FailingDisk(directory / f"disk{node}") for node in range(nodes + spares)]
        self.clocks = [JumpingClock(directory / f"clock{node}") for node in range(nodes + spares)]
        self.clock_offset_s = 0.0
        """How far all clocks are ahead when no fault is active."""
        self.furthest_jump_s = 0.0
        """The highest offset that the cluster's time may have jumped to."""
        if "disk" in wanted:
            require_linux("simulating disk faults")
        for node, (disk, clock) in enumerate(zip(self.disks, self.clocks, strict=True)):
            layers = {"disk": disk.patch, "clock": clock.patch, "tier": tier_probe.PATCH}
            self.cluster.patches[node] = sum((layer for name, layer in layers.items() if name in wanted), patch)
        directory.mkdir(parents=True, exist_ok=True)
        self._prepare_power(directory)
        self.tiers: Sequence[TierProbe] = self._prepare_tiers(directory) if "tier" in wanted else ()
        if shard is not None:
            return
        try:
            if "links" in wanted:
                if not toxiproxy:
                    self._proxy, toxiproxy = start_server(directory)
                route_links(toxiproxy, [self], round_trip_ms)
            self.cluster.start_all()
            self.cluster.wait_ready()
            if "upgrade" in wanted:
                self.cluster.wait_founded()
        except BaseException:
            self.close()
            raise

    def _prepare_power(self, directory: Path) -> None:
        cluster = self.cluster
        if "power" in self.abilities:
            library = build(directory)
            for node, member in enumerate(cluster.members):
                member.directory.mkdir(parents=True, exist_ok=True)
                self._powers.append(Power(library, member.data))
                cluster.extra_env.setdefault(node, {}).update(self._powers[node].environment())

    def _prepare_tiers(self, directory: Path) -> list[TierProbe]:
        library, probes = build(directory, tier_probe.SHIM, "tier"), []
        for node, member in enumerate(self.cluster.members):
            probes.append(TierProbe(member.data / "tier", directory / f"tier{node}"))
            environment = self.cluster.extra_env.setdefault(node, {})
            environment.update(probes[node].environment(library, environment.get("LD_PRELOAD", "")))
        return probes

    # ------------------------------------------------------------ nodes
    @property
    def present(self) -> list[int]:
        return self.cluster.running

    def kill(self, *indexes: int) -> None:
        self.cluster.kill(*indexes)

    def stop(self, node: int) -> None:
        self.cluster.stop(node)

    def start(self, node: int) -> None:
        self.cluster.start(node)

    def pause(self, node: int) -> None:
        self.cluster.pause(node)

    def resume(self, node: int) -> None:
        self.cluster.resume(node)

    def leader(self) -> int:
        return self.cluster.leader(self.timeout_s)

    def status(self, node: int) -> dict[str, str] | None:
        return probe.status(self.cluster.members[node].client, "role", "term", password=self.password)

    def execute(self, node: int, *args: str) -> Any:
        with self.cluster.connect(node) as connection:
            return connection.request(*args)

    # ------------------------------------------------------------ membership
    def add(self, node: int | None = None, replaces: int | None = None) -> int:
        """Add a node with an empty data directory to the cluster, wait until it is a voter, and return its index.

        ``node`` defaults to a random node that is not a member. ``replaces`` is the member that the new node replaces,
        if any.
        """
        cluster = self.cluster
        if node is None:
            node = self.rng.choice(sorted(cluster.absent))
        member = cluster.members[node]
        if cluster.processes[node] is not None:  # a former member
            self.wipe(node)
        self.use_release(node, other=False)  # a removal may have raised the cluster version
        cluster.join(node)
        args = ["RAFT.ADD", member.node_id, f"{LOOPBACK}:{member.peer_port}"]
        if replaces is not None:
            args += ["REPLACES", self.names[replaces]]
        self._change(args, len(self.present))
        if replaces is not None:
            cluster.absent.add(replaces)
        wait_until(self._all_vote, f"{member.node_id} is a voter", self.timeout_s)
        return node

    def remove(self, node: int) -> None:
        """Remove a member. Its process keeps running, so that clients keep trying to write to it."""
        self._change(["RAFT.REMOVE", self.names[node]], len(self.present) - 1)
        self.cluster.absent.add(node)

    def wipe(self, node: int, replacement: Path | None = None) -> None:
        """Kill a node and delete its data directory. The directory ``replacement`` then takes its place."""
        self.cluster.kill(node)
        if self._powers:
            self._powers[node].wipe(replacement)
        else:
            shutil.rmtree(self.cluster.members[node].data)
            if replacement is not None:
                replacement.rename(self.cluster.members[node].data)

    def replicate_eventual_writes(self, node: int) -> None:
        """If a node has eventual data, pause its clients' writes and wait until its peers have all that it acknowledged."""
        if not self.has_eventual_data:
            return
        timeout_ms = round(self.timeout_s * 1000)
        with self.cluster.connect(node) as connection:
            connection.request("SELECT", EVENTUAL_DATABASE)
            if not connection.request("DBSIZE"):
                return
            connection.request("CLIENT", "PAUSE", timeout_ms, "WRITE")
            token: Any = connection.request("CRDT.TOKEN")
        for peer in self.others(node):
            with self.cluster.connect(peer, 2 * self.timeout_s) as connection:
                connection.request("SELECT", EVENTUAL_DATABASE)
                if not connection.request("CRDT.WAIT", token, timeout_ms):
                    raise DeadlineError(f"{self.names[peer]} did not get the eventual writes of {self.names[node]}")

    def wait_registered(self) -> None:
        """Wait until every member knows the disk ID of every other, by which it recognizes a wiped one."""

        def knows_disks(node: int) -> bool:
            found = report(self.execute(node, "RAFT.MEMBERS"))
            return not found["changing"] and all(member["disk"] for member in reports(found["members"]))

        wait_until(lambda: all(map(knows_disks, self.present)), "every disk is registered", self.timeout_s)

    def _change(self, args: list[str], members: int) -> None:
        """Retry a membership change until it is acknowledged or the leader reports ``members`` members."""

        def done() -> bool:
            leader = self.leader()
            status = self.cluster.status(leader) or {}
            if status.get("members") == str(members) and status.get("changing") == "0":
                return True
            try:
                self.execute(leader, *args)
            except RaftKVError as error:
                if error.code not in {"TRYAGAIN", "CLUSTERDOWN", "UNKNOWN"}:
                    raise
                return False
            return True

        wait_until(done, " ".join(args), self.timeout_s)

    # ------------------------------------------------------------ versions, clocks and power
    def restart(self, node: int, *, other: bool) -> None:
        """Stop a node gracefully and restart it. With ``other``, it runs the second raftkv version given for this run;
        otherwise it runs the version under test.
        """
        self.cluster.stop(node)
        self.use_release(node, other=other)
        self.cluster.start(node)
        self.cluster.wait_ready(self.timeout_s)

    def use_release(self, node: int, *, other: bool) -> None:
        """Make every later start of a node use the other release, or the one under test."""
        self.cluster.extra_env.setdefault(node, {}).update(search_path(Path(self._other) if other else None))
        self._on_other = self._on_other | {node} if other else self._on_other - {node}

    @property
    def on_other(self) -> list[int]:
        """The members that run the other release."""
        return sorted(self._on_other - self.cluster.absent)

    def cluster_version(self) -> int:
        """Return the lowest cluster version that a running member reports, or 0 if one does not reply."""
        found = (self.cluster.status(node, "cluster_version") or {} for node in self.present)
        return min((int(status.get("cluster_version", 0)) for status in found), default=0)

    def shift_clock(self, node: int, seconds: float) -> None:
        """Set a node's wall clock ``seconds`` ahead of the others."""
        self.clocks[node].set_offset(self.clock_offset_s + seconds)
        # Peers outvote a wrong clock, but a single node has none, and those of older releases do not report theirs.
        if 1000 * seconds > JUMP_MS and (len(self.present) == 1 or self._other):
            self.furthest_jump_s = self.clock_offset_s + seconds

    def cut_power(self) -> None:
        """Simulate a power failure of all nodes at once, discarding unsynced writes."""
        running = self.cluster.running
        self.cluster.kill(*running)
        self.discard_unsynced(running)

    def discard_unsynced(self, nodes: Sequence[int]) -> None:
        """Discard the writes that the dead ``nodes`` had not synced."""
        for node in nodes:
            self._powers[node].cut()

    # ------------------------------------------------------------ afterwards
    def heal(self) -> None:
        if self.mesh is not None:
            self.mesh.heal()
        for disk, clock in zip(self.disks, self.clocks, strict=True):
            disk.heal()
            clock.set_offset(self.clock_offset_s)
        for tier in self.tiers:
            tier.delay(0, 0)
        for node in sorted(self.cluster.paused):
            self.cluster.resume(node)
        self.cluster.start_all()
        try:
            self.cluster.wait_ready(self.timeout_s)
            wait_until(self._all_vote, "every member is a voter", self.timeout_s)
        except DeadlineError:
            if exited := self.exit_codes():  # a crash is no delay, and the next call would hide it
                codes = (f"{self.names[node]} exited with code {code}" for node, code in exited.items())
                raise AssertionError(", ".join(codes)) from None
            raise

    def exit_codes(self) -> dict[int, int]:
        """Return the exit code of each member whose process has ended."""
        return {
            node: process.returncode
            for node, process in enumerate(self.cluster.processes)
            if process is not None and process.poll() is not None and node not in self.cluster.absent
        }

    def _all_vote(self) -> bool:
        """Return whether every member is a voter. A new or repaired node already serves reads while it is a learner."""
        found = [self.cluster.status(node) or {} for node in self.present]
        return all(item.get("voters") == str(len(found)) and item.get("changing") == "0" for item in found)

    def settle(self) -> None:
        self.cluster.wait_converged(self.timeout_s)

    def save_logs(self, folder: Path) -> list[str]:
        with_logs = [member for member in self.cluster.members if member.log.exists()]
        for member in with_logs:
            shutil.copy(member.log, folder / f"{member.node_id}.log")
        return [member.node_id for member in with_logs]

    def close(self) -> None:
        self.cluster.close()
        if self.mesh is not None:
            self.mesh.close()
        if self._proxy is not None:
            self._proxy.terminate()
            self._proxy.wait()


def local_settings(wanted: frozenset[Ability]) -> dict[str, Any]:
    """Return the settings of the nodes that a run starts."""
    settings = SMALL_SIZES | {name: getattr(Settings(), name) for name in ("election_timeout_ms", "heartbeat_ms")}
    if wanted & {"power", "disk"}:
        settings["eventual_fsync"] = "always"  # by default, the last second of writes may be lost
    if "tier" in wanted:
        settings |= tier_probe.SETTINGS
    return settings


def route_links(url: str, clusters: Sequence[LocalCluster], round_trip_ms: int) -> Mesh:
    """Put a proxy on every link between the nodes of ``clusters``, and from clients to them, before they start."""
    members = [member for local in clusters for member in local.cluster.members]
    peers = {member.node_id: f"{LOOPBACK}:{member.peer_port}" for member in members}
    clients = {member.node_id: f"{LOOPBACK}:{member.client_port}" for member in members}
    mesh = Mesh(url, peers, clients)
    for local in clusters:
        local.mesh = mesh
        local.addresses = [mesh.clients[name] for name in local.names]
        for node, name in enumerate(local.names):
            local.cluster.extra_env.setdefault(node, {})["RAFTKV_PEER_ROUTES"] = mesh.routes(name)
    if round_trip_ms:
        mesh.add_round_trip(round_trip_ms)
    return mesh


def hook(command: str) -> Callable[[str, str, str], None]:
    """Return the ``--on-fault`` hook, which runs the user's shell command with the fault described in its
    environment.
    """

    def call(phase: str, name: str, what: str) -> None:
        environment = {**os.environ, "CHAOS_PHASE": phase, "CHAOS_FAULT": name, "CHAOS_WHAT": what}
        subprocess.run(command, shell=True, check=True, env=environment)  # noqa: S602 -- the command is the user's own

    return call

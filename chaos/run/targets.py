"""What can be broken: a cluster of our own processes, or one that is there already.

A :class:`Target` says by its abilities what a nemesis may do to it. Nodes are named by their place, from 0.
"""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Callable, Sequence
from pathlib import Path
from random import Random
from typing import Any, Final, Literal, Protocol, TypeAlias

from chaos.cluster import Cluster, wait_until
from chaos.power import Power, build
from chaos.toxiproxy.launch import start_server
from chaos.toxiproxy.mesh import Mesh
from chaos.trouble import FailingDisk, JumpingClock
from chaos.workloads import EVENTUAL_DATABASE
from raftkv.cli.children import search_path
from raftkv.cli.topology import LOOPBACK, free_layout
from raftkv.config import Settings
from raftkv.errors import RaftKVError

Ability: TypeAlias = Literal["processes", "links", "disk", "clock", "power", "members", "versions", "commands"]
"""To kill and start nodes; to cut and slow what they say; to make a disk fail or a clock jump; to take the power of all; to
have members come and go; to run another version; to give commands.
"""
CONVERGED_WITHIN_S: Final = 90.0
SMALL: Final = {"segment_bytes": "4mb", "snapshot_log_bytes": "4mb", "disk_reserve_bytes": "1mb"}
"""Segments roll, snapshots are written and the log is cut while a run lasts. The library for power cuts copies whole files."""
SPARES: Final = 2


class Target(Protocol):
    """A cluster under test."""

    kind: str
    abilities: frozenset[Ability]
    names: Sequence[str]
    addresses: Sequence[str]
    """Where clients connect."""
    user: str
    password: str

    @property
    def present(self) -> list[int]:
        """Places of members whose process should answer now."""
        ...

    def leader(self) -> int:
        """Waits for one."""
        ...

    def others(self, place: int) -> list[int]:
        """Who is there but for that one."""
        ...

    @property
    def links(self) -> Mesh:
        """What the nodes and their clients say to each other, with the ability ``links``."""
        ...

    def kill(self, *places: int) -> None:
        """SIGKILL, with the ability ``processes``, as what follows."""
        ...

    def stop(self, place: int) -> None:
        """SIGTERM, and wait for the end."""
        ...

    def start(self, place: int) -> None:
        """Start a node that is down."""
        ...

    def pause(self, place: int) -> None:
        """It stands still."""
        ...

    def resume(self, place: int) -> None:
        """It goes on."""
        ...

    def status(self, place: int) -> dict[str, str] | None:
        """RAFT.STATUS, if it answers."""
        ...

    def ask(self, place: int, *words: str) -> Any:
        """The reply to a command."""
        ...

    def heal(self) -> None:
        """All faults end; returns when all serve and have caught up. Raises AssertionError when they do not."""
        ...

    def settle(self) -> None:
        """Returns when all have applied the same, and hold the same."""
        ...

    def save_logs(self, folder: Path) -> list[str]:
        """Put the nodes' logs there, as ``<name>.log``; of whom there are any."""
        ...

    def close(self) -> None: ...


class Processes:
    """A cluster of this run's own: one process a node, every link through a toxiproxy where links are to be broken."""

    kind: str = "dev"

    def __init__(
        self, directory: Path, nodes: int, wanted: frozenset[Ability], rng: Random, toxiproxy: str = "",
        patch: str = "", other: str = "", patience_s: float = CONVERGED_WITHIN_S, **settings: object,
    ) -> None:  # fmt: skip
        """``wanted``: what the nemeses need; nothing else is put between the nodes and the machine. ``toxiproxy``: the URL
        of a running one. ``patch``: Python that each node runs first, to plant a bug. ``other``: the source of another version.
        ``patience_s``: how long it may take to have a leader, to serve again and to come to the same.
        """
        self.abilities: frozenset[Ability] = wanted | {"processes", "commands"}
        self.rng = rng
        self.patience_s = patience_s
        spares = SPARES if "members" in wanted else 0
        usual = {name: getattr(Settings(), name) for name in ("election_timeout_ms", "heartbeat_ms")}
        eventual = {"eventual": str(EVENTUAL_DATABASE)}
        if wanted & {"power", "disk"}:
            eventual["eventual_fsync"] = "always"  # else what the last second wrote may be lost, as it is documented
        self.cluster = Cluster(
            free_layout(nodes + spares, directory), spares, **{**SMALL, **usual, **eventual, **settings}
        )
        self.names: Sequence[str] = [member.node_id for member in self.cluster.members]
        self.user, self.password = "", self.cluster.password
        self.addresses: Sequence[str] = self.cluster.addresses
        self._other = other
        self._mesh: Mesh | None = None
        self._proxy: subprocess.Popen[bytes] | None = None
        self._powers: list[Power] = []
        self.disks = [FailingDisk(directory / f"disk{place}") for place in range(nodes + spares)]
        self.clocks = [JumpingClock(directory / f"clock{place}") for place in range(nodes + spares)]
        for place, (disk, clock) in enumerate(zip(self.disks, self.clocks, strict=True)):
            patches = [patch, disk.patch if "disk" in wanted else "", clock.patch if "clock" in wanted else ""]
            self.cluster.patches[place] = "\n".join(filter(None, patches))
        directory.mkdir(parents=True, exist_ok=True)
        try:
            self._prepare(directory, toxiproxy)
            self.cluster.start_all()
            self.cluster.wait_ready()
        except BaseException:
            self.close()
            raise

    def _prepare(self, directory: Path, toxiproxy: str) -> None:
        cluster = self.cluster
        if "links" in self.abilities:
            url = toxiproxy
            if not url:
                self._proxy, url = start_server(directory)
            peers = {one.node_id: f"{LOOPBACK}:{one.peer_port}" for one in cluster.members}
            self._mesh = mesh = Mesh(url, peers, dict(zip(self.names, cluster.addresses, strict=True)))
            self.addresses = [mesh.clients[name] for name in self.names]
            for place, name in enumerate(self.names):
                cluster.variables.setdefault(place, {})["RAFTKV_PEER_ROUTES"] = mesh.routes(name)
        if "power" in self.abilities:
            library = build(directory)
            for place, member in enumerate(cluster.members):
                member.directory.mkdir(parents=True, exist_ok=True)
                self._powers.append(Power(library, member.data))
                cluster.variables.setdefault(place, {}).update(self._powers[place].environment())

    # ------------------------------------------------------------ nodes
    @property
    def present(self) -> list[int]:
        return self.cluster.running

    @property
    def links(self) -> Mesh:
        assert self._mesh is not None, "a nemesis of links got a cluster without proxies"
        return self._mesh

    def kill(self, *places: int) -> None:
        self.cluster.kill(*places)

    def stop(self, place: int) -> None:
        self.cluster.stop(place)

    def start(self, place: int) -> None:
        self.cluster.start(place)

    def pause(self, place: int) -> None:
        self.cluster.pause(place)

    def resume(self, place: int) -> None:
        self.cluster.resume(place)

    def leader(self) -> int:
        return self.cluster.leader(self.patience_s)

    def others(self, place: int) -> list[int]:
        return [one for one in self.present if one != place]

    def status(self, place: int) -> dict[str, str] | None:
        return self.cluster.status(place, "role", "term")

    def ask(self, place: int, *words: str) -> Any:
        with self.cluster.connect(place) as connection:
            return connection.ask(*words)

    # ------------------------------------------------------------ membership
    def add(self, place: int | None = None, replaces: int | None = None) -> int:
        """Start a node with an empty data directory and wait until it votes. Returns its place: by default a free one."""
        cluster = self.cluster
        if place is None:
            place = self.rng.choice(sorted(cluster.absent))
        process, member = cluster.processes[place], cluster.members[place]
        if process is not None:  # a former member
            cluster.kill(place)
            shutil.rmtree(member.data)
        cluster.join(place)
        words = ["RAFT.ADD", member.node_id, f"{LOOPBACK}:{member.peer_port}"]
        if replaces is not None:
            words += ["REPLACES", self.names[replaces]]
        self._change(words, len(self.present))
        if replaces is not None:
            cluster.absent.add(replaces)
        wait_until(self._all_vote, f"{member.node_id} is a voter", self.patience_s)
        return place

    def remove(self, place: int) -> None:
        """Remove a member. Its process keeps running, so that clients go on trying to write to it."""
        self._change(["RAFT.REMOVE", self.names[place]], len(self.present) - 1)
        self.cluster.absent.add(place)

    def _change(self, words: list[str], members: int) -> None:
        """Repeat a membership change until it is acknowledged, or the leader counts so many ``members``."""

        def done() -> bool:
            leader = self.leader()
            status = self.cluster.status(leader) or {}
            if status.get("members") == str(members) and status.get("changing") == "0":
                return True
            try:
                self.ask(leader, *words)
            except RaftKVError as error:
                if error.code not in {"TRYAGAIN", "CLUSTERDOWN", "UNKNOWN"}:
                    raise
                return False
            return True

        wait_until(done, " ".join(words), self.patience_s)

    # ------------------------------------------------------------ versions and power
    def restart(self, place: int, *, other: bool) -> None:
        """Tell a node to stop, and start it with the other version, or with this one again."""
        self.cluster.stop(place)
        self.cluster.variables.setdefault(place, {}).update(search_path(Path(self._other) if other else None))
        self.cluster.start(place)
        self.cluster.wait_ready(self.patience_s)

    def cut_power(self) -> None:
        """All nodes lose it at once: what was not synced is gone."""
        running = self.cluster.running
        self.cluster.kill(*running)
        for place in running:
            self._powers[place].cut()

    # ------------------------------------------------------------ afterwards
    def heal(self) -> None:
        if self._mesh is not None:
            self._mesh.heal()
        for disk, clock in zip(self.disks, self.clocks, strict=True):
            disk.works()
            clock.jumps(0)
        for place in sorted(self.cluster.paused):
            self.cluster.resume(place)
        self.cluster.start_all()
        self.cluster.wait_ready(self.patience_s)
        wait_until(self._all_vote, "every member is a voter", self.patience_s)

    def _all_vote(self) -> bool:
        """A new or repaired node serves reads as a learner, before it counts towards the majority."""
        found = [self.cluster.status(place) or {} for place in self.present]
        return all(one.get("voters") == str(len(found)) and one.get("changing") == "0" for one in found)

    def settle(self) -> None:
        self.cluster.wait_converged(self.patience_s)

    def save_logs(self, folder: Path) -> list[str]:
        there = [member for member in self.cluster.members if member.log.exists()]
        for member in there:
            shutil.copy(member.log, folder / f"{member.node_id}.log")
        return [member.node_id for member in there]

    def close(self) -> None:
        self.cluster.close()
        if self._mesh is not None:
            self._mesh.close()
        if self._proxy is not None:
            self._proxy.terminate()
            self._proxy.wait()


def hook(command: str) -> Callable[[str, str, str], None]:
    """``--on-fault``: a shell command of the user's, told by its environment which fault begins or ends."""

    def call(phase: str, name: str, what: str) -> None:
        environment = {**os.environ, "CHAOS_PHASE": phase, "CHAOS_FAULT": name, "CHAOS_WHAT": what}
        subprocess.run(command, shell=True, check=True, env=environment)  # noqa: S602 -- it is the user's own command line

    return call

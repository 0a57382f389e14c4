"""Earlier releases, taken from the git history, as nodes of a test cluster."""

from __future__ import annotations

import subprocess
from pathlib import Path
from typing import Final

import pytest

from chaos.cluster import Cluster
from raftkv.admin.children import search_path
from tests.forks import ForkServer

ROOT: Final = Path(__file__).resolve().parents[2]
FIRST: Final = "7ed8c9e"
SECOND: Final = "412f4ba"
BEFORE_SHARDING: Final = "48e4fec"
BEFORE_TIERING: Final = "455ef4b"
BEFORE_AUTOPILOT: Final = "61f1494d"
PREVIOUS: Final = "26f3cce1"
CURRENT: Final = "current"
SUPPORTS: Final = {FIRST: 1, SECOND: 3, BEFORE_SHARDING: 6, BEFORE_TIERING: 7, BEFORE_AUTOPILOT: 9, PREVIOUS: 10}
"""The highest cluster version of each release."""


class Releases:
    """Unpacks each release once. They run on this environment's dependencies, with the Python form of the fast path."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._forks: dict[str, ForkServer] = {}

    def close(self) -> None:
        for server in self._forks.values():
            server.close()

    def tree(self, release: str) -> Path:
        """Return the source tree of a release. Skip the test if the git history is absent."""
        tree = self._folder / release
        if not tree.exists():
            try:
                command = ["git", "archive", release, "raftkv", "persistence", "chaos"]
                archive = subprocess.run(command, cwd=ROOT, capture_output=True, check=True).stdout
            except (OSError, subprocess.CalledProcessError):
                pytest.skip(f"commit {release} is not in the git history here (a shallow clone or a source archive)")
            tree.mkdir()
            subprocess.run(["tar", "-x"], cwd=tree, input=archive, check=True)
        return tree

    def forks(self, release: str) -> ForkServer:
        """Return the fork server that runs the nodes and tools of a release."""
        if release not in self._forks:
            self._forks[release] = ForkServer(self.tree(release))
        return self._forks[release]

    def start(self, cluster: Cluster, place: int, release: str, *args: str) -> None:
        """Start a stopped node with the given release and extra command line ``args``."""
        if release == CURRENT:
            cluster.extra_args[place] = list(args)
            cluster.start(place)
            return
        tree = self.tree(release)
        founders, env = [] if "--join" in args else cluster.founders, cluster.environment(place) | search_path(tree)
        cluster.processes[place] = self.forks(release).spawn(cluster.members[place], founders, args, env)

    def found(self, cluster: Cluster, release: str) -> Cluster:
        """Start all initial members of a new cluster, and wait until each is registered with its disk."""
        for place in range(len(cluster.founders)):
            self.start(cluster, place, release)
        cluster.wait_ready()
        wait_registered(cluster)
        return cluster

    def restart(self, cluster: Cluster, place: int, release: str, *args: str) -> None:
        """Perform one step of a rolling upgrade or rollback."""
        assert cluster.stop(place) == 0
        self.start(cluster, place, release, *args)
        cluster.wait_ready()


def wait_registered(cluster: Cluster) -> None:
    """Wait until the leader has registered every member's disk id and address."""

    def registered() -> bool:
        with cluster.connect(cluster.leader()) as connection:
            words = connection.call("RAFT.MEMBERS")
        members = _fields(words)[b"members"]
        return all(_fields(member)[b"disk"] for member in members) and not _fields(words)[b"changing"]

    cluster.wait_until(registered, "all members are registered")


def _fields(reply):
    return reply if isinstance(reply, dict) else dict(zip(reply[::2], reply[1::2], strict=True))

"""Fixtures for real clusters: one ``raftkv server`` process per node, on free ports, with data in a temporary
directory.

``cluster`` is a fresh three-node cluster, and ``make_cluster(nodes=5, fsync="no")`` starts a custom one.
``shared_cluster`` is reused by consecutive tests, and is healed and emptied before each test. Nodes are numbered from 0.
``make_sharded(shards=3, nodes=1)`` starts a sharded cluster.
Tests always wait for a condition, with a deadline. The nodes' logs are shown when a test fails.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

import pytest

from chaos.cluster import Cluster, wait_until
from chaos.load import Load
from chaos.patches import NO_PATCH, Patch
from chaos.power import Power, build
from chaos.shards import ShardedCluster
from raftkv.admin.topology import Member
from raftkv.versions import LATEST
from tests.forks import FORKS, ForkServer
from tests.injected.machine import activate_power_shim
from tests.integration.releases import Releases
from tests.ports import free_layout, free_ports

# ------------------------------------------------------------------------ fixtures
CLUSTERS: pytest.StashKey[list[Cluster]] = pytest.StashKey()
SHORT_SEGMENTS: Final = {"segment_bytes": "8mb"}
"""A new node fills a log segment with zeros. The soak tests keep the default size."""


@pytest.fixture(scope="session", autouse=True)
def _forked_nodes() -> Iterator[None]:
    """Fork the nodes of all clusters from a preloaded process, so that they import nothing (:mod:`tests.forks`)."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("chaos.cluster.spawn", FORKS.spawn)
        patch.setattr("chaos.cluster.spawn_patched", FORKS.spawn_patched)
        yield
    FORKS.close()


@pytest.fixture(name="wait_until", scope="session")
def _wait_until() -> Callable[..., Any]:
    """Provide ``wait_until(condition, "what", within_s=30)`` as a fixture."""
    return wait_until


@pytest.fixture
def make_cluster(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Callable[..., Cluster]]:
    """Start clusters that are killed after the test: ``make_cluster(nodes=1, fsync="no", wait=False)``.

    With ``start=False``, no node is started.
    """
    clusters: list[Cluster] = []
    shown = request.node.stash.setdefault(CLUSTERS, [])
    defaults = {} if request.node.get_closest_marker("soak") else SHORT_SEGMENTS

    def make(nodes: int = 3, spares: int = 0, *, start: bool = True, wait: bool = True, **settings: object) -> Cluster:
        members = free_layout(nodes + spares, tmp_path / f"cluster{len(clusters) + 1}")
        cluster = Cluster(members, spares, **defaults | settings)
        clusters.append(cluster)
        shown.append(cluster)
        if start:
            cluster.start_all()
        if start and wait:
            cluster.wait_ready()
            if not any("version" in name for name in settings):
                wait_for_version(cluster)
        return cluster

    try:
        yield make
    finally:
        for cluster in clusters:
            kill_cluster(cluster)
    for cluster in clusters:
        assert_no_internal_errors(cluster)


@pytest.fixture
def make_sharded(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Callable[..., ShardedCluster]]:
    """Start sharded clusters that are killed after the test: ``make_sharded(shards=3, nodes=1, spares=0, fsync="no")``.

    The slots are spread over the ``shards``. The ``spares`` are further shards that run but have not been added, so
    ``make_sharded(1, spares=1)`` is an unsharded cluster that can grow. ``proxy=True`` opens the proxy ports.
    """
    made: list[ShardedCluster] = []
    shown = request.node.stash.setdefault(CLUSTERS, [])
    defaults = {} if request.node.get_closest_marker("soak") else SHORT_SEGMENTS

    def make(shards: int = 2, nodes: int = 1, spares: int = 0, **settings: Any) -> ShardedCluster:
        directory = tmp_path / f"sharded{len(made) + 1}"
        sharded = ShardedCluster(directory, nodes, ports=free_ports, **defaults | settings)
        made.append(sharded)
        try:
            sharded.start(shards, spares)
        finally:
            shown.extend(sharded.shards)
        return sharded

    try:
        yield make
    finally:
        for sharded in made:
            for shard in sharded.shards:
                kill_cluster(shard)
    for sharded in made:
        for shard in sharded.shards:
            assert_no_internal_errors(shard)


def wait_for_version(cluster: Cluster) -> None:
    """A new cluster serves a moment before it raises its version, which it does only while all members are up.
    It then commits its incarnation ID.
    """

    def raised() -> bool:
        statuses = (cluster.status(place) or {} for place in cluster.running)
        return all(
            status.get("cluster_version") == str(LATEST) and status["incarnation"] and status["changing"] == "0"
            for status in statuses
        )

    wait_until(raised, "the cluster version is raised")


def assert_no_internal_errors(cluster: Cluster) -> None:
    """Fail if a node logged an internal error, which it would survive unnoticed. Patched nodes and failed applies are
    exempt.
    """
    for member in cluster.members if not cluster.patches else ():
        log = member.log.read_text(errors="replace") if member.log.exists() else ""
        found = re.search(r"internal error where=(?!apply).*(\n    .*)*", log)
        assert found is None, f"{member.log}: {found[0]}"


def kill_cluster(cluster: Cluster) -> None:
    """Kill every node. A graceful stop would spend seconds transferring leadership to nodes that are also stopping."""
    cluster.kill(
        *(place for place, process in enumerate(cluster.processes) if process is not None and process.poll() is None)
    )


@pytest.fixture
def cluster(make_cluster: Callable[..., Cluster]) -> Cluster:
    """A fresh three-node cluster."""
    return make_cluster()


@pytest.fixture(scope="session")
def releases(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Releases]:
    """Earlier releases, from the git history."""
    found = Releases(tmp_path_factory.mktemp("releases"))
    yield found
    found.close()


IDLE_OPERATIONS_PER_S: Final = 40


@pytest.fixture
def load_on(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Callable[..., Load]]:
    """Start loads that stop with the test. Their histories are kept next to the nodes' data.

    Outside the soak tests a load is paced: it runs at full speed only in ``load.wait_acknowledged`` and
    ``load.full_speed``. For a fault to hit many operations in flight, inject it in or right after one of them.
    """
    loads: list[Load] = []

    def start(cluster: Cluster, clients: int = 20, **options: Any) -> Load:
        if not request.node.get_closest_marker("soak"):
            options.setdefault("idle_pause_s", clients / IDLE_OPERATIONS_PER_S)
        load = Load(cluster.addresses, clients, path=tmp_path / f"history{len(loads) + 1}.jsonl", **options)
        loads.append(load)
        load.start()
        load.wait_acknowledged(100)
        return load

    yield start
    for load in loads:
        load.close()


SMALL: Final = {
    "election_timeout_ms": 400,
    "heartbeat_ms": 50,
    "segment_bytes": "1mb",
    "snapshot_log_bytes": "1mb",
    "log_retain_bytes": 0,
    "disk_reserve_bytes": "1mb",
}
"""Settings that roll, snapshot and compact within a second. Files must be small: the ``powered`` library
copies them.
"""


@pytest.fixture(scope="session")
def power_library(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build(tmp_path_factory.mktemp("power"))


@pytest.fixture(scope="session")
def power_forks(power_library: Path) -> Iterator[ForkServer]:
    server = ForkServer(env={"LD_PRELOAD": str(power_library)})
    yield server
    server.close()


@pytest.fixture
def powered(
    make_cluster: Callable[..., Cluster],
    power_library: Path,
    power_forks: ForkServer,
    monkeypatch: pytest.MonkeyPatch,
) -> Callable[..., tuple[Cluster, list[Power]]]:
    """``powered(nodes, fsync="no")`` returns an unstarted cluster and each node's simulated power supply.

    The test's nodes are forked, so a patch must work after the server's imports.
    """

    def spawn(
        member: Member, members: list[Member], args: list[str], env: dict[str, str], patch: Patch = NO_PATCH
    ) -> Any:
        return power_forks.spawn(member, members, args, env, Patch.of(activate_power_shim) + patch)

    monkeypatch.setattr("chaos.cluster.spawn", spawn)
    monkeypatch.setattr("chaos.cluster.spawn_patched", spawn)

    def make(nodes: int, **settings: object) -> tuple[Cluster, list[Power]]:
        cluster = make_cluster(nodes, start=False, **SMALL | settings)
        for member in cluster.members:
            member.directory.mkdir(parents=True)
        powers = [Power(power_library, member.data) for member in cluster.members]
        cluster.extra_env = {place: power.environment() for place, power in enumerate(powers)}
        return cluster, powers

    return make


@pytest.fixture
def mounts(tmp_path: Path) -> Iterator[Callable[..., Path]]:
    """``mounts(name, *arguments)`` mounts a file system for the test, or skips the test if that is not allowed."""
    mounted = []

    def mount(name: str, *arguments: str) -> Path:
        path = tmp_path / name
        path.mkdir(exist_ok=True)
        done = subprocess.run(["mount", *arguments, str(path)], capture_output=True, text=True, check=False)
        if done.returncode:
            pytest.skip(f"a file system cannot be mounted here: {done.stderr.strip()}")
        mounted.append(path)
        return path

    yield mount
    for path in reversed(mounted):
        subprocess.run(["umount", "-l", str(path)], check=False)


@pytest.fixture
def small_disk(mounts: Callable[..., Path]) -> Callable[[int], Path]:
    """Mount a file system of the given size in bytes."""
    return lambda size: mounts("small", "-t", "tmpfs", "-o", f"size={size}", "none")


SHARED: pytest.StashKey[Cluster] = pytest.StashKey()


@pytest.fixture(scope="session")
def session_cluster(tmp_path_factory: pytest.TempPathFactory, pytestconfig: pytest.Config) -> Iterator[Cluster]:
    """The cluster behind ``shared_cluster``, which is the fixture that tests should use."""
    cluster = pytestconfig.stash[SHARED] = Cluster(free_layout(3, tmp_path_factory.mktemp("shared")), **SHORT_SEGMENTS)
    try:
        cluster.heal()
        yield cluster
    finally:
        kill_cluster(cluster)
    assert_no_internal_errors(cluster)


@pytest.fixture
def shared_cluster(session_cluster: Cluster, request: pytest.FixtureRequest) -> Cluster:
    """Three nodes that all tests share: up, serving and empty at the start of each."""
    request.node.stash.setdefault(CLUSTERS, []).append(session_cluster)
    session_cluster.heal()
    wait_for_version(session_cluster)
    with session_cluster.connect(session_cluster.leader()) as connection:
        connection.request("FLUSHALL")
    for node in session_cluster.running:  # or a follower would apply it in the middle of the test
        with session_cluster.connect(node) as connection:
            assert connection.request("DBSIZE") == 0
    return session_cluster


# --------------------------------------------------------------------------- hooks
SHARING_FILES: Final[set[Path]] = set()
"""The test files that use the shared cluster."""


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    here = Path(__file__).parent
    for item in items:
        if here in item.path.parents:
            item.add_marker(pytest.mark.integration)
            if "session_cluster" in item.fixturenames:
                SHARING_FILES.add(item.path)


@pytest.hookimpl(trylast=True)
def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> None:
    """Stop the shared cluster before a file that does not use it, to free the CPU.

    ``heal`` restarts it if needed. Its data is deleted, because replaying the log would cost more than a new cluster.
    """
    shared = item.config.stash.get(SHARED, None)
    if shared is not None and nextitem is not None and nextitem.path not in {item.path, *SHARING_FILES}:
        kill_cluster(shared)
        for member in shared.members:
            shutil.rmtree(member.data, ignore_errors=True)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Iterator[None]:
    report = yield
    if report.failed:
        for number, cluster in enumerate(item.stash.get(CLUSTERS, []), 1):
            for place, member in enumerate(cluster.members):
                title = f"cluster {number}, node {place} (pid {cluster.pids[place]}), end of {os.fspath(member.log)}"
                report.sections.append((title, cluster.log(place)))
    return report

"""Selects the tests of ``make test``, and schedules tests across pytest-xdist workers."""

from __future__ import annotations

import gc
import os
import socket
from collections.abc import Iterator
from functools import cache, cached_property
from pathlib import Path
from typing import Any

import pytest
import typer.main
import typer.testing
from hypothesis import HealthCheck, settings
from xdist.scheduler import LoadScopeScheduling

from raftkv import fast
from raftkv.rules import rules_of
from raftkv.versions import V1
from tests import skips
from tests.allocations import allocation_hooks, pytest_pyfunc_call  # noqa: F401 -- pytest finds them here
from tests.ports import WORKER, WORKERS
from tests.unit.examples import SOAKING

QUICK_FOLDERS = ("tests/unit/", "tests/compatibility/")
"""``make test`` runs these tests unless they are marked ``extended``, and others only if they are marked ``quick``."""
EXHAUSTIVE = tuple(
    f"tests/unit/{path}"
    for path in (
        "backups/",
        "benchmarks/",
        "branches/",
        "chaos/",
        "cli/test_cluster.py",
        "cli/test_health.py",
        "client/test_connections.py",
        "client/test_network.py",
        "commands/test_json_memory.py",
        "commands/test_probabilistic_accuracy.py",
        "commands/test_search",
        "consensus/test_lanes_threadsafe.py",
        "eventual/test_eventual_costs.py",
        "eventual/test_eventual_rollback.py",
        "eventual/test_eventual_snapshots.py",
        "fast/",
        "history/",
        "hooks/",
        "indexes/test_index_cache.py",
        "machine/test_kept_replies.py",
        "machine/test_pop_batches.py",
        "machine/test_refusals.py",
        "machine/test_request_memory.py",
        "machine/test_shard",
        "migration/",
        "offline/",
        "operator/",
        "persistence/test_decoders_fuzz.py",
        "persistence/test_tier.py",
        "rollback/test_every_write.py",
        "scripting/native/",
        "scripting/test_large_functions.py",
        "scripting/test_object_keys.py",
        "scripting/test_ranges.py",
        "scripting/test_script_arithmetic.py",
        "scripting/test_script_costs_v6.py",
        "scripting/test_script_hidden_work.py",
        "scripting/test_scripts_v3.py",
        "scripting/test_slow_compiling.py",
        "scripting/test_watchdog.py",
        "server/shards/",
        "server/test_background_jobs.py",
        "server/test_beyond_maxmemory.py",
        "server/test_index_cache_files.py",
        "server/test_memory.py",
        "server/test_tier_service.py",
        "store/test_cold_loads.py",
        "store/test_paged_containers.py",
        "store/test_pages.py",
        "store/test_sealed_blocks.py",
        "store/test_undo_types.py",
        "tls/",
        "vectors/",
    )
)
"""Unit tests that are short one by one, but together would double the time of ``make test``, which does not import them."""
CLUSTERS = "tests/integration/"
"""Tests with real processes. Their elections and deadlines need timely CPU, but they spend much time waiting."""
SHARED_FIXTURE_FOLDERS = ("tests/integration/console/", "tests/integration/backups/")
"""Folders whose tests all share one browser or one S3 server."""
SIMULATED = (
    "tests/simulation/test_matrix.py",
    "tests/simulation/",
    "tests/unit/commands/test_command_arguments.py",
    "tests/unit/persistence/test_directory_machine.py",
    *(f"tests/unit/{folder}/" for folder in ("branches", "history", "hooks", "machine", "server/shards", "store")),
)
"""Tests in virtual time, which need CPU but are not timing-sensitive. The longest come first."""
SHARED_FIXTURE_PATHS = (
    CLUSTERS,
    "tests/differential/test_eventual.py",
    "tests/simulation/test_coverage.py",
    "tests/unit/test_architecture.py",
)
"""Paths in which the tests of a file share an expensive fixture."""
NICENESS = 10
"""Niceness of the background worker: about a tenth of a contended core, plus all idle time."""
YOUNG_OBJECTS = 50_000
"""The GC threshold that nodes use."""

# Deadlines and the check for slow strategies measure wall time, so they fail at random on a busy machine. Only
# `make soak` draws new examples. A test takes its defaults when it is imported, possibly by a test of another folder.
settings.register_profile("all", deadline=None, suppress_health_check=[HealthCheck.too_slow], derandomize=not SOAKING)
settings.load_profile("all")

# Typer builds the parsers of all commands at every call, which takes longer than most tests of the command line.
typer.main.get_command = typer.testing._get_command = cache(typer.main.get_command)


class ByCost(LoadScopeScheduling):
    """Sends each file with a shared fixture to one worker, and distributes all other tests individually.

    With ``--patient``, the last worker runs simulations while cluster tests are still running, and then exits.
    """

    def _split_scope(self, nodeid: str) -> str:
        if nodeid.startswith(SHARED_FIXTURE_FOLDERS):
            return next(filter(nodeid.startswith, SHARED_FIXTURE_FOLDERS))
        return nodeid.split("::", maxsplit=1)[0] if nodeid.startswith(SHARED_FIXTURE_PATHS) else nodeid

    def mark_test_complete(self, node: Any, item_index: int, duration: float = 0) -> None:
        """Also forget finished units, because xdist scans all of a worker's units after each test."""
        super().mark_test_complete(node, item_index, duration)
        units = self.assigned_work[node]
        self.assigned_work[node] = {scope: tests for scope, tests in units.items() if not all(tests.values())}

    def _assign_work_unit(self, node: Any) -> None:
        if self.config.getoption("patient") and node.gateway.id == f"gw{self.numnodes - 1}":
            simulated = next(filter(self.workqueue.__contains__, self._simulated), None)
            if simulated is None or not self._clusters_run():
                node.shutdown()
                return
            self.workqueue.move_to_end(simulated, last=False)
        super()._assign_work_unit(node)

    @cached_property
    def _simulated(self) -> Iterator[str]:
        return iter([scope for kind in SIMULATED for scope in self.workqueue if scope.startswith(kind)])

    def _clusters_run(self) -> bool:
        units = [self.workqueue, *self.assigned_work.values()]
        return any(
            scope.startswith(CLUSTERS) and not all(tests.values()) for unit in units for scope, tests in unit.items()
        )


@pytest.fixture(scope="session", autouse=True)
def _old_rules() -> None:
    """Load them before any test patches a function that they override or import."""
    rules_of(V1)


@pytest.fixture
def closed_port() -> Iterator[int]:
    """A port that refuses connections. It stays bound, because another worker could listen on a released one."""
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield bound.getsockname()[1]


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--patient", action="store_true", help="the last worker only uses the time that the others leave")


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(skips)
    gc.set_threshold(YOUNG_OBJECTS)
    if config.getoption("patient") and hasattr(config, "workerinput") and WORKER == WORKERS - 1:
        os.nice(NICENESS)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    if config.getoption("markexpr").startswith("quick and "):
        return str(collection_path).startswith(tuple(f"{config.rootpath}/{path}" for path in EXHAUSTIVE)) or None
    return None


def pytest_itemcollected(item: pytest.Item) -> None:
    is_slow = item.nodeid.startswith(EXHAUSTIVE) or item.get_closest_marker("extended")
    if item.nodeid.startswith(QUICK_FOLDERS) and not is_slow:
        item.add_marker(pytest.mark.quick)


def pytest_runtest_setup() -> None:
    fast.use_slabs(
        False
    )  # a node in an earlier test of this process may have turned them on, and tracemalloc misses them


def pytest_xdist_make_scheduler(config: Any, log: Any) -> ByCost:
    return ByCost(config, log)

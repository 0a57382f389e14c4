"""How the tests are spread over the workers of pytest-xdist."""

from __future__ import annotations

import gc
import os
from typing import Any

import pytest
from xdist.scheduler import LoadScopeScheduling

from tests.ports import WORKER, WORKERS

CLUSTERS = "tests/integration/"
"""Real processes, whose elections and deadlines need the processor in time. They wait a good deal, too."""
SIMULATED = ("tests/simulation/test_matrix.py", "tests/simulation/")
"""Virtual time: these only need the processor, at any time. The longest come first."""
SHARING = (CLUSTERS, "tests/differential/test_eventual.py", "tests/simulation/test_coverage.py")
"""Tests of a file share what takes long to make."""
PATIENCE = 10
"""Niceness: a tenth of a core where others want it, and all that they leave."""
YOUNG_OBJECTS = 50_000
"""As in a node. A database is 16,384 dicts: by Python's default, making one starts twenty collections."""


class ByCost(LoadScopeScheduling):
    """A file whose tests share a cluster, or the like, goes to one worker; all other tests go one by one.

    With ``--patient``, the last worker takes simulations for as long as clusters run, and then ends.
    """

    def _split_scope(self, nodeid: str) -> str:
        return nodeid.split("::", maxsplit=1)[0] if nodeid.startswith(SHARING) else nodeid

    def _assign_work_unit(self, node: Any) -> None:
        if self.config.getoption("patient") and node.gateway.id == f"gw{self.numnodes - 1}":
            simulated = next((scope for kind in SIMULATED for scope in self.workqueue if scope.startswith(kind)), None)
            if simulated is None or not self._clusters_run():
                node.shutdown()
                return
            self.workqueue.move_to_end(simulated, last=False)
        super()._assign_work_unit(node)

    def _clusters_run(self) -> bool:
        units = [self.workqueue, *self.assigned_work.values()]
        return any(
            scope.startswith(CLUSTERS) and not all(tests.values()) for unit in units for scope, tests in unit.items()
        )


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--patient", action="store_true", help="the last worker only uses the time that the others leave")


def pytest_configure(config: pytest.Config) -> None:
    gc.set_threshold(YOUNG_OBJECTS)
    if config.getoption("patient") and hasattr(config, "workerinput") and WORKER == WORKERS - 1:
        os.nice(PATIENCE)


def pytest_xdist_make_scheduler(config: Any, log: Any) -> ByCost:
    return ByCost(config, log)

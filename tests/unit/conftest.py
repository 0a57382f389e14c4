from __future__ import annotations

import gc
import logging

import pytest
from hypothesis import is_hypothesis_test, settings

from raftkv.commands import atomicity
from raftkv.rules import rules_of
from raftkv.versions import V10
from tests.forks import FORKS
from tests.unit.examples import SOAKING, examples

settings.register_profile("unit", settings.get_profile("all"), max_examples=examples(100))
settings.load_profile("unit")


def pytest_itemcollected(item):
    """Let ``make soak`` select the Hypothesis tests too, since they try more examples there."""
    if SOAKING and (is_hypothesis_test(item.obj) or item.get_closest_marker("hypothesis")):
        item.add_marker(pytest.mark.soak)


@pytest.fixture(autouse=True, scope="module")
def _old_objects_frozen():
    """Exempt the modules and the collected tests from garbage collection, which would visit them at each full pass.

    This is repeated for each file, because simulations and some tests unfreeze all objects.
    """
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True, scope="session")
def _fork_servers_closed():
    yield
    FORKS.close()


@pytest.fixture(autouse=True)
def _logs_unconfigured():
    """Reset logging. Starting a node configures it for the whole process, and an integration test may share this
    worker.
    """
    root = logging.getLogger("raftkv")
    root.handlers[:], root.propagate = [], True
    root.setLevel(logging.NOTSET)


@pytest.fixture
def without_rollback(monkeypatch):
    """Open no savepoints, so that the writes of a stopped script show how far it has got."""
    rules_of(V10)  # they must find the real function
    monkeypatch.setattr(atomicity, "begin", lambda _ctx: None)

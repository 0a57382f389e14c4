"""The fixture of the tests that look for injected bugs."""

from __future__ import annotations

from functools import partial

import pytest

from tests.repetition import in_soak
from tests.simulation import stored


@pytest.fixture(params=["stored", in_soak("search")])
def finds(request, monkeypatch):
    """``finds(engine, expected)`` asserts that the engine detects the bug that the test has injected with
    ``monkeypatch``. See :mod:`tests.simulation.stored`.
    """
    check = stored.check_search if request.param == "search" else stored.check_replay
    return partial(check, stored.path_of(request.node), monkeypatch.undo)

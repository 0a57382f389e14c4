from __future__ import annotations

import logging

import pytest


@pytest.fixture(autouse=True)
def _logs_unconfigured():
    """Whoever starts a node configures the logs of the whole process, also an integration test on the same worker."""
    root = logging.getLogger("raftkv")
    root.handlers[:], root.propagate = [], True
    root.setLevel(logging.NOTSET)

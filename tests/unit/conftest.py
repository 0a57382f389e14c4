from __future__ import annotations

import logging

import pytest


@pytest.fixture(autouse=True)
def _logs_unconfigured():
    """Reset logging. Starting a node configures it for the whole process, and an integration test may share this
    worker.
    """
    root = logging.getLogger("raftkv")
    root.handlers[:], root.propagate = [], True
    root.setLevel(logging.NOTSET)

from __future__ import annotations

import os

import pytest


@pytest.fixture
def arm_python():
    return os.environ.get("ARM_PYTHON") or pytest.skip("ARM_PYTHON is not set: run `make soak-arm`")

"""Marks unit tests that run another program."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from typing import TypeVar

import pytest

T = TypeVar("T")


def needs(program: str) -> Callable[[T], T]:
    """Leave a test to ``make test-extended``, which installs programs, and skip it if ``program`` is still missing."""
    skip = pytest.mark.skipif(shutil.which(program) is None, reason=f"{program} is not installed")
    return lambda test: pytest.mark.extended(skip(test))

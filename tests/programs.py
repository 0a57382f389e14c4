"""Finds other programs, and marks the unit tests that run one."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

import pytest

T = TypeVar("T")


def find(program: str) -> str | None:
    """Return the path of ``program`` on the PATH or in ``build/``, where ``make setup`` puts it."""
    return shutil.which(program) or shutil.which(program, path=Path(__file__).parents[1] / "build" / program / "bin")


def needs(program: str) -> Callable[[T], T]:
    """Leave a test to ``make test-extended``, which installs programs, and skip it if ``program`` is still missing."""
    skip = pytest.mark.skipif(find(program) is None, reason=f"{program} is not installed")
    return lambda test: pytest.mark.extended(skip(test))

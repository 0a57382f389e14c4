"""The servers that raftkv is compared with. ``make setup`` installs them."""

from __future__ import annotations

import os
import shutil
from pathlib import Path
from typing import NamedTuple

import pytest

_BUILD = Path(__file__).parents[2] / "build"


class Oracle(NamedTuple):
    """A reference server. ``binary`` is None if it is not installed."""

    name: str
    binary: str | None

    @property
    def required(self) -> pytest.MarkDecorator:
        """A mark that skips a test if the server is not installed."""
        return pytest.mark.skipif(self.binary is None, reason=f"{self.name} is not installed")


def _find(variable: str, path: str) -> str | None:
    return os.environ.get(variable) or shutil.which(str(_BUILD / path))


REDIS_7 = Oracle("redis-server", shutil.which("redis-server"))
REDIS_8 = Oracle("Redis 8.8", _find("REDIS8_SERVER", "redis8/bin/redis-server"))
VALKEY = Oracle("Valkey 9.1", _find("VALKEY_SERVER", "valkey/bin/valkey-server"))
REDIS_STACK = Oracle("Redis Stack (REDIS_STACK_SERVER)", os.environ.get("REDIS_STACK_SERVER"))
"""A program that takes redis-server's arguments, and loads the search, JSON, time series and Bloom modules. ``make setup``
does not install one.
"""

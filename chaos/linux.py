"""Refuses the tools that need Linux on other systems."""

from __future__ import annotations

import sys

from raftkv.errors import ConfigError


def require_linux(tool: str) -> None:
    """Raise ConfigError unless this is Linux."""
    if sys.platform != "linux":
        raise ConfigError(f"{tool} needs Linux; run it in Docker or in a virtual machine")

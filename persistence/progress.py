"""The progress callback used while opening a log or loading a snapshot."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeAlias

Progress: TypeAlias = Callable[[int, int], None]
"""Called with (bytes read, total bytes) many times per second. An exception from the callback aborts the read."""


def no_progress(_done: int, _total: int) -> None:
    """Ignore a progress report. This is the default callback."""

"""Progress output for commands that wait."""

from __future__ import annotations

import shutil
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

PROGRESS_INTERVAL_S: Final = 5.0
"""Minimum interval between progress lines when the output is not a terminal."""


class Progress:
    """Progress output: one line updated in place on a terminal, otherwise an occasional line when the text changes."""

    def __init__(self, write: Callable[[str], object], *, terminal: bool, monotonic: Callable[[], float]) -> None:
        self._write = write
        self._terminal = terminal
        self._monotonic = monotonic
        self._last = ""
        self._printed_at = -PROGRESS_INTERVAL_S

    @classmethod
    @contextmanager
    def on_stderr(cls) -> Iterator[Progress]:
        """Show progress on standard error until the block ends."""

        def write(text: str) -> None:
            sys.stderr.write(text)
            sys.stderr.flush()

        progress = cls(write, terminal=sys.stderr.isatty(), monotonic=time.monotonic)
        try:
            yield progress
        finally:
            progress.end()

    def __call__(self, text: str) -> None:
        if self._terminal:
            self._write(f"\r\x1b[K{text[: shutil.get_terminal_size().columns - 1]}")
        elif text != self._last and (not self._last or self._monotonic() - self._printed_at >= PROGRESS_INTERVAL_S):
            self._write(text + "\n")
            self._printed_at = self._monotonic()
        else:
            return
        self._last = text

    def end(self) -> None:
        """Erase the progress line on a terminal."""
        if self._terminal and self._last:
            self._write("\r\x1b[K")

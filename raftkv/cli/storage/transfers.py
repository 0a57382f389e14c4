"""The options and the progress display of the commands that read or write backups."""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

if TYPE_CHECKING:
    from raftkv.offline.backup import Storage

TERMINAL_INTERVAL_S: Final = 0.2
LOG_INTERVAL_S: Final = 10.0
"""The interval between progress lines if standard error is not a terminal."""

Identity = Annotated[
    Path | None,
    typer.Option("--identity", metavar="FILE", help="The age secret keys for encrypted files.", show_default=False),
]


def not_empty(value: str | None) -> str | None:
    """Refuse what an unset shell variable leaves, so that it does not select the default or the current directory."""
    if value is not None and not value.strip():
        raise typer.BadParameter("it is empty; is a shell variable unset?")
    return value


def open_storage(identity: Path | None = None, recipients: Sequence[str] = ()) -> Storage:
    """Return a storage that shows its progress. Raises RaftKVError."""
    from raftkv.offline import backup

    return backup.open_storage(identity, recipients=recipients, progress=ProgressLine())


def warn(text: str) -> None:
    print(f"warning: {text}", file=sys.stderr)


class ProgressLine:
    """Shows the sum of the transfers in progress on standard error. It may be called from several threads."""

    def __init__(self) -> None:
        self._is_terminal = sys.stderr.isatty()
        self._lock = threading.Lock()
        self._transfers: dict[str, tuple[int, int]] = {}
        self._began = self._shown = 0.0

    def __call__(self, path: str, done: int, total: int) -> None:
        with self._lock:
            now = time.monotonic()
            if not self._transfers:
                self._began = self._shown = now
            self._transfers[path] = (done, total)
            done, total = map(sum, zip(*self._transfers.values(), strict=True))
            is_due = now - self._shown >= (TERMINAL_INTERVAL_S if self._is_terminal else LOG_INTERVAL_S)
            if is_due or (done == total and self._shown > self._began):
                self._shown = now
                self._show(done, total, done / max(now - self._began, 1e-3))
            if done == total:
                self._transfers.clear()

    def _show(self, done: int, total: int, rate: float) -> None:
        left = f", {(total - done) / max(rate, 1):.0f} s left" if done < total else ""
        line = f"{done / total:4.0%} of {total:,} bytes, {rate / 1e6:.1f} MB/s{left}"
        end = "" if self._is_terminal and done < total else "\n"
        print(f"\r{line}   " if self._is_terminal else line, end=end, file=sys.stderr, flush=True)

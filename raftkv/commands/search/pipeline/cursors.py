"""WITHCURSOR. A cursor holds the finished results on the node that the client asked, so the log knows nothing of it."""

from __future__ import annotations

from typing import Final, NamedTuple

from raftkv.commands.search.pipeline.execution import Run
from raftkv.commands.search.request import Arguments
from raftkv.commands.search.results import Result
from raftkv.errors import RefusedError

IDLE_MS_MAX: Final = 300_000
_UINT32_MAX: Final = (1 << 32) - 1


class CursorOptions(NamedTuple):
    """The arguments of WITHCURSOR."""

    page_size: int = 1000
    idle_ms: int = IDLE_MS_MAX

    def open(self, run: Run, total: int, results: list[Result], start: int = 0) -> int:
        """Return the ID of a cursor for the results from ``start`` on, or 0 if there are none. Raises CommandError."""
        if run.node is None or not run.user:
            raise RefusedError(
                "WITHCURSOR cannot run in a transaction, a script or a pipeline with writes, because a cursor exists "
                "on one node only; send the command by itself"
            )
        if len(results) <= start:
            return 0
        run.cursors.append(run.node.open_cursor(run.user, total, results[start:], self.page_size, self.idle_ms))
        return run.cursors[-1]


def parse_cursor_options(words: Arguments, options: CursorOptions) -> CursorOptions:
    """Parse what follows WITHCURSOR, as changes to ``options``. Raises CommandError."""
    while True:
        if words.skip(b"COUNT"):
            options = options._replace(page_size=words.integer(b"COUNT", 1, _UINT32_MAX))
        elif words.skip(b"MAXIDLE"):
            options = options._replace(idle_ms=min(words.integer(b"MAXIDLE", 1, _UINT32_MAX), IDLE_MS_MAX))
        else:
            return options

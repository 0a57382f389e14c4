"""Counts and logs unexpected exceptions that the node survives.

Like the log, the counters belong to the process, so any code can report without being handed a reporter. They back
``raftkv_internal_errors_total`` and are not cleared by CONFIG RESETSTAT.

The log line has the exception's type and traceback but not its message, which often quotes the key, value or password
that caused it. A client can repeat a failing request at any rate, so each failure site logs once per interval.
"""

from __future__ import annotations

import time
import traceback
from dataclasses import dataclass
from typing import Final, Literal, TypeAlias, get_args

from raftkv.server.telemetry.logs import get_logger

Where: TypeAlias = Literal[
    "apply",
    "callback",
    "command",
    "connection",
    "eventual",
    "housekeeping",
    "http",
    "listener",
    "peer",
    "pubsub",
    "read",
    "reply",
]

LOG_INTERVAL_S: Final = 10.0
FRAMES_MAX: Final = 40
"""Innermost frames logged for each exception of a chain."""

counts: Final[dict[str, int]] = dict.fromkeys(get_args(Where), 0)
"""Every label starts at zero, because Prometheus' ``increase`` misses the first sample of a new series."""


@dataclass(slots=True)
class _Site:
    """The log rate limit state of one failure site: a line that raised, together with its caller.

    The number of sites is bounded by the size of the source code.
    """

    quiet_until: float = float("-inf")
    suppressed: int = 0


_sites: Final[dict[tuple[object, ...], _Site]] = {}
_log: Final = get_logger("server")


def report(where: Where, error: BaseException, **fields: object) -> None:
    """Count ``error`` and log its traceback. ``fields`` go into the log line: names and numbers, never client data."""
    counts[where] += 1
    lines = [(frame.f_code.co_filename, line) for frame, line in traceback.walk_tb(error.__traceback__)]
    site = _sites.setdefault((where, *lines[-2:]), _Site())
    now = time.monotonic()
    if now < site.quiet_until:
        site.suppressed += 1
        return
    if site.suppressed:
        fields["suppressed"] = site.suppressed
    site.quiet_until, site.suppressed = now + LOG_INTERVAL_S, 0
    _log.failure("internal error", _traceback_of(error), where=where, exception=type(error).__name__, **fields)


def _traceback_of(error: BaseException) -> str:
    """Format ``error`` and its causes as Python does, without their messages."""
    chain: list[BaseException] = []
    link: BaseException | None = error
    while link is not None and link not in chain:
        chain.append(link)
        link = link.__cause__ or link.__context__
    return "\nwhich led to:\n".join(
        "Traceback (most recent call last):\n"
        + "".join(traceback.format_tb(item.__traceback__, limit=-FRAMES_MAX))
        + type(item).__name__
        for item in reversed(chain)
    )

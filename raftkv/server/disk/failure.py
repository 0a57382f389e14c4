"""Fail-stop handling of disk errors: the node replies to waiting clients and then exits.

After a failed write or sync, the page cache may hold bytes that are not on disk (Rebello et al., ATC 2020), so a retry
can report success for lost data. The log is therefore abandoned, and a new process recovers it from disk.

Staying up would not help. A halted node learns of no commits, so it cannot serve reads, and a supervisor would see a
running process. The cause is given in the last log lines and in the exit code.
"""

from __future__ import annotations

import errno
import logging
import os
import threading
from collections.abc import Callable
from typing import Final, NoReturn

from persistence import apply_progress
from persistence.exhaustion import exhausted
from raftkv.server.telemetry import logs

EXIT_DISK: Final = 74
"""The exit code for a disk failure (EX_IOERR in sysexits.h). Restart the node once the disk works or has space."""
EXIT_EXHAUSTED: Final = 71
"""The exit code for a lack of memory or file descriptors (EX_OSERR). The disk is intact, and a restart may succeed."""
DISK_ERRORS: Final = frozenset({errno.EIO, errno.ENOSPC, errno.EDQUOT, errno.EROFS})
"""The errno values that indicate a disk problem, after which a later start may succeed."""
REPLY_GRACE_S: Final = 0.3
"""The time allowed for replying to waiting clients before exit: a few housekeeping cycles."""
EXIT_WITHIN_S: Final = 5.0
"""The deadline for a forced exit, because a hung disk can block a thread, and so a clean shutdown, forever."""


def is_disk_error(error: BaseException | None) -> bool:
    """Return whether ``error`` or one of its causes is a disk error."""
    while error is not None:
        if isinstance(error, OSError) and error.errno in DISK_ERRORS:
            return True
        error = error.__cause__
    return False


def schedule_exit(within_s: float = EXIT_WITHIN_S, exit_process: Callable[[int], object] = os._exit) -> None:
    """Force the process to exit with :data:`EXIT_DISK` if it is still running after ``within_s`` seconds."""
    timer = threading.Timer(within_s, exit_process, (EXIT_DISK,))
    timer.daemon = True
    timer.start()


def exit_for_damaged_tier(error: OSError) -> NoReturn:
    """Log that the disk tier has failed, and exit at once with :data:`EXIT_DISK`. Any thread may call this.

    The command that needs the value can neither go on nor fail, because the other replicas execute it. Nor may the next
    process blame the entry that was being applied: the cluster could then abort an acknowledged command.
    """
    exit_if_exhausted(error)
    exit_at_once(
        "the disk tier failed: this process will exit, and rebuilds the tier from its snapshot and log when it is "
        "restarted; if this happens again, replace the disk or move tier_dir",
        EXIT_DISK,
        reason=error.strerror or str(error),
    )


def exit_if_exhausted(error: BaseException) -> None:
    """Exit at once with :data:`EXIT_EXHAUSTED` if a fatal error is due to a lack of memory or file descriptors. An
    orderly shutdown would need more of them.
    """
    if resource := exhausted(error):
        exit_at_once(
            f"this process ran out of {resource.name} and will exit; its files are intact: {resource.remedy}",
            EXIT_EXHAUSTED,
            reason=str(error) or type(error).__name__,
        )


def exit_at_once(message: str, exit_code: int, **fields: object) -> NoReturn:
    """Log an error and exit, in such a way that the next process does not blame the entry that was being applied."""
    try:
        apply_progress.prepare_exit()
        logs.get_logger("server").error(message, **fields, exit_code=exit_code)
        for handler in logging.getLogger(logs.ROOT).handlers:
            handler.flush()
    finally:
        os._exit(exit_code)

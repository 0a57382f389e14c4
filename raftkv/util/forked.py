"""Runs work in a forked child, which sees the state as of the fork while the parent keeps serving.

The cost is copying the page table (about 10 ms for 220 MiB) and each page that the parent modifies meanwhile. Pages
that the child reads are not copied, because :mod:`raftkv.store.dump` does not touch reference counts. The child dies
with its parent, and closes every inherited descriptor so that no socket or lock outlives a killed parent.
"""

from __future__ import annotations

import ctypes
import gc
import os
import select
import signal
import sys
from collections.abc import Callable, Collection
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import Final

PR_SET_PDEATHSIG: Final = 1
FIRST_INHERITED_FD: Final = 3
CHILD_NICENESS: Final = 10
STATUS_OTHER: Final = 255
"""The exit status of a child that failed with anything but an OSError. An OSError exits with its errno."""

_LIBC: Final = ctypes.CDLL(None, use_errno=True)


def start(what: str, work: Callable[[], object], keep: Collection[int] = ()) -> int:
    """Fork a child that runs ``work`` and exits, and return its process id. Raises OSError if the fork fails.

    ``keep`` lists the descriptors that the child needs, and ``what`` names the work in error messages.
    """
    parent = os.getpid()
    child = os.fork()
    if child == 0:
        _work_and_exit(parent, what, work, keep)
    return child


def exit_status(child: int) -> int | None:
    """Reap the child and return its exit status, or return None if it is still running."""
    pid, status = os.waitpid(child, os.WNOHANG)
    return os.waitstatus_to_exitcode(status) if pid else None


def failure(status: int) -> OSError | None:
    """Return the OSError whose errno a forked child reported as its exit status, or None if ``status`` is not an
    errno.
    """
    return OSError(status, os.strerror(status)) if 0 < status < STATUS_OTHER else None


def _work_and_exit(parent: int, what: str, work: Callable[[], object], keep: Collection[int]) -> None:
    status = STATUS_OTHER
    try:
        gc.disable()  # a collection would touch, and so copy, every page
        signal.set_wakeup_fd(-1)
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, signal.SIG_DFL)
        _LIBC.prctl(PR_SET_PDEATHSIG, int(signal.SIGKILL), 0, 0, 0)
        if os.getppid() != parent:
            os._exit(1)
        _close_inherited(keep)
        os.nice(CHILD_NICENESS)
        work()
        status = 0
    except OSError as error:  # the parent reports the error
        status = error.errno or STATUS_OTHER
    except BaseException as error:  # noqa: BLE001 -- the child must not return into the event loop
        if select.select([], [sys.stderr], [], 0)[1]:  # a stuck reader of stderr must not block the child
            os.write(sys.stderr.fileno(), f"{what} failed: {error!r}\n".encode())
    finally:
        os._exit(status)


def _close_inherited(keep: Collection[int]) -> None:
    """Close inherited descriptors except ``keep``.

    Only open descriptors are tried: without the close_range system call, os.closerange tries every number up to the
    limit, which may be a billion.
    """
    try:
        numbers = [int(path.name) for path in Path("/proc/self/fd").iterdir()]
    except OSError:
        for before, after in pairwise([FIRST_INHERITED_FD - 1, *sorted(keep), os.sysconf("SC_OPEN_MAX")]):
            os.closerange(before + 1, after)
        return
    for number in numbers:
        if number >= FIRST_INHERITED_FD and number not in keep:
            with suppress(OSError):  # the descriptor that listed the directory is already closed
                os.close(number)

"""Runs work in a forked child, which sees the state as of the fork while the parent keeps serving.

The cost is copying the page table (about 10 ms for 220 MiB) and each page that the parent modifies meanwhile. Pages
that the child reads are not copied, because :mod:`raftkv.store.dump` does not touch reference counts. The child dies
with its parent, and closes every inherited descriptor so that no socket or lock outlives a killed parent.
"""

from __future__ import annotations

import gc
import os
import select
import signal
import sys
from collections.abc import Callable, Collection
from contextlib import ExitStack, suppress
from typing import Final, NamedTuple, NoReturn

from raftkv.platform.processes import close_inherited, die_first_without_memory, die_with

CHILD_NICENESS: Final = 10
STATUS_OTHER: Final = 255
"""The exit status of a child that failed with anything but an OSError. An OSError exits with its errno."""


class Loan(NamedTuple):
    """One child's access to something that does not survive a fork, such as the disk tier."""

    descriptor: int
    """Stays open in the child."""
    enter_child: Callable[[], object]
    """Called in the child before its work."""
    close: Callable[[], object]
    """Called in the parent after the fork, even if it failed."""


lenders: Final[list[Callable[[], Loan]]] = []
"""Called before each fork. They may raise OSError."""


def start(what: str, work: Callable[[], object], keep: Collection[int] = (), *, borrows: bool = True) -> int:
    """Fork a child that runs ``work`` and exits, and return its process id. Raises OSError if the fork fails.

    ``keep`` lists the descriptors that the child needs, and ``what`` names the work in error messages. A child that
    never reads the parent's keyspace passes ``borrows=False`` to go without the loans of :data:`lenders`.
    """
    if not (child := fork(keep, borrows=borrows, niceness=CHILD_NICENESS)):
        exit_after(what, work)
    return child


def fork(keep: Collection[int], *, borrows: bool, niceness: int) -> int:
    """Like :func:`start`, but return 0 in the child, which must end with :func:`exit_after`."""
    parent = os.getpid()
    with ExitStack() as stack:
        loans = []
        for lend in lenders if borrows else ():
            loans.append(lend())
            stack.callback(loans[-1].close)
        if child := os.fork():
            return child
        stack.pop_all()
    if status := _status_of("starting a child", lambda: _detach(parent, keep, loans, niceness)):
        os._exit(status)
    return 0


def exit_after(what: str, work: Callable[[], object]) -> NoReturn:
    """End this child once ``work`` has returned or raised."""
    os._exit(_status_of(what, work))


def exit_status(child: int) -> int | None:
    """Reap the child and return its exit status, or return None if it is still running."""
    pid, status = os.waitpid(child, os.WNOHANG)
    return os.waitstatus_to_exitcode(status) if pid else None


def failure(status: int) -> OSError | None:
    """Return the OSError whose errno a forked child reported as its exit status, or None if ``status`` is not an
    errno.
    """
    return OSError(status, os.strerror(status)) if 0 < status < STATUS_OTHER else None


def _detach(parent: int, keep: Collection[int], loans: list[Loan], niceness: int) -> None:
    gc.disable()  # a collection would touch, and so copy, every page
    signal.set_wakeup_fd(-1)
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, signal.SIG_DFL)
    die_with(parent)
    die_first_without_memory()
    close_inherited({*keep, *(loan.descriptor for loan in loans)})
    for loan in loans:
        loan.enter_child()
    os.nice(niceness)


def _status_of(what: str, work: Callable[[], object]) -> int:
    try:
        work()
    except OSError as error:  # the parent reports the error
        return error.errno or STATUS_OTHER
    except BaseException as error:  # noqa: BLE001 -- the child must not return into the event loop
        with suppress(BaseException):
            if select.select([], [sys.stderr], [], 0)[1]:  # a stuck reader of stderr must not block the child
                os.write(sys.stderr.fileno(), f"{what} failed: {error!r}\n".encode())
        return STATUS_OTHER
    return 0

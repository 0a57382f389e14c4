"""The lifetime, descriptors, limits and CPU time of a process."""

from __future__ import annotations

import ctypes
import os
import resource
import signal
import threading
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import Final

from raftkv.platform import IS_LINUX

PARENT_POLL_S: Final = 0.1
_PR_SET_PDEATHSIG: Final = 1
_FIRST_INHERITED_FD: Final = 3
_LIBC: Final = ctypes.CDLL(None)


def die_with(parent: int) -> None:
    """Kill this child once the process ``parent`` has ended, or on Linux the thread in it that started the child."""
    if not hasattr(_LIBC, "prctl") or _LIBC.prctl(_PR_SET_PDEATHSIG, int(signal.SIGKILL), 0, 0, 0):
        threading.Thread(target=_watch, args=(parent,), name="parent-watcher", daemon=True).start()
    if os.getppid() != parent:
        os._exit(1)


def _watch(parent: int) -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # a signal must interrupt the main thread
    while os.getppid() == parent:
        time.sleep(PARENT_POLL_S)
    os.kill(os.getpid(), signal.SIGKILL)


def die_first_without_memory(child: int | None = None) -> None:
    """Make Linux kill a child, by default this process, instead of the node if memory runs out."""
    with suppress(OSError):
        Path(f"/proc/{child or 'self'}/oom_score_adj").write_text("1000")


def close_inherited(keep: Collection[int]) -> None:
    """Close inherited descriptors except ``keep`` and the standard ones.

    Only open descriptors are tried: without the close_range system call, os.closerange tries every number up to the
    limit, which may be a billion.
    """
    try:
        numbers = [int(path.name) for path in Path("/proc/self/fd" if IS_LINUX else "/dev/fd").iterdir()]
    except OSError:
        for before, after in pairwise([_FIRST_INHERITED_FD - 1, *sorted(keep), os.sysconf("SC_OPEN_MAX")]):
            os.closerange(before + 1, after)
        return
    for number in numbers:
        if number >= _FIRST_INHERITED_FD and number not in keep:
            with suppress(OSError):  # the descriptor that listed the directory is already closed
                os.close(number)


def raise_file_limit(wanted: int) -> int:
    """Raise the limit on open files towards ``wanted``, and return how many of those this process may open."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY or soft >= wanted:
        return wanted
    limit = wanted if hard == resource.RLIM_INFINITY else min(wanted, hard)
    while limit > soft:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
            return limit
        except ValueError:  # macOS has a maximum below the hard limit that it reports
            limit = limit * 7 // 8
    return soft


def confine(cpu_s: int, address_space_bytes: int) -> None:
    """Limit this process for good, and forbid core dumps. Only Linux limits the address space."""
    limits = {resource.RLIMIT_CORE: 0, resource.RLIMIT_CPU: cpu_s}
    if IS_LINUX:  # macOS rejects a limit below what is mapped, and maps hundreds of gigabytes into every process
        limits[resource.RLIMIT_AS] = address_space_bytes
    for kind, wanted in limits.items():
        hard = resource.getrlimit(kind)[1]
        limit = wanted if hard == resource.RLIM_INFINITY else min(wanted, hard)
        resource.setrlimit(kind, (limit, limit))


def system_boot_id() -> bytes:
    """Return an id that changes whenever the operating system starts. Without one, every call returns a new id."""
    with suppress(OSError):
        return Path("/proc/sys/kernel/random/boot_id").read_bytes().strip()
    found = ctypes.create_string_buffer(64)
    if hasattr(_LIBC, "sysctlbyname"):
        size = ctypes.c_size_t(len(found))
        _LIBC.sysctlbyname(b"kern.bootsessionuuid", found, ctypes.byref(size), None, ctypes.c_size_t(0))
    return found.value or os.urandom(16).hex().encode()


def thread_cpu_clock() -> Callable[[], float]:
    """Return a function that reports this thread's CPU time in seconds, on whichever thread it is called.

    Without a clock for each thread, it reports the time of the whole process.
    """
    if not hasattr(time, "pthread_getcpuclockid"):
        return time.process_time
    clock = time.pthread_getcpuclockid(threading.get_ident())
    return lambda: time.clock_gettime(clock)

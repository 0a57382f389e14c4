"""Measures this process's memory, and configures the C library's allocator."""

from __future__ import annotations

import ctypes
import os
import resource
from collections.abc import Iterator
from pathlib import Path, PurePosixPath
from typing import Final

from raftkv.platform import IS_LINUX

M_TRIM_THRESHOLD: Final = -1
M_MMAP_THRESHOLD: Final = -3
M_ARENA_MAX: Final = -8

_KIB: Final = 1024
_PROC_PIDTASKINFO: Final = 4
_TaskInfo: Final = ctypes.c_uint64 * 12
"""macOS's ``proc_taskinfo``, whose second field is the resident size."""
_LIBC: Final = ctypes.CDLL(None)


def read_resident_bytes() -> int:
    """Return this process's resident memory, or 0 if it is unknown. This is cheap enough to ask many times a second."""
    try:
        return int(Path("/proc/self/statm").read_bytes().split()[1]) * resource.getpagesize()
    except OSError:
        info = _TaskInfo()
        if hasattr(_LIBC, "proc_pidinfo"):
            _LIBC.proc_pidinfo(os.getpid(), _PROC_PIDTASKINFO, ctypes.c_uint64(0), info, ctypes.sizeof(info))
        return int(info[1])


def peak_bytes() -> int:
    """Return the highest resident memory of this process, or of the one that started it. This is the cheapest."""
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (_KIB if IS_LINUX else 1)


def faulted_bytes() -> int:
    """Return a running total of the pages that this process has copied or first used. A forked child starts at 0."""
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt * resource.getpagesize()


def usage(proc: Path = Path("/proc")) -> tuple[int, int, int]:
    """Return this process's resident memory, its peak, and the machine's memory."""
    try:
        text = "".join((proc / name).read_text("ascii", "replace") for name in ("self/status", "meminfo"))
    except OSError:
        return read_resident_bytes(), peak_bytes(), physical_bytes()
    return _field_bytes(text, "VmRSS"), _field_bytes(text, "VmHWM"), _field_bytes(text, "MemTotal")


def _field_bytes(text: str, name: str) -> int:
    """Return the value of a line such as ``VmRSS: 1024 kB``, or 0 if it is missing."""
    for line in text.splitlines():
        if line.startswith(name + ":"):
            return int(line.split()[1]) * _KIB
    return 0


def physical_bytes() -> int:
    return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")


def container_limits(root: Path) -> list[int]:
    """Return the memory limits of this process's cgroup (v1 or v2) and of its ancestors."""
    return [int(text) for text in map(_text, _limit_files(root)) if text.isdigit()]


def _limit_files(root: Path) -> Iterator[Path]:
    # Inside a container, the process's own cgroup may appear as the root cgroup.
    for line in _text(root / "proc/self/cgroup").splitlines():
        _, controllers, name = line.split(":", 2)
        group = PurePosixPath(name.lstrip("/"))
        for item in (group, *group.parents):
            if not controllers:
                yield root / "sys/fs/cgroup" / item / "memory.max"
            elif "memory" in controllers.split(","):
                yield root / "sys/fs/cgroup/memory" / item / "memory.limit_in_bytes"


def _text(path: Path) -> str:
    try:
        return path.read_text(encoding="utf-8", errors="surrogateescape").strip()
    except OSError:
        return ""


def set_allocator_option(option: int, value: int) -> None:
    """Set an option of glibc's allocator. Other allocators have none."""
    if hasattr(_LIBC, "mallopt"):
        _LIBC.mallopt(option, value)


def release_free_memory() -> None:
    """Return the free pages in the middle of the heap to the system. By itself, glibc shrinks only the heap's end."""
    if hasattr(_LIBC, "malloc_trim"):
        _LIBC.malloc_trim(0)

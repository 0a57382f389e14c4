"""Process resources: memory and CPU usage (from /proc), and the open file limit."""

from __future__ import annotations

import os
import resource
from dataclasses import dataclass
from pathlib import Path
from typing import Final

_KIB: Final = 1024

RESERVED_FILES: Final = 384
"""Descriptors reserved for the log and snapshots, peer links, HTTP (256) and incoming connections."""


@dataclass(frozen=True, slots=True)
class ProcessUsage:
    """The resource usage of this process, as reported by the operating system."""

    pid: int
    rss_bytes: int
    rss_peak_bytes: int
    system_memory_bytes: int
    cpu_user_s: float
    cpu_system_s: float


def clients_possible(wanted: int) -> int:
    """Raise the process's open file limit to fit ``wanted`` clients. Return how many clients the resulting limit
    allows, between 1 and ``wanted``.

    More clients than that could take the file descriptor that the Raft log needs for its next segment, and a node that
    cannot write its log stops.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    needed = wanted + RESERVED_FILES
    if soft != resource.RLIM_INFINITY and soft < needed:
        soft = needed if hard == resource.RLIM_INFINITY else min(needed, hard)
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    return wanted if soft == resource.RLIM_INFINITY else max(1, min(wanted, soft - RESERVED_FILES))


def _field_kib(lines: str, name: str) -> int:
    """Find the field ``name`` in ``lines``, which have the format of /proc/self/status, and return its value converted
    from KiB to bytes. Return 0 if the field is missing.
    """
    for line in lines.splitlines():
        if line.startswith(name + ":"):
            return int(line.split()[1]) * _KIB
    return 0


def read_resident_bytes() -> int:
    """Return :attr:`ProcessUsage.rss_bytes` alone, which is cheap enough to ask many times a second."""
    try:
        return int(Path("/proc/self/statm").read_bytes().split()[1]) * resource.getpagesize()
    except OSError:
        return 0


def read_process_usage(proc: Path = Path("/proc")) -> ProcessUsage:
    """Read the current usage. Without /proc, the memory figures are 0 (unknown) and the rest is still valid."""
    try:
        status = (proc / "self/status").read_text(encoding="ascii", errors="replace")
        meminfo = (proc / "meminfo").read_text(encoding="ascii", errors="replace")
    except OSError:
        status = meminfo = ""
    times = os.times()
    return ProcessUsage(
        pid=os.getpid(),
        rss_bytes=_field_kib(status, "VmRSS"),
        rss_peak_bytes=_field_kib(status, "VmHWM"),
        system_memory_bytes=_field_kib(meminfo, "MemTotal"),
        cpu_user_s=times.user,
        cpu_system_s=times.system,
    )


def human_bytes(count: int) -> str:
    """Format a byte count as INFO does, for example ``1.50M``."""
    amount: float = count
    for unit in "BKMGT":
        if amount < 1024:
            return f"{count}B" if unit == "B" else f"{amount:.2f}{unit}"
        amount /= 1024
    return f"{amount:.2f}P"

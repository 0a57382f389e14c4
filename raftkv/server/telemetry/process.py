"""Process resources: memory and CPU usage, and the open file limit."""

from __future__ import annotations

import os
from dataclasses import dataclass
from typing import Final

from raftkv.platform import memory
from raftkv.platform.processes import raise_file_limit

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
    return max(1, raise_file_limit(wanted + RESERVED_FILES) - RESERVED_FILES)


def read_process_usage() -> ProcessUsage:
    resident, peak, system = memory.usage()
    times = os.times()
    return ProcessUsage(
        pid=os.getpid(),
        rss_bytes=resident,
        rss_peak_bytes=peak,
        system_memory_bytes=system,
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

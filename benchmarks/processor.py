"""Measures each process's CPU time per command, which does not depend on other load on the machine."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

TICKS_PER_S: Final = os.sysconf("SC_CLK_TCK")

Roles = Mapping[str, Sequence[int]]
"""The pids that currently have each role (``leader``, ``follower``)."""


class CpuTime(NamedTuple):
    """User and system CPU time in seconds, summed over all threads."""

    user_s: float
    system_s: float

    @property
    def total_s(self) -> float:
        return self.user_s + self.system_s


def cpu_time(pid: int) -> CpuTime:
    """Return the process's CPU time so far (utime and stime of /proc/<pid>/stat)."""
    fields = Path(f"/proc/{pid}/stat").read_text(encoding="ascii").rpartition(")")[2].split()
    return CpuTime(int(fields[11]) / TICKS_PER_S, int(fields[12]) / TICKS_PER_S)


class CpuMeter:
    """Measures CPU time from its construction until :meth:`cost` is called."""

    def __init__(self, roles: Roles) -> None:
        self._before = {role: [(pid, cpu_time(pid)) for pid in pids] for role, pids in roles.items()}

    def cost(self, commands: int) -> dict[str, tuple[float, float]]:
        """Return the (user, system) microseconds per command for each role, averaged over its processes."""
        found = {}
        for role, processes in self._before.items():
            changes = [
                (now.user_s - was.user_s, now.system_s - was.system_s)
                for pid, was in processes
                if (now := cpu_time(pid))
            ]
            scale = 1e6 / (len(changes) * max(1, commands))
            found[role] = (sum(user for user, _ in changes) * scale, sum(system for _, system in changes) * scale)
        return found

"""Measures each process's CPU time per command, which does not depend on other load on the machine."""

from __future__ import annotations

import os
import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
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


def _stat(pid: int) -> list[str]:
    """Return the fields of /proc/<pid>/stat that follow the program's name, beginning with the state."""
    return Path(f"/proc/{pid}/stat").read_text(errors="replace").rpartition(")")[2].split()


def cpu_time(pid: int) -> CpuTime:
    """Return the process's CPU time so far (utime and stime of /proc/<pid>/stat)."""
    fields = _stat(pid)
    return CpuTime(int(fields[11]) / TICKS_PER_S, int(fields[12]) / TICKS_PER_S)


def exact_cpu_s(pid: int) -> float:
    """Return the total CPU time of a process from its CPU clock, which is exact, unlike the ticks in ``stat``."""
    return time.clock_gettime((~pid << 3) | 2)  # the clock id that clock_getcpuclockid(3) returns on Linux


def children(parents: Collection[int]) -> list[int]:
    """Return the child processes of ``parents``, including those that have exited but were not yet reaped."""
    found = []
    for entry in Path("/proc").iterdir():
        with suppress(FileNotFoundError, ProcessLookupError):  # the process has just ended
            if entry.name.isdigit() and int(_stat(int(entry.name))[1]) in parents:
                found.append(int(entry.name))
    return found


def children_cpu_s(parents: Collection[int]) -> float:
    """Return the CPU time of all past and present children. The parents must be stopped, so that they reap none."""
    reaped = sum(int(ticks) for pid in parents for ticks in _stat(pid)[13:15]) / TICKS_PER_S
    return reaped + sum(cpu_time(child).total_s for child in children(parents))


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

"""Limits the memory or the CPU time of a server, through a control group below this process's own."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import ClassVar, Final, Self

from benchmarks.tools import BenchError

ROOT: Final = Path("/sys/fs/cgroup")
QUOTA_US: Final = 1000
"""The least that the kernel allows, which gives the shortest pauses."""


class _Group:
    """A control group that exists for the duration of a ``with`` block, and has no limit at first."""

    controller: ClassVar[str]
    limit_files: ClassVar[tuple[str, str]]
    """The file that holds the limit, in cgroup v1 and in v2."""

    def __init__(self, name: str) -> None:
        lines = (line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines())
        own = {controller: path.lstrip("/") for _, controllers, path in lines for controller in controllers.split(",")}
        self._is_v2 = self.controller not in own
        self._parent = ROOT / own[""] if self._is_v2 else ROOT / self.controller / own[self.controller]
        self._path = self._parent / f"raftkv-bench-{os.getpid()}-{name}"
        self._limit = self._path / self.limit_files[self._is_v2]

    def __enter__(self) -> Self:
        try:
            self._path.mkdir()
            self._limit.read_text()
        except OSError as error:
            self.__exit__()
            raise BenchError(
                f"cannot use the {self.controller} controller ({error}); this part needs root, and cgroup v1 or the root group of v2"
            ) from None
        return self

    def __exit__(self, *_: object) -> None:
        with suppress(FileNotFoundError):
            self._path.rmdir()


class MemoryGroup(_Group):
    """Limits the memory of a server together with its page cache."""

    controller, limit_files = "memory", ("memory.limit_in_bytes", "memory.max")

    @contextmanager
    def entered(self) -> Iterator[None]:
        """Put the processes that are started within the block into the group, so that all their memory counts."""
        (self._path / "cgroup.procs").write_text(str(os.getpid()))
        try:
            yield
        finally:
            (self._parent / "cgroup.procs").write_text(str(os.getpid()))

    def limit(self, size: int) -> None:
        """Set the limit. The kernel drops cached pages to meet it, after they have been written."""
        os.sync()
        self._limit.write_text(str(size))

    @property
    def kills(self) -> int:
        """The number of processes that the kernel has killed for exceeding the limit, such as a snapshot's fork."""
        words = (self._path / ("memory.events" if self._is_v2 else "memory.oom_control")).read_text().split()
        return int(words[words.index("oom_kill") + 1])


class CpuGroup(_Group):
    """Limits the CPU time of a running server."""

    controller, limit_files = "cpu", ("cpu.cfs_quota_us", "cpu.max")

    @contextmanager
    def limited(self, pid: int, share: float) -> Iterator[None]:
        """Give a process at most ``share`` of a core within the block."""
        period_us = round(QUOTA_US / share)
        if not self._is_v2:
            (self._path / "cpu.cfs_period_us").write_text(str(period_us))
        self._limit.write_text(f"{QUOTA_US} {period_us}" if self._is_v2 else str(QUOTA_US))
        members = self._path / "cgroup.procs"
        members.write_text(str(pid))
        try:
            yield
        finally:
            for member in members.read_text().split():  # it may have forked
                with suppress(ProcessLookupError):
                    (self._parent / "cgroup.procs").write_text(member)

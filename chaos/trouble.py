"""Patches that inject disk faults and clock jumps into a node started by :meth:`chaos.cluster.Cluster.start_patched`.

A control file selects the disk fault: ``EIO-write``, ``EIO-sync``, ``EROFS-write``, ``stall-sync`` (syncs block until
the file is removed), ``slow-sync 0.5`` (each sync takes that many extra seconds), or ``quota-space 1000000`` (EDQUOT if
the data directory would exceed that size). The patch replaces functions of the ``os`` module, so the node's own file
code runs unchanged.

Nodes of other versions run these patches too, so this module loads without the product.
"""

from __future__ import annotations

import errno
import os
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from chaos.patches import Patch, inject

_CLOCK_POLL_S: Final = 0.02


def bytes_below(directory: Path) -> int:
    """Return the total size of the files under ``directory``, as the simulated quota counts it."""
    total = 0
    for folder, _, names in os.walk(directory):
        for name in names:
            with suppress(FileNotFoundError):  # it was renamed or deleted in this moment
                total += Path(folder, name).stat().st_size
    return total


class FailingDisk:
    """Injects disk faults into a node process, which reads the active fault from ``control_file``.

    The node must be started with ``patch``. Its disk works normally until :meth:`inject` is called. A quota fault limits
    the size of the directory ``data``.
    """

    def __init__(self, control_file: Path, data: Path | None = None) -> None:
        self._control_file = control_file
        self.patch = Patch.of(_control_disk, str(control_file), None if data is None else str(data))

    def inject(self, fault: str) -> None:
        """Activate a fault, such as ``EIO-sync``."""
        part = self._control_file.with_suffix(".part")
        part.write_text(fault)
        part.rename(self._control_file)

    def heal(self) -> None:
        """Remove the active fault."""
        self._control_file.unlink(missing_ok=True)


def _control_disk(control_file: str, data: str | None) -> None:
    """Make this process's writes and syncs suffer the fault that ``control_file`` names."""
    control = Path(control_file)
    real_pwritev, real_fdatasync, real_fsync, real_fallocate = os.pwritev, os.fdatasync, os.fsync, os.posix_fallocate

    def active_fault() -> str:
        try:
            return control.read_text(encoding="utf-8").strip()
        except FileNotFoundError:
            return ""

    def fail_at(step: str) -> None:
        fault, _, amount = active_fault().partition(" ")
        kind, _, where = fault.partition("-")
        if where != step:
            return
        if kind == "stall":
            while active_fault():
                time.sleep(0.01)
        elif kind == "slow":
            time.sleep(float(amount))
        else:
            number = getattr(errno, kind)
            raise OSError(number, os.strerror(number))

    def check_quota(fd: int, end: int) -> None:
        fault, _, limit = active_fault().partition(" ")
        growth = end - os.fstat(fd).st_size
        if fault == "quota-space" and data and growth > 0 and bytes_below(Path(data)) + growth > int(limit):
            raise OSError(errno.EDQUOT, os.strerror(errno.EDQUOT))

    def pwritev(fd: int, buffers: Sequence[bytes], offset: int, flags: int = 0) -> int:
        fail_at("write")
        check_quota(fd, offset + sum(map(len, buffers)))
        written = real_pwritev(fd, buffers, offset, flags & ~getattr(os, "RWF_DSYNC", 0))
        if flags:
            fdatasync(fd)
        return written

    def fdatasync(fd: int) -> None:
        fail_at("sync")
        real_fdatasync(fd)

    def fsync(fd: int) -> None:
        fail_at("sync")
        real_fsync(fd)

    def posix_fallocate(fd: int, offset: int, length: int) -> None:
        check_quota(fd, offset + length)
        real_fallocate(fd, offset, length)

    for function in (pwritev, fdatasync, fsync, posix_fallocate):
        inject(os, function.__name__, function)


class JumpingClock:
    """Offsets a node's wall clock by the seconds in the file ``skew``. Its monotonic clock is unaffected."""

    def __init__(self, skew: Path) -> None:
        self._skew = skew
        self.patch = Patch.of(_control_clock, str(skew))

    def set_offset(self, seconds: float) -> None:
        """Set the node's wall clock offset from the machine's clock."""
        part = self._skew.with_suffix(".part")
        part.write_text(str(seconds))
        part.rename(self._skew)


def _control_clock(skew_file: str) -> None:
    """Add the seconds in ``skew_file`` to this process's wall clock."""
    real_time_ns = time.time_ns
    skew_ns, next_poll = 0, 0.0

    def time_ns() -> int:
        nonlocal skew_ns, next_poll
        if (now := time.monotonic()) >= next_poll:
            next_poll = now + _CLOCK_POLL_S
            try:
                skew_ns = int(float(Path(skew_file).read_text(encoding="utf-8")) * 1e9)
            except (FileNotFoundError, ValueError):
                skew_ns = 0
        return real_time_ns() + skew_ns

    inject(time, "time_ns", time_ns)
    inject(time, "time", lambda: time_ns() / 1e9)


def limit_memory(available: int) -> None:
    """Make this process, a node, size its limits as if the machine had ``available`` bytes of RAM."""
    from raftkv.util import system_memory

    inject(system_memory, "memory_available", lambda _root=None: available)

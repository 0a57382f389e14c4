"""Patches that inject disk faults and clock jumps into a node started by :meth:`chaos.cluster.Cluster.start_patched`.

A control file selects the disk fault: ``EIO-write``, ``EIO-sync``, ``EROFS-write``, ``stall-sync`` (syncs block until
the file is removed), ``slow-sync 0.5`` (each sync takes that many extra seconds), or ``quota-space 1000000`` (EDQUOT if
the data directory would exceed that size). The patch replaces functions of the ``os`` module, so the node's own file
code runs unchanged.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

_PATCH = """
import errno, os, time

def order():
    try:
        with open({path!r}) as file:
            return file.read().strip()
    except FileNotFoundError:
        return ""

def fail_if_told(step):
    what, _, amount = order().partition(" ")
    kind, _, where = what.partition("-")
    if where == step and kind == "stall":
        while order():
            time.sleep(0.01)
    elif where == step and kind == "slow":
        time.sleep(float(amount))
    elif where == step:
        number = getattr(errno, kind)
        raise OSError(number, os.strerror(number))

def keep_to_quota(fd, end):
    what, _, limit = order().partition(" ")
    grows = end - os.fstat(fd).st_size
    if what == "quota-space" and grows > 0 and bytes_below({data!r}) + grows > int(limit):
        raise OSError(errno.EDQUOT, os.strerror(errno.EDQUOT))

def bytes_below(directory):
    total = 0
    for place, _, names in os.walk(directory):
        for name in names:
            try:
                total += os.stat(os.path.join(place, name)).st_size
            except FileNotFoundError:
                pass
    return total

real_pwritev, real_fdatasync, real_fsync = os.pwritev, os.fdatasync, os.fsync
real_posix_fallocate = os.posix_fallocate

def pwritev(fd, buffers, offset, flags=0):
    fail_if_told("write")
    keep_to_quota(fd, offset + sum(map(len, buffers)))
    written = real_pwritev(fd, buffers, offset, flags & ~getattr(os, "RWF_DSYNC", 0))
    if flags:
        fdatasync(fd)
    return written

def fdatasync(fd):
    fail_if_told("sync")
    real_fdatasync(fd)

def fsync(fd):
    fail_if_told("sync")
    real_fsync(fd)

def posix_fallocate(fd, offset, length):
    keep_to_quota(fd, offset + length)
    real_posix_fallocate(fd, offset, length)

os.pwritev, os.fdatasync, os.fsync, os.posix_fallocate = pwritev, fdatasync, fsync, posix_fallocate
"""


def bytes_below(directory: Path) -> int:
    """Return the total size of the files under ``directory``, as the simulated quota counts it."""
    total = 0
    for path in directory.rglob("*"):
        with suppress(FileNotFoundError):  # it was renamed or deleted in this moment
            total += path.stat().st_size if path.is_file() else 0
    return total


class FailingDisk:
    """Injects disk faults into a node process, which reads the active fault from ``control_file``.

    The node must be started with the code in ``patch``. Its disk works normally until :meth:`inject` is called. A quota
    fault limits the size of the directory ``data``.
    """

    def __init__(self, control_file: Path, data: Path | None = None) -> None:
        self._control_file = control_file
        self.patch = _PATCH.format(path=str(control_file), data=str(data))

    def inject(self, fault: str) -> None:
        """Activate a fault, such as ``EIO-sync``."""
        part = self._control_file.with_suffix(".part")
        part.write_text(fault)
        part.rename(self._control_file)

    def heal(self) -> None:
        """Remove the active fault."""
        self._control_file.unlink(missing_ok=True)


_CLOCK_PATCH = """
import time

real_time_ns, real_monotonic = time.time_ns, time.monotonic
skew = [0, 0.0]

def time_ns():
    now = real_monotonic()
    if now >= skew[1]:
        skew[1] = now + 0.02
        try:
            with open({path!r}) as file:
                skew[0] = int(float(file.read()) * 1e9)
        except (FileNotFoundError, ValueError):
            skew[0] = 0
    return real_time_ns() + skew[0]

time.time_ns = time_ns
time.time = lambda: time_ns() / 1e9
"""


class JumpingClock:
    """Offsets a node's wall clock by the seconds in the file ``skew``. Its monotonic clock is unaffected."""

    def __init__(self, skew: Path) -> None:
        self._skew = skew
        self.patch = _CLOCK_PATCH.format(path=str(skew))

    def set_offset(self, seconds: float) -> None:
        """Set the node's wall clock offset from the machine's clock."""
        part = self._skew.with_suffix(".part")
        part.write_text(str(seconds))
        part.rename(self._skew)

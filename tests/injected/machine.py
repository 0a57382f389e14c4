"""Changes to the machine that a node sees. This module imports no server code, so that they can precede it."""

from __future__ import annotations

import ctypes
import errno
import os
import sys
from importlib.util import find_spec


def hide_packages(*names):
    """Make installed packages fail to import. The node needs :data:`tests.forks.NEW_INTERPRETER`."""
    for name in names:
        assert name not in sys.modules, f"{name} has already been imported"
        assert find_spec(name), f"{name} is not installed"
        sys.modules[name] = None


def lack_pwritev2():
    """Reject the flags of a write, as glibc does under QEMU's user emulation."""
    real = os.pwritev

    def pwritev(descriptor, buffers, offset, flags=0):
        if flags:
            raise OSError(errno.EOPNOTSUPP, os.strerror(errno.EOPNOTSUPP))
        return real(descriptor, buffers, offset)

    os.pwritev = pwritev


def activate_power_shim():
    """Start the preloaded library of :mod:`chaos.power` in a forked node."""
    ctypes.CDLL(None).power_begin()

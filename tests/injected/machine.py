"""Changes to the machine that a node sees. This module imports no server code, so that they can precede it."""

from __future__ import annotations

import ctypes
import sys
from importlib.util import find_spec

from chaos.patches import inject
from raftkv.util import system_memory


def hide_packages(*names):
    """Make installed packages fail to import. The node needs :data:`tests.forks.NEW_INTERPRETER`."""
    for name in names:
        assert name not in sys.modules, f"{name} has already been imported"
        assert find_spec(name), f"{name} is not installed"
        sys.modules[name] = None


def limit_memory(available):
    """Make the node size its limits as under a memory cap, which only root can set."""
    inject(system_memory, "memory_available", lambda _root=None: available)


def activate_power_shim():
    """Start the preloaded library of :mod:`chaos.power` in a forked node."""
    ctypes.CDLL(None).power_begin()

"""Shorter periods and smaller buffers, which a test can reach. Apply one with ``Patch.of(function, ...)``."""

from __future__ import annotations

import ctypes

from chaos.patches import inject
from raftkv.consensus import replication
from raftkv.consensus.repair import slow_scripts
from raftkv.consensus.transport import lanes
from raftkv.scripting import engine
from raftkv.server import http_api
from raftkv.server.analytics import collector, windows
from raftkv.server.memory import budget
from raftkv.server.shards import spreading
from raftkv.server.shards.transactions import readiness
from raftkv.server.writes import ClusterVersion

M_MMAP_THRESHOLD = -3


def shorten_analytics_windows():
    inject(windows, "WINDOW_S", 0.3)
    inject(collector, "LEARNING_S", 1)


def shorten_grpc_timeouts():
    from raftkv.server.grpc import server

    inject(server, "IDLE_S", 1.0)
    inject(http_api, "STALLED_S", 0.2)


def shorten_minutes(minute_ms):
    """Shorten the minute in which LFU counters decay."""
    inject(budget, "MINUTE_MS", minute_ms)


def leave_scripts_to_the_watchdog(first_attempt_s):
    """Make a plain loop stand for work that is not counted. With 0, every attempt ends within two seconds."""
    inject(engine, "LIMITS", engine.Limits(steps=2**50))
    inject(slow_scripts, "STEP_S_MAX", 0.0)
    inject(slow_scripts, "FIRST_ATTEMPT_S", first_attempt_s)


def reserve_elements_longer():
    """Keep other waiters from overtaking a woken one whose pop is slow."""
    inject(readiness, "RESERVE_S", 60)


def spread_leaders_sooner():
    inject(spreading, "SETTLED_S", 2)


def raise_version_only_on_writes():
    inject(ClusterVersion, "step", lambda _self, _tick: None)


def shrink_buffers(divisor):
    for module, name in ((lanes, "BUFFER_BYTES_MAX"), (replication, "WINDOW_BYTES"), (replication, "APPEND_BYTES_MAX")):
        inject(module, name, getattr(module, name) // divisor)
    # By default malloc keeps freed blocks of up to 32 MiB, so resident memory would not show what is still held.
    ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, (2 << 20) // divisor)


def wait_for_slow_readers():
    """A test that is not scheduled for a second must not count as having stopped reading."""
    from raftkv.server.reads import pacing

    inject(pacing, "PATIENCE_S", 60.0)

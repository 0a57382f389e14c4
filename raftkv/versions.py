"""Cluster versions.

A cluster version fixes what a log entry means: which commands exist and what each one does. Every entry carries the
version that it was proposed under, so an old log replays to the state that was acknowledged when it was written.
Code whose behaviour changed between versions branches on ``Context.version``.

The version of a cluster is the highest one among its applied entries (``StateMachine.cluster_version``). It never goes
down. :mod:`raftkv.server.writes.cluster_version` decides when it rises.
"""

from typing import Final

V1: Final = 1
"""Strings, lists, sets, hashes, sorted sets, transactions and client sessions."""
V2: Final = 2
"""Scripts, streams, blocking commands, bitmaps, HyperLogLogs and geospatial indexes."""
V3: Final = 3
"""Users, ``maxmemory``, JSON and idempotency keys."""
V4: Final = 4
"""The replicated cluster version, forwarding sessions, majority digests and scripts that behave as on Redis 7."""
V5: Final = 5
"""Exactly-once blocking pops when a client retries on another node, and a complete step limit for table traversals."""
V6: Final = 6
"""Scripts are charged for commands, ``cjson`` and ``cmsgpack`` by the size of their input and output."""
V7: Final = 7
"""Sharding."""
V8: Final = 8
"""Values on disk: the ``tier`` memory policy, and a state digest that does not read such values. Redis 8's commands."""
V9: Final = 9
"""History, branches, hooks, schemas, plugins and learned eviction."""
V10: Final = 10
"""Incarnation IDs, autopilot, explicit rights in log entries, limits for background jobs, and JavaScript's schema
patterns. Search as in Redis 8.4, the probabilistic types, and Redis's dumps of module values.
"""
V11: Final = 11
"""Timelines of archives and backups, and sums of transaction IDs. Its nodes also restrict the votes of members that may
have lost entries.
"""
LATEST: Final = V11
"""The highest version that this build supports."""


def redis_version(cluster_version: int) -> str:
    """Return the Redis version that a cluster reports. Clients choose their commands by it, so it rises only when the
    cluster accepts the newer ones.
    """
    return "8.4.0" if cluster_version >= V8 else "7.0.0"

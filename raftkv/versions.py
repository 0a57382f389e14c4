"""Cluster versions.

A cluster version fixes what a log entry means: which commands exist and what each one does. Every entry carries the
version that it was proposed under, so an old log replays to the state that was acknowledged when it was written.
A handler states only today's rule, and :mod:`raftkv.legacy` has the earlier ones. Other code that must tell versions
apart asks for one of the capabilities below, as in ``version in TIERING``, and never compares with a number.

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
"""Timelines of archives and backups, sums of transaction IDs, RAFT.PUTBACK, and rollback of refused requests. Its nodes
also restrict the votes of members that may have lost entries.
"""
LATEST: Final = V11
"""The highest version that this build supports."""


class Capability(frozenset[int]):
    """The versions that have some behaviour. Testing a ``range`` would cost several times as much."""

    start: int


def since(version: int) -> Capability:
    """Return a capability whose ``start`` is ``version``. An entry stores its version in a byte."""
    capability = Capability(range(version, 256))
    capability.start = version
    return capability


LUA_LOCKS: Final = since(V2)
"""The lock scripts of redis-py run in Lua, even in a cluster that once ran them in Python."""
MAXMEMORY: Final = since(V3)
"""The leader logs evictions."""
PUT_BACK_ON_FULL_DISK: Final = since(V3)
"""An undelivered element returns to its key during a NOSPACE alarm. Before, it was lost."""
MEMBER_CALLS: Final = since(V3)
"""A member can be asked to enforce an ACL change, and to drain its eventual writes."""
GROWTH_CEILING: Final = since(V4)
"""Apply checks each command against the free memory that the leader has logged."""
REPAIR: Final = since(V4)
"""Members compare digests by majority, and agree on aborting a command that fails in apply."""
FORWARDING_SESSIONS: Final = since(V4)
"""A follower forwards writes in batches that survive a change of leader, and which the leader logs unchanged."""
LOGGED_PUBLISH: Final = since(V4)
"""A transaction's PUBLISH is part of its entry."""
EVENTUAL_CHUNKS: Final = since(V4)
"""Eventual databases have chunked files, evict keys, and are included in backups."""
SHARDING: Final = since(V7)
"""A group can be a shard. Before, a reply that looks like a slot's refusal is the error text of a script."""
TIERING: Final = since(V8)
"""Values may be on disk. Before, the policy ``tier`` means ``noeviction``."""
TIMED_WAKEUPS: Final = since(V8)
"""The passing of time can serve a blocked command, as it does XREADGROUP with CLAIM. A stream read runs again only
once it can be served, and then on all its keys.
"""
SNAPSHOT_CODECS: Final = since(V8)
"""Members read snapshots in other codecs than zstd."""
EXTENSIONS: Final = since(V9)
"""History, branches, hooks, schemas and plugins."""
INCARNATIONS: Final = since(V10)
"""The configuration and the shard directory hold incarnation IDs."""
AUTOPILOT: Final = since(V10)
"""Desired members, restart permits and the setting ``shard_only``."""
PLACEMENT: Final = since(V10)
"""Members measure round trips, report their zone and progress, and confirm the reads of followers."""
DATABASE_CLAIMS: Final = since(V10)
"""The log holds the number of databases, and which of them are in use."""
JOB_LIMITS: Final = since(V10)
"""The leader logs the memory that background jobs may use."""
INDEX_METERING: Final = since(V10)
"""What scripts and transactions add to indexes is limited, and it is counted apart from the writes of hooks."""
POP_BATCHES: Final = since(V10)
"""Blocking commands that find data at once share a group of the entry."""
ALL_OR_NOTHING_TRANSACTIONS: Final = since(V10)
"""A transaction can ask that none of its writes run if a hook refuses one."""
EVENTUAL_LIFETIMES: Final = since(V10)
"""Eventual databases use file format 4."""
TIMELINES: Final = since(V11)
"""Leaders commit epochs, so that archives and backups can tell histories apart."""
TRANSACTION_SUMS: Final = since(V11)
"""Shards sum the IDs of their transactions, to notice equal losses."""
OPEN_ROUNDS: Final = since(V11)
"""A transaction may lock more keys as its scripts find them."""
PACKED_COMMANDS: Final = since(V11)
"""The commands of a transaction across shards can stay unparsed."""
RESTRICTED_VOTES: Final = since(V11)
"""A member that may have lost entries restricts its vote."""
VALUE_PIECES: Final = since(V11)
"""Snapshots store a large value in pieces."""
REQUEST_BUDGET: Final = since(V11)
"""The leader logs the memory that one request may use."""
HEALTH_PERMITS: Final = since(V11)
"""The leader applies the rules of health before it grants a restart permit."""
EVENTUAL_CHUNKED_SNAPSHOTS: Final = since(V11)
"""Eventual databases use file format 5."""
PLACED_KEYS: Final = since(V11)
"""An operator may place a key prefix or a database on one shard."""
BALANCING: Final = since(V11)
"""The shard directory holds the settings of automatic balancing."""
SPREAD_EVENTUAL: Final = since(V11)
"""The keys of an eventual database may be on all shards."""
PORTABLE_ARITHMETIC: Final = since(V11)
"""Scripts give the same results on every processor and with every C library."""
RUNNING_HASH: Final = since(V11)
"""Members compare a hash of what scripts and hooks write."""

PEER_MESSAGES: Final = {
    b"K": since(V3),  # analytics
    b"P": since(V3),  # pub/sub
    b"M": since(V3),  # memory reports
    b"W": since(V3),  # deliveries to blocked clients
    b"L": since(V11),  # link reports
    b"I": since(V11),  # the interests of watchers
}
"""The members that may be sent a message of the server, by its first byte. An older one would close the link."""


def redis_version(cluster_version: int) -> str:
    """Return the Redis version that a cluster reports. Clients choose their commands by it, so it rises only when the
    cluster accepts the newer ones.
    """
    return "8.4.0" if cluster_version >= V8 else "7.0.0"


def redis_modules(cluster_version: int) -> dict[str, int]:
    """Return the Redis modules whose commands a cluster accepts, with their versions in Redis 8.8."""
    modules = {"search": 80800, "ReJSON": 80800, "timeseries": 80800, "vectorset": 1} if cluster_version >= V8 else {}
    return modules | {"bf": 80800} if cluster_version >= V10 else modules

"""Replication to Redis servers and tools: a full RDB transfer, followed by a stream of changes."""

from raftkv.server.redis_replicas.full_sync import RedisReplicas

__all__ = ["RedisReplicas"]

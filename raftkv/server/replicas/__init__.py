"""Replication to Redis servers and tools: a full RDB transfer, followed by a stream of changes."""

from raftkv.server.replicas.replicas import Replicas

__all__ = ["Replicas"]

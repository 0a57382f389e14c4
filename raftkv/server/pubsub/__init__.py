"""Cluster-wide pub/sub: a message published on any node reaches the subscribers on all nodes."""

from raftkv.server.pubsub.failover import FailoverAnnouncer
from raftkv.server.pubsub.notifications import Notifications
from raftkv.server.pubsub.peers import CHANNELS_MARK, PeerSubscriptions
from raftkv.server.pubsub.relay import ShardRelay
from raftkv.server.pubsub.service import PubSub
from raftkv.server.pubsub.shard_links import ShardLinks

__all__ = [
    "CHANNELS_MARK",
    "FailoverAnnouncer",
    "Notifications",
    "PeerSubscriptions",
    "PubSub",
    "ShardLinks",
    "ShardRelay",
]

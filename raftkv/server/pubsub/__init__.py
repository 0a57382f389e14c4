"""Cluster-wide pub/sub: a message published on any node reaches the subscribers on all nodes."""

from raftkv.server.pubsub.notifications import Notifications
from raftkv.server.pubsub.others import CHANNELS_MARK, Others
from raftkv.server.pubsub.service import PubSub

__all__ = ["CHANNELS_MARK", "Notifications", "Others", "PubSub"]

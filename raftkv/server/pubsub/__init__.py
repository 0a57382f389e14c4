"""Channels: what one client publishes, whoever has subscribed is told, at whatever node it is."""

from raftkv.server.pubsub.notifications import Notifications
from raftkv.server.pubsub.others import CHANNELS_MARK, Others
from raftkv.server.pubsub.service import PubSub

__all__ = ["CHANNELS_MARK", "Notifications", "Others", "PubSub"]

"""Blocking commands: this node's blocked clients, and the delivery of their replies across the cluster."""

from raftkv.server.blocking.blocked_clients import LATE_S, BlockedClients, BlockedRequest, EncodedReply, Recipient
from raftkv.server.blocking.pop_batch import PopBatch, Row
from raftkv.server.blocking.reply_dispatcher import BLOCKING_MARK, OriginState, ReplyDispatcher
from raftkv.server.blocking.service import BlockingService

__all__ = [
    "BLOCKING_MARK",
    "LATE_S",
    "BlockedClients",
    "BlockedRequest",
    "BlockingService",
    "EncodedReply",
    "OriginState",
    "PopBatch",
    "Recipient",
    "ReplyDispatcher",
    "Row",
]

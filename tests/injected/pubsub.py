"""Makes pub/sub traffic between nodes slower than the log."""

import asyncio
from collections import deque

from chaos.patches import inject
from raftkv.server.pubsub import PeerSubscriptions


def delay_direct_messages(seconds):
    """Handle what the peers' pub/sub services send late, but in order."""
    on_message, arrived = PeerSubscriptions.on_message, deque()

    def handle_later(*args):
        arrived.append(args)
        asyncio.get_running_loop().call_later(seconds, lambda: on_message(*arrived.popleft()))

    inject(PeerSubscriptions, "on_message", handle_later)

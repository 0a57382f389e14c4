"""Faults between a proxy and a shard. Apply one with ``Patch.of(function)``."""

from __future__ import annotations

import sys
from itertools import count

from chaos.patches import inject
from raftkv.server.connections.reply_writer import ReplyWriter
from raftkv.server.proxy.receiver import UpstreamReceiver

LOST_REPLY = "injected: a reply to a proxy was lost"
"""The line that :func:`lose_replies_to_proxies` adds to the node's log for each reply."""


def lose_replies_to_proxies():
    """Close a proxy's connection in place of every third reply, unless the client's name is ``spared``."""
    write, numbers = ReplyWriter._write_to_transport, count(1)

    def lose(self, data):
        if isinstance(self, UpstreamReceiver) and self.client.name != "spared" and next(numbers) % 3 == 0:
            print(LOST_REPLY, file=sys.stderr, flush=True)
            self.transport.abort()
        else:
            write(self, data)

    inject(ReplyWriter, "_write_to_transport", lose)

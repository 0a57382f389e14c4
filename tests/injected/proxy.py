"""Faults between a proxy and a shard. Apply one with ``Patch.of(function)``."""

from __future__ import annotations

import asyncio
import sys
from itertools import count

from chaos.patches import inject
from raftkv.server.connections.reply_writer import ReplyWriter
from raftkv.server.proxy.receiver import UpstreamReceiver
from raftkv.server.proxy.upstream import Upstream
from raftkv.server.shards.transactions import turns

LOST_REPLY = "injected: a reply to a proxy was lost"
"""The line that :func:`lose_replies_to_proxies` adds to the node's log for each reply."""


def lose_replies_to_proxies():
    """Close a proxy's connection in place of every third reply, unless the client's name is ``spared``."""
    create, write, numbers = UpstreamReceiver.__init__, ReplyWriter._write_to_transport, count(1)
    proxies = set()

    def note(self, *arguments):
        create(self, *arguments)
        proxies.add(self.client.id)

    def lose(self, data):
        if self.client.id in proxies and self.client.name != "spared" and next(numbers) % 3 == 0:
            print(LOST_REPLY, file=sys.stderr, flush=True)
            self.transport.abort()
        else:
            write(self, data)

    inject(UpstreamReceiver, "__init__", note)
    inject(ReplyWriter, "_write_to_transport", lose)


def delay_requests_of_proxies(seconds):
    """Send each exchange late, as over a slow link."""
    write = Upstream.write

    def delay(self, context, data):
        asyncio.get_running_loop().call_later(seconds, write, self, context, data)

    inject(Upstream, "write", delay)


def never_time_turns_out():
    """Make turns in the lock queue independent of the machine's speed."""
    inject(turns, "WAIT_S", 60.0)
    inject(turns, "TURN_S", 60.0)

"""Faults between a proxy and a shard. Apply one with ``Patch.of(function)``."""

from __future__ import annotations

import asyncio
import sys
from itertools import count
from pathlib import Path

from chaos.patches import inject
from raftkv.server.connections.reply_writer import ReplyWriter
from raftkv.server.proxy import sessions
from raftkv.server.proxy.receiver import UpstreamReceiver
from raftkv.server.proxy.upstream import Upstream
from raftkv.server.shards.transactions import turns
from raftkv.server.shards.transactions.probes import Prober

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


def hold_replies_with(word, path):
    """Keep a shard's replies that contain ``word`` from the proxy while the file ``path`` exists, and write to the file.

    A tunnel that breaks meanwhile loses its reply. A connection within the process never does.
    """
    collect, close, gate, held = Upstream._collect, Upstream.connection_lost, Path(path), {}

    def release(self):
        if gate.exists():
            asyncio.get_running_loop().call_later(0.01, release, self)
        elif self in held:
            collect(self, held.pop(self))

    def hold(self, data):
        if word.encode() in data and gate.exists():
            held[self] = data
            gate.write_text("held")
            release(self)
        else:
            collect(self, data)

    def lose(self, _exc):
        if (data := held.pop(self, None)) and self.target is None:
            collect(self, data)
        close(self, _exc)

    inject(Upstream, "_collect", hold)
    inject(Upstream, "connection_lost", lose)


def lose_receipts():
    """Close the connection to a shard in place of each receipt."""
    inject(Upstream, "give_receipt", lambda self: self.transport.abort())


def skip_probes():
    """Run blocking commands in several slots as transactions at once."""
    inject(Prober, "_questions", lambda *_args: {})


def shorten_sessions_of_writes(seconds):
    inject(sessions, "TTL_S", seconds)


def never_time_turns_out():
    """Make turns in the lock queue independent of the machine's speed."""
    inject(turns, "WAIT_S", 60.0)
    inject(turns, "TURN_S", 60.0)

"""Faults between a proxy and a shard. Apply one with ``Patch.of(function)``."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import time
from itertools import count
from pathlib import Path

from chaos.patches import inject
from raftkv.commands import blocking
from raftkv.errors import BusyError
from raftkv.server.client_state import SharedBatch
from raftkv.server.connections.reply_writer import ReplyWriter
from raftkv.server.proxy import BlockedAcrossSlots, BlockedCommand, congestion, sessions
from raftkv.server.proxy.receiver import UpstreamReceiver
from raftkv.server.proxy.router import Router
from raftkv.server.proxy.upstream import Upstream
from raftkv.server.shards.transactions import turns
from raftkv.server.shards.transactions.probes import Prober

LOST_REPLY = "injected: a reply to a proxy was lost"
"""The line that :func:`lose_replies_to_proxies` adds to the node's log for each reply."""
JOINED = "injected: batches were joined"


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


def join_batches():
    """Treat the shards as congested, and log whenever batches are joined."""
    join = SharedBatch.joined

    def joined(batches):
        print(JOINED, file=sys.stderr, flush=True)
        return join(batches)

    inject(congestion, "IN_A_ROW", 0)
    inject(SharedBatch, "joined", staticmethod(joined))
    delay_requests_of_proxies(0.005)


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


def _hang(path):
    Path(path).write_text("hung")
    os.kill(os.getpid(), signal.SIGSTOP)


def hang_before_passing_on(word, path):
    """Write to the file ``path`` and stop the process, once it has a pop's reply that contains ``word``."""

    def hanging(run):
        async def run_and_hang(self):
            if word.encode() in (reply := await run(self)):
                _hang(path)
            return reply

        return run_and_hang

    for kind in (BlockedCommand, BlockedAcrossSlots):
        inject(kind, "run", hanging(kind.run))


def hold_replies_across_slots(path):
    """Keep the reply to a blocking command across slots while the file ``path`` exists, and write to the file."""
    run, gate = BlockedAcrossSlots.run, Path(path)

    def release(opened):
        if gate.exists():
            asyncio.get_running_loop().call_later(0.01, release, opened)
        else:
            opened.set()

    def hold():
        if gate.exists():
            gate.write_text("held")
        release(opened := asyncio.Event())
        return opened.wait()

    async def run_and_hold(self):
        reply = await run(self)
        await hold()
        return reply

    inject(BlockedAcrossSlots, "run", run_and_hold)


def hang_in_put_back(path, is_done):
    """Likewise, just before or just after the proxy has put an element back."""
    repeat = BlockedCommand._repeat_until_run

    async def hang(self, *arguments):
        if is_done:
            await repeat(self, *arguments)
        _hang(path)

    inject(BlockedCommand, "_repeat_until_run", hang)


def hold_pops_of(word, path):
    """Stall the apply that pops ``word`` from a list while the file ``path`` exists, and write to the file."""
    pop, gate = blocking.pop_first, Path(path)

    def pop_and_stall(*arguments, **options):
        found = pop(*arguments, **options)
        if found is not None and word.encode() in found[1] and gate.exists():
            gate.write_text("held")
            while gate.exists():
                time.sleep(0.01)
        return found

    inject(blocking, "pop_first", pop_and_stall)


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


def fail_the_first_count_of_subscribers():
    call, numbers = Router.call, count()

    async def failing(self, sender, argv, slot, *, writes):
        if argv[0] == b"PUBSUB" and not next(numbers):
            raise BusyError("injected")
        return await call(self, sender, argv, slot, writes=writes)

    inject(Router, "call", failing)

"""Bugs that a node must survive, or that a test's checks must detect. Apply one with ``Patch.of(function)``."""

from __future__ import annotations

import sys
from itertools import count

import raftkv.commands  # noqa: F401 -- fills the table
from chaos.patches import inject
from persistence.files import OsFiles
from raftkv import fast
from raftkv.commands.registry import TABLE
from raftkv.commands.scripts import arithmetic, runtime
from raftkv.consensus.reads.read_index import ReadIndex
from raftkv.consensus.repair.state_repair import StateRepair
from raftkv.errors import CommandError
from raftkv.eventual import contents, store
from raftkv.machine.machine import StateMachine
from raftkv.machine.sessions import Sessions
from raftkv.server.connections.reply_queue import ReplyQueue
from raftkv.server.disk import SaveTracker
from raftkv.store.keyspace import Keyspace
from tests.injected.values import CorruptList

LOST_REPLY = "injected: a reply was lost"
"""The line that :func:`lose_replies` adds to the node's log for each reply."""


def skip_read_barrier():
    inject(ReadIndex, "barrier", lambda _self, done: done(0, None))


def skip_directory_syncs():
    inject(OsFiles, "fsync_dir", lambda _self, _path: None)


def expire_reads_by_own_clock():
    inject(Keyspace, "observe_expiry", lambda _self, _at_ms: None)


def lose_replies():
    """Close the client's connection in place of every twentieth reply to a write."""
    completed, write_replies, numbers = ReplyQueue.completed, fast.write_replies, count(1)

    def is_lost():
        if lost := next(numbers) % 20 == 0:
            print(LOST_REPLY, file=sys.stderr, flush=True)
        return lost

    def lose(self, ticket, reply):
        if ticket.group is not None and is_lost():  # of a session: other groups have another kind of ticket
            ticket.mute = True
            self.output.transport.abort()
        completed(self, ticket, reply)

    def lose_batched(sockets, replies):
        for socket in sockets[: len(replies)]:
            if is_lost():
                socket.owner.close()
        return write_replies(sockets, replies)

    inject(ReplyQueue, "completed", lose)
    inject(fast, "write_replies", lose_batched)


def ignore_stored_replies():
    """Run a retry again. The fast path stores replies without ``store_reply``, but leaves every retry to ``find``."""
    find = Sessions.find

    def find_nothing(self, run, now_ms):
        find(self, run, now_ms)

    inject(Sessions, "find", find_nothing)


def forget_wrong_shard_replies():
    store_reply = Sessions.store_reply

    def store_others(self, run, reply):
        if not reply[0].startswith(b"-WRONGSHARD"):
            store_reply(self, run, reply)

    inject(Sessions, "store_reply", store_others)


def check_ownership_before_session():
    apply_run = StateMachine._apply_run

    def check_first(self, context, group, run, commands):
        try:
            if self.runner.guard is not None:
                self.runner.guard.check(context, commands[0])
        except CommandError as error:
            return error
        return apply_run(self, context, group, run, commands)

    inject(StateMachine, "_apply_run", check_first)


def diverge_on_incrbyfloat():
    """Make INCRBYFLOAT add twice to the key ``poisoned``, and store an invalid value in the key ``bad``."""
    command = TABLE[b"INCRBYFLOAT"]
    right = command.function

    def wrong(context, argv):
        reply = right(context, argv)
        if argv[1] == b"poisoned":
            return right(context, argv)
        if argv[1] == b"bad":
            context.db.set(b"bad", CorruptList())
        return reply

    inject(command, "function", wrong)


def skew_scripts():
    """Make ECHO return ``odd`` to scripts, which then compute other results than on other nodes."""
    inject(runtime, "_SPECIAL", runtime._SPECIAL | {b"ECHO": lambda _context, _argv: b"odd"})


def skew_scripts_and_repair_nobody():
    skew_scripts()
    inject(StateRepair, "_serve", lambda _self, _peer, _index: False)


def break_command(name):
    inject(TABLE[name.encode()], "function", lambda _context, _argv: 1 / 0)


def break_save_tracker():
    inject(SaveTracker, "step", lambda _self: 1 / 0)


def break_eventual_keys():
    """Raise for a counter that holds the value ``poison``, and for a write to the key ``unloggable``."""
    visible_value, encode = contents.visible_value, store.encode

    def broken_value(cell, numbers):
        return 1 / 0 if cell.sums and b"poison" in cell.writes.values() else visible_value(cell, numbers)

    inject(contents, "visible_value", broken_value)
    inject(store, "encode", lambda operation: 1 / 0 if operation.key == b"unloggable" else encode(operation))


def change_fingerprint():
    """Change the node's arithmetic fingerprint, though not its results."""
    inject(arithmetic, "_OPERATORS", "return 'another architecture'")

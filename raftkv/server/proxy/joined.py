"""Runs a row of a batch as a transaction across slots, without a task. Those of many clients then run as one group.

That is the way of a pipeline with many changes of shard, which is not even parsed, and of commands such as MGET or EVAL.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from raftkv.access.scripts import mark_proxied
from raftkv.errors import BusyError, RaftKVError
from raftkv.machine.packed import names_in, pack
from raftkv.protocol.encoder import encode, encode_commands
from raftkv.server.client_state import SCRIPT_NAME, PendingRequest, SharedBatch
from raftkv.server.connections import transaction_of
from raftkv.server.proxy.context import Sender
from raftkv.server.proxy.in_order import complete, complete_with, did_nothing, is_unavailable, run_parsed, spans_slots
from raftkv.server.proxy.router import Router
from raftkv.server.shards import WORDS_PER_KEY, Transaction
from raftkv.server.telemetry import contain


class Joiner:
    """Submits the rows of one request."""

    def __init__(self, router: Router, sender: Sender, done: Callable[[], None], *, writes: bool) -> None:
        """``done`` is called after a row has been completed."""
        self._router, self._sender, self._done, self._writes = router, sender, done, writes
        context = sender.context
        self._template = transaction_of(router.node, sender.user, context.db, context.proto, context.branch)
        self._started = router.node.clock.monotonic()

    def add_pipeline(self, row: PendingRequest) -> None:
        """Run a row whose commands are each in one slot."""
        raw, template = row.raw or encode_commands(row.commands), self._template
        placed = self._router.placement.prefixes_in(template.database)
        if SCRIPT_NAME.search(raw) or (packed := pack(raw, row.count, template.proto, placed)) is None:
            self.run_separately(row)
            return
        if isinstance(row, SharedBatch) and len(names := names_in(packed)) == 1:  # the statistics then need no parsing
            row.counts = {names[0]: row.count}
        self._submit(row, template._replace(commands=[packed], is_multi=True))

    def add(self, row: PendingRequest) -> None:
        """Run a row with a command that is not in one slot."""
        is_eventual = self._router.is_eventual(self._template.database)
        if row.count > 1 or is_eventual:
            self.run_separately(row)
        elif (argv := row.commands[0])[0].upper() in WORDS_PER_KEY:
            self._submit(row, self._template._replace(commands=row.commands))
        elif self._router.scripts.is_ready(argv) and spans_slots(self._router, self._template.database, argv):
            self._submit(row, self._template._replace(commands=[mark_proxied(argv)]))
        else:
            self.run_separately(row)

    def run_separately(self, row: PendingRequest) -> None:
        """Run any row, command by command."""
        replies = run_parsed(self._router, self._sender, row.commands, row.client)
        self._router.spawn(complete_with(self._router, row, replies, self._done, writes=self._writes))

    def _submit(self, row: PendingRequest, transaction: Transaction) -> None:
        self._router.node.shards.control.groups.submit(transaction, partial(self._finish, row, transaction.is_multi))

    @contain("reply")
    def _finish(self, row: PendingRequest, is_pipeline: bool, reply: bytes, error: RaftKVError | None) -> None:
        if isinstance(error, BusyError) and not is_pipeline:  # under overload most end here, so this must be cheap
            row.fail(error)
            self._done()
            return
        reply = reply if error is None else encode(error, 2)
        if not is_pipeline or reply.startswith(b"*"):
            reply = reply[reply.index(b"\n") + 1 :] if is_pipeline else reply
            self._router.node.account.record_requests([row], self._started)  # no shard has seen its commands as such
        elif did_nothing(reply) and not is_unavailable(reply):
            self.run_separately(row)
            return
        else:
            reply *= row.count
        complete(self._router, row, reply, writes=self._writes)
        self._done()

"""Transactions and session requests that are in flight together with other writes of their connection.

A transaction qualifies if it arrives in one piece and :func:`raftkv.fast.scan_groups` accepts it. It produces the same log
record, replies and statistics as in :mod:`raftkv.server.connections.transactions`, which handles every other case. The
replies to MULTI and the queued commands are sent together with the reply to EXEC.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final, cast

from raftkv.fast.plain import ScannedGroup
from raftkv.machine.batch import PLAIN, TXN, SessionRequest, new_group
from raftkv.machine.results import EncodedReplies
from raftkv.protocol.encoder import encode, encode_short
from raftkv.protocol.parser import parse_commands
from raftkv.protocol.replies import OK, Raw, Reply
from raftkv.protocol.sizes import exceeds, payload_bytes
from raftkv.server.client_state import ResolvedCommand, error_of, may_hold_errors, resolve, slot_of_result
from raftkv.server.connections.reply_queue import PendingPipeline, ReplyQueue
from raftkv.server.telemetry import contain

_TRANSACTION: Final = (b"MULTI", b"EXEC")


class PipelinedGroup(PendingPipeline):
    """A pending transaction or session request."""

    __slots__ = ("_name", "_resolved", "_source", "_started", "group")

    def __init__(
        self, queue: ReplyQueue, scanned: ScannedGroup, started: float, resolved: ResolvedCommand | None = None
    ) -> None:
        """``resolved`` is the RAFT.SESSION RUN command, if it was parsed. It then stands for the scanned input."""
        self._source, raw, count, self._name, session = scanned
        parsed = None if resolved is None else [resolved.unwrap().authorized]
        PendingPipeline.__init__(self, queue, parsed, count, raw, None)
        run = None if session is None else SessionRequest(*session)
        kind = TXN if self._name is None else PLAIN
        self.group = new_group((kind, self.database, count, self.raw, (), run, ()))
        self._started, self._resolved = started, resolved

    @property
    def reply_count(self) -> int:
        return self.count + len(_TRANSACTION) if self._name is None else 1

    def coalesce_replies(self) -> Callable[[], None] | None:
        """A system call for each of a pipeline's transactions would cost more than running it."""
        queue = self._queue
        if len(queue) < 2 or queue.output.coalesced is not None:
            return None
        queue.output.coalesced, queue.is_coalescing = bytearray(), True
        return queue.end_coalescing

    def complete(self, results: Sequence[Reply]) -> None:
        queue, value, proto = self._queue, results[0], self.client.proto
        account = queue.output.node.account
        try:
            if self._name is None:
                reply = self._transaction_replies(Raw(value[proto - 2]) if type(value) is tuple else value, proto)
            else:  # a session stores its reply in both protocol versions
                reply = value[proto - 2] if type(value) is tuple else encode(value, proto)
            # Record first, because the reply starts the connection's next command, which may read the statistics.
            names = _TRANSACTION if self._name is None else (self._name,)
            if type(value) is not list and slot_of_result(value) is not None:
                queue.on_refusal(value)
            elif (
                self._resolved or may_hold_errors(reply) or not account.record_unseen(names, self.count, self._started)
            ):
                self._record(Raw(value[proto - 2]) if type(value) is tuple else value)
        except Exception as error:  # noqa: BLE001 -- the caller replies to other clients next
            queue.output.abandon("reply", error)
        else:
            queue.completed(self, reply)

    def _transaction_replies(self, value: Reply, proto: int) -> bytes:
        room = self._queue.output.max_reply_bytes
        encoded = encode_short(value, proto, room)
        if encoded is None and exceeds((value,), room):
            return self._queue.output.check_replies(EncodedReplies(b"", payload_bytes(value)))
        return b"+OK\r\n" + b"+QUEUED\r\n" * self.count + (encoded or encode(value, proto))

    @contain("listener")
    def _record(self, value: Reply) -> None:
        """Record the request as if its commands had been dispatched one by one."""
        node, client = self._queue.output.node, self.client
        account, commands = node.account, parse_commands(self._source)
        last, error = self._resolved or cast("ResolvedCommand", resolve(commands[-1])), error_of(value)
        if self._name is None:
            account.record_command(cast("ResolvedCommand", resolve(commands[0])), account.monotonic(), OK, client)
            if error is None:
                account.count_errors_in_transaction(value)
                if account.monitors.clients:
                    account.monitors.finished(client, commands[1:-1])
                account.record_transaction(client, self.database, commands[1:-1])
            last = last if last.wrapped is None else last.unwrap()
        account.record_command(last, self._started, error or value, client)
        if error is not None:
            node.metrics.error(error.code)
            client.note_error(error)

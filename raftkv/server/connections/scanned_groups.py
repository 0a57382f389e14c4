"""Transactions and session requests that arrived in one piece, and that start without being parsed.

They produce the same log records, replies and statistics as on the general path
(:mod:`raftkv.server.connections.transactions`, :mod:`raftkv.server.connections.sessions`), which handles every case
that :func:`raftkv.fast.scan_groups` does not accept. The replies to MULTI and the queued commands are sent together with
the reply to EXEC.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, cast

from raftkv.access.permissions import Rights
from raftkv.fast.plain import ScannedGroup
from raftkv.machine.batch import PLAIN, TXN, SessionRequest, new_group
from raftkv.machine.results import EncodedReplies
from raftkv.protocol.encoder import encode, encode_short
from raftkv.protocol.parser import parse_commands
from raftkv.protocol.replies import OK, Raw, Reply
from raftkv.protocol.sizes import exceeds, payload_bytes
from raftkv.server.client_state import Client, ResolvedCommand, error_of, may_hold_errors, resolve, slot_of_result
from raftkv.server.connections.admission import owns_session
from raftkv.server.connections.reply_sequencer import PendingPipeline, ReplySequencer
from raftkv.server.telemetry import contain

_TRANSACTION: Final = (b"MULTI", b"EXEC")


def is_authorized(client: Client, rights: Rights, group: ScannedGroup) -> bool:
    """Return whether a restricted user passes the checks that the scan leaves out."""
    source, _, _, name, session = group
    if name is None and not rights.allows_transactions:
        return False
    return session is None or owns_session(client, parse_commands(source)[-1][2])


class PendingScannedGroup(PendingPipeline):
    """A pending transaction or session request."""

    __slots__ = ("_name", "_source", "_started", "group")

    def __init__(self, connection: ReplySequencer, scanned: ScannedGroup, started: float) -> None:
        self._source, raw, count, self._name, session = scanned
        PendingPipeline.__init__(self, connection, None, count, raw, None, mute=False)
        run = None if session is None else SessionRequest(*session)
        kind = TXN if self._name is None else PLAIN
        self.group = new_group((kind, self.database, count, self.raw, (), run, ()))
        self._started = started

    @property
    def reply_count(self) -> int:
        return self.count + len(_TRANSACTION) if self._name is None else 1

    def complete(self, replies: Sequence[Reply]) -> None:
        connection, value = self._connection, replies[0]
        proto = connection.client.proto
        try:
            if self._name is None:
                reply = self._transaction_replies(Raw(value[proto - 2]) if type(value) is tuple else value, proto)
            else:  # a session stores its reply in both protocol versions
                reply = value[proto - 2] if type(value) is tuple else encode(value, proto)
            # Record first, because the reply starts the connection's next command, which may read the statistics.
            names = _TRANSACTION if self._name is None else (self._name,)
            if slot_of_result(value) is not None:
                connection.hold_replies()
            elif may_hold_errors(reply) or not connection.node.account.record_unseen(names, self.count, self._started):
                self._record(Raw(value[proto - 2]) if type(value) is tuple else value)
        except Exception as error:  # noqa: BLE001 -- the caller replies to other clients next
            connection.abandon("reply", error)
        else:
            self._deliver(reply)

    def _transaction_replies(self, value: Reply, proto: int) -> bytes:
        room = self._connection.max_reply_bytes
        encoded = encode_short(value, proto, room)
        if encoded is None and exceeds((value,), room):
            return self._connection.check_replies(EncodedReplies(b"", payload_bytes(value)))
        return b"+OK\r\n%b%b" % (b"+QUEUED\r\n" * self.count, encoded or encode(value, proto))

    @contain("listener")
    def _record(self, value: Reply) -> None:
        """Record the request as the general path does."""
        node, client = self._connection.node, self._connection.client
        account, commands = node.account, parse_commands(self._source)
        last, error = cast("ResolvedCommand", resolve(commands[-1])), error_of(value)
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

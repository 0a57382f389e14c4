"""Session batches: one ``RAFT.SESSION RUN`` from each of many clients, or many from one, as one pending request.

Each request is still a group of its own in the log. As in a shared batch, the clients have nothing else in flight, and
their later input waits. The batch stays whole only in the common case, in which the leader proposes it and every request
gets its session's reply. Anything else, such as forwarding, an error or MONITOR, first calls :meth:`SessionBatch.split`.
"""

from __future__ import annotations

import re
from collections import Counter
from operator import itemgetter
from typing import Final

from raftkv.fast import scan_groups
from raftkv.fast.plain import SESSION, ClientSocket, CommandBatch, CommandTable
from raftkv.machine.batch import PLAIN, RUN, RUN_HEAD_BYTES, new_group, session_head
from raftkv.machine.results import RowResults
from raftkv.server.client_state.accounting import Accounting
from raftkv.server.client_state.client import Client
from raftkv.server.client_state.requests import PendingRequest, may_hold_errors
from raftkv.server.client_state.resolved import SESSION_RUN
from raftkv.server.client_state.shared_batch import send_replies
from raftkv.server.telemetry import Metrics

_START: Final = re.compile(rb"\*\d+\r\n\$12\r\nRAFT\.SESSION\r")
_NAME: Final = itemgetter(3)
_ONLY_PAIRS: Final = frozenset({tuple})
_IN_PROTO: Final = {2: itemgetter(0), 3: itemgetter(1)}
"""Picks one version of a reply, which a session stores in both."""


def pipelined_requests(
    state: ClientSocket, data: bytes, word_bytes_max: int, table: CommandTable
) -> CommandBatch | None:
    """Begin a batch if an idle client's input consists of session requests, as the Python client's concurrent calls do."""
    if not _START.match(data) or state.lane is None or state.in_flight or state.permit is not None:
        return None
    if not (scanned := scan_groups(data, word_bytes_max, None, table)):
        return None
    if None in (counts := Counter(map(_NAME, scanned))):  # a transaction
        return None
    state.in_flight, state.last_command = True, SESSION_RUN
    state.commands += len(scanned)
    return state.lane, [state] * len(scanned), scanned, [1] * len(scanned), SESSION, counts


class SessionBatch(PendingRequest):
    """The session requests of clients that use the same database and protocol version.

    Each row is the encoded group of one request.
    """

    __slots__ = (
        "_account",
        "_metrics",
        "_scanned",
        "_socket_states",
        "_started",
        "counts",
        "group",
        "max_reply_bytes",
        "proto",
        "rows",
        "sizes",
    )

    is_shared = True
    rows: list[bytes]
    sizes: list[int]
    proto: int
    max_reply_bytes: int

    def __init__(self, batch: CommandBatch, max_reply_bytes: int, metrics: Metrics, account: Accounting) -> None:
        (database, self.proto), self._socket_states, self._scanned, self.sizes, _, self.counts = batch
        self.rows = []
        for source, command, _, _, session in self._scanned:
            self.rows.append(session_head(database, 1, RUN_HEAD_BYTES + len(command), *session, PLAIN) + command)
            metrics.bytes_in += len(source)
        self.parsed = None
        self.database = database
        self.count = count = len(self.rows)
        self.raw = raw = b"".join(self.rows)
        self.group = new_group((RUN, database, count, raw, (), None, ()))
        self.max_reply_bytes = max_reply_bytes
        self._metrics = metrics
        self._account = account
        self._started = account.monotonic()

    @property
    def clients(self) -> list[Client]:
        return [socket_state.owner.client for socket_state in self._socket_states]

    def split(self) -> list[PendingRequest]:
        """Hand each request over to its connection, which tracks it from then on. Call this at most once."""
        pairs = zip(self._socket_states, self._scanned, strict=True)
        return [socket_state.owner.leave_batch(request, self._started) for socket_state, request in pairs]

    def complete(self, results: RowResults) -> None:
        if _ONLY_PAIRS.issuperset(map(type, results)):
            encoded = [*map(_IN_PROTO[self.proto], results)]
            size, states = sum(map(len, encoded)), self._socket_states
            if (
                size <= self.max_reply_bytes
                and not may_hold_errors(joined := b"".join(encoded))
                and self._account.record_unseen_batch(self, states, self._scanned, self._started)
            ):
                send_replies(states, [joined] if states[0] is states[-1] else encoded, size, self._metrics)
                return
        for request, result in zip(self.split(), results, strict=True):
            request.complete_row(result)

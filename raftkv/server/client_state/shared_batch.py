"""Shared batches: the input of many clients as one pending request.

Each client contributes one *row*, which is a command or a whole pipeline, and has nothing else in flight. Its later
input waits for the row's replies, so the batch can be retried or reordered as a unit without reordering any client's
commands. Whatever treats rows differently, such as a refusal, first calls :meth:`SharedBatch.split`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Protocol

from raftkv import fast
from raftkv.commands.registry import Argv
from raftkv.fast.plain import READ, WRITE, ClientSocket, CommandBatch, ScannedGroup
from raftkv.machine.results import DeferredResult, EncodedReplies, RowResults
from raftkv.protocol.encoder import encode_commands
from raftkv.protocol.parser import parse_commands
from raftkv.server.client_state.client import Client
from raftkv.server.client_state.refusals import has_refusal
from raftkv.server.client_state.requests import PendingRequest
from raftkv.server.telemetry import Metrics, containment


class BatchedConnection(Protocol):
    """The interface that a batch needs from a client's connection. No method raises."""

    client: Client

    def check_replies(self, result: EncodedReplies) -> bytes:
        """Add the error replies in ``result`` to the statistics, and return the encoded replies. Return empty bytes if
        the replies exceed this client's output size limit.
        """
        ...

    def finish_reply(self, rest: bytes) -> None:
        """Send ``rest``, the unwritten tail of the reply, then process the input that arrived meanwhile."""
        ...

    def leave_batch(self, scanned: ScannedGroup, started: float) -> PendingRequest:
        """Take over this client's session request from its batch, and return it as a request of its own."""
        ...

    def take_row(self, row: PendingRequest, kind: int) -> PendingRequest:
        """Take over this client's row, which runs as ``kind`` READ or WRITE, and return it as a request of its own."""
        ...


class SharedBatch(PendingRequest):
    """One row from each of several clients that use the same database and protocol version."""

    __slots__ = (
        "client",
        "counts",
        "is_shared",
        "max_reply_bytes",
        "metrics",
        "proto",
        "rows",
        "sizes",
        "socket_states",
        "writes",
    )

    rows: list[bytes]
    sizes: list[int]
    proto: int
    max_reply_bytes: int

    def __init__(self, batch: CommandBatch, max_reply_bytes: int, metrics: Metrics) -> None:
        """``max_reply_bytes`` is the limit for each row."""
        (self.database, self.proto), self.socket_states, self.rows, self.sizes, kind, self.counts = batch
        self.writes = kind == WRITE
        self.parsed, self.client, self.is_shared = None, None, True
        self.count = sum(self.sizes)
        self.raw = raw = b"".join(self.rows)
        self.max_reply_bytes = max_reply_bytes
        self.metrics = metrics
        metrics.bytes_in += len(raw)

    @property
    def clients(self) -> Iterable[Client]:
        return [socket_state.owner.client for socket_state in self.socket_states]

    def split(self) -> Iterable[PendingRequest]:
        return map(self._row, range(len(self.rows))) if self.is_shared else (self,)

    def divisible(self) -> PendingRequest:
        request: PendingRequest = self.socket_states[0].owner.take_row(self, READ)
        return request

    def _row(self, at: int) -> SharedBatch:
        """Return a row as a request of its client alone."""
        row = self._part([self.socket_states[at]], [self.rows[at]], [self.sizes[at]])
        row.client, row.is_shared = self.socket_states[at].owner.client, False
        row.parsed = parse_commands(self.rows[at]) if row.count == 1 else None
        return row

    def _part(self, socket_states: list[ClientSocket], rows: list[bytes], sizes: list[int]) -> SharedBatch:
        part = SharedBatch.__new__(type(self))
        part.database, part.proto, part.writes, part.is_shared = self.database, self.proto, self.writes, True
        part.max_reply_bytes, part.metrics = self.max_reply_bytes, self.metrics
        part.socket_states, part.rows, part.sizes = socket_states, rows, sizes
        part.count, part.raw = sum(sizes), b"".join(rows)
        part.parsed = part.client = part.counts = None
        return part

    def select(self, indexes: Sequence[int]) -> SharedBatch:
        """Return a batch of some of the rows. Completing it takes the place of completing them in this batch."""
        part = self._part(
            [*map(self.socket_states.__getitem__, indexes)],
            [*map(self.rows.__getitem__, indexes)],
            [*map(self.sizes.__getitem__, indexes)],
        )
        if self.counts is None:
            return part
        if len(self.counts) == 1:
            part.counts = dict.fromkeys(self.counts, part.count)
        else:
            part.counts = Counter([argv[0].upper() for argv in part.commands])
        return part

    @staticmethod
    def joined(batches: Sequence[SharedBatch]) -> SharedBatch:
        """Return one batch that takes the place of several of the same lane and kind."""
        model = next((batch for batch in batches if type(batch) is not SharedBatch), batches[0])
        return model._part(
            [state for batch in batches for state in batch.socket_states],
            [row for batch in batches for row in batch.rows],
            [size for batch in batches for size in batch.sizes],
        )

    def head(self, index: int, commands: list[Argv]) -> SharedBatch:
        """Like :meth:`select`, for ``commands``, with which the row ``index`` begins."""
        part = self._part([self.socket_states[index]], [encode_commands(commands)], [len(commands)])
        part.counts = Counter([argv[0].upper() for argv in commands])
        return part

    def complete(self, results: RowResults) -> None:
        """Send the replies of the first ``len(results)`` rows."""
        size = fast.total_length(results)
        if 0 <= size <= self.max_reply_bytes:
            send_replies(self.socket_states, results, size, self.metrics)
            return
        socket_states: list[ClientSocket] = []
        checked: list[bytes] = []
        for at, reply in enumerate(results):
            socket_state = self.socket_states[at]
            if type(reply) is DeferredResult:
                self._row(at).complete_row(reply)
                continue
            if type(reply) is not bytes and has_refusal(reply):
                socket_state.owner.take_row(self._row(at), WRITE if self.writes else READ).complete([reply])
                continue
            socket_states.append(socket_state)
            if type(reply) is not bytes:
                checked.append(socket_state.owner.check_replies(reply))
            elif len(reply) > self.max_reply_bytes:
                checked.append(socket_state.owner.check_replies(EncodedReplies(reply, len(reply))))
            else:
                checked.append(reply)
        send_replies(socket_states, checked, sum(map(len, checked)), self.metrics)


def send_replies(socket_states: list[ClientSocket], replies: list[bytes], size: int, metrics: Metrics) -> None:
    """Write ``replies``, of ``size`` bytes in all, to the first of a batch's clients."""
    metrics.bytes_out += size
    try:
        unfinished = fast.write_replies(socket_states, replies)
    except Exception as error:  # noqa: BLE001 -- which of the replies were written is unknown
        containment.handle("reply", error)
        for socket_state in socket_states[: len(replies)]:
            socket_state.owner.client.close()
        return
    for index, sent in unfinished:
        socket_states[index].owner.finish_reply(replies[index][sent:])

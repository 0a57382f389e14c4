"""Shared batches: the input of many clients as one pending request.

Each client contributes one *row*, which is a command or a whole pipeline, and has nothing else in flight. Its later
input waits for the row's replies, so the batch can be retried or reordered as a unit without reordering any client's
commands. Whatever treats rows differently, such as a refusal, first calls :meth:`SharedBatch.split`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Final, Protocol

from raftkv import fast
from raftkv.commands.registry import Argv
from raftkv.errors import RaftKVError, UnknownOutcomeError
from raftkv.fast.plain import READ, WRITE, ClientSocket, CommandBatch, ScannedGroup
from raftkv.machine.results import EncodedReplies, RowReplies, encode_replies
from raftkv.protocol.encoder import encode_commands
from raftkv.protocol.parser import parse_commands
from raftkv.protocol.replies import Reply
from raftkv.server.client_state.client import Client
from raftkv.server.client_state.refusals import has_refusal
from raftkv.server.client_state.requests import PendingRequest, may_hold_errors
from raftkv.server.telemetry import Metrics, containment

_ONLY_BYTES: Final = frozenset({bytes})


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

    def take_refused(self, row: PendingRequest, kind: int, result: EncodedReplies) -> None:
        """Take over this client's row, which ran as ``kind`` READ or WRITE and has commands that were refused for their
        slot.
        """
        ...


class SharedBatch(PendingRequest):
    """One row from each of several clients that use the same database and protocol version."""

    __slots__ = ("counts", "max_reply_bytes", "metrics", "proto", "rows", "sizes", "socket_states", "writes")

    encoded = True
    rows: list[bytes]
    proto: int
    max_reply_bytes: int

    def __init__(self, batch: CommandBatch, max_reply_bytes: int, metrics: Metrics) -> None:
        """``max_reply_bytes`` is the limit for each row."""
        (self.database, self.proto), self.socket_states, self.rows, self.sizes, kind, self.counts = batch
        self.writes = kind == WRITE
        self.parsed = None
        self.count = sum(self.sizes)
        self.raw = raw = b"".join(self.rows)
        self.max_reply_bytes = max_reply_bytes
        self.metrics = metrics
        metrics.bytes_in += len(raw)

    def split(self) -> Iterator[PendingRequest]:
        for socket_state, row, size in zip(self.socket_states, self.rows, self.sizes, strict=True):
            yield _Row(self, socket_state, row, size)

    def select(self, indexes: Sequence[int]) -> SharedBatch:
        """Return a batch of some of the rows. Completing it takes the place of completing them in this batch."""
        part = SharedBatch.__new__(SharedBatch)
        part.database, part.proto, part.writes, part.parsed = self.database, self.proto, self.writes, None
        part.max_reply_bytes, part.metrics = self.max_reply_bytes, self.metrics
        part.socket_states = [*map(self.socket_states.__getitem__, indexes)]
        part.rows = [*map(self.rows.__getitem__, indexes)]
        part.sizes = [*map(self.sizes.__getitem__, indexes)]
        part.count, part.raw = sum(part.sizes), b"".join(part.rows)
        if self.counts is not None and len(self.counts) == 1:
            part.counts = dict.fromkeys(self.counts, part.count)
        else:
            part.counts = Counter([argv[0].upper() for argv in part.commands])
        return part

    def head(self, index: int, commands: list[Argv]) -> SharedBatch:
        """Like :meth:`select`, for ``commands``, with which the row ``index`` begins."""
        part = self.select([index])
        part.parsed, part.raw = commands, encode_commands(commands)
        part.rows, part.sizes, part.count = [part.raw], [len(commands)], len(commands)
        part.counts = Counter([argv[0].upper() for argv in commands])
        return part

    def complete_rows(self, replies: RowReplies) -> None:
        """Send the replies of the first ``len(replies)`` rows."""
        if _ONLY_BYTES.issuperset(map(type, replies)) and (size := sum(map(len, replies))) <= self.max_reply_bytes:
            send_replies(self.socket_states, replies, size, self.metrics)
            return
        socket_states: list[ClientSocket] = []
        checked: list[bytes] = []
        for at, reply in enumerate(replies):
            socket_state = self.socket_states[at]
            if type(reply) is not bytes and has_refusal(reply):
                _Row(self, socket_state, self.rows[at], self.sizes[at]).complete_encoded(reply)
                continue
            socket_states.append(socket_state)
            if type(reply) is not bytes:
                checked.append(socket_state.owner.check_replies(reply))
            elif len(reply) > self.max_reply_bytes:
                checked.append(socket_state.owner.check_replies(EncodedReplies(reply, len(reply))))
            else:
                checked.append(reply)
        send_replies(socket_states, checked, sum(map(len, checked)), self.metrics)

    def complete_raw(self, replies: bytes) -> None:
        parts = fast.split_replies(replies, self.sizes)
        if parts is None:
            self.fail(UnknownOutcomeError("the leader's response cannot be read; the command may have been applied"))
        elif may_hold_errors(replies):
            rows = zip(self.split(), parts, strict=True)
            self.complete_rows([row.find_errors(part) if may_hold_errors(part) else part for row, part in rows])
        else:
            self.complete_rows(parts)

    def complete(self, replies: Sequence[Reply]) -> None:
        at = 0
        for row in self.split():
            row.complete(replies[at : at + row.count])
            at += row.count

    def fail(self, error: RaftKVError) -> None:
        for row in self.split():
            row.fail(error)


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


class _Row(PendingRequest):
    """One client's part of a batch that was split."""

    __slots__ = ("_batch", "_socket_state", "client")

    encoded = True

    def __init__(self, batch: SharedBatch, socket_state: ClientSocket, raw: bytes, count: int) -> None:
        self.parsed = parse_commands(raw) if count == 1 else None
        self.count = count
        self.raw = raw
        self.database = batch.database
        self.client = socket_state.owner.client
        self._batch = batch
        self._socket_state = socket_state

    @property
    def proto(self) -> int:
        return self._batch.proto

    @property
    def max_reply_bytes(self) -> int:
        return self._batch.max_reply_bytes

    def complete(self, replies: Sequence[Reply]) -> None:
        try:
            result = encode_replies(self.commands, replies, self.proto, self.max_reply_bytes)
        except Exception as error:  # noqa: BLE001 -- the caller replies to other clients next
            containment.handle("reply", error)
            self._socket_state.owner.client.close()
        else:
            self.complete_encoded(result)

    def complete_encoded(self, result: EncodedReplies) -> None:
        if result.errors and has_refusal(result):
            self._socket_state.owner.take_refused(self, WRITE if self._batch.writes else READ, result)
            return
        replies = self._socket_state.owner.check_replies(result)
        send_replies([self._socket_state], [replies], len(replies), self._batch.metrics)

    def complete_raw(self, replies: bytes) -> None:
        self.complete_encoded(self.find_errors(replies))

    def fail(self, error: RaftKVError) -> None:
        self.complete([error] * self.count)

"""A connection's requests in flight, whose replies leave in the order in which they started.

Replies are delivered by code that serves many connections, often inside the Raft tick. Completing a request therefore
never raises: it closes this connection instead (:meth:`ReplyWriter.abandon`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from itertools import dropwhile, islice
from typing import Final

from raftkv.commands.registry import Argv
from raftkv.fast import parse
from raftkv.machine.results import RowResults
from raftkv.server.client_state import Client, PendingRequest, slot_of_result
from raftkv.server.connections.admission import attach_rights
from raftkv.server.connections.cached_reads import CachedReads
from raftkv.server.connections.reply_writer import ReplyWriter

NO_KIND: Final = -1
"""A kind that no request has, so that every new request waits for those in flight."""


class ReplyQueue(deque["PendingPipeline"]):
    """The requests that have started and whose replies are not sent yet. They are all reads or all writes."""

    __slots__ = ("_on_empty", "held", "is_coalescing", "kind", "on_refusal", "output")

    def __init__(self, output: ReplyWriter, on_empty: Callable[[], None], on_refusal: Callable[[object], None]) -> None:
        """A request passes ``on_refusal`` the error of a command that was refused for its slot, before it completes."""
        super().__init__()
        self.output, self._on_empty, self.on_refusal = output, on_empty, on_refusal
        self.kind = NO_KIND
        """Whether the requests are READ or WRITE."""
        self.held: Callable[[], None] | None = None
        """While the replies are held back, what to call instead of sending them."""
        self.is_coalescing = False
        """Whether the output is coalesced because of :meth:`PendingRequest.coalesce_replies`."""

    def completed(self, request: PendingPipeline, reply: bytes) -> None:
        """Store a request's encoded replies, and send all that are now next in order."""
        request.reply = reply
        try:
            if self.held is not None:
                self.held()
            elif self[0] is request:
                self.send_ready()
        except Exception as error:  # noqa: BLE001 -- the caller replies to other clients next
            self.output.abandon("reply", error)

    def send_ready(self) -> None:
        """Send the replies up to the first request that has none yet."""
        output = self.output
        while self:
            reply = self[0].reply
            if reply is None:
                return
            request = self.popleft()
            request.reply = b""  # the read round or log entry keeps all its requests until the last is answered
            if request.cached_reads is not None:
                reply, request.cached_reads = request.cached_reads.finish(reply), None
            if not request.mute and not output.is_closed:
                output.node.metrics.bytes_out += len(reply)
                output.send(reply)
        if self.is_coalescing:
            self.end_coalescing()  # before the connection starts its next commands
        self._on_empty()

    def end_coalescing(self) -> None:
        """Send the replies that were kept for one write, unless that has been done."""
        if self.is_coalescing:
            try:
                self.output.flush()
            except Exception as error:  # noqa: BLE001 -- the caller replies to other clients next
                self.output.abandon("reply", error)
            self.output.coalesced, self.is_coalescing = None, False


class PendingPipeline(PendingRequest):
    """A batch of one row: consecutive commands of one connection, whether they were scanned or parsed.

    Commands that are not parsed have passed only the scan, which admits scripts. They get their user's rights here.
    """

    __slots__ = ("_queue", "cached_reads", "client", "counts", "first", "is_local_read", "mute", "reply")

    client: Client
    is_local_read: bool
    """Whether the commands read the state that the client's tracking table follows. Set with ``cached_reads``."""

    def __init__(
        self,
        queue: ReplyQueue,
        commands: list[Argv] | None,
        count: int,
        raw: bytes | None,
        counts: dict[bytes, int] | None,
    ) -> None:
        # Hot path: set the base class fields directly to save a call.
        self.client = client = queue.output.client
        if client.rights is not None and commands is None and raw:
            raw = attach_rights(queue.output.node, client, raw)
        self.parsed, self.count, self.raw = commands, count, raw
        self.database, self.counts, self.first = client.db, counts, None
        self.mute = False
        self.cached_reads: CachedReads | None = None
        self.reply: bytes | None = None
        self._queue = queue

    @property
    def proto(self) -> int:
        return self.client.proto

    @property
    def max_reply_bytes(self) -> int:
        return self._queue.output.max_reply_bytes

    @property
    def reply_count(self) -> int:
        """The number of replies. That of a transaction comes last."""
        return self.count

    def divisible(self) -> PendingRequest | None:
        return self if self._queue.held is None else None  # held replies are matched to their commands by position

    def cut(self, count: int) -> None:
        raw, queue = self.raw or b"", self._queue
        self.parsed, end = parse(raw, 0, count, len(raw), len(raw))
        rest = PendingPipeline(queue, None, self.count - count, None, None)
        rest.raw, rest.mute = raw[end:], self.mute
        self.raw, self.count, self.counts = raw[:end], count, None
        queue.insert(queue.index(self) + 1, rest)

    def successors(self) -> Iterable[PendingRequest]:
        return islice(dropwhile(lambda request: request is not self, self._queue), 1, None)

    @property
    def is_first(self) -> bool:
        return self._queue[0] is self

    @property
    def is_behind_refusal(self) -> bool:
        return self.client.is_stopped

    def before_read(self) -> None:
        if self.cached_reads is not None and self.is_local_read:
            self.cached_reads.renew()

    def complete(self, results: RowResults) -> None:
        queue, result = self._queue, results[0]
        if type(result) is not bytes:
            if refusals := [error for _, error in result.errors if slot_of_result(error) is not None]:
                queue.on_refusal(refusals[0])
                result = result._replace(errors=[item for item in result.errors if slot_of_result(item[1]) is None])
            result = queue.output.check_replies(result)
        queue.completed(self, result)

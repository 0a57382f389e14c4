"""The shard's side of a pipeline that a proxy sends as one session request."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from raftkv.errors import RaftKVError, UnknownOutcomeError
from raftkv.fast import split_replies
from raftkv.machine.batch import IN_ORDER, PLAIN, SessionRequest, new_group
from raftkv.protocol.encoder import encode, encode_commands
from raftkv.protocol.replies import Reply
from raftkv.server.connections import PendingPipeline
from raftkv.server.proxy.context import encode_failure

_TOO_LARGE: Final = encode(
    UnknownOutcomeError("the command was applied, but the replies are above client_output_buffer_limit"), 2
)


class SessionPipeline(PendingPipeline):
    """A pipeline whose replies come from the log, or not at all."""

    __slots__ = ("_started", "group")

    def __init__(self, request: PendingPipeline, run: SessionRequest, *, in_order: bool) -> None:
        raw = request.raw or encode_commands(request.commands)
        super().__init__(request._queue, request.parsed, request.count, None, request.counts)
        self.first, self.raw = request.first, raw  # its scripts carry their rights already
        numbers = (self.client.proto, IN_ORDER) if in_order else (self.client.proto,)
        self.group = new_group((PLAIN, self.database, self.count, raw, (), run, numbers))
        self._started = self._queue.output.node.clock.monotonic()

    def complete(self, results: Sequence[Reply]) -> None:
        output, (result,) = self._queue.output, results
        if isinstance(result, RaftKVError):
            self._queue.completed(self, encode_failure(result))
            return
        encoded = result[self.client.proto - 2] if type(result) is tuple else bytes(result)
        output.node.account.record_requests((self,), self._started)
        if len(encoded) > output.max_reply_bytes:  # a disconnect would only make the proxy ask again
            encoded = _without_largest(encoded, self.count, output.max_reply_bytes)
        super().complete([self.with_errors(encoded)])


def _without_largest(encoded: bytes, count: int, room: int) -> bytes:
    """Replace the largest replies by errors until the rest fit, as those may be for other clients."""
    replies, excess = split_replies(encoded, [1] * count) or [], len(encoded) - room
    for at in sorted(range(count), key=lambda at: -len(replies[at])):
        if excess > 0:
            excess -= len(replies[at]) - len(_TOO_LARGE)
            replies[at] = _TOO_LARGE
    return b"".join(replies)

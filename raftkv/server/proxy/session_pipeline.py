"""The shard's side of a pipeline that a proxy sends as one session request."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from raftkv.errors import RaftKVError, UnknownOutcomeError
from raftkv.machine.batch import PLAIN, SessionRequest, new_group
from raftkv.protocol.encoder import encode, encode_commands
from raftkv.protocol.replies import Reply
from raftkv.server.connections import PendingPipeline
from raftkv.server.proxy.context import encode_failure

_TOO_LARGE: Final = encode(
    UnknownOutcomeError("the commands were applied, but their replies are above client_output_buffer_limit"), 2
)


class SessionPipeline(PendingPipeline):
    """A pipeline whose replies come from the log, or not at all."""

    __slots__ = ("_started", "group")

    def __init__(self, request: PendingPipeline, run: SessionRequest) -> None:
        raw = request.raw or encode_commands(request.commands)
        super().__init__(request._queue, request.parsed, request.count, None, request.counts)
        self.first, self.raw = request.first, raw  # its scripts carry their rights already
        self.group = new_group((PLAIN, self.database, self.count, raw, (), run, (self.client.proto,)))
        self._started = self._queue.output.node.clock.monotonic()

    def complete(self, results: Sequence[Reply]) -> None:
        output, (result,) = self._queue.output, results
        if isinstance(result, RaftKVError):
            self._queue.completed(self, encode_failure(result))
            return
        encoded = result[self.client.proto - 2] if type(result) is tuple else bytes(result)
        output.node.account.record_requests((self,), self._started)
        if len(encoded) > output.max_reply_bytes:  # a disconnect would only make the proxy ask again
            encoded = _TOO_LARGE * self.count
        super().complete([self.with_errors(encoded)])

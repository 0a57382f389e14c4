"""The shard's side of a pipeline that a proxy sends as one session request."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from raftkv.errors import RaftKVError, UnknownOutcomeError
from raftkv.machine.batch import PLAIN, SessionRequest, new_group
from raftkv.protocol.encoder import encode, encode_commands
from raftkv.protocol.replies import Reply
from raftkv.server.connections import PendingPipeline, ReplySequencer
from raftkv.server.proxy.context import encode_failure

_TOO_LARGE: Final = encode(
    UnknownOutcomeError("the commands were applied, but their replies are above client_output_buffer_limit"), 2
)


class SessionPipeline(PendingPipeline):
    """A pipeline whose replies come from the log, or not at all."""

    __slots__ = ("_started", "first", "group")

    def __init__(self, connection: ReplySequencer, request: PendingPipeline, run: SessionRequest) -> None:
        self.parsed, self.count, self.counts, self.first = request.parsed, request.count, request.counts, request.first
        self.client, self.database, self.mute, self.reply = request.client, request.database, False, None
        self.raw = raw = request.raw or encode_commands(request.commands)
        self.group = new_group((PLAIN, self.database, self.count, raw, (), run, (connection.client.proto,)))
        self._connection = connection
        self._started = connection.node.clock.monotonic()

    @property
    def reply_count(self) -> int:
        return self.count

    def complete(self, replies: Sequence[Reply]) -> None:
        connection, (result,) = self._connection, replies
        if isinstance(result, RaftKVError):
            self.fail(result)
            return
        encoded = result[connection.client.proto - 2] if type(result) is tuple else bytes(result)
        connection.node.account.record_requests((self,), self._started)
        if len(encoded) > connection.max_reply_bytes:  # a disconnect would only make the proxy ask again
            encoded = _TOO_LARGE * self.count
        super().complete([self.with_errors(encoded)])

    def fail(self, error: RaftKVError) -> None:
        self._deliver(encode_failure(error))

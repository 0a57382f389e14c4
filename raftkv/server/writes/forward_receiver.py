"""The leader's side of forwarding: validates the requests of other nodes, proposes them, and sends the responses."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from raftkv.consensus.core import Core
from raftkv.errors import InvariantError, NoLeaderError, ProtocolError, RaftKVError, UnknownOutcomeError
from raftkv.machine.batch import FORWARDABLE, FORWARDED, PLAIN, RUN, TXN, Group, groups, timestamp_of
from raftkv.machine.machine import StateMachine
from raftkv.machine.origins import Skipped
from raftkv.machine.results import EncodedReplies
from raftkv.machine.validation import validate_group
from raftkv.protocol.encoder import encode
from raftkv.protocol.replies import NIL_ARRAY
from raftkv.protocol.sizes import exceeds, payload_bytes
from raftkv.server.client_state import (
    SMALL_BYTES,
    PendingGroup,
    PendingRequest,
    by_group,
    complete_entry,
    encode_groups,
)
from raftkv.server.writes.forward_protocol import MESSAGE_BYTES, BatchId, Message, Rejection, Response, Send, wire_error
from raftkv.server.writes.proposer import Proposer

PROTOS: Final = frozenset({2, 3})
"""The RESP versions that a sender may use."""
REPLY_BYTES_MAX: Final = 256 * 1024 * 1024
"""The maximum size of the replies to one request (the default of ``client_output_buffer_limit``). Larger frames would
delay Raft traffic, and one above 640 MiB would break the link.
"""


class ForwardReceiver:
    """Handles the writes that other nodes forward to this node because they believe that it is the leader."""

    def __init__(
        self,
        core: Core,
        machine: StateMachine,
        proposer: Proposer,
        send: Send,
        call_soon: Callable[[Callable[[], None]], object],
        room: Callable[[str], float],
    ) -> None:
        """``room`` returns how many more bytes should wait in the link to a peer."""
        self._room = room
        self._large_bytes = 0
        """The size of the large replies that wait for :meth:`_flush`."""
        self._core = core
        self._machine = machine
        self._proposer = proposer
        self._send = send
        self._call_soon = call_soon
        self._responses: dict[str, list[Response]] = {}
        self.reply_bytes_max = REPLY_BYTES_MAX

    def serve(self, peer: str, message: Message, *, accepts_batches: bool) -> None:
        """Propose the requests of a message. Raises ProtocolError, and proposes none, if one is malformed."""
        if message.term != self._core.term or self._core.halted:
            # Meant for another term's leader. Running it now could reorder it with requests sent to a later leader.
            self._refuse(
                peer,
                message,
                NoLeaderError("the leader changed while the command was being forwarded; nothing was done"),
            )
            return
        if message.batch is not None and not accepts_batches:
            self._refuse(peer, message, NoLeaderError("the leader is still replaying its log; nothing was done"))
            return
        try:
            requests = self._parse_requests(peer, message)
        except InvariantError as error:
            self._refuse(peer, message, RaftKVError("the leader cannot read the command; nothing was done"))
            msg = f"forwarding message with {len(message.numbers)} requests: {error.message}"
            raise ProtocolError(msg) from error
        for request in requests if message.batch is None else [self._as_batch(peer, message.batch, requests)]:
            request.is_remote = True
            self._proposer.add(request)

    def _parse_requests(self, peer: str, message: Message) -> list[PendingGroup]:
        numbers, protos = message.numbers, message.protos
        timestamp_of(message.entry)
        found = groups(message.entry)
        if not (len(numbers) == len(protos) == len(found) and {*protos} <= PROTOS):
            msg = f"{len(numbers)} numbers, {len(found)} groups, and the RESP versions {protos[:10]}"
            raise InvariantError(msg)
        requests: list[PendingGroup] = []
        room = self.reply_bytes_max
        if message.batch is not None:  # larger replies would be left out anyway
            room = int(min(room, max(self._room(peer), SMALL_BYTES)))
        for number, proto, group in zip(numbers, protos, found, strict=True):
            commands = validate_group(group, self._machine.components, self._machine.database_count)
            if message.batch is not None and group.kind not in FORWARDABLE:
                msg = f"a batch holds a group of kind {group.kind}"
                raise InvariantError(msg)
            kind = group.kind if group.run is None else RUN
            done = partial(self._respond if message.batch is None else self._respond_if_room, peer, number, proto, kind)
            if kind == PLAIN:
                request = PendingGroup(group, commands, proto, done, is_pipeline=True)
                request.max_reply_bytes = room
            else:
                request = PendingGroup(group, commands or [], proto, done)
            request.needs_reply = message.batch is None
            requests.append(request)
        return requests

    def _as_batch(self, peer: str, batch: BatchId, requests: list[PendingGroup]) -> PendingGroup:
        """Return the request that proposes one attempt of a batch as a single FORWARDED group."""
        owners, count = by_group(requests), sum([request.count for request in requests])
        numbers = batch.origin, batch.sequence, batch.previous
        group = Group(FORWARDED, 0, count, b"".join(encode_groups(owners)), (), None, numbers)
        request = PendingGroup(group, [], 2, partial(self._batch_applied, peer, batch, owners))
        request.owners, request.count = owners, count
        return request

    def _batch_applied(
        self, peer: str, batch: BatchId, owners: list[list[PendingRequest]], results: Any, error: RaftKVError | None
    ) -> None:
        if results is Skipped.OUT_OF_ORDER:
            error = NoLeaderError("earlier writes of this node have not reached the leader; nothing was done")
        if error is None:
            if isinstance(results, list):  # otherwise the origin gets the replies from its own apply
                complete_entry(owners, results)
        elif error.definite:  # otherwise the origin learns the outcome from its log, or retries with the next leader
            self.reject(peer, batch, error)

    def _refuse(self, peer: str, message: Message, error: RaftKVError) -> None:
        if message.batch is not None:
            self.reject(peer, message.batch, error)
        else:
            for number in message.numbers:
                self.reply(peer, _failed(number, error))

    def reject(self, peer: str, batch: BatchId, error: RaftKVError) -> None:
        """Tell ``peer`` that this attempt to forward its batch of writes was definitely not applied."""
        rejection = Rejection(batch.sequence, batch.attempt, wire_error(error))
        self._send(peer, Message([], [], b"", [], rejections=[rejection]))

    def _respond_if_room(
        self, peer: str, number: int, proto: int, kind: int, result: Any, error: RaftKVError | None
    ) -> None:
        """Leave out large replies that would pile up here. The origin of a batch also gets them from its own apply."""
        size = result.size if type(result) is EncodedReplies else payload_bytes(result)
        if SMALL_BYTES < size <= self.reply_bytes_max:
            if self._large_bytes + size > self._room(peer) or (type(result) is EncodedReplies and not result.replies):
                return
            self._large_bytes += size
        self._respond(peer, number, proto, kind, result, error)

    def _respond(self, peer: str, number: int, proto: int, kind: int, result: Any, error: RaftKVError | None) -> None:
        error = result if isinstance(result, RaftKVError) else error
        if error is not None:
            response = _failed(number, error)
        elif kind == PLAIN and type(result) is bytes:
            response = Response(number, result)
        elif kind == PLAIN:
            fits = result.size == len(result.replies) <= self.reply_bytes_max
            response = Response(number, result.replies) if fits else _failed(number, _too_large(self.reply_bytes_max))
        elif kind == TXN and exceeds((result,), self.reply_bytes_max):
            response = _failed(number, _too_large(self.reply_bytes_max))
        elif kind == RUN:
            response = Response(number, raw=result[proto - 2])
        elif kind == TXN:
            response = Response(number, parts=None if result is NIL_ARRAY else [encode(item, proto) for item in result])
        elif isinstance(result, int):
            response = Response(number, index=result)
        else:
            response = Response(number, raw=encode(result, proto))
        self.reply(peer, response)

    def reply(self, peer: str, response: Response) -> None:
        """Queue a response. Responses from one event loop iteration are sent together."""
        if not self._responses:
            self._call_soon(self._flush)
        self._responses.setdefault(peer, []).append(response)

    def _flush(self) -> None:
        responses, self._responses, self._large_bytes = self._responses, {}, 0
        for peer, ready in responses.items():
            start = size = 0
            for end, response in enumerate(ready, 1):
                size += response.size
                if size > MESSAGE_BYTES or end == len(ready):
                    self._send(peer, Message([], [], b"", ready[start:end]))
                    start, size = end, 0


def _too_large(limit: int) -> UnknownOutcomeError:
    return UnknownOutcomeError(
        f"the commands were applied, but their replies take more than the {limit} bytes that one node sends "
        "to another at once; request less data, or connect to the leader"
    )


def _failed(number: int, error: RaftKVError) -> Response:
    return Response(number, error=wire_error(error))

"""The leader's side of forwarding: validates the requests of other nodes, proposes them, and sends the responses."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

from raftkv.commands.registry import Argv
from raftkv.consensus.core import Core
from raftkv.errors import InvariantError, NoLeaderError, ProtocolError, RaftKVError, UnknownOutcomeError
from raftkv.machine.answers import Answered
from raftkv.machine.batch import FORWARDABLE, FORWARDED, PLAIN, RUN, TXN, Group, groups, stamp_of
from raftkv.machine.machine import StateMachine
from raftkv.machine.origins import Skipped
from raftkv.protocol.encoder import encode, encode_many
from raftkv.protocol.replies import NIL_ARRAY, Reply
from raftkv.protocol.sizes import exceeds
from raftkv.server.clients import GroupTicket, Ticket, answer_group, by_group, encode_groups
from raftkv.server.writes.forward_protocol import MESSAGE_BYTES, Answer, BatchId, Message, Rejection, Send, wire_error
from raftkv.server.writes.proposer import Proposer
from raftkv.versions import V4

PROTOS: Final = frozenset({2, 3})
"""The RESP versions that a sender may use."""
REPLY_BYTES_MAX: Final = 256 * 1024 * 1024
"""The maximum size of the replies to one request (the default of ``client_output_buffer_limit``). Larger frames would
delay Raft traffic, and one above 640 MiB would break the link.
"""


class ForwardReceiver:
    """Serves forwarded requests on the node that their sender believes to be the leader."""

    def __init__(
        self,
        core: Core,
        machine: StateMachine,
        proposer: Proposer,
        send: Send,
        call_soon: Callable[[Callable[[], None]], object],
    ) -> None:
        self._core = core
        self._machine = machine
        self._proposer = proposer
        self._send = send
        self._call_soon = call_soon
        self._answers: dict[str, list[Answer]] = {}

    def serve(self, peer: str, message: Message) -> None:
        """Propose the requests of a message. Raises ProtocolError, and proposes none, if one is malformed."""
        if message.term != self._core.term or self._core.halted:
            # Meant for another term's leader. Running it now could reorder it with requests sent to a later leader.
            self._refuse(peer, message, NoLeaderError("the leader changed on the way; nothing was done"))
            return
        if message.batch is not None and self._machine.cluster_version < V4:
            self._refuse(peer, message, NoLeaderError("the leader is still replaying its log; nothing was done"))
            return
        try:
            tickets = self._tickets(peer, message)
        except InvariantError as error:
            self._refuse(peer, message, RaftKVError("the leader cannot read the command; nothing was done"))
            msg = f"forwarding message with {len(message.numbers)} requests: {error.message}"
            raise ProtocolError(msg) from error
        if message.batch is not None:
            self._proposer.add(_RemoteBatch(self, peer, message.batch, tickets))
        else:
            for ticket in tickets:
                self._proposer.add(ticket)

    def _tickets(self, peer: str, message: Message) -> list[Ticket]:
        numbers, protos = message.numbers, message.protos
        stamp_of(message.entry)
        found = list(groups(message.entry))
        if not (len(numbers) == len(protos) == len(found) and {*protos} <= PROTOS):
            msg = f"{len(numbers)} numbers, {len(found)} groups, and of RESP versions {protos[:10]}"
            raise InvariantError(msg)
        tickets: list[Ticket] = []
        for number, proto, group in zip(numbers, protos, found, strict=True):
            commands = self._machine.examine(group)
            if group.kind == PLAIN and group.run is None:
                tickets.append(_Remote(self, peer, number, proto, group, commands))
            elif message.batch is None or group.kind in FORWARDABLE:
                done = partial(self._answer_group, peer, number, proto, group.kind if group.run is None else RUN)
                tickets.append(_RemoteGroup(group, commands or [], proto, done))
            else:
                msg = f"a batch holds a group of kind {group.kind}"
                raise InvariantError(msg)
        return tickets

    def _refuse(self, peer: str, message: Message, error: RaftKVError) -> None:
        if message.batch is not None:
            self.reject(peer, message.batch, error)
        else:
            for number in message.numbers:
                self.reply(peer, _failed(number, error))

    def reject(self, peer: str, batch: BatchId, error: RaftKVError) -> None:
        """Tell an origin that this copy of its batch was definitely not applied."""
        rejection = Rejection(batch.sequence, batch.attempt, wire_error(error))
        self._send(peer, Message([], [], b"", [], rejections=[rejection]))

    def _answer_group(
        self, peer: str, number: int, proto: int, kind: int, result: Any, error: RaftKVError | None
    ) -> None:
        error = result if isinstance(result, RaftKVError) else error
        if error is not None:
            answer = _failed(number, error)
        elif kind == TXN and exceeds((result,), REPLY_BYTES_MAX):
            answer = _failed(number, _too_large())
        elif kind == RUN:
            answer = Answer(number, raw=result[proto - 2])
        elif kind == TXN:
            answer = Answer(number, parts=None if result is NIL_ARRAY else [encode(one, proto) for one in result])
        elif isinstance(result, int):
            answer = Answer(number, index=result)
        else:
            answer = Answer(number, raw=encode(result, proto))
        self.reply(peer, answer)

    def reply(self, peer: str, answer: Answer) -> None:
        """Queue a response. Responses from one event loop iteration are sent together."""
        if not self._answers:
            self._call_soon(self._flush)
        self._answers.setdefault(peer, []).append(answer)

    def _flush(self) -> None:
        answers, self._answers = self._answers, {}
        for peer, ready in answers.items():
            start = size = 0
            for end, answer in enumerate(ready, 1):
                size += len(answer.raw or b"") if answer.parts is None else sum(map(len, answer.parts))
                if size > MESSAGE_BYTES or end == len(ready):
                    self._send(peer, Message([], [], b"", ready[start:end]))
                    start, size = end, 0


class _Remote(Ticket):
    """Independent commands of another node's client."""

    __slots__ = ("_number", "_peer", "_proto", "_receiver")

    encoded = True

    def __init__(
        self, receiver: ForwardReceiver, peer: str, number: int, proto: int, group: Group, commands: list[Argv] | None
    ) -> None:
        self.parsed = commands
        self.count = group.commands
        self.raw = bytes(group.data)
        self.database = group.database
        self._receiver = receiver
        self._peer = peer
        self._number = number
        self._proto = proto

    @property
    def proto(self) -> int:
        return self._proto

    @property
    def room(self) -> int:
        return REPLY_BYTES_MAX

    def answer(self, replies: Sequence[Reply]) -> None:
        if exceeds(replies, REPLY_BYTES_MAX):
            self.fail(_too_large())
        else:
            self.answer_raw(encode_many(replies, self._proto))

    def answered(self, answered: Answered) -> None:
        if answered.size > REPLY_BYTES_MAX:
            self.fail(_too_large())
        else:
            self.answer_raw(answered.replies)

    def answer_raw(self, replies: bytes) -> None:
        self._receiver.reply(self._peer, Answer(self._number, replies))

    def fail(self, error: RaftKVError) -> None:
        self._receiver.reply(self._peer, _failed(self._number, error))


class _RemoteGroup(GroupTicket):
    """A transaction, watch or session request of another node's client."""

    __slots__ = ()


class _RemoteBatch(Ticket):
    """One copy of a batch, proposed as one FORWARDED group. Implements :class:`raftkv.machine.origins.Batch`."""

    __slots__ = ("_batch", "_peer", "_receiver", "group", "owners")

    def __init__(self, receiver: ForwardReceiver, peer: str, batch: BatchId, tickets: list[Ticket]) -> None:
        self.owners = by_group(tickets)
        self.parsed = []
        self.count = sum([ticket.count for ticket in tickets])
        self.raw = raw = b"".join(encode_groups(self.owners))
        self.database = 0
        self.group = Group(FORWARDED, 0, self.count, raw, (), None, (batch.origin, batch.sequence, batch.previous))
        self._receiver = receiver
        self._peer = peer
        self._batch = batch

    def answer(self, replies: Sequence[Any]) -> None:
        results = replies[0]
        if results is Skipped.OUT_OF_ORDER:
            self.fail(NoLeaderError("earlier writes of this node have not reached the leader; nothing was done"))
        elif results is not Skipped.DUPLICATE:  # the origin gets those replies by applying the first copy
            for tickets, result in zip(self.owners, results, strict=True):
                answer_group(tickets, result)

    def fail(self, error: RaftKVError) -> None:
        if error.definite:  # otherwise the origin learns the outcome from its log, or retries with the next leader
            self._receiver.reject(self._peer, self._batch, error)


def is_remote(ticket: Ticket) -> bool:
    """Return whether this is a forwarded request, which only its sender may retry."""
    return isinstance(ticket, _Remote | _RemoteGroup | _RemoteBatch)


def _too_large() -> UnknownOutcomeError:
    return UnknownOutcomeError(
        f"the commands were applied, but their replies take more than the {REPLY_BYTES_MAX} bytes that one node sends "
        "to another at once; request less data, or connect to the leader"
    )


def _failed(number: int, error: RaftKVError) -> Answer:
    return Answer(number, error=wire_error(error))

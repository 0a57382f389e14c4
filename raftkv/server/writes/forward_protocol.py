"""The messages that carry forwarded writes to the leader, and their responses back.

The encoding is a MessagePack array. Nodes below cluster version 4 know the fields up to ``term``, and ignore the later
ones, which are left empty while such a node may be a member.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Annotated, Final, TypeAlias

import msgspec

from raftkv.errors import ForwardedError, ProtocolError, RaftKVError, UnknownOutcomeError
from raftkv.machine.batch import OPEN, TXN, WATCH, encode_group, header, plain
from raftkv.protocol.replies import NIL_ARRAY, Raw
from raftkv.server.clients import Ticket

MESSAGE_BYTES: Final = 16 * 1024 * 1024
"""The maximum size of the requests or responses that share a message. A larger one is sent alone."""
GRACE_S: Final = 1.0
"""How much longer than the leader's own timeout a follower waits for the response."""

WireError: TypeAlias = tuple[str, str, bool]
"""(code, message, definite)."""
_Unsigned: TypeAlias = Annotated[int, msgspec.Meta(ge=0)]


class Answer(msgspec.Struct, array_like=True):
    """The outcome of one request. At most one of the optional fields is set; none for a transaction that did not run."""

    number: int
    raw: bytes | None = None
    """Replies in RESP."""
    parts: list[bytes] | None = None
    """A transaction's replies, each in RESP."""
    index: int | None = None
    """A watch's log index."""
    error: WireError | None = None


class BatchId(msgspec.Struct, array_like=True):
    """Marks the requests of a message as one batch of a forwarding session (:mod:`raftkv.machine.origins`)."""

    origin: _Unsigned
    sequence: _Unsigned
    previous: _Unsigned
    attempt: int


class Rejection(msgspec.Struct, array_like=True):
    """One copy of a batch was definitely not applied. Another copy may have been."""

    sequence: int
    attempt: int
    error: WireError


class Message(msgspec.Struct, array_like=True):
    """A forwarding message: either requests, or responses and rejections."""

    numbers: list[int]
    protos: list[int]
    entry: bytes
    """One group per request, encoded as a log entry whose timestamp and version are ignored."""
    answers: list[Answer]
    term: int = 0
    """The leader's term as known to the sender. Requests delayed into another term must not be run."""
    batch: BatchId | None = None
    rejections: list[Rejection] = []


Send: TypeAlias = Callable[[str, Message], bool]
"""Sends a message to a node, which may be this one. Returns False if it definitely was not sent."""

encode_message: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(Message).decode


def decode_message(data: bytes) -> Message:
    """Decode a message. Raises ProtocolError if it is malformed."""
    try:
        return _decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:  # the latter for invalid UTF-8
        msg = f"forwarding message of {len(data)} bytes cannot be read ({error})"
        raise ProtocolError(msg) from error


def requests(first: int, tickets: Sequence[Ticket], term: int, batch: BatchId | None = None) -> Message:
    """Build the message that forwards the given requests, numbered from ``first``."""
    parts = [header(0)]
    for ticket in tickets:
        if ticket.group is not None:
            parts.append(encode_group(ticket.group))
        else:
            parts += plain(ticket.database, ticket.count, [ticket.raw or b""])
    numbers = list(range(first, first + len(tickets)))
    return Message(numbers, [ticket.proto for ticket in tickets], b"".join(parts), [], term, batch)


def wire_error(error: RaftKVError) -> WireError:
    """Convert an error to its wire form."""
    return error.code, error.message, error.definite


def deliver(ticket: Ticket, answer: Answer) -> bool:
    """Complete a request. If the response has the wrong form for it, fail the request and return False."""
    if answer.error is not None:
        ticket.fail(ForwardedError(*answer.error))
    elif ticket.group is None and answer.raw is not None:
        ticket.answer_raw(answer.raw)
    elif not _fits(ticket, answer):
        ticket.fail(UnknownOutcomeError("the leader's response cannot be read; the command may be applied"))
        return False
    elif answer.parts is not None:
        ticket.answer([[Raw(part) for part in answer.parts]])
    elif answer.index is not None:
        ticket.answer([answer.index])
    else:
        ticket.answer([NIL_ARRAY if answer.raw is None else Raw(answer.raw)])
    return True


def _fits(ticket: Ticket, answer: Answer) -> bool:
    group = ticket.group
    if group is None or group.run is not None or group.kind == OPEN:
        return answer.raw is not None
    if group.kind == TXN:
        return answer.raw is None and answer.index is None
    return group.kind != WATCH or answer.index is not None

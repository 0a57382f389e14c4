"""The messages that carry forwarded writes to the leader, and their responses back.

The encoding is a MessagePack array. Nodes below cluster version 4 know only the fields of :class:`Message` up to
``term``, and ignore the later fields. The later fields are left empty as long as such a node may be a member.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Annotated, Final, TypeAlias

import msgspec

from raftkv.errors import ForwardedError, ProtocolError, RaftKVError
from raftkv.machine.batch import OPEN, TXN, WATCH, encode_group, header, plain
from raftkv.protocol.replies import NIL_ARRAY, Raw
from raftkv.serialization import encode_msgpack
from raftkv.server.client_state import PendingRequest, unreadable_response

MESSAGE_BYTES: Final = 16 * 1024 * 1024
"""The maximum size of the requests or responses that share a message. A larger one is sent alone."""
GRACE_S: Final = 1.0
"""How much longer than the leader's own timeout a follower waits for the response."""

WireError: TypeAlias = tuple[str, str, bool]
"""(code, message, definite)."""
_Unsigned: TypeAlias = Annotated[int, msgspec.Meta(ge=0)]


class Response(msgspec.Struct, array_like=True):
    """The leader's response to one forwarded request. At most one of the optional fields is set. If none is set, the
    request was a transaction that did not run.
    """

    number: int
    raw: bytes | None = None
    """Replies in RESP."""
    parts: list[bytes] | None = None
    """A transaction's replies, each in RESP."""
    index: int | None = None
    """A watch's log index."""
    error: WireError | None = None

    @property
    def size(self) -> int:
        return len(self.raw or b"") if self.parts is None else sum(map(len, self.parts))


class BatchId(msgspec.Struct, array_like=True):
    """Identifies a batch of writes that a node forwards to the leader, so that a resent batch is applied at most once
    and in order (:mod:`raftkv.machine.origins`).
    """

    origin: _Unsigned
    sequence: _Unsigned
    previous: _Unsigned
    attempt: int


class Rejection(msgspec.Struct, array_like=True):
    """The leader's notice that one attempt to forward a batch of writes was definitely not applied. Another attempt to
    forward the same batch may still have been applied.
    """

    sequence: int
    attempt: int
    error: WireError


class Message(msgspec.Struct, array_like=True):
    """A forwarding message: either requests, or responses and rejections."""

    numbers: list[int]
    protos: list[int]
    entry: bytes
    """The commands of the requests, encoded as a log entry with one :class:`raftkv.machine.batch.Group` per request.
    The entry's timestamp and version are ignored.
    """
    responses: list[Response]
    term: int = 0
    """The leader's term as known to the sender. Requests delayed into another term must not be run."""
    batch: BatchId | None = None
    rejections: list[Rejection] = []


Send: TypeAlias = Callable[[str, Message], bool]
"""Sends a message to a node, which may be this one. Returns False if it definitely was not sent."""

encode_message: Final = encode_msgpack
_decode: Final = msgspec.msgpack.Decoder(Message).decode


def decode_message(data: bytes) -> Message:
    """Decode a message. Raises ProtocolError if it is malformed."""
    try:
        return _decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:  # the latter for invalid UTF-8
        msg = f"forwarding message of {len(data)} bytes cannot be read ({error})"
        raise ProtocolError(msg) from error


def request_message(first: int, pending: Sequence[PendingRequest], term: int, batch: BatchId | None = None) -> Message:
    """Build the message that forwards the given requests, numbered from ``first``."""
    parts = [header(0)]
    for request in pending:
        if request.group is not None:
            parts.append(encode_group(request.group))
        else:
            parts += plain(request.database, request.count, [request.raw or b""])
    numbers = list(range(first, first + len(pending)))
    return Message(numbers, [request.proto for request in pending], b"".join(parts), [], term, batch)


def wire_error(error: RaftKVError) -> WireError:
    """Convert an error to its wire form."""
    return error.code, error.message, error.definite


def deliver(request: PendingRequest, response: Response) -> bool:
    """Complete a forwarded request with the leader's response.

    If the response does not have the form that this kind of request expects, fail the request with an unknown outcome
    and return False.
    """
    if response.error is not None:
        request.fail(ForwardedError(*response.error))
    elif request.group is None and response.raw is not None:
        request.complete_raw(response.raw)
    elif not _fits(request, response):
        request.fail(unreadable_response())
        return False
    elif response.parts is not None:
        request.complete([[Raw(part) for part in response.parts]])
    elif response.index is not None:
        request.complete([response.index])
    else:
        request.complete([NIL_ARRAY if response.raw is None else Raw(response.raw)])
    return True


def _fits(request: PendingRequest, response: Response) -> bool:
    group = request.group
    if group is None or group.run is not None or group.kind == OPEN:
        return response.raw is not None
    if group.kind == TXN:
        return response.raw is None and response.index is None
    return group.kind != WATCH or response.index is not None

"""The RESP-encoded results of pipelines, and the interface of the requests that wait for them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple, Protocol

from raftkv.commands.registry import Argv
from raftkv.errors import RaftKVError
from raftkv.protocol.encoder import encode_many
from raftkv.protocol.replies import Reply
from raftkv.protocol.sizes import exceeds, payload_bytes


class EncodedReplies(NamedTuple):
    """The encoded replies to a sequence of commands."""

    replies: bytes
    """The replies in RESP, back to back. Empty if they would exceed the client's output limit."""
    size: int
    """The length of the replies, even if they were omitted for exceeding the limit."""
    misses: int = 0
    """The number of nil replies."""
    errors: Sequence[tuple[Argv, RaftKVError]] = ()
    """The commands that failed, with their errors."""


def encode_replies(commands: Sequence[Argv], replies: Sequence[Reply], proto: int, room: int) -> EncodedReplies:
    """Encode the replies to ``commands`` in RESP version ``proto``, unless they exceed ``room`` bytes."""
    errors = [(argv, reply) for argv, reply in zip(commands, replies, strict=True) if isinstance(reply, RaftKVError)]
    if exceeds(replies, room):
        return EncodedReplies(b"", payload_bytes(replies), 0, errors)
    raw = encode_many(replies, proto)
    return EncodedReplies(raw, len(raw), replies.count(None), errors)


class Requester(Protocol):
    """A pipeline of independent commands that awaits replies (see :class:`raftkv.server.client_state.requests.PendingRequest`)."""

    @property
    def parsed(self) -> list[Argv] | None:
        """The parsed commands, or None if they have not been parsed."""

    @property
    def count(self) -> int:
        """The number of commands."""

    @property
    def raw(self) -> Any:
        """The commands in canonical RESP form."""

    @property
    def database(self) -> int: ...
    @property
    def encoded(self) -> bool:
        """Whether the replies are wanted in RESP rather than as Python values."""

    @property
    def proto(self) -> int:
        """The RESP version."""

    @property
    def max_reply_bytes(self) -> int:
        """The maximum total size of the replies, in bytes."""


class PerRequestResults(list[Any]):
    """The results of commands that ran together, one result per client request.

    Each result is the RESP bytes of a short successful reply, an :class:`EncodedReplies`, or a list of values if the
    request wants Python values rather than RESP.
    """

"""The RESP-encoded results of pipelines, and the interface of the requests that wait for them."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any, Final, NamedTuple, Protocol, TypeAlias

from raftkv.commands.registry import Argv
from raftkv.errors import RaftKVError
from raftkv.protocol.encoder import encode_many, encode_short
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


new_replies: Final = partial(tuple.__new__, EncodedReplies)
"""Makes :class:`EncodedReplies` from a tuple of all its fields, several times as fast as the constructor."""
RowReplies: TypeAlias = list[Any]
"""The replies of each row of a :class:`SharedRequester`: RESP bytes, or :class:`EncodedReplies` if one is an error or
they are too large.
"""


def encode_replies(commands: Sequence[Argv], replies: Sequence[Reply], proto: int, room: int) -> EncodedReplies:
    """Encode the replies to ``commands`` in RESP version ``proto``, unless they exceed ``room`` bytes."""
    if type(replies) is list and (array := encode_short(replies, proto, room)) is not None:
        raw = array[array.index(b"\n") + 1 :]
        return new_replies((raw, len(raw), replies.count(None), []))
    errors = []
    for argv, reply in zip(commands, replies, strict=True):
        if isinstance(reply, RaftKVError):
            errors.append((argv, reply))
    if exceeds(replies, room):
        return EncodedReplies(b"", payload_bytes(replies), 0, errors)
    raw = encode_many(replies, proto)
    return new_replies((raw, len(raw), replies.count(None), errors))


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
    def rows(self) -> list[bytes] | None:
        """None, unless this is a :class:`SharedRequester`."""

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


class SharedRequester(Requester, Protocol):
    """The pipelines of several clients, which get their replies separately. ``max_reply_bytes`` applies to each."""

    @property
    def rows(self) -> list[bytes]:
        """``raw`` by client."""

    @property
    def sizes(self) -> list[int]:
        """The number of commands in each row."""


class PerRequestResults(list[Any]):
    """The results of commands that ran together, one result per request.

    Each result is :data:`RowReplies` for a :class:`SharedRequester`, an :class:`EncodedReplies`, or a list of values if
    the request wants Python values rather than RESP.
    """

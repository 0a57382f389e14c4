"""The RESP-encoded results of pipelines, and the interface of the requests that wait for them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, NamedTuple, Protocol, TypeAlias

from raftkv.commands.registry import Argv, Context
from raftkv.errors import RaftKVError
from raftkv.machine.batch import Group
from raftkv.protocol.encoder import encode, encode_many, encode_short
from raftkv.protocol.replies import Reply
from raftkv.protocol.sizes import exceeds, payload_bytes

NOT_RUN: Final = b"-TRYAGAIN the replies before this command are large, so it did not run; send it again\r\n"
"""The reply to the rest of a proxy's pipeline, also behind a refusal. The proxy sends those again, for each client."""
CUT_SHARE: Final = 16
"""A proxy's pipeline stops at this fraction of the room for its replies, which leaves most of it for the last one."""
REPLY_TOO_LARGE: Final = b"-UNKNOWN the command was applied, but its reply is too large; request less data at once\r\n"
ERROR_LENGTH_MAX: Final = 512
"""The statistics need no more of an error than this. Longer ones hold the text of a script or a client."""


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

    def as_row(self, room: int) -> bytes | EncodedReplies:
        """Return the replies as an item of :data:`RowResults`, for a client whose limit is ``room`` bytes."""
        return self if self.errors or self.size > room or not self.replies else self.replies


class DeferredResult(NamedTuple):
    """Stands for a large result that the server has taken over (:mod:`raftkv.server.client_state.spool`)."""

    deliver: Callable[[Any, Callable[[Any], object]], None]
    """Takes the request, and the function to call with the result once there is room for it."""


SMALL_RESULT_BYTES: Final = 4096
"""Results up to this size are never deferred. The number of commands in an entry bounds their sum."""
new_replies: Final = partial(tuple.__new__, EncodedReplies)
"""Makes :class:`EncodedReplies` from a tuple of all its fields, several times as fast as the constructor."""
RowResults: TypeAlias = list[Any]
"""One result for each row of a request. That of a pipeline is its RESP replies as bytes, or :class:`EncodedReplies` if
one is an error or they are too large. That of a group is a :data:`raftkv.machine.machine.GroupResult`. For a write,
either can be a :class:`DeferredResult`.
"""


def encode_replies(commands: Sequence[Argv], replies: Sequence[Reply], proto: int, room: int) -> EncodedReplies:
    """Encode the replies to ``commands`` in RESP version ``proto``, unless they exceed ``room`` bytes."""
    if type(replies) is list and (array := encode_short(replies, proto, room)) is not None:
        raw = array[array.index(b"\n") + 1 :]
        return new_replies((raw, len(raw), replies.count(None), []))
    errors = []
    for argv, reply in zip(commands, replies, strict=True):
        if isinstance(reply, RaftKVError):
            is_long = len(str(reply)) > ERROR_LENGTH_MAX
            errors.append((argv, _shortened(reply) if is_long else reply))
    if exceeds(replies, room):
        return EncodedReplies(b"", payload_bytes(replies), 0, errors)
    raw = encode_many(replies, proto)
    return new_replies((raw, len(raw), replies.count(None), errors))


def is_too_long_to_keep(context: Context, reply: Reply, limit: int) -> bool:
    """Return whether the strings of a reply exceed ``limit`` bytes. Under ``maxmemory``, numbers and framing count too."""
    if encode_short(reply, 2, min(limit, SMALL_RESULT_BYTES)) is not None:
        return False
    return exceeds((reply,), limit) or (context.keyspace.job_limits is not None and len(encode(reply, 2)) > limit)


def _shortened(error: RaftKVError) -> RaftKVError:
    return RaftKVError(error.message[:ERROR_LENGTH_MAX], code=error.code[:ERROR_LENGTH_MAX])


class Requester(Protocol):
    """What apply needs of a :class:`raftkv.server.client_state.requests.PendingRequest`, which documents the members."""

    @property
    def rows(self) -> list[bytes]: ...
    @property
    def sizes(self) -> list[int]: ...
    @property
    def is_shared(self) -> bool: ...
    @property
    def parsed(self) -> list[Argv] | None: ...
    @property
    def counts(self) -> dict[bytes, int] | None: ...
    @property
    def group(self) -> Group | None: ...
    @property
    def database(self) -> int: ...
    @property
    def proto(self) -> int: ...
    @property
    def max_reply_bytes(self) -> int: ...


def are_logged_as(requests: Sequence[Requester], group: Group) -> bool:
    """Return whether the rows of ``requests`` are exactly the commands of ``group``, so that they may run in its place."""
    rows: list[bytes] = []
    for request in requests:
        if request.database != group.database:
            return False
        rows += request.rows
    raw, logged = b"".join(rows), group.data
    return len(raw) == len(logged) and raw.startswith(logged)  # == on a memoryview compares byte by byte


class PerRequestResults(list[RowResults]):
    """The results of the requests whose pipelines share a group of a log entry."""

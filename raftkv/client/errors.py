"""Errors raised only by the client. All other errors come from :mod:`raftkv.errors` and the server.

An error's ``definite`` attribute is True if the operation definitely did not happen, and False if that is unknown.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from raftkv.errors import RaftKVError, UnknownOutcomeError, is_definite
from raftkv.protocol.decoder import ResponseError as ResponseError  # noqa: PLC0414 -- a re-export


class WatchError(RaftKVError):
    """A watched key changed, so the transaction was not applied. Read the keys again and retry."""

    code = "WATCH"

    def __init__(self) -> None:
        super().__init__("a watched key changed before EXEC")


class SessionExpiredError(UnknownOutcomeError):
    """The session expired while a write's outcome was unknown, so the original reply can no longer be retrieved."""

    code = "SESSIONEXPIRED"


class ConnectionLostError(RaftKVError):
    """A node was unreachable, or the connection broke before a request was sent."""

    code = "CONNECTION"


class NoAnswerError(ConnectionLostError):
    """A node did not reply in time."""


class TlsError(ConnectionLostError):
    """Only one side uses TLS, or one side rejected the other's certificate."""

    code = "TLS"


class CrossSlotError(ResponseError):
    """A sharded cluster cannot run this command on keys in different slots, or is too old to. Nothing has run.

    Give the keys a common hash tag, as in ``{user:1}:name`` and ``{user:1}:email``.
    """


class NoHistoryError(ResponseError):
    """No history rule covers the key, so its past is unknown."""


class TooOldError(ResponseError):
    """The key's state at that point was trimmed or never recorded."""


class ConflictError(ResponseError):
    """A branch and its parent have changed the same keys in different ways. Nothing was merged."""


class RejectedError(ResponseError):
    """A hook or a schema refused a command or a whole transaction, which changed nothing."""


class ClosedError(RaftKVError):
    """The client was used after ``close()``."""

    code = "CLOSED"


class LockError(RaftKVError, ValueError):
    """A lock could not be acquired in time, or was used without having been acquired."""

    code = "LOCK"


class LockNotOwnedError(LockError):
    """A lock has expired or passed to another owner since it was acquired."""


_DISCARDED: Final = "Transaction discarded because of: "
_CLASSES: Final[dict[str, type[ResponseError]]] = {
    "CONFLICT": ConflictError,
    "CROSSSLOT": CrossSlotError,
    "NOHISTORY": NoHistoryError,
    "REJECTED": RejectedError,
    "TOOOLD": TooOldError,
}


def typed_error(reply: ResponseError, argv: Sequence[bytes] = ()) -> ResponseError:
    """Return the error reply to ``argv`` as an instance of the class for its code, if any, with ``definite`` set."""
    if reply.code == "EXECABORT" and reply.message.startswith(_DISCARDED + "REJECTED "):
        return RejectedError(reply.message.removeprefix(_DISCARDED))
    error = _CLASSES[reply.code](str(reply)) if reply.code in _CLASSES else reply
    error.definite &= is_definite(reply, argv)
    return error

"""Errors raised only by the client. All other errors come from :mod:`raftkv.errors` and the server.

An error's ``definite`` attribute is True if the operation definitely did not happen, and False if that is unknown.
"""

from __future__ import annotations

from raftkv.errors import RaftKVError, UnknownOutcomeError
from raftkv.protocol.decoder import ResponseError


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
    """On a sharded cluster, the keys of a command or transaction are in different slots. Nothing has run.

    Give the keys a common hash tag, as in ``{user:1}:name`` and ``{user:1}:email``.
    """


class ClosedError(RaftKVError):
    """The client was used after ``close()``."""

    code = "CLOSED"


class LockError(RaftKVError, ValueError):
    """A lock could not be acquired in time, or was used without having been acquired."""

    code = "LOCK"


class LockNotOwnedError(LockError):
    """A lock has expired or passed to another owner since it was acquired."""


__all__ = [
    "ClosedError",
    "ConnectionLostError",
    "CrossSlotError",
    "LockError",
    "LockNotOwnedError",
    "NoAnswerError",
    "ResponseError",
    "SessionExpiredError",
    "TlsError",
    "WatchError",
]

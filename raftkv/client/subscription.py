"""The sans-I/O base of push subscriptions: chooses a node, reconnects, and decides when to give up."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Iterable
from typing import Any, Final, Generic, TypeVar

from raftkv.client.errors import ClosedError, ConnectionLostError, TlsError
from raftkv.client.policy import Policy, RetryBudget
from raftkv.errors import NodeStoppedError, NoLeaderError, RaftKVError
from raftkv.protocol.encoder import encode_command

Event = TypeVar("Event")

SILENCE_S_MIN: Final = 2.0
"""Minimum read timeout. A node that streams changes sends a message twice a second."""
_RETRYABLE: Final = frozenset({"CLUSTERDOWN", "TRYAGAIN", "LOADING", "MISCONF", "UNKNOWN", "TOOOLD"})
"""Error codes after which another node, or a later attempt, may succeed."""


class Subscription(ABC, Generic[Event]):
    """The state shared by all iterators in :mod:`raftkv.client.changes`."""

    _subject: str
    """What the subscription delivers, for error messages."""

    def __init__(self, policy: Policy, *, decode: bool) -> None:
        self._policy = policy
        self._decode = decode
        self._arrived: deque[Any] = deque()
        self._address = ""
        self._connection: Any = None
        self._handshake_replies: list[Any] = []
        self._subscribed = False
        """Whether the node has confirmed the subscription."""
        self._budget: RetryBudget | None = None
        """The retry budget, which starts at the first failure and is reset by progress."""
        self._failure: RaftKVError | None = None
        """The fatal error, raised once all earlier events have been delivered."""
        self._read_timeout_s = max(SILENCE_S_MIN, policy.options.attempt_timeout_s)

    def close(self) -> None:
        """Stop listening, as leaving the ``with`` block does."""
        self._on_error(ClosedError("the watch has ended"))

    @abstractmethod
    def _request(self) -> list[bytes]:
        """Return the command that starts the subscription."""

    @abstractmethod
    def _on_replies(self, replies: Iterable[Any]) -> None:
        """Process replies and push messages. Raises RaftKVError if the connection is no longer usable."""

    @abstractmethod
    def _take(self) -> Event:
        """Remove and return the oldest buffered event."""

    def _connect_payload(self) -> bytes:
        """Choose a node, and return the handshake and subscription request to send to it."""
        self._address, self._handshake_replies = self._policy.nodes.pick(spread=True), []
        return self._policy.hello()[0] + encode_command(self._request())

    def _keepalive(self) -> bytes:
        """Return the bytes to send on an established connection before the next read."""
        return b""

    def _on_error(self, error: RaftKVError) -> float:
        """Close the connection after ``error``. Return the delay before the next attempt, or record a fatal error."""
        if self._connection is not None:
            self._connection.close()
            self._connection = None
        if self._subscribed and isinstance(error, ConnectionLostError):
            self._budget = None  # the last attempt had succeeded, so start a new budget
        self._subscribed = False
        budget = self._budget = self._budget or RetryBudget(self._policy)
        if isinstance(error, TlsError):
            self._policy.nodes.failed(self._address)
        retryable = isinstance(error, ConnectionLostError | NodeStoppedError) or error.code in _RETRYABLE
        if not retryable or budget.is_hopeless(self._address, error):
            self._failure = error
        elif budget.left_s() <= 0:
            deadline_s = self._policy.options.deadline_s
            self._failure = NoLeaderError(f"no node streamed {self._subject} within {deadline_s:g} s: {error}")
        return 0.0 if self._failure or budget.hop() else budget.backoff_s()

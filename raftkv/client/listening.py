"""A connection on which a node tells things unasked: where to make it, and when to give up. No I/O."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Iterable
from typing import Any, Final, Generic, TypeVar

from raftkv.client.errors import ClosedError, ConnectionLostError, TlsError
from raftkv.client.policy import Budget, Policy
from raftkv.errors import NodeStoppedError, NoLeaderError, RaftKVError
from raftkv.protocol.encoder import encode_command

News = TypeVar("News")

SILENCE_S_MIN: Final = 2.0
"""A node that tells of changes says something twice a second."""
_ELSEWHERE: Final = frozenset({"CLUSTERDOWN", "TRYAGAIN", "LOADING", "MISCONF", "UNKNOWN", "TOOOLD"})
"""Another node, or a later attempt, may do better."""


class Listening(ABC, Generic[News]):
    """What the iterators of :mod:`raftkv.client.changes` have in common."""

    _subject: str
    """What is told of, for errors."""

    def __init__(self, policy: Policy, *, decode: bool) -> None:
        self._policy = policy
        self._decode = decode
        self._arrived: deque[Any] = deque()
        self._address = ""
        self._connection: Any = None
        self._greeting: list[Any] = []
        self._watches = False
        """The node has confirmed the request."""
        self._budget: Budget | None = None
        """Since the first failure that no progress has followed."""
        self._failure: RaftKVError | None = None
        """Raised when all that arrived before it has been handed out."""
        self._silence_s = max(SILENCE_S_MIN, policy.options.attempt_timeout_s)

    def close(self) -> None:
        """Stop listening, as leaving the ``with`` block does."""
        self._lost(ClosedError("the watch has ended"))

    @abstractmethod
    def _request(self) -> list[bytes]:
        """The command that makes a node tell."""

    @abstractmethod
    def _hear(self, said: Iterable[Any]) -> None:
        """Raises RaftKVError when this connection is of no use any more."""

    @abstractmethod
    def _take(self) -> News:
        """The oldest of what has arrived."""

    def _begin(self) -> bytes:
        """Choose a node; what to say to it."""
        self._address, self._greeting = self._policy.nodes.pick(spread=True), []
        return self._policy.hello()[0] + encode_command(self._request())

    def _go_on(self) -> bytes:
        """What to say on a connection that stands."""
        return b""

    def _lost(self, error: RaftKVError) -> float:
        """Give the connection up; seconds until the next attempt, if there is to be one."""
        if self._connection is not None:
            self._connection.close()
            self._connection = None
        if self._watches and isinstance(error, ConnectionLostError):
            self._budget = None  # that attempt had succeeded
        self._watches = False
        budget = self._budget = self._budget or Budget(self._policy)
        if isinstance(error, TlsError):
            self._policy.nodes.failed(self._address)
        passes = isinstance(error, ConnectionLostError | NodeStoppedError) or error.code in _ELSEWHERE
        if not passes or budget.is_hopeless(self._address, error):
            self._failure = error
        elif budget.left_s() <= 0:
            deadline_s = self._policy.options.deadline_s
            self._failure = NoLeaderError(f"no node told of {self._subject} within {deadline_s:g} s: {error}")
        return 0.0 if self._failure or budget.hop() else budget.backoff_s()

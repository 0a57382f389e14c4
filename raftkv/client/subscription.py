"""The sans-I/O base of push subscriptions: chooses a node, reconnects, and decides when to give up."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence
from typing import Any, Final, Generic, TypeVar

from raftkv.client.errors import ConnectionLostError, NoAnswerError, ResponseError, TlsError
from raftkv.client.nodes import Nodes
from raftkv.client.policy import Policy, RetryBudget
from raftkv.client.tls import check_tls_required
from raftkv.client.topology import READ_MAP, Shard
from raftkv.errors import NodeStoppedError, NoLeaderError, RaftKVError
from raftkv.protocol.command_encoder import encode_commands

Event = TypeVar("Event")

SILENCE_S_MIN: Final = 2.0
"""Minimum read timeout. A node that streams changes sends a message twice a second."""
READ_S_MIN: Final = 0.001
_RETRYABLE: Final = frozenset({"CLUSTERDOWN", "TRYAGAIN", "LOADING", "MISCONF", "UNKNOWN", "TOOOLD"})
"""Error codes after which another node, or a later attempt, may succeed."""


class Subscription(ABC, Generic[Event]):
    """A source of events, which arrive on one link per shard."""

    @abstractmethod
    def _links(self) -> Sequence[Link]:
        """Return the links that need I/O before there can be another event. There is at least one."""

    @abstractmethod
    def _take(self) -> Event:
        """Remove and return the oldest buffered event."""


class EventStream(Subscription[Event]):
    """A subscription that is fixed when it is created, and read through an iterator."""

    @abstractmethod
    def _has_event(self) -> bool:
        """Return whether :meth:`_take` can be called."""

    @abstractmethod
    def _has_started(self) -> bool:
        """Return whether the cluster has confirmed the subscription."""

    @abstractmethod
    def _fail(self, error: RaftKVError) -> None:
        """Close all links. ``error`` is raised once the buffered events have been taken."""


class Link(ABC):
    """One connection of a change stream or of pub/sub. :mod:`raftkv.client.receivers` performs its I/O."""

    _subject: str
    """What the subscription delivers, for error messages."""

    def __init__(self, policy: Policy, shard: int | None = None) -> None:
        """Connect to a node of ``shard``, or of any shard."""
        self._policy = policy
        self._shard = shard
        self._reads_map = False
        """Whether the handshake of this connection asks for the slot map."""
        self._handshake_length = 0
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
        self._silent_at = 0.0
        """When the read timeout ends, counted from the last request or reply."""
        self._is_polling = False
        """Whether the current read ends before ``_silent_at``, so that its timeout is not a failure."""
        self._retry_at = 0.0

    @abstractmethod
    def _requests(self) -> list[list[bytes]]:
        """Return the commands that start the subscription on a new connection."""

    @abstractmethod
    def _on_replies(self, replies: Iterable[Any]) -> None:
        """Process replies and push messages. Raises RaftKVError if the connection is no longer usable."""

    def _follow_up_requests(self) -> list[list[bytes]]:
        """Return the commands to send on an established connection before the next read."""
        return []

    def _has_follow_up(self) -> bool:
        return False

    def _nodes(self) -> Nodes:
        """Return the nodes to choose from. For a shard that is not in the map yet, any node will supply a newer map."""
        topology = self._policy.topology
        if topology.sharded and not topology.has_map:
            return topology.seeds.nodes
        if self._shard is not None and self._shard in topology.shards:
            return topology.shards[self._shard].nodes
        return topology.home.nodes

    def _pick(self) -> str:
        """Return the node for the next connection."""
        return self._nodes().pick(spread=True)

    def _accepts(self, shard: Shard) -> bool:
        """Return whether a node of ``shard`` can serve this link."""
        return shard.number == self._shard

    def _on_handshake_reply(self, reply: Any) -> bool:
        """Take ``reply`` if it belongs to the handshake, and return whether it did. Raises RaftKVError."""
        replies, topology = self._handshake_replies, self._policy.topology
        if len(replies) == self._handshake_length:
            return False
        check_tls_required(self._address, [reply])
        replies.append(reply)
        if len(replies) == self._handshake_length:
            self._policy.check_handshake(self._address, replies[: len(replies) - self._reads_map])
            if self._reads_map:
                self._load_map(reply)
            found = topology.shard_at(self._address)
            if found is None or not self._accepts(found):
                raise ResponseError(f"TRYAGAIN {self._address} is not in a shard that has these {self._subject}")
        return True

    def _load_map(self, reply: Any) -> None:
        if isinstance(reply, RaftKVError):
            raise reply
        self._policy.topology.load(self._address, reply)

    def _due_in_s(self) -> float:
        """Return the time until the link needs a step even if nothing arrives."""
        if self._connection is None or self._has_follow_up() or self._backoff_left_s() > 0:
            return self._backoff_left_s()
        return self._silent_at - self._policy.monotonic()

    def _backoff_left_s(self) -> float:
        return self._retry_at - self._policy.monotonic()

    def _begin_step(self, limit_s: float) -> tuple[bytes, float]:
        """Return the bytes to send and the time to wait for a reply. Without a connection, also choose a node."""
        if self._failure is not None:
            raise self._failure
        if self._connection is None:
            self._address, self._handshake_replies = self._pick(), []
            self._reads_map, (payload, length) = self._policy.topology.sharded, self._policy.hello()
            self._handshake_length = length + self._reads_map
            payload += encode_commands([READ_MAP] * self._reads_map + self._requests())
        else:
            payload = encode_commands(self._follow_up_requests())
        now = self._policy.monotonic()
        if payload:
            self._silent_at = now + self._read_timeout_s
        self._is_polling = now + limit_s < self._silent_at
        return payload, max(READ_S_MIN, min(limit_s, self._silent_at - now))

    def _end_step(self, replies: Iterable[Any]) -> None:
        self._silent_at = self._policy.monotonic() + self._read_timeout_s
        self._on_replies(replies)

    def _fail_step(self, error: RaftKVError) -> None:
        if not (self._is_polling and isinstance(error, NoAnswerError) and self._connection is not None):
            self._retry_at = self._policy.monotonic() + self._on_error(error)

    def _disconnect(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None
        self._subscribed = False

    @staticmethod
    def _is_retryable(error: RaftKVError) -> bool:
        return isinstance(error, ConnectionLostError | NodeStoppedError) or error.code in _RETRYABLE

    def _on_error(self, error: RaftKVError) -> float:
        """Close the connection after ``error``. Return the delay before the next attempt, or record a fatal error."""
        if self._subscribed and isinstance(error, ConnectionLostError):
            self._budget = None  # the last attempt had succeeded, so start a new budget
        self._disconnect()
        budget = self._budget = self._budget or RetryBudget(self._policy)
        if isinstance(error, TlsError):
            self._nodes().failed(self._address)
        if not self._is_retryable(error) or budget.is_hopeless(self._nodes(), self._address, error):
            self._failure = error
        elif budget.left_s() <= 0:
            deadline_s = self._policy.options.deadline_s
            self._failure = NoLeaderError(f"no node streamed {self._subject} within {deadline_s:g} s: {error}")
        return 0.0 if self._failure or budget.hop() else budget.backoff_s()

"""The sans-I/O logic of pub/sub subscriptions, which move to another node when their node fails."""

from __future__ import annotations

from abc import abstractmethod
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, Generic, TypeAlias

from raftkv.client.commands import T
from raftkv.client.conversion import Word, convert_reply, text, to_bytes
from raftkv.client.errors import NoAnswerError
from raftkv.client.policy import Policy
from raftkv.client.subscription import Event, Subscription
from raftkv.client.tls import check_tls_required
from raftkv.errors import RaftKVError
from raftkv.protocol.replies import Push

Handler: TypeAlias = Callable[[dict[str, Any]], Any]
"""A function that is called with each message of one channel or pattern."""

PING: Final = b"ping"
SUBSCRIBE_COMMAND: Final = {
    b"unsubscribe": b"subscribe",
    b"punsubscribe": b"psubscribe",
    b"sunsubscribe": b"ssubscribe",
}
"""The subscribe command that each unsubscribe command reverses."""


@dataclass(slots=True, eq=False)
class ChannelCommand:
    """A subscribe, unsubscribe or PING command that the node has not confirmed yet."""

    name: bytes
    """The command's name in lower case, which is also the type of its confirmations."""
    targets: dict[bytes, Handler | None] = field(default_factory=dict)
    """The unconfirmed channels or patterns, with their handlers. For PING, the message, if any."""
    from_caller: bool = False
    """Whether a caller waits for this command. Otherwise it restores a subscription or checks a quiet connection."""
    done: bool = False
    error: RaftKVError | None = None


class ChannelState(Subscription[Event]):
    """Tracks the subscriptions of one connection, and restores them on the next connection."""

    _subject = "messages"

    def __init__(self, policy: Policy, *, decode: bool) -> None:
        super().__init__(policy, decode=decode)
        self._active: dict[bytes, dict[bytes, Handler | None]] = {name: {} for name in SUBSCRIBE_COMMAND.values()}
        """The channels or patterns that each subscribe command has added, with their handlers."""
        self._unsent: deque[ChannelCommand] = deque()
        self._unconfirmed: deque[ChannelCommand] = deque()

    @abstractmethod
    def _on_event(self, kind: bytes, content: Sequence[Any]) -> None:
        """Buffer or drop a message, a confirmation, or the reply to a caller's PING."""

    def _requests(self) -> list[list[bytes]]:
        interrupted = [command for command in self._unconfirmed if command.from_caller]
        restored = [ChannelCommand(name, dict(targets)) for name, targets in self._active.items() if targets]
        self._unconfirmed.clear()
        self._unsent.extendleft(reversed([*restored, *interrupted]))
        return self._follow_up_requests()

    def _follow_up_requests(self) -> list[list[bytes]]:
        requests = []
        while self._unsent:
            command = self._unsent.popleft()
            if not command.done:
                self._unconfirmed.append(command)
                requests.append([command.name, *command.targets])
        return requests

    def _on_replies(self, replies: Iterable[Any]) -> None:
        for reply in replies:
            if isinstance(reply, Push):
                self._on_push(reply[0], reply[1:])
            elif len(self._handshake_replies) < (expected := self._policy.hello()[1]):
                check_tls_required(self._address, [reply])
                self._handshake_replies.append(reply)
                if len(self._handshake_replies) == expected:
                    self._policy.check_handshake(self._address, self._handshake_replies)
            elif self._unconfirmed:
                self._on_plain_reply(self._unconfirmed[0], reply)

    def _on_push(self, kind: bytes, content: Sequence[Any]) -> None:
        self._subscribed, self._budget = True, None
        if self._unconfirmed and (command := self._unconfirmed[0]).name == kind:
            handler = command.targets.pop(content[0], None)
            if kind in self._active:
                self._active[kind][content[0]] = handler
            else:
                self._active[SUBSCRIBE_COMMAND[kind]].pop(content[0], None)
            if not command.targets:
                self._unconfirmed.popleft().done = True
        self._on_event(kind, content)

    def _on_plain_reply(self, command: ChannelCommand, reply: Any) -> None:
        """Handle the reply to a PING, or an error. Even an error reply to a keepalive shows that the node is alive."""
        if isinstance(reply, RaftKVError):
            if command.name != PING and (not command.from_caller or self._is_retryable(reply)):
                raise reply
            command.error = reply
        elif command.from_caller:
            self._on_event(b"pong", [None, next(iter(command.targets), b"")])
        self._subscribed, self._budget = True, None
        self._unconfirmed.popleft().done = True

    def _on_error(self, error: RaftKVError) -> float:
        if isinstance(error, NoAnswerError) and self._subscribed and not self._unconfirmed:
            self._unsent.append(ChannelCommand(PING))  # this distinguishes a quiet channel from a dead node
            return 0.0
        return super()._on_error(error)


@dataclass(frozen=True)
class Message(Generic[T]):
    """A published message. ``str()`` returns its data."""

    channel: T
    data: T

    def __str__(self) -> str:
        return text(self.data)


class ChannelSubscription(ChannelState[Message[T]]):
    """The state shared by the blocking and asyncio iterators over the messages of fixed channels."""

    def __init__(self, policy: Policy, channels: Sequence[Word], *, decode: bool) -> None:
        if not channels:
            raise ValueError("name at least one channel")
        super().__init__(policy, decode=decode)
        self._active[b"subscribe"] = dict.fromkeys(map(to_bytes, channels))

    def _on_event(self, kind: bytes, content: Sequence[Any]) -> None:
        if kind == b"message":
            self._arrived.append(content)

    def _take(self) -> Message[T]:
        return Message(*convert_reply(self._arrived.popleft(), None, decode=self._decode))

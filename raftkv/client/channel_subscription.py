"""The sans-I/O logic of pub/sub subscriptions, which move to another node when their node fails."""

from __future__ import annotations

from abc import abstractmethod
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final, Generic, TypeAlias

from raftkv.client.commands import T
from raftkv.client.conversion import Word, convert_reply, text, to_bytes
from raftkv.client.errors import NoAnswerError
from raftkv.client.policy import Policy
from raftkv.client.subscription import EventStream, Link
from raftkv.client.topology import READ_MAP, Shard
from raftkv.errors import RaftKVError
from raftkv.protocol.replies import Push

Handler: TypeAlias = Callable[[dict[str, Any]], Any]
"""A function that is called with each message of one channel or pattern."""

PING: Final = b"ping"
_WHOLE_KEYSPACE: Final = b"RAFT.KEYSPACE"
"""With ALL, the node also subscribes to the keyspace notifications of the other shards."""
RELOCATE_S: Final = 0.01
"""The pause before a shard channel is looked up again, so that disagreeing nodes cause no busy loop."""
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
    is_relocated: bool = False
    """Whether it restores a subscription to a shard channel whose slot has moved."""
    parts: list[ChannelCommand] = field(default_factory=list)

    def split(self) -> list[ChannelCommand]:
        """Return commands for one channel each, which replace this one."""
        if len(self.targets) == 1:
            return [self]
        self.parts = [replace(self, targets={name: handler}) for name, handler in self.targets.items()]
        return self.parts

    @property
    def may_notify(self) -> bool:
        """Whether it may subscribe to keyspace notifications. The node looks closer."""
        if self.name == b"psubscribe":
            return any(name[:1] in b"_*?[\\" for name in self.targets)
        return self.name == b"subscribe" and any(name.startswith(b"__key") for name in self.targets)

    def is_settled(self) -> bool:
        """Return whether the command, or each of its parts, has been confirmed or has failed."""
        if self.parts and all(part.done for part in self.parts):
            self.error, self.done = next((part.error for part in self.parts if part.error), None), True
        return self.done


class ChannelState(Link):
    """Tracks the subscriptions of one connection, and restores them on the next connection."""

    _subject = "messages"

    def __init__(self, policy: Policy, shard: int | None = None) -> None:
        super().__init__(policy, shard)
        self._misplaced: deque[ChannelCommand] = deque()
        """Subscriptions to shard channels that belong on another link."""
        self._active: dict[bytes, dict[bytes, Handler | None]] = {name: {} for name in SUBSCRIBE_COMMAND.values()}
        """The channels or patterns that each subscribe command has added, with their handlers."""
        self._unsent: deque[ChannelCommand] = deque()
        self._unconfirmed: deque[ChannelCommand] = deque()
        self._attempts = 0
        """The connections that were tried since the last one that worked."""

    @abstractmethod
    def _on_event(self, kind: bytes, content: Sequence[Any]) -> None:
        """Buffer or drop a message, a confirmation, or the reply to a caller's PING."""

    def _pick(self) -> str:
        """After each round of the shard's nodes, try another shard, since this one may be removed and shut down."""
        nodes, self._attempts = self._nodes(), self._attempts + 1
        rounds, position = divmod(self._attempts, len(nodes.known) + 1)
        others = [shard.nodes for shard in self._policy.topology.active() if shard.nodes is not nodes]
        if position == 0 and others and self._policy.topology.has_map:
            nodes = others[(rounds - 1) % len(others)]
        return nodes.pick(spread=True)

    def _accepts(self, shard: Shard) -> bool:
        """Any shard but a removed one has all plain channels, and can redirect the shard channels of a removed one."""
        if self._shard is not None and self._policy.topology.shards[self._shard].retired:
            self._shard = None
        return not shard.retired and self._shard in {None, shard.number}

    def _requests(self) -> list[list[bytes]]:
        interrupted = [command for command in self._unconfirmed if command.from_caller or command.is_relocated]
        restored = [ChannelCommand(name, dict(targets)) for name, targets in self._active.items() if targets]
        self._unconfirmed.clear()
        self._unsent.extendleft(reversed([*restored, *interrupted]))
        return self._follow_up_requests()

    def _has_follow_up(self) -> bool:
        return bool(self._unsent)

    def _follow_up_requests(self) -> list[list[bytes]]:
        requests = []
        while self._unsent:
            command = self._unsent.popleft()
            if not command.done:
                if command.may_notify:
                    self._unconfirmed.append(ChannelCommand(_WHOLE_KEYSPACE))
                    requests.append([_WHOLE_KEYSPACE, b"ALL"])
                self._unconfirmed.append(command)
                requests.append([command.name, *command.targets])
        return requests

    def _on_replies(self, replies: Iterable[Any]) -> None:
        for reply in replies:
            if isinstance(reply, Push):
                self._on_push(reply[0], reply[1:])
            elif not self._on_handshake_reply(reply) and self._unconfirmed:
                self._on_plain_reply(self._unconfirmed[0], reply)

    def _on_push(self, kind: bytes, content: Sequence[Any]) -> None:
        self._subscribed, self._budget, self._attempts = True, None, 0
        command = self._unconfirmed[0] if self._unconfirmed else None
        if kind == b"sunsubscribe" and not (command and command.name == kind and content[0] in command.targets):
            if content[0] in self._active[b"ssubscribe"]:  # its slot has moved
                self._relocate(ChannelCommand(b"ssubscribe", {content[0]: self._active[b"ssubscribe"][content[0]]}))
            return
        if command is not None and command.name == kind:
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
        if command.name == _WHOLE_KEYSPACE:  # a node that refuses it still reports on its own shard
            self._unconfirmed.popleft()
            return
        if command.name == READ_MAP[0]:
            self._load_map(reply)
        elif command.name == b"ssubscribe" and reply.code in {"MOVED", "CROSSSLOT"}:
            self._relocate(self._unconfirmed.popleft())
            return
        elif isinstance(reply, RaftKVError):
            if command.name != PING and (not command.from_caller or self._is_retryable(reply)):
                raise reply
            command.error = reply
        elif command.from_caller:
            self._on_event(b"pong", [None, next(iter(command.targets), b"")])
        self._subscribed, self._budget, self._attempts = True, None, 0
        self._unconfirmed.popleft().done = True

    def _relocate(self, command: ChannelCommand) -> None:
        """Hand a subscription to the shard that owns its channels, once this node has sent its slot map."""
        if not command.from_caller:
            command.is_relocated = True
            for channel in command.targets:
                self._active[b"ssubscribe"].pop(channel, None)
        self._misplaced.append(command)
        self._policy.topology.sharded = True
        if not any(item.name == READ_MAP[0] for item in self._unsent):
            self._unsent.append(ChannelCommand(READ_MAP[0]))
            self._retry_at = self._policy.monotonic() + RELOCATE_S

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


class ChannelSubscription(ChannelState, EventStream[Message[T]]):
    """The state shared by the blocking and asyncio iterators over the messages of fixed channels."""

    def __init__(self, policy: Policy, channels: Sequence[Word], *, decode: bool) -> None:
        if not channels:
            raise ValueError("name at least one channel")
        super().__init__(policy)
        self._decode = decode
        self._arrived: deque[Sequence[Any]] = deque()
        self._active[b"subscribe"] = dict.fromkeys(map(to_bytes, channels))

    def _on_event(self, kind: bytes, content: Sequence[Any]) -> None:
        if kind == b"message":
            self._arrived.append(content)

    def _links(self) -> Sequence[Link]:
        return [self]

    def _has_event(self) -> bool:
        return bool(self._arrived)

    def _has_started(self) -> bool:
        return self._subscribed or bool(self._arrived)

    def _fail(self, error: RaftKVError) -> None:
        self._on_error(error)

    def _take(self) -> Message[T]:
        return Message(*convert_reply(self._arrived.popleft(), None, decode=self._decode))

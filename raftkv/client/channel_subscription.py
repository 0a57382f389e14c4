"""The sans-I/O logic of a pub/sub subscription that moves to another node when its node fails."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Generic

from raftkv.client.commands import T
from raftkv.client.conversion import Word, convert_reply, text, to_argv
from raftkv.client.errors import NoAnswerError
from raftkv.client.policy import Policy
from raftkv.client.subscription import Subscription
from raftkv.client.tls import check_tls_required
from raftkv.errors import RaftKVError
from raftkv.protocol.encoder import encode_command
from raftkv.protocol.replies import Push


@dataclass(frozen=True)
class Message(Generic[T]):
    """A published message. ``str()`` returns its data."""

    channel: T
    data: T

    def __str__(self) -> str:
        return text(self.data)


class ChannelSubscription(Subscription[Message[T]]):
    """The state shared by the blocking and asyncio iterators over messages."""

    _subject = "messages"

    def __init__(self, policy: Policy, channels: Sequence[Word], *, decode: bool) -> None:
        if not channels:
            raise ValueError("name at least one channel")
        super().__init__(policy, decode=decode)
        self._command = to_argv(["SUBSCRIBE", *channels])
        self._quiet = False
        """Whether the last read timed out. A PING then distinguishes a quiet channel from a dead node."""

    def _request(self) -> list[bytes]:
        return self._command

    def _keepalive(self) -> bytes:
        return encode_command([b"PING"]) if self._quiet else b""

    def _take(self) -> Message[T]:
        return Message(*convert_reply(self._arrived.popleft(), None, decode=self._decode))

    def _on_replies(self, replies: Iterable[Any]) -> None:
        self._quiet = False
        for reply in replies:
            if isinstance(reply, Push):
                kind, *content = reply
                if kind == b"message":
                    self._arrived.append(content)
                self._subscribed, self._budget = True, None
            elif len(self._handshake_replies) < (expected := self._policy.hello()[1]):
                check_tls_required(self._address, [reply])
                self._handshake_replies.append(reply)
                if len(self._handshake_replies) == expected:
                    self._policy.check_handshake(self._address, self._handshake_replies)
            elif (
                isinstance(reply, RaftKVError) and not self._subscribed
            ):  # once subscribed, even an error reply to PING shows liveness
                raise reply

    def _on_error(self, error: RaftKVError) -> float:
        self._quiet = isinstance(error, NoAnswerError) and self._subscribed and not self._quiet
        return 0.0 if self._quiet else super()._on_error(error)

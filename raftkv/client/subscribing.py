"""The sans-I/O logic of a pub/sub subscription that moves to another node when its node fails."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Generic

from raftkv.client.commands import T
from raftkv.client.errors import NoAnswerError
from raftkv.client.listening import Listening
from raftkv.client.policy import Policy
from raftkv.client.tls import check_let_in
from raftkv.client.words import Word, shaped, text, to_words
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


class Subscribing(Listening[Message[T]]):
    """The state shared by the blocking and asyncio iterators over messages."""

    _subject = "messages"

    def __init__(self, policy: Policy, channels: Sequence[Word], *, decode: bool) -> None:
        if not channels:
            raise ValueError("name at least one channel")
        super().__init__(policy, decode=decode)
        self._words = to_words(["SUBSCRIBE", *channels])
        self._quiet = False
        """Whether the last read timed out. A PING then distinguishes a quiet channel from a dead node."""

    def _request(self) -> list[bytes]:
        return self._words

    def _go_on(self) -> bytes:
        return encode_command([b"PING"]) if self._quiet else b""

    def _take(self) -> Message[T]:
        return Message(*shaped(self._arrived.popleft(), None, decode=self._decode))

    def _hear(self, said: Iterable[Any]) -> None:
        self._quiet = False
        for one in said:
            if isinstance(one, Push):
                kind, *content = one
                if kind == b"message":
                    self._arrived.append(content)
                self._watches, self._budget = True, None
            elif len(self._greeting) < (replies := self._policy.hello()[1]):
                check_let_in(self._address, [one])
                self._greeting.append(one)
                if len(self._greeting) == replies:
                    self._policy.greeted(self._address, self._greeting)
            elif isinstance(one, RaftKVError) and not self._watches:  # once subscribed, even an error reply to PING shows liveness
                raise one

    def _lost(self, error: RaftKVError) -> float:
        self._quiet = isinstance(error, NoAnswerError) and self._watches and not self._quiet
        return 0.0 if self._quiet else super()._lost(error)

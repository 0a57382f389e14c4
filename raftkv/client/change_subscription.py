"""The sans-I/O logic of a change stream: tracks the log index to resume from, and handles compacted history."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Final, Generic

from raftkv.client.commands import T
from raftkv.client.conversion import Word, convert_reply, to_bytes
from raftkv.client.errors import ResponseError
from raftkv.client.policy import Policy
from raftkv.client.subscription import Subscription
from raftkv.client.tls import check_tls_required
from raftkv.errors import NoLeaderError, RaftKVError
from raftkv.protocol.replies import Push

_TOO_OLD: Final = "TOOOLD"


@dataclass(frozen=True)
class Change(Generic[T]):
    """A change to a key, with the key's state immediately afterwards."""

    index: int
    """The index of the log entry. One entry may produce several changes."""
    key: T
    cause: str
    """The name of the command in lower case, or ``expired``."""
    type: str
    """The key's type as TYPE reports it; ``none`` if the key was removed."""
    value: T | None
    """The new value if the key is a string, otherwise None."""
    expires_ms: int | None
    """The key's expiry time in milliseconds since the epoch, if any."""


class ChangeSubscription(Subscription[Change[T]]):
    """The state shared by the blocking and asyncio iterators over changes."""

    _subject = "changes"

    def __init__(
        self, policy: Policy, keys: Iterable[Word], prefix: Word | list[Word] | None, after: int | None, *, decode: bool
    ) -> None:
        prefixes: list[Word] = prefix if isinstance(prefix, list) else [] if prefix is None else [prefix]
        named = [*((b"KEY", key) for key in keys), *((b"PREFIX", prefix) for prefix in prefixes)]
        if not named:
            raise ValueError('name a key or a prefix; prefix="" stands for all keys')
        super().__init__(policy, decode=decode)
        self._watch_args = [to_bytes(word) for pair in named for word in pair]
        self._received_index = after
        """The log index up to which all changes have been received."""
        self._too_old: dict[str, RaftKVError] = {}

    @property
    def index(self) -> int | None:
        """The log index up to which all changes have been delivered; pass it as ``after`` to resume. None at first."""
        return self._arrived[0][0] - 1 if self._arrived else self._received_index

    def _take(self) -> Change[T]:
        index, (key, cause, kind, value, expires_ms) = self._arrived.popleft()
        key, value = convert_reply([key, value], None, decode=self._decode)
        return Change(index, key, cause.decode(), kind.decode(), value, expires_ms)

    def _requests(self) -> list[list[bytes]]:
        start: list[bytes] = [] if self._received_index is None else [b"FROM", b"%d" % (self._received_index + 1)]
        return [[b"RAFT.WATCH", *self._watch_args, *start]]

    def _on_replies(self, replies: Iterable[Any]) -> None:
        for reply in replies:
            if isinstance(reply, Push):
                kind, index, content = reply
                if index != self._received_index:
                    self._received_index, self._budget, self._too_old = index, None, {}
                if kind == b"unwatched":
                    raise ResponseError(content.decode())
                # Once the connection has outlasted the retry budget, it counts as stable even if no changes arrived.
                if self._budget is not None and self._budget.left_s() <= 0:
                    self._budget = None
                self._arrived.extend((index, row) for row in content)
            elif len(self._handshake_replies) < self._policy.hello()[1]:
                check_tls_required(self._address, [reply])
                self._handshake_replies.append(reply)
            else:
                self._policy.check_handshake(self._address, self._handshake_replies)
                if isinstance(reply, RaftKVError):
                    raise reply
                self._received_index, self._subscribed = reply, True

    def _on_error(self, error: RaftKVError) -> float:
        pause_s = super()._on_error(error)
        if error.code == _TOO_OLD:
            self._too_old[self._address] = error
        if len(self._too_old) >= len(self._policy.nodes.known):
            self._failure = error
        elif self._too_old and isinstance(self._failure, NoLeaderError):  # more informative than a timeout
            self._failure = next(iter(self._too_old.values()))
        return 0.0 if self._failure else pause_s

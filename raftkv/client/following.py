"""The sans-I/O logic of a change stream: tracks the log index to resume from, and handles compacted history."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Final, Generic

from raftkv.client.commands import T
from raftkv.client.errors import ResponseError
from raftkv.client.listening import Listening
from raftkv.client.policy import Policy
from raftkv.client.tls import check_let_in
from raftkv.client.words import Word, shaped, to_bytes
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


class Following(Listening[Change[T]]):
    """The state shared by the blocking and asyncio iterators over changes."""

    _subject = "changes"

    def __init__(
        self, policy: Policy, keys: Iterable[Word], prefix: Word | list[Word] | None, after: int | None, *, decode: bool
    ) -> None:
        prefixes: list[Word] = prefix if isinstance(prefix, list) else [] if prefix is None else [prefix]
        named = [*((b"KEY", one) for one in keys), *((b"PREFIX", one) for one in prefixes)]
        if not named:
            raise ValueError('name a key or a prefix; prefix="" stands for all keys')
        super().__init__(policy, decode=decode)
        self._words = [to_bytes(word) for pair in named for word in pair]
        self._heard = after
        """The log index up to which all changes have been received."""
        self._too_old: dict[str, RaftKVError] = {}

    @property
    def index(self) -> int | None:
        """The log index up to which all changes have been delivered; pass it as ``after`` to resume. None at first."""
        return self._arrived[0][0] - 1 if self._arrived else self._heard

    def _take(self) -> Change[T]:
        index, (key, cause, kind, value, expires_ms) = self._arrived.popleft()
        key, value = shaped([key, value], None, decode=self._decode)
        return Change(index, key, cause.decode(), kind.decode(), value, expires_ms)

    def _request(self) -> list[bytes]:
        start: list[bytes] = [] if self._heard is None else [b"FROM", b"%d" % (self._heard + 1)]
        return [b"RAFT.WATCH", *self._words, *start]

    def _hear(self, said: Iterable[Any]) -> None:
        for one in said:
            if isinstance(one, Push):
                kind, index, content = one
                if index != self._heard:
                    self._heard, self._budget, self._too_old = index, None, {}
                if kind == b"unwatched":
                    raise ResponseError(content.decode())
                if self._budget is not None and self._budget.left_s() <= 0:  # no changes, but the connection has proved stable
                    self._budget = None
                self._arrived.extend((index, row) for row in content)
            elif len(self._greeting) < self._policy.hello()[1]:
                check_let_in(self._address, [one])
                self._greeting.append(one)
            else:
                self._policy.greeted(self._address, self._greeting)
                if isinstance(one, RaftKVError):
                    raise one
                self._heard, self._watches = one, True

    def _lost(self, error: RaftKVError) -> float:
        pause_s = super()._lost(error)
        if error.code == _TOO_OLD:
            self._too_old[self._address] = error
        if len(self._too_old) >= len(self._policy.nodes):
            self._failure = error
        elif self._too_old and isinstance(self._failure, NoLeaderError):  # more informative than a timeout
            self._failure = next(iter(self._too_old.values()))
        return 0.0 if self._failure else pause_s

"""Following changes from node to node: where to ask, from which entry on, and when to give up. No I/O."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Final, Generic

from raftkv.client.commands import T
from raftkv.client.errors import ClosedError, ConnectionLostError, ResponseError, TlsError
from raftkv.client.policy import Budget, Policy
from raftkv.client.tls import check_let_in
from raftkv.client.words import Word, shaped, to_bytes
from raftkv.errors import NodeStoppedError, NoLeaderError, RaftKVError
from raftkv.protocol.encoder import encode_command
from raftkv.protocol.replies import Push

SILENCE_S_MIN: Final = 2.0
"""A node says something twice a second."""
_TOO_OLD: Final = "TOOOLD"
_ELSEWHERE: Final = frozenset({"CLUSTERDOWN", "TRYAGAIN", "LOADING", "MISCONF", "UNKNOWN", _TOO_OLD})
"""Another node, or a later attempt, may do better."""


@dataclass(frozen=True)
class Change(Generic[T]):
    """A key, right after something has happened to it."""

    index: int
    """The entry of the log, which may have several changes."""
    key: T
    cause: str
    """The name of the command in lower case, or ``expired``."""
    type: str
    """As TYPE says it; ``none``: the key is gone."""
    value: T | None
    """Of a string."""
    expires_ms: int | None
    """Since 1970."""


class Following(Generic[T]):
    """What the blocking and the asyncio iterator over changes have in common."""

    def __init__(
        self, policy: Policy, keys: Iterable[Word], prefix: Word | list[Word] | None, after: int | None, *, decode: bool
    ) -> None:
        prefixes: list[Word] = prefix if isinstance(prefix, list) else [] if prefix is None else [prefix]
        named = [*((b"KEY", one) for one in keys), *((b"PREFIX", one) for one in prefixes)]
        if not named:
            raise ValueError('name a key or a prefix; prefix="" stands for all keys')
        self._words = [to_bytes(word) for pair in named for word in pair]
        self._policy = policy
        self._decode = decode
        self._heard = after
        """All changes up to this entry have arrived."""
        self._arrived: deque[tuple[int, list[Any]]] = deque()
        self._address = ""
        self._connection: Any = None
        self._greeting: list[Any] = []
        self._watches = False
        self._budget: Budget | None = None
        """Since the first failure that no progress has followed."""
        self._too_old: dict[str, RaftKVError] = {}
        self._failure: RaftKVError | None = None
        """Raised when all that arrived before it has been handed out."""
        self._silence_s = max(SILENCE_S_MIN, policy.options.attempt_timeout_s)

    @property
    def index(self) -> int | None:
        """All changes up to this entry have been handed out: ``after=index`` goes on from here. None before the start."""
        return self._arrived[0][0] - 1 if self._arrived else self._heard

    def close(self) -> None:
        """End the watch, as leaving its ``with`` block does."""
        self._lost(ClosedError("the watch has ended"))

    def _take(self) -> Change[T]:
        index, (key, cause, kind, value, expires_ms) = self._arrived.popleft()
        key, value = shaped([key, value], None, decode=self._decode)
        return Change(index, key, cause.decode(), kind.decode(), value, expires_ms)

    def _begin(self) -> bytes:
        """Choose a node; what to say to it."""
        self._address, self._greeting = self._policy.nodes.pick(spread=True), []
        start: list[bytes] = [] if self._heard is None else [b"FROM", b"%d" % (self._heard + 1)]
        return self._policy.hello()[0] + encode_command([b"RAFT.WATCH", *self._words, *start])

    def _hear(self, said: Iterable[Any]) -> None:
        """Raises RaftKVError when this connection is of no use any more."""
        for one in said:
            if isinstance(one, Push):
                kind, index, content = one
                if index != self._heard:
                    self._heard, self._budget, self._too_old = index, None, {}
                if kind == b"unwatched":
                    raise ResponseError(content.decode())
                if self._budget is not None and self._budget.left_s() <= 0:  # nothing happens, and the node lasts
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
        if error.code == _TOO_OLD:
            self._too_old[self._address] = error
        passes = isinstance(error, ConnectionLostError | NodeStoppedError) or error.code in _ELSEWHERE
        if not passes or budget.is_hopeless(self._address, error) or len(self._too_old) >= len(self._policy.nodes):
            self._failure = error
        elif budget.left_s() <= 0:
            late = NoLeaderError(f"no node told of changes within {self._policy.options.deadline_s:g} s: {error}")
            self._failure = next(iter(self._too_old.values()), late)
        return 0.0 if self._failure or budget.hop() else budget.backoff_s()

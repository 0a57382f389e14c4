"""The log indexes that a client's reads must have reached, by shard."""

from __future__ import annotations

import threading

from raftkv.protocol.tokens import parse_token


class ReadTokens:
    """Combines the tokens given to ``read_after``. Thread-safe.

    A token says nothing about a shard that it does not name, and the keys that it covers may have moved there. Such a
    shard needs a read barrier first, whose index then stands in for the token.
    """

    def __init__(self) -> None:
        self.generation = 0
        """The number of tokens so far."""
        self._indexes: dict[int, int] = {}
        self._covered: set[int] = set()
        self._lock = threading.Lock()

    def copy(self) -> ReadTokens:
        """Return the same requirements under a new lock."""
        tokens = ReadTokens()
        tokens.generation, tokens._indexes, tokens._covered = self.generation, dict(self._indexes), set(self._covered)
        return tokens

    def add(self, token: int | str | bytes) -> None:
        """Require ``token`` as well as all earlier ones. Raises ValueError if it is malformed."""
        indexes = parse_token(token if isinstance(token, bytes) else str(token).encode())
        with self._lock:
            self._raise_to(indexes)
            self._covered = self._covered & indexes.keys() if self.generation else set(indexes)
            self.generation += 1

    def needs_barrier(self, shard: int) -> bool:
        """Return whether some token did not name ``shard``, and the shard has passed no barrier since."""
        return bool(self.generation) and shard not in self._covered

    def passed_barrier(self, generation: int, token: bytes) -> None:
        """Record the reply to a RAFT.TOKEN that was sent in ``generation``."""
        indexes = parse_token(token)
        with self._lock:
            self._raise_to(indexes)
            if generation == self.generation:
                self._covered |= indexes.keys()

    def command(self, shard: int) -> tuple[bytes, ...]:
        """Return the READ command that precedes reads from ``shard``."""
        if self.needs_barrier(shard):
            return b"READ", b"LINEARIZABLE"
        index = self._indexes.get(shard, 0)
        return b"READ", b"AT", b"LEAST", b"%d:%d" % (shard, index) if shard else b"%d" % index

    def _raise_to(self, indexes: dict[int, int]) -> None:
        for shard, index in indexes.items():
            self._indexes[shard] = max(index, self._indexes.get(shard, 0))

"""The sans-I/O logic of the iterators over changes, which follow all shards (:mod:`raftkv.protocol.change_merge`)."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Generic

from raftkv.client.change_stream import ChangeStream
from raftkv.client.commands import T
from raftkv.client.conversion import Word, convert_reply, to_bytes
from raftkv.client.policy import Policy
from raftkv.client.subscription import EventStream, Link
from raftkv.errors import RaftKVError
from raftkv.protocol.change_merge import ChangeMerger
from raftkv.protocol.tokens import parse_token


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
    shard: int = 0
    """The shard whose log ``index`` belongs to."""


class ChangeSubscription(EventStream[Change[T]]):
    """The state shared by the blocking and asyncio iterators over changes."""

    def __init__(
        self,
        policy: Policy,
        keys: Iterable[Word],
        prefix: Word | list[Word] | None,
        after: int | str | None,
        *,
        decode: bool,
    ) -> None:
        prefixes: list[Word] = prefix if isinstance(prefix, list) else [] if prefix is None else [prefix]
        named = [*((b"KEY", key) for key in keys), *((b"PREFIX", prefix) for prefix in prefixes)]
        if not named:
            raise ValueError('name a key or a prefix; prefix="" stands for all keys')
        self._decode = decode
        new_stream = partial(ChangeStream, policy, [to_bytes(word) for pair in named for word in pair])
        self._merger = ChangeMerger(new_stream, None if after is None else parse_token(to_bytes(after)))

    @property
    def index(self) -> int | str | None:
        """The position up to which all changes have been delivered; pass it as ``after`` to resume. None at first.

        It is a log index, or on a sharded cluster a string with one index per shard.
        """
        if self._merger.is_starting:
            return None
        position = self._merger.position
        return position if isinstance(position, int) else position.decode()

    def _links(self) -> Sequence[Link]:
        return [*filter(self._merger.needs_input, self._merger.streams.values())]

    def _has_started(self) -> bool:
        if self._has_event():
            return True
        return not self._merger.is_starting and all(link._subscribed for link in self._links())

    def _has_event(self) -> bool:
        return self._merger.next_stream() is not None

    def _take(self) -> Change[T]:
        stream = self._merger.next_stream()
        assert stream is not None, "there is an event"
        index, (key, cause, kind, value, expires_ms) = stream.entries.popleft()
        key, value = convert_reply([key, value], None, decode=self._decode)
        return Change(index, key, cause.decode(), kind.decode(), value, expires_ms, stream.shard)

    def _fail(self, error: RaftKVError) -> None:
        self._has_event()  # adds the streams of newly named shards
        for stream in self._merger.streams.values():
            stream._on_error(error)

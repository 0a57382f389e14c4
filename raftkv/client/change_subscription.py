"""Merges the change streams of all shards, without I/O, so that each key's changes stay in order when its slot moves.

A shard's stream has a marker wherever the shard gave or took slots. At a take, the stream is held until the source's
stream has been delivered up to the give with the same epoch. A give always precedes its take, so the streams cannot wait
for each other in a cycle. Each stream begins with the shard's epochs at that point of its log, so one log index per shard
is enough to resume.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final, Generic

from raftkv.client.change_stream import ChangeStream, Marker
from raftkv.client.commands import T
from raftkv.client.conversion import Word, convert_reply, to_bytes
from raftkv.client.policy import Policy
from raftkv.client.subscription import EventStream, Link
from raftkv.errors import RaftKVError
from raftkv.protocol.slots import SLOTS
from raftkv.protocol.tokens import format_token, parse_token

ENDED: Final = 10**18 - 1
"""The position in the stream of a retired shard once all its changes have been delivered."""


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
        self._policy = policy
        self._decode = decode
        self._watch_args = [to_bytes(word) for pair in named for word in pair]
        self._streams: dict[int, ChangeStream] = {}
        self._is_starting = after is None
        """Whether the streams are still agreeing on where "now" is."""
        self._next_shard = 0
        """The shard whose change is delivered next."""
        positions = {} if after is None else parse_token(to_bytes(after))
        self._add(0, None if after is None else 0)
        for shard, index in positions.items():
            self._add(shard, index)

    @property
    def index(self) -> int | str | None:
        """The position up to which all changes have been delivered; pass it as ``after`` to resume. None at first.

        It is a log index, or on a sharded cluster a string with one index per shard.
        """
        if self._is_starting:
            return None
        positions = {shard: _position(stream) for shard, stream in self._streams.items()}
        return format_token(positions).decode() if len(positions) > 1 else positions[0]

    def _add(self, shard: int, after: int | None) -> None:
        stream = self._streams[shard] = ChangeStream(self._policy, shard, self._watch_args, after)
        stream.has_ended = after == ENDED

    def _settle(self) -> None:
        """Add a stream for each newly named shard, and finish the start once all streams have one."""
        for stream in [stream for stream in self._streams.values() if stream.peers]:
            peers, stream.peers = stream.peers, {}
            for shard, retired in peers.items():
                if shard not in self._streams:  # after the start, it is a new shard, whose whole log is news
                    self._add(shard, ENDED if retired else None if self._is_starting else 0)
        if self._is_starting and all(stream.received_index is not None for stream in self._streams.values()):
            early = _started_before_a_move(self._streams)
            for stream in early:
                stream.restart()
            self._is_starting = bool(early)

    def _links(self) -> Sequence[Link]:
        """Leave out the streams that are held at a marker, so that they do not fill the memory."""
        return [stream for stream in self._streams.values() if self._needs_io(stream)]

    def _needs_io(self, stream: ChangeStream) -> bool:
        if self._is_starting:
            return stream.received_index is None
        return not stream.entries and not stream.has_ended

    def _has_started(self) -> bool:
        if self._has_event():
            return True
        return not self._is_starting and all(link._subscribed for link in self._links())

    def _has_event(self) -> bool:
        if self._is_next_ready():
            return True
        self._settle()
        is_released = not self._is_starting
        while is_released:
            is_released = False
            for shard, stream in self._streams.items():
                while stream.entries and self._may_pass(stream.entries[0][1]):
                    stream.pass_marker()
                    is_released = True
                self._next_shard = shard
                if self._is_next_ready():
                    return True
        return False

    def _is_next_ready(self) -> bool:
        entries = self._streams[self._next_shard].entries
        return bool(entries) and not self._is_starting and not isinstance(entries[0][1], Marker)

    def _may_pass(self, item: object) -> bool:
        return isinstance(item, Marker) and (item.kind != b"take" or self._streams[item.other].has_given(item))

    def _take(self) -> Change[T]:
        index, (key, cause, kind, value, expires_ms) = self._streams[self._next_shard].entries.popleft()
        key, value = convert_reply([key, value], None, decode=self._decode)
        return Change(index, key, cause.decode(), kind.decode(), value, expires_ms, self._next_shard)

    def _fail(self, error: RaftKVError) -> None:
        self._has_event()  # adds the streams of newly named shards
        for stream in self._streams.values():
            stream._on_error(error)


def _position(stream: ChangeStream) -> int:
    return ENDED if stream.has_ended and not stream.entries else stream.delivered_index or 0


def _started_before_a_move(streams: dict[int, ChangeStream]) -> list[ChangeStream]:
    """Return the streams that started while their shard owned a slot that had moved on when another stream started.

    They would deliver changes from before the move, while the first changes after it would be missing.
    """
    if len(streams) == 1:
        return []
    newest = [0] * SLOTS
    ranges = [item for stream in streams.values() for item in stream.start_ranges]
    for first, last, _, epoch in sorted(ranges, key=lambda item: item[3]):
        newest[first : last + 1] = [epoch] * (last + 1 - first)
    return [
        stream
        for shard, stream in streams.items()
        if any(owner == shard and max(newest[a : z + 1]) > epoch for a, z, owner, epoch in stream.start_ranges)
    ]

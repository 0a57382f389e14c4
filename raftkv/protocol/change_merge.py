"""Merges the change streams of all shards, without I/O, so that each key's changes stay in order when its slot moves.

A shard's stream (RAFT.WATCH ... MOVES) has a marker wherever the shard gave or took slots. At a take, the stream is held
until the source's stream has been delivered up to the give with the same epoch. A give always precedes its take, so the
streams cannot wait for each other in a cycle. Each stream begins with the shard's epochs at that point of its log, so one
log index per shard is enough to resume.

A change of the placement rules gives keys to other shards without a move. Its revision counts as the epoch of one more slot,
RULES, which each shard gives and then awaits from all shards. Earlier releases ignore an ``await``.

The Python client and the proxy each add their own connections to this.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, Generic, NamedTuple, TypeVar

from raftkv.protocol.slots import SLOTS
from raftkv.protocol.tokens import format_token

RULES: Final = SLOTS
ENDED: Final = 10**18 - 1
"""The position in the stream of a retired shard once all its changes have been delivered."""


class Marker(NamedTuple):
    """A new epoch of a range of slots. ``kind`` is ``give``, ``take``, ``await`` or ``known``; see RAFT.WATCH."""

    kind: bytes
    first: int
    last: int
    other: int
    epoch: int


class ShardStream:
    """What has arrived from one shard, or from an unsharded cluster."""

    def __init__(self, shard: int, after: int | None) -> None:
        self.shard = shard
        self.entries: deque[tuple[int, Any]] = deque()
        """The undelivered changes and markers, each with its log index."""
        self.received_index = after
        """The log index up to which all changes have been received. None until the stream has started."""
        self.start_ranges: list[list[int]] = []
        """The shard's slot map (first, last, shard, epoch) when the stream started."""
        self.rules_seen = 0
        """The newest revision of the rules that any shard is known to have had before this stream started."""
        self._epochs: list[int] = []
        self.peers: dict[int, bool] = {}
        """The other shards that the stream has named, and whether each was retired."""
        self.has_ended = after == ENDED
        """Whether the shard is retired and has sent its last change."""

    @property
    def position(self) -> int:
        """The log index up to which all changes have been delivered."""
        if self.entries:
            return self.entries[0][0] - 1
        return ENDED if self.has_ended else self.received_index or 0

    def watch_command(self, watch_args: Sequence[bytes], *, sharded: bool) -> list[bytes]:
        """Return the command that starts or resumes the stream."""
        start: list[bytes] = [] if self.received_index is None else [b"FROM", b"%d" % (self.received_index + 1)]
        return [b"RAFT.WATCH", *watch_args, *start, *([b"MOVES"] if sharded else [])]

    def on_started(self, reply: Any) -> None:
        """Take the successful reply to :meth:`watch_command`."""
        if isinstance(reply, dict):
            if self.received_index is None:
                self.start_ranges = reply[b"slots"]
                self.peers |= {number: bool(retired) for number, retired in reply[b"shards"]}
            self.entries.extend((reply[b"index"] + 1, Marker(b"known", *item)) for item in reply[b"slots"])
            reply = reply[b"index"]
        self.received_index = reply

    def on_changes(self, index: int, rows: Sequence[Any], markers: Sequence[Any] = ()) -> None:
        """Take the contents of a ``changes`` message."""
        self.received_index = index
        for marker in map(Marker._make, markers):
            if marker.kind == b"known":
                self.entries.append((index + 1, marker))
            else:
                self.entries.append((index, marker))
                self.peers[marker.other] = False
        self.entries.extend((index, row) for row in rows)

    def pass_marker(self) -> None:
        """Remove the marker at the head of the stream."""
        marker, self._epochs = self.entries.popleft()[1], self._epochs or [0] * (RULES + 1)
        self._epochs[marker.first : marker.last + 1] = [marker.epoch] * (marker.last + 1 - marker.first)

    def has_given(self, take: Marker) -> bool:
        """Return whether this stream has been delivered up to the give that belongs to another shard's ``take``."""
        return (self.has_ended and not self.entries) or (bool(self._epochs) and self._epochs[take.first] >= take.epoch)

    def restart(self) -> None:
        """Forget what has arrived, and start again from now. A subclass also drops its connection."""
        self.entries.clear()
        self.received_index = None


S = TypeVar("S", bound=ShardStream)


class ChangeMerger(Generic[S]):
    """Decides which streams there are, and whose changes may be delivered next."""

    def __init__(self, new_stream: Callable[[int, int | None], S], after: Mapping[int, int] | None) -> None:
        """``after`` has a log index per shard, or is None to start from now. ``new_stream`` takes a shard and its index."""
        self._new_stream = new_stream
        positions: dict[int, int | None] = {0: None} if after is None else {0: 0, **after}
        self.streams = {shard: new_stream(shard, index) for shard, index in positions.items()}
        self.is_starting = after is None
        """Whether the streams are still agreeing on where "now" is."""
        self._current = self.streams[0]

    @property
    def position(self) -> int | bytes:
        """The point up to which all changes have been delivered: a log index, or a token if there are several shards."""
        if len(self.streams) == 1:
            return self.streams[0].position
        return format_token({shard: stream.position for shard, stream in self.streams.items()})

    def needs_input(self, stream: S) -> bool:
        """Return whether to read from a stream. One that is held at a marker is not read, and so fills no memory."""
        if self.is_starting:
            return stream.received_index is None
        return not stream.entries and not stream.has_ended

    def next_stream(self) -> S | None:
        """Return a stream whose first entry is a change that may be delivered, if there is one."""
        if self._is_ready(self._current):
            return self._current
        self._settle()
        is_released = not self.is_starting
        while is_released:
            is_released = False
            for stream in self.streams.values():
                while stream.entries and self._may_pass(stream.entries[0][1]):
                    stream.pass_marker()
                    is_released = True
                if self._is_ready(stream):
                    self._current = stream
                    return stream
        return None

    def _settle(self) -> None:
        """Add a stream for each newly named shard, and finish the start once all streams have one."""
        for stream in [stream for stream in self.streams.values() if stream.peers]:
            peers, stream.peers = stream.peers, {}
            for shard, retired in peers.items():
                if shard not in self.streams:  # after the start, it is a new shard, whose whole log is news
                    self.streams[shard] = self._new_stream(shard, ENDED if retired else None if self.is_starting else 0)
        if self.is_starting and all(stream.received_index is not None for stream in self.streams.values()):
            early = _started_before_a_move(self.streams) or _started_before_new_rules([*self.streams.values()])
            for stream in early:
                stream.restart()
            self.is_starting = bool(early)

    def _is_ready(self, stream: S) -> bool:
        return bool(stream.entries) and not self.is_starting and not isinstance(stream.entries[0][1], Marker)

    def _may_pass(self, item: object) -> bool:
        if not isinstance(item, Marker):
            return False
        return item.kind not in {b"take", b"await"} or self.streams[item.other].has_given(item)


def _started_before_new_rules(streams: list[S]) -> list[S]:
    """Like :func:`_started_before_a_move`. Revisions may differ for good, so each one restarts a stream only once."""
    revisions = [max((item[3] for item in stream.start_ranges if item[0] == RULES), default=0) for stream in streams]
    newest, early = max(revisions), []
    for stream, own in zip(streams, revisions, strict=True):
        if max(own, stream.rules_seen) < newest:
            stream.rules_seen = newest
            early.append(stream)
    return early


def _started_before_a_move(streams: dict[int, S]) -> list[S]:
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

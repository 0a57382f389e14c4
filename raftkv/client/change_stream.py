"""The sans-I/O logic of one shard's changes: tracks the log index to resume from, and handles compacted history."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple

from raftkv.client.errors import ResponseError
from raftkv.client.policy import Policy
from raftkv.client.subscription import Link
from raftkv.errors import NoLeaderError, RaftKVError
from raftkv.protocol.replies import Push
from raftkv.protocol.slots import SLOTS

_TOO_OLD: Final = "TOOOLD"


class Marker(NamedTuple):
    """A new epoch of a range of slots. ``kind`` is ``give``, ``take`` or ``known``; see RAFT.WATCH."""

    kind: bytes
    first: int
    last: int
    other: int
    epoch: int


class ChangeStream(Link):
    """Receives the changes of one shard, or of an unsharded cluster."""

    _subject = "changes"

    def __init__(self, policy: Policy, shard: int, watch_args: Sequence[bytes], after: int | None) -> None:
        super().__init__(policy, shard)
        self._watch_args = watch_args
        self.entries: deque[tuple[int, Any]] = deque()
        """The undelivered changes and markers, each with its log index."""
        self.received_index = after
        """The log index up to which all changes have been received. None until the stream has started."""
        self.start_ranges: list[list[int]] = []
        """The shard's slot map (first, last, shard, epoch) when the stream started."""
        self._epochs: list[int] = []
        self.peers: dict[int, bool] = {}
        """The other shards that the stream has named, and whether each was retired."""
        self.has_ended = False
        """Whether the shard is retired and has sent its last change."""
        self._too_old: dict[str, RaftKVError] = {}

    @property
    def delivered_index(self) -> int | None:
        """The log index up to which all changes have been delivered."""
        return self.entries[0][0] - 1 if self.entries else self.received_index

    def pass_marker(self) -> None:
        """Remove the marker at the head of the stream."""
        marker, self._epochs = self.entries.popleft()[1], self._epochs or [0] * SLOTS
        self._epochs[marker.first : marker.last + 1] = [marker.epoch] * (marker.last + 1 - marker.first)

    def has_given(self, take: Marker) -> bool:
        """Return whether this stream has been delivered up to the give that belongs to another shard's ``take``."""
        return (self.has_ended and not self.entries) or (bool(self._epochs) and self._epochs[take.first] >= take.epoch)

    def restart(self) -> None:
        """Forget what has arrived, and start again from now."""
        self._disconnect()
        self.entries.clear()
        self.received_index = None

    def _requests(self) -> list[list[bytes]]:
        start: list[bytes] = [] if self.received_index is None else [b"FROM", b"%d" % (self.received_index + 1)]
        return [[b"RAFT.WATCH", *self._watch_args, *start, *([b"MOVES"] if self._reads_map else [])]]

    def _on_replies(self, replies: Iterable[Any]) -> None:
        for reply in replies:
            if isinstance(reply, Push):
                self._on_push(*reply)
            elif not self._on_handshake_reply(reply):
                self._on_started(reply)

    def _on_started(self, reply: Any) -> None:
        if isinstance(reply, RaftKVError):
            raise reply
        if isinstance(reply, dict):
            if self.received_index is None:
                self.start_ranges = reply[b"slots"]
                self.peers |= {number: bool(retired) for number, retired in reply[b"shards"]}
            self.entries.extend((reply[b"index"] + 1, Marker(b"known", *item)) for item in reply[b"slots"])
            reply = reply[b"index"]
        self.received_index, self._subscribed = reply, True

    def _on_push(self, kind: bytes, index: int, content: Any, markers: Sequence[Any] = ()) -> None:
        if index != self.received_index:
            self.received_index, self._budget, self._too_old = index, None, {}
        if kind == b"unwatched":
            raise ResponseError(content.decode())
        # Once the connection has outlasted the retry budget, it counts as stable even if no changes arrived.
        if self._budget is not None and self._budget.left_s() <= 0:
            self._budget = None
        for marker in map(Marker._make, markers):
            if marker.kind == b"known":
                self.entries.append((index + 1, marker))
            else:
                self.entries.append((index, marker))
                self.peers[marker.other] = False
        self.entries.extend((index, row) for row in content)

    def _on_error(self, error: RaftKVError) -> float:
        if error.code == "RETIRED":
            self._disconnect()
            self.has_ended = True
            return 0.0
        if error.code == "SHARDED":  # the next handshake finds that out, and the watch resumes with MOVES
            error = ResponseError(f"TRYAGAIN {error.message}")
        pause_s = super()._on_error(error)
        if error.code == _TOO_OLD:
            self._too_old[self._address] = error
        if len(self._too_old) >= len(self._nodes().known):
            self._failure = error
        elif self._too_old and isinstance(self._failure, NoLeaderError):  # more informative than a timeout
            self._failure = next(iter(self._too_old.values()))
        return 0.0 if self._failure else pause_s

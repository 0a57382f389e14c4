"""Runs pipelines with few changes of shard one stretch at a time (:mod:`.in_order`), without parsing them.

The rows of a shared batch stay together: their first stretches are one request, a *wave*, their second the next.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import TypeAlias

from raftkv.errors import RaftKVError
from raftkv.fast import advance_replies, split_replies
from raftkv.protocol.encoder import encode, encode_commands
from raftkv.server.client_state import SMALL_BYTES, PendingRequest, may_hold_errors
from raftkv.server.proxy.collected import Replies
from raftkv.server.proxy.context import Sender
from raftkv.server.proxy.in_order import Pipeline, complete, complete_with, is_unavailable
from raftkv.server.proxy.router import Router

Start: TypeAlias = Callable[[PendingRequest, Callable[[], None]], None]
"""Starts a request, and calls the function whenever some of its rows have been completed."""


class _Stretch(PendingRequest):
    """The current stretch of a row."""

    __slots__ = ("_end", "_lengths", "_on_replies", "_whole", "client", "replies", "row", "sent")

    def __init__(self, row: PendingRequest, lengths: list[int], on_replies: Callable[[_Stretch, bytes], None]) -> None:
        self.row, self._lengths, self._on_replies = row, iter(lengths), on_replies
        self._whole, self._end = row.raw or encode_commands(row.commands), 0
        self.client, self.database = row.client, row.database
        self.replies, self.sent = b"", 0
        """The replies so far, and the number of commands up to the end of this stretch."""
        self.advance()

    def advance(self) -> None:
        """Become the next stretch."""
        start, self.count, self.parsed = self._end, next(self._lengths), None
        self._end = advance_replies(self._whole, start, self.count)[0]  # a command has the form of an array reply
        self.raw, self.sent = self._whole[start : self._end], self.sent + self.count

    def complete_raw(self, replies: bytes) -> None:
        self._on_replies(self, replies)

    def fail(self, error: RaftKVError) -> None:
        self.complete_raw(encode(error, 2) * self.count)


class Wave(PendingRequest):
    """One stretch from each of several rows."""

    __slots__ = ("_stretches", "rows", "sizes")

    is_shared = True
    rows: list[bytes]
    sizes: list[int]

    def __init__(self, stretches: list[_Stretch]) -> None:
        self._stretches, self.parsed = stretches, None
        self.rows, self.sizes = [item.raw or b"" for item in stretches], [item.count for item in stretches]
        self.raw, self.count = b"".join(self.rows), sum(self.sizes)

    def split(self) -> Iterable[PendingRequest]:
        return self._stretches

    def select(self, indexes: Sequence[int]) -> Wave:
        return Wave([*map(self._stretches.__getitem__, indexes)])

    def complete_raw(self, replies: bytes) -> None:
        for stretch, own in zip(self._stretches, split_replies(replies, self.sizes) or (), strict=True):
            stretch.complete_raw(own)


class Waves:
    """The rows of one request that have few stretches."""

    def __init__(self, router: Router, sender: Sender, start: Start, done: Callable[[], None], *, writes: bool) -> None:
        """``done`` is called after a row has been completed."""
        self._router, self._sender, self._start, self._done, self._writes = router, sender, start, done, writes
        self._ready: list[_Stretch] = []

    def add(self, row: PendingRequest, lengths: list[int]) -> None:
        """Add a row, given the lengths of its stretches."""
        self._ready.append(_Stretch(row, lengths, self._on_replies))

    def start(self) -> None:
        """Send the stretches whose predecessors have ended."""
        ready, self._ready = self._ready, []
        if ready:
            self._start(Wave(ready) if len(ready) > 1 else ready[0], self.start)

    def _on_replies(self, stretch: _Stretch, replies: bytes) -> None:
        router, row = self._router, stretch.row
        so_far, stretch.replies = stretch.replies + replies, b""
        if stretch.sent == row.count:
            complete(router, row, so_far, writes=self._writes)
            self._done()
        elif len(so_far) > SMALL_BYTES or (
            may_hold_errors(replies) and is_unavailable(_each(replies, stretch.count)[-1])
        ):
            collected = Replies(router.collected, row.count)
            collected.put(range(stretch.sent), _each(so_far, stretch.sent))
            rest = Pipeline(router, self._sender, row.commands, row.client).run(collected, stretch.sent)
            router.spawn(complete_with(router, row, rest, self._done, writes=self._writes))
        else:
            stretch.replies = so_far
            stretch.advance()
            self._ready.append(stretch)


def _each(replies: bytes, count: int) -> list[bytes]:
    return split_replies(replies, [1] * count) or []

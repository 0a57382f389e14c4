"""Requests of data commands: split by shard, run in parallel, and merged in order.

The usual case takes no task and parses nothing. A request may be a shared batch, whose rows belong to different
clients, so that many unpipelined commands cost one exchange per shard. If anything unusual happens (a redirect, a
failure, a slow shard), the rows continue separately (:mod:`.in_order`), and each waits only for its own shards.

A row for several shards must keep its order, so it leaves the batch for :mod:`.stretches` or :mod:`.joined`.
"""

from __future__ import annotations

import asyncio
from array import array
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator
from functools import cache, partial
from itertools import islice
from typing import Final, cast

from raftkv.access.permissions import SCRIPTS
from raftkv.commands.scripts.script_slot import NEEDS_OTHER_SLOTS_END
from raftkv.errors import BusyError, RaftKVError
from raftkv.fast import merge_replies, split_by_shard
from raftkv.fast.plain_proxy import Part
from raftkv.machine.packed import key_positions
from raftkv.machine.results import NOT_RUN
from raftkv.protocol.encoder import encode, encode_commands
from raftkv.server.client_state import (
    LINEARIZABLE,
    SMALL_BYTES,
    PendingRequest,
    SharedBatch,
)
from raftkv.server.proxy.collected import CollectedReplies, Replies
from raftkv.server.proxy.context import Sender
from raftkv.server.proxy.exchange import Exchange, lost
from raftkv.server.proxy.in_order import (
    STRETCHES_MAX,
    Pipeline,
    complete_with,
    is_refused,
    keeps_order,
    stretches_in,
)
from raftkv.server.proxy.joined import Joiner
from raftkv.server.proxy.pool import SILENT
from raftkv.server.proxy.router import EVENTUAL_SHARD, MOVED, Router, each_reply
from raftkv.server.proxy.stretches import Wave, Waves
from raftkv.server.proxy.upstream import TOO_LARGE
from raftkv.server.telemetry import contain

STRAGGLER_S: Final = 0.1
"""How long the clients of a shared batch wait for a shard that only others need."""
IN_TURN_S: Final = 2.0
"""How long the reads of a failed batch are repeated one by one. The rest then start together, as their shard may be down."""


@cache
def routed_positions() -> dict[bytes, int]:
    """Return the table for :func:`raftkv.fast.split_by_shard`. A script goes to the shard of its declared keys."""
    return key_positions() | dict.fromkeys(SCRIPTS, -2)


def _split(router: Router, database: int, raw: bytes, count: int) -> tuple[bytes, list[Part]] | None:
    placed = router.placement_in(database).prefixes_in(database)
    return split_by_shard(raw, count, router.owners, routed_positions(), placed)


def by_shard(router: Router, batch: SharedBatch) -> list[tuple[int | None, SharedBatch]]:
    """Divide a batch by the shard that each row needs. That is None for the rows that may need several."""
    batch.counts = None  # the shards count the commands
    found = (
        None
        if router.starts_on_shard_0(batch.database)
        else _split(router, batch.database, batch.raw or b"", batch.count)
    )
    if found is None:
        return [(None, batch)]
    order, parts, end = array("H", found[0]), found[1], 0
    if len(parts) == 1:
        return [(parts[0][0], batch)]
    rows: defaultdict[int | None, list[int]] = defaultdict(list)
    for at, size in enumerate(batch.sizes):
        part, end = order[end], end + size
        rows[parts[part][0] if size == 1 or order[end - size : end].count(part) == size else None].append(at)
    return [(shard, batch.select(own)) for shard, own in rows.items()]


class Scatter:
    """One request on its way through the shards."""

    __slots__ = (
        "_answers",
        "_done",
        "_errors",
        "_held_bytes",
        "_missing",
        "_order",
        "_parts",
        "_request",
        "_router",
        "_rows",
        "_sender",
        "_timer",
        "_writes",
    )

    _order: bytes
    _parts: list[Part]

    def __init__(
        self, router: Router, sender: Sender, request: PendingRequest, done: Callable[[], None], *, writes: bool
    ) -> None:
        """``done`` is called after a request of a single client has been completed."""
        self._router, self._sender, self._request, self._done, self._writes = router, sender, request, done, writes
        self._timer: asyncio.TimerHandle | None = None
        self._rows: list[_Row] | None = None
        """The unfinished rows, once they continue separately."""
        self._held_bytes = 0
        self._errors: dict[int, RaftKVError] = {}
        """Why a part was not answered in full."""

    def start(self) -> None:
        """Send the commands."""
        router, request, sender = self._router, self._request, self._sender
        raw = request.raw or encode_commands(request.commands)
        found = _split(router, sender.context.db, raw, request.count)
        if found is None or not router.scripts.are_shared(raw):
            self._start_rows()
            return
        if router.starts_on_shard_0(sender.context.db):
            found = bytes(2 * request.count), [(EVENTUAL_SHARD, raw, request.count)]
        self._order, self._parts = found
        if request.count > len(request.sizes) and keeps_order(router, sender, writes=self._writes):
            if len(self._parts) > 1 and self._divert_spanning_rows():
                return
            sender = sender.but(in_order=True) if self._writes else sender
        self._missing = len(self._parts)
        self._answers: list[bytes | None] = [None] * self._missing
        if self._missing > 1 and len(request.rows) > 1:
            self._timer = asyncio.get_running_loop().call_later(STRAGGLER_S, self._continue_rows)
        for index, (shard, data, count) in enumerate(self._parts):
            exchange = router.new_exchange(shard, sender, data, count, writes=self._writes)
            if not exchange.try_start(partial(self._answered, index)):
                router.spawn(self._continue(index, exchange))

    def _divert_spanning_rows(self) -> bool:
        """If any row needs several shards, start all rows in their own ways and return True."""
        request, order, end = self._request, array("H", self._order), 0
        stretches = [stretches_in(order[end : (end := end + size)]) for size in request.sizes]
        if max(map(len, stretches)) == 1:
            return False
        router, sender = self._router, self._sender.but(consistency=LINEARIZABLE)  # reads must see the earlier writes
        waves = Waves(router, sender, partial(self._start_another, sender), self._done, writes=self._writes)
        joiner = Joiner(router, sender, self._done, writes=self._writes)
        for row, own in zip(request.split(), stretches, strict=True):
            if len(own) > STRETCHES_MAX:
                joiner.add_pipeline(row)
            else:
                waves.add(row, own)
        waves.start()
        return True

    def _start_another(self, sender: Sender, request: PendingRequest, done: Callable[[], None]) -> None:
        Scatter(self._router, sender, request, done, writes=self._writes).start()

    def _start_rows(self) -> None:
        """Handle a request with a command whose keys only its declaration can find, or are not in one slot, or with a script
        that must be copied first.
        """
        router, request, plain = self._router, self._request, []
        joiner = Joiner(router, self._sender, self._done, writes=self._writes)
        for at, (row, raw, size) in enumerate(zip(request.split(), request.rows, request.sizes, strict=True)):
            if not _split(router, self._sender.context.db, raw or encode_commands(row.commands), size):
                joiner.add(row)
            elif request.is_shared and router.scripts.are_shared(raw):
                plain.append(at)
            else:
                joiner.run_separately(row)
        if plain:  # they keep the benefit of their batch
            self._start_another(self._sender, cast("SharedBatch | Wave", request).select(plain), self._done)

    def _answered(self, index: int, exchange: Exchange) -> None:
        if exchange.outcome is None:
            self._router.spawn(self._continue(index, exchange))
            return
        (replies, error), collected, fits = exchange.outcome, self._router.collected, True
        if (size := self._held_bytes + len(replies)) > SMALL_BYTES:
            collected.release(self)
            if collected.is_too_large(size) and not (self._writes and self._sender.context.shared):
                replies, error = b"", lost(self._parts[index][0], TOO_LARGE, writes=self._writes)
            fits = self._missing == 1 or collected.hold(self, size)
        self._held_bytes += len(replies)
        if error is not None:
            self._errors[index] = error
        self._store(index, replies, fits=fits)

    async def _continue(self, index: int, exchange: Exchange) -> None:
        await exchange.run()
        self._answered(index, exchange)

    def _store(self, index: int, replies: bytes, *, fits: bool) -> None:
        answers = self._answers
        answers[index] = replies
        self._missing -= 1
        has_refusal = MOVED in replies or NOT_RUN in replies or NEEDS_OTHER_SLOTS_END in replies
        if not fits or self._errors or self._rows is not None or has_refusal:
            self._continue_rows()
        elif not self._missing:
            if self._timer is not None:
                self._timer.cancel()
            merged = replies if len(answers) == 1 else merge_replies(self._order, answers)  # type: ignore[arg-type]  # all have arrived
            assert merged is not None, "each part has one reply for each command"
            self._request.complete_raw(merged)
            self._done()

    # ------------------------------------------------------------ row by row
    @contain("reply")
    def _continue_rows(self) -> None:
        """Finish the rows whose shards have all answered."""
        collected = self._router.collected
        collected.release(self)
        if self._rows is None:
            if self._timer is not None:
                self._timer.cancel()
            order = iter(array("H", self._order))
            self._rows = [_Row(row, [*islice(order, row.count)], collected) for row in self._request.split()]
        for index, data in enumerate(self._answers):
            if data is not None:
                self._answers[index] = None
                self._distribute(self._rows, index, data)
        ready = [row for row in self._rows if not row.awaited]
        self._rows = [row for row in self._rows if row.awaited]
        for row in self._rows:
            row.replies.hold()
        failed = []
        for row in ready:
            row.replies.close()
            if self._may_succeed_alone(row):
                failed.append(row.request)
            else:
                self._finish_row(row)
        if failed:
            self._router.spawn(self._repeat_alone(failed))

    def _may_succeed_alone(self, row: _Row) -> bool:
        """Return whether a read may have failed only because of the size of the other replies in its batch."""
        if self._writes or not self._sender.context.shared:
            return False
        busy = (error for error in self._errors.values() if isinstance(error, BusyError))
        return any(encode(error, 2) in row.replies.items for error in busy if not error.message.endswith(SILENT))

    async def _repeat_alone(self, requests: list[PendingRequest]) -> None:
        loop, sender = asyncio.get_running_loop(), self._sender.but(shared=False)
        deadline = loop.time() + IN_TURN_S
        for request in requests:
            done = loop.create_future()
            done.add_done_callback(lambda _future: self._done())
            Scatter(self._router, sender, request, partial(done.set_result, None), writes=False).start()
            await asyncio.wait([done], timeout=max(deadline - loop.time(), 0))

    def _distribute(self, rows: list[_Row], index: int, data: bytes) -> None:
        replies = iter(each_reply(data, self._parts[index][2], self._errors.get(index)))
        for row in rows:
            row.fill(index, replies)

    def _finish_row(self, row: _Row) -> None:
        request, replies = row.request, row.replies.items
        if not row.replies.is_in_memory or any(map(is_refused, replies)):
            pipeline = Pipeline(self._router, self._sender, request.commands, request.client)
            self._finish_later(request, pipeline.run(row.replies, request.count))
        else:
            request.complete_raw(b"".join(replies))
            self._done()

    def _finish_later(self, request: PendingRequest, replies: Awaitable[list[bytes]]) -> None:
        self._router.spawn(complete_with(self._router, request, replies, self._done, writes=self._writes))


class _Row:
    """One client's commands, and their replies so far."""

    __slots__ = ("_parts", "awaited", "replies", "request")

    def __init__(self, request: PendingRequest, parts: list[int], collected: CollectedReplies) -> None:
        self.request = request
        self._parts = parts
        self.awaited = set(parts)
        self.replies = Replies(collected, len(parts))

    def fill(self, part: int, replies: Iterator[bytes]) -> None:
        """Take this row's share from the replies of a part."""
        if part in self.awaited:
            self.awaited.remove(part)
            indexes = [at for at, own in enumerate(self._parts) if own == part]
            self.replies.put(indexes, [*islice(replies, len(indexes))])

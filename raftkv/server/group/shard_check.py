"""Asks the other shards whether this one is out of date, before a node that has just started serves its clients.

A shard cannot tell that all its disks are old copies, or that ``raftkv recover`` has replaced it. Gossip would reveal a
forgotten move or the replacement, but only after clients have read stale data and made writes that will be lost.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from raftkv.errors import RaftKVError
from raftkv.server.shards import POLL, Cursor, Shards, Task, gather

WAIT_S: Final = 2.0
"""How long clients wait for shards that do not answer. A shard must be able to serve while the others are down."""
RETRY_S: Final = 0.1


class ShardCheck:
    """Runs the check once per process. ``on_refusal`` is called if the node must refuse data commands."""

    def __init__(self, shards: Shards, on_refusal: Callable[[], None]) -> None:
        self._shards = shards
        self._on_refusal = on_refusal
        self._loop = asyncio.get_running_loop()
        self._waiting: list[Callable[[], None]] = []
        self._is_done = False

    def when_done(self, callback: Callable[[], None]) -> None:
        """Call back in a later iteration of the loop. The node must have caught up with its own leader."""
        if self._is_done or not (self._waiting or self._shards.enabled):
            self._is_done = True
            self._loop.call_soon(callback)
            return
        self._waiting.append(callback)
        if len(self._waiting) == 1:
            self._loop.call_later(WAIT_S, self._finish)
            own, call_later = self._shards.number, self._shards.control.replica.call_later
            others = [item.number for item in self._shards.shards() if item.number != own and item.state != "joining"]
            Task(call_later, gather(call_later, map(self._ask, others)), lambda *_: self._finish())

    async def _ask(self, shard: int) -> None:
        control = self._shards.control
        while not (self._is_done or self._shards.data_loss):
            with suppress(RaftKVError):
                await control.gossip.describe(shard)
                # It may also know of moves to shards that this one has forgotten.
                update = await control.rpc.request(shard, POLL, control.view.poll(Cursor()))
                control.view.learn_ranges(update.ranges)
                await control.rpc.identity.check_moves(control.view.hints())
                return
            await control.replica.sleep(RETRY_S)

    def _finish(self) -> None:
        self._is_done = True
        if self._shards.data_loss:
            self._on_refusal()
        waiting, self._waiting = self._waiting, []
        for callback in waiting:
            self._loop.call_soon(callback)

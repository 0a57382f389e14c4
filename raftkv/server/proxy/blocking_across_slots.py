"""Blocking commands with keys in several slots.

No shard can queue such a command in its log, because two shards would then serve it at once. So it runs as a transaction,
which does not wait. While that finds nothing, the proxy waits on all its shards without consuming, and runs it again.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from raftkv.commands.registry import Argv
from raftkv.errors import BusyError, NoLeaderError, RaftKVError
from raftkv.machine.shards.transaction_orders import KEEP_MS
from raftkv.protocol.encoder import encode
from raftkv.server.connections import transact
from raftkv.server.proxy.blocking import BlockedCommand
from raftkv.server.proxy.context import NILS
from raftkv.store.slots import key_slot

RETRY_S: Final = 0.1
OUTCOME_S: Final = KEEP_MS / 1000
"""A pop that may have committed is not given up while the shards remember it, since its element would be lost."""
_MOVE_BACK: Final = b"""if redis.call('LPOS', KEYS[1], ARGV[3]) then
  redis.call(ARGV[1], KEYS[2], ARGV[3])
  redis.call('LREM', KEYS[1], ARGV[2], ARGV[3])
end"""


class BlockedAcrossSlots(BlockedCommand):
    """A blocking command that runs through the transaction coordinator."""

    _waiting: asyncio.Future[bool] | None = None

    def unblock(self) -> None:
        self._is_ending = True
        if self._waiting is not None:
            self._waiting.cancel()

    async def run(self) -> bytes:
        """Return the encoded reply. An outage is an error only if the keys could not be read once before the timeout."""
        began, argv, nil = self._loop.time(), None, None
        while True:
            try:
                argv = argv or await self._pin_last_ids()
                if (reply := await self._attempt(argv)) not in NILS:
                    return reply
            except RaftKVError as error:
                if not self._may_repeat(error):
                    return encode(error, 2)
                if self._is_over:
                    return nil or encode(error, 2)
                await asyncio.sleep(RETRY_S)
            else:
                nil = reply
                if self._is_over or not await self._wait(argv, began):
                    return nil

    async def _attempt(self, argv: Argv) -> bytes:
        user, context = self._sender.user, self._sender.context
        extra_s = OUTCOME_S if self._resolved.command.write else 0
        return await transact(self._router.node, user, context.db, context.proto, [argv], outcome_timeout_s=extra_s)

    async def _put_back(self, undo: list[Argv]) -> None:
        """Undo a move between slots atomically. If that fails, the element stays in its destination, as in Redis."""
        if len({key_slot(step[1]) for step in undo}) == 1:
            await super()._put_back(undo)
        elif self._router.node.machine.keyspace.write_gate is None:  # a hook could change the script's element
            (_, destination, count, element), (push, source, _) = undo
            with suppress(RaftKVError):
                await self._attempt([b"EVAL", _MOVE_BACK, b"2", destination, source, push, count, element])

    def _may_repeat(self, error: RaftKVError) -> bool:
        if error.definite:
            return error.code in {BusyError.code, NoLeaderError.code}
        return not self._resolved.command.write

    async def _wait(self, argv: Argv, began: float) -> bool:
        """Return whether a key may serve the command, or False if it has timed out or was unblocked."""
        shards, now = self._router.node.shards, self._loop.time()
        timeout_s = None if self._deadline is None else self._deadline - now
        waiting = self._waiting = shards.wait_until_ready(self._sender.context.db, argv, timeout_s, now - began)
        try:
            await asyncio.wait([waiting])
            return not self._is_ending and waiting.result()
        finally:
            waiting.cancel()

"""Blocking commands with keys in several slots.

No shard can queue such a command in its log, because two shards would then serve it at once. So it runs as a transaction,
which does not wait, and only once its keys seem to have data. Until then, the proxy waits on all its shards without
consuming. A nil needs an instant at which all keys were empty, which a probe finds without locks.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import cached_property
from typing import Final

from raftkv.commands.registry import Argv
from raftkv.errors import BusyError, NoLeaderError, RaftKVError
from raftkv.machine.shards.transaction_orders import KEEP_MS
from raftkv.protocol.encoder import encode
from raftkv.protocol.replies import NIL_ARRAY
from raftkv.server.connections import caller_of, transact
from raftkv.server.proxy.blocking import BlockedCommand
from raftkv.server.proxy.context import NILS
from raftkv.server.proxy.router import keys_in

RETRY_S: Final = 0.1
PROBE_S: Final = 0.02
CONTENDED_S: Final = 1.0
"""After its timeout, a command probes keys that keep changing for this long, and then locks them."""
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
        began, argv, nil = self._loop.time(), None, encode(NIL_ARRAY, self._sender.context.proto)
        patient_until = began + self._router.node.settings.request_timeout_ms / 1000
        was_empty = is_woken = False
        while True:
            try:
                argv = argv or await self._pin_last_ids()
                reply = await (self._take(argv) if is_woken else self._look(argv))
            except RaftKVError as error:
                if not self._may_repeat(error):
                    return encode(error, 2)
                if self._is_over and (was_empty or self._loop.time() >= patient_until):
                    return nil if was_empty else encode(error, 2)
                await asyncio.sleep(RETRY_S)
                is_woken = False
                continue
            if reply is not None and reply not in NILS:
                return reply
            was_empty |= reply is not None
            is_woken = not self._is_over and await self._wait(argv, began)
            if not is_woken and (was_empty or self._is_ending):
                return nil

    async def _look(self, argv: Argv) -> bytes | None:
        """Return the reply, for which empty keys need no transaction. Return None if other clients are taking what the
        keys hold, so that the command should wait for its turn. One that can no longer wait probes again instead.
        """
        node, sender = self._router.node, self._sender
        contended_until = self._loop.time() + CONTENDED_S
        while True:
            found = await node.shards.probe(sender.context.db, argv, caller_of(node, sender.user))
            if found.is_empty:
                return encode(NIL_ARRAY, sender.context.proto)
            if found.must_run or found.elements > node.shards.control.waiters.popping.get(self._keys, 0):
                return await self._take(argv)
            if not self._is_over:
                return None
            if self._loop.time() >= contended_until:
                return await self._take(argv)
            await asyncio.sleep(PROBE_S)

    @cached_property
    def _keys(self) -> tuple[int, frozenset[bytes]]:
        return self._sender.context.db, frozenset(keys_in(self._resolved.command, self._resolved.argv))

    async def _take(self, argv: Argv) -> bytes:
        popping = self._router.node.shards.control.waiters.popping
        popping[self._keys] = popping.get(self._keys, 0) + 1
        try:
            return await self._attempt(argv)
        finally:
            if others := popping.pop(self._keys) - 1:
                popping[self._keys] = others

    async def _attempt(self, argv: Argv) -> bytes:
        user, context = self._sender.user, self._sender.context
        extra_s = OUTCOME_S if self._resolved.command.write else 0
        return await transact(self._router.node, user, context.db, context.proto, [argv], outcome_timeout_s=extra_s)

    async def _put_back(self, undo: list[Argv]) -> None:
        """Undo a move between slots atomically. If that fails, the element stays in its destination, as in Redis."""
        if len({self._slot_of(step[1]) for step in undo}) == 1:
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

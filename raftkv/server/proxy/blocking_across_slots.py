"""Blocking commands with keys in several slots.

No shard can queue such a command in its log, because two shards would then serve it at once. So the proxy waits on all
its shards without consuming, and runs the command, which then does not wait, once its keys seem to have data. A pop runs
on one key (:mod:`.first_key`), and a move or a read of streams as a transaction. A nil needs an instant at which all keys
were empty, which a probe finds without locks.
"""

from __future__ import annotations

import asyncio
from functools import cached_property
from typing import Final

from raftkv.commands.blocking import put_back_command
from raftkv.commands.registry import Argv
from raftkv.errors import BusyError, NoLeaderError, RaftKVError
from raftkv.protocol.encoder import encode
from raftkv.protocol.replies import NIL_ARRAY
from raftkv.rules import versioned
from raftkv.server.connections import caller_of
from raftkv.server.proxy.blocking import BlockedCommand
from raftkv.server.proxy.context import NILS
from raftkv.server.proxy.router import decode, keys_in
from raftkv.server.shards import Finding

RETRY_S: Final = 0.1
PROBE_S: Final = 0.02
CONTENDED_S: Final = 1.0
"""After its timeout, a command probes keys that keep changing for this long, and then locks them."""


class BlockedAcrossSlots(BlockedCommand):
    """A blocking command that waits on the proxy's node."""

    _waiting: asyncio.Future[bool] | None = None

    @classmethod
    def in_place_of(cls, command: BlockedCommand) -> BlockedAcrossSlots:
        """Continue a command whose keys have turned out to be in several slots."""
        other = cls(command._router, command._sender, command._resolved, 0)
        other._deadline, other._is_ending = command._deadline, command._is_ending
        other._is_abandoned = command._is_abandoned
        return other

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
                return await self._take(argv, found)
            if not self._is_over:
                return None
            if self._loop.time() >= contended_until:
                return await self._take(argv, found)
            await asyncio.sleep(PROBE_S)

    @cached_property
    def _keys(self) -> tuple[int, frozenset[bytes]]:
        return self._sender.context.db, frozenset(keys_in(self._resolved.command, self._resolved.argv))

    async def _take(self, argv: Argv, found: Finding | None = None) -> bytes:
        popping = self._router.node.shards.control.waiters.popping
        popping[self._keys] = popping.get(self._keys, 0) + 1
        try:
            return await self._run_now(argv, found)
        finally:
            if others := popping.pop(self._keys) - 1:
                popping[self._keys] = others

    async def _put_back(self, undo: list[Argv], version: int) -> None:
        if len({self._slot_of(step[1]) for step in undo}) == 1:
            await super()._put_back(undo, version)
        else:
            await self._move_back(undo, version)

    @versioned
    async def _move_back(self, undo: list[Argv], _version: int) -> None:
        """Undo a move between slots atomically. Raises an error that waiting does not cure."""
        while True:
            try:
                decode(await self._attempt(put_back_command(undo)))
            except RaftKVError as error:
                if not self._may_repeat(error):
                    raise
                await asyncio.sleep(RETRY_S)
            else:
                return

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

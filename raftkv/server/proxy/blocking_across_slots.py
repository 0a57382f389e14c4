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

from raftkv.branches.shards import is_dropped
from raftkv.commands.blocking import put_back_command
from raftkv.commands.registry import Argv
from raftkv.commands.scripts.script_slot import needs_other_slots
from raftkv.errors import BusyError, CommandError, NoLeaderError, RaftKVError
from raftkv.machine.blocked_clients import NO_LOCK
from raftkv.machine.shards.guard import CrossSlotError
from raftkv.machine.shards.transaction_orders import KEEP_MS
from raftkv.protocol.encoder import encode
from raftkv.protocol.replies import NIL_ARRAY
from raftkv.rules import versioned
from raftkv.server.connections import caller_of, has_hooks, transact
from raftkv.server.proxy.blocking import BlockedCommand
from raftkv.server.proxy.context import NILS
from raftkv.server.proxy.first_key import NOT_LOCKED, find_first_key, is_plain_pop, lock_for_pop
from raftkv.server.proxy.router import STILL_MOVING, decode, keys_in
from raftkv.server.shards import Finding

OUTCOME_S: Final = KEEP_MS / 1000
"""A pop that may have committed is not given up while the shards remember it, since its element would be lost."""
RETRY_S: Final = 0.1
PROBE_S: Final = 0.02
CONTENDED_S: Final = 1.0
"""After its timeout, a command probes keys that keep changing for this long, and then locks them."""
_CROSSSLOT: Final = b"-%b " % CrossSlotError.code.encode()
_NOT_NOW: Final = tuple(b"-%b " % error.code.encode() for error in (BusyError, NoLeaderError))


class BlockedAcrossSlots(BlockedCommand):
    """A blocking command that waits on the proxy's node."""

    _waiting: asyncio.Future[bool] | None = None
    _has_run = False

    @classmethod
    def in_place_of(cls, command: BlockedCommand) -> BlockedAcrossSlots:
        """Continue a command that needs other slots because of a hook, or of new placement rules."""
        other = cls(command._router, command._sender, command._resolved, 0)
        other._deadline, other._is_ending = command._deadline, command._is_ending
        other._began, other._is_abandoned = command._began, command._is_abandoned
        return other

    def unblock(self) -> None:
        self._is_ending = True
        if self._waiting is not None:
            self._waiting.cancel()

    async def run(self) -> bytes:
        """Return the encoded reply. An outage is an error only if the keys could not be read once before the timeout."""
        argv, nil = None, encode(NIL_ARRAY, self._sender.context.proto)
        patient_until = self._loop.time() + self._router.node.settings.request_timeout_ms / 1000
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
            is_woken = not self._is_over and await self._wait(argv)
            if is_dropped(self._router.node.machine.keyspace, self._sender.context.db, self._sender.context.branch):
                return encode(CommandError("the branch was dropped", code="UNBLOCKED"), 2)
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
            if self._owes_hooks:
                return await self._take(argv, found)
            if found.is_empty:
                return encode(NIL_ARRAY, sender.context.proto)
            if found.must_run or found.elements > node.shards.control.waiters.popping.get(self._keys, 0):
                return await self._take(argv, found)
            if not self._is_over:
                return None
            if self._loop.time() >= contended_until:
                return await self._take(argv, found)
            await asyncio.sleep(PROBE_S)

    @property
    def _owes_hooks(self) -> bool:
        """Whether hooks have yet to see the command. As on a node, BEFORE hooks do so once even if its keys are empty.
        So do AFTER hooks for XREADGROUP, which always updates its consumer.
        """
        command = self._resolved.command
        is_new_write = command.write and not self._has_run
        return is_new_write and has_hooks(self._router.node, self._keys[1], before_only=command.name != "XREADGROUP")

    @cached_property
    def _keys(self) -> tuple[int, frozenset[bytes]]:
        return self._sender.context.db, frozenset(keys_in(self._resolved.command, self._resolved.argv))

    async def _take(self, argv: Argv, found: Finding | None = None) -> bytes:
        popping = self._router.node.shards.control.waiters.popping
        popping[self._keys] = popping.get(self._keys, 0) + 1
        try:
            reply, self._has_run = await self._run_now(argv, found), True
            return reply
        finally:
            if others := popping.pop(self._keys) - 1:
                popping[self._keys] = others

    async def _run_now(self, argv: Argv, found: Finding | None) -> bytes:
        """Run the command without waiting. A pop takes from the first key that exists, and looks again whenever another
        client is faster. ``found`` is the result of a probe that has just been made.
        """
        router, command, user, context = self._router, self._resolved.command, self._sender.user, self._sender.context
        if not (is_plain_pop(command, argv) and all(map(self._takes_receipts, router.shards()))):
            return await self._attempt(argv)
        node, blocking, nil = router.node, command.blocking, encode(NIL_ARRAY, context.proto)
        assert blocking is not None
        runs_hooks = has_hooks(node, blocking.keys(argv))
        if_empty = blocking.keys(argv)[0] if self._owes_hooks else None
        async for _ in router.attempts():
            if len(router.shards()) == 1:  # once it is unsharded, it takes any keys but no locks
                reply = await self._run_in_slot(argv, NO_LOCK)
                if not (reply.startswith(_CROSSSLOT) or needs_other_slots(reply)):
                    return reply
            key, found, reply = await find_first_key(node, user, context.db, argv, found), None, nil
            key, if_empty = if_empty if key is None else key, None
            if key is None:
                return nil
            if (lock := await lock_for_pop(node, user, context.db, argv, key, runs_hooks=runs_hooks)) is not NOT_LOCKED:
                try:
                    reply = await self._run_in_slot(blocking.for_key(argv, key), lock.name)
                finally:
                    lock.release(reply.startswith(b"*") and reply not in NILS)
                if lock.committing is not None:
                    await asyncio.wait([lock.committing])
            if reply.startswith(_NOT_NOW):
                decode(reply)
            if needs_other_slots(reply):  # this node has yet to learn of the hook
                runs_hooks = True
            elif reply not in NILS or self._is_abandoned:
                return reply
        raise BusyError(STILL_MOVING)

    async def _attempt(self, argv: Argv) -> bytes:
        """Run the command as a transaction, which does not wait."""
        user, context = self._sender.user, self._sender.context
        extra_s = OUTCOME_S if self._resolved.command.write else 0
        return await transact(
            self._router.node, user, context.db, context.proto, [argv], branch=context.branch, outcome_timeout_s=extra_s
        )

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

    async def _wait(self, argv: Argv) -> bool:
        """Return whether a key may serve the command, or False if it has timed out or was unblocked."""
        shards, context, now = self._router.node.shards, self._sender.context, self._loop.time()
        timeout_s = None if self._deadline is None else self._deadline - now
        waiting = self._waiting = shards.wait_until_ready(
            context.db, argv, timeout_s, now - self._began, context.branch
        )
        try:
            await asyncio.wait([waiting])
            return not self._is_ending and waiting.result()
        finally:
            waiting.cancel()

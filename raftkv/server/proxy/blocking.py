"""Blocking commands through the proxy.

Closing the upstream connection when a client disconnects could lose an element that is already on its way here. So the
proxy unblocks the command, waits for its reply, and puts back whatever that holds.

A pop is a session request. If it is resent after a failover, it gets the element that an earlier attempt has popped.
Putting an element back is a session request too, which is repeated until it has run.

The shard answers for an element until the proxy gives its receipt (:mod:`raftkv.server.proxy.receipts`). So nothing may
suspend between that receipt and the reply to the client, and an element that the proxy puts back gets one only afterwards.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Final

from raftkv.commands.blocking import put_back_command
from raftkv.commands.registry import Argv
from raftkv.commands.scripts.script_slot import needs_other_slots
from raftkv.errors import BusyError, RaftKVError, UnknownOutcomeError
from raftkv.protocol.encoder import encode, encode_command
from raftkv.protocol.replies import NIL_ARRAY
from raftkv.rules import versioned
from raftkv.server.client_state import LINEARIZABLE, ResolvedCommand
from raftkv.server.proxy.context import NILS, UNBLOCK, WITHDRAWN, Sender
from raftkv.server.proxy.exchange import Exchange, Outcome
from raftkv.server.proxy.router import STILL_MOVING, Router, decode, first_slot, keys_in
from raftkv.versions import V10

UNBLOCK_S: Final = 0.05
"""The interval at which the request to unblock is repeated, because it may arrive before the command has blocked."""
PUT_BACK_S: Final = 0.1
"""The pause after a shard could not take an element back."""
_UNKNOWN: Final = b"-%b " % UnknownOutcomeError.code.encode()
_TRANSIENT: Final = frozenset(b"-TRYAGAIN -CLUSTERDOWN -LOADING -MISCONF -SESSIONEXPIRED -OOM -NOSPACE -NOPERM".split())
"""The errors of a write that did not run, and may run later. NOPERM follows only a concurrent change of the users."""


class BlockedCommand:
    """One blocking command, from its start until its reply is delivered or undone."""

    def __init__(self, router: Router, sender: Sender, resolved: ResolvedCommand, timeout_ms: int) -> None:
        self._router, self._sender, self._resolved = router, sender, resolved
        self._loop = asyncio.get_running_loop()
        self._began = self._loop.time()
        self._deadline = self._began + timeout_ms / 1000 if timeout_ms else None
        self._exchange: Exchange | None = None
        self._answered: Exchange | None = None
        """The exchange that has brought the reply, until its receipt."""
        self._timer: asyncio.TimerHandle | None = None
        self._is_ending = self._is_abandoned = False
        self._has_unblocked = False
        """Whether the shard was asked to unblock the current attempt."""
        self._unblock_after_s = UNBLOCK_S

    def unblock(self) -> None:
        """End the wait as a timeout would. The reply may still hold an element."""
        self._is_ending = True
        self._stop_timer()
        upstream = None if self._exchange is None else self._exchange.upstream
        if upstream is not None and not upstream.transport.is_closing():
            upstream.transport.write(UNBLOCK)
            self._has_unblocked = True
            self._timer = self._loop.call_later(UNBLOCK_S, self.unblock)

    def abandon(self) -> None:
        """Unblock the command of a client that will get no element. The caller must :meth:`undo` the reply."""
        self._is_abandoned = True
        self._sender = self._sender.but(unrestricted=True)  # the client may be gone because its user is
        if self._exchange is not None:
            self._exchange.sender = self._exchange.sender.but(unrestricted=True)
        self.unblock()

    async def run(self) -> bytes:
        """Return the encoded reply. The caller must then call :meth:`give_receipt` or :meth:`undo`, or continue across
        slots if the reply asks for that.
        """
        try:
            argv = await self._pin_last_ids()
            if needs_other_slots(reply := await self._run_in_slot(argv)):
                self._resolved.argv = argv
        except RaftKVError as error:
            return encode(error, 2)
        return reply

    async def _run_in_slot(self, argv: Argv, lock: bytes = b"") -> bytes:
        """Follow the command's slot through any number of moves. Raises RaftKVError."""
        router, is_resent = self._router, False
        db = self._sender.context.db
        shard = router.owner(db, first_slot(self._resolved.command, argv, router.placement[db]))
        try:
            attempts = router.attempts()
            while True:
                began, asked = self._loop.time(), shard
                reply, is_resent = await self._wait_at(shard, argv, lock, is_resent=is_resent), True
                if reply is not None:
                    if (slot := router.moved_slot(reply)) is None:
                        return reply
                    shard = router.owners[slot]
                attempts.has_turn = reply is not None and shard == asked
                if attempts.has_turn and self._is_overdue:  # its key stays locked
                    raise BusyError(STILL_MOVING)
                if self._loop.time() - began > UNBLOCK_S:  # it was blocked there, so this is another move or failure
                    attempts = router.attempts()
                elif not await attempts.again():
                    raise BusyError(STILL_MOVING)
        finally:
            self._exchange = None  # it holds the reply and refers back to this object, and a node rarely runs the GC

    async def _wait_at(self, shard: int, argv: Argv, lock: bytes, *, is_resent: bool) -> bytes | None:
        """Return the shard's reply, or None if the command had no effect and must be sent again."""
        writes = self._resolved.command.write
        sender = self._sender.but(receipts=writes and self._takes_receipts(shard), lock=lock)
        exchange = self._exchange = self._router.new_exchange(shard, sender, encode_command(argv), 1, writes=writes)
        exchange.is_patient, exchange.is_final = True, self._is_final
        exchange.on_sent = partial(self._start_timer, is_resent=is_resent)
        await exchange.attempt()
        if exchange.outcome is None:
            exchange.on_sent = partial(self._start_timer, is_resent=True)
            if not await self._resend(exchange):
                return encode(NIL_ARRAY, self._sender.context.proto)
        self._stop_timer()
        (reply, error), self._answered = await exchange.run(), exchange
        if error is not None:
            raise error
        # The session also keeps the nil of an attempt that the shard withdrew.
        is_stale = exchange.in_doubt and reply in NILS and not self._is_over
        return None if is_stale or reply == WITHDRAWN else reply

    def _takes_receipts(self, shard: int) -> bool:
        version = self._router.node.shards.control.view.cluster_version(shard)
        return version > 0 and _takes_receipts(version)

    async def _resend(self, exchange: Exchange) -> bool:
        """Continue an exchange whose first attempt failed. Return False if no leader has confirmed the timeout in time.
        As on a node, an element that was popped for the client is then put back.
        """
        rest, limit_s = self._router.spawn(exchange.run()), None
        if self._deadline is not None:
            limit_s = self._deadline - self._loop.time() + self._router.node.settings.request_timeout_ms / 1000
        await asyncio.wait([rest], timeout=limit_s)
        if not rest.done():
            self.abandon()
            self._router.spawn(self._undo_late(exchange, rest))
        return rest.done()

    def _is_final(self, reply: bytes) -> bool:
        """Return whether the session is known to have stored the reply to a resent pop.

        Unblocking ends only one attempt. An earlier one may still wait on a connection that its node takes for open, and
        would pop an element and lose it. So the pop is resent until it gets a reply without being unblocked.
        """
        if self._has_unblocked and reply in NILS:
            self._unblock_after_s *= 2  # a stored nil must be able to arrive first
            return False
        return reply != WITHDRAWN

    async def _undo_late(self, exchange: Exchange, rest: asyncio.Task[Outcome]) -> None:
        reply, error = await rest
        late = BlockedCommand(self._router, self._sender, self._resolved, 0)  # this one's caller may yet give a receipt
        late._answered = exchange
        await late.undo(reply if error is None else encode(error, 2))

    @property
    def _is_over(self) -> bool:
        return self._is_ending or (self._deadline is not None and self._loop.time() >= self._deadline)

    @property
    def _is_overdue(self) -> bool:
        grace_s = self._router.node.settings.request_timeout_ms / 1000
        return self._deadline is not None and self._loop.time() >= self._deadline + grace_s

    def _start_timer(self, *, is_resent: bool) -> None:
        self._stop_timer()
        self._has_unblocked = False
        if self._is_ending:
            self._timer = self._loop.call_later(self._unblock_after_s, self.unblock)
        elif is_resent and self._deadline is not None:  # the shard would wait for the whole timeout again
            self._timer = self._loop.call_later(max(0.0, self._deadline - self._loop.time()), self.unblock)

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    async def _pin_last_ids(self) -> Argv:
        """Replace each ``$`` of XREAD by the stream's last id. After a move, ``$`` would skip entries."""
        command, argv = self._resolved.command, self._resolved.argv
        if command.name != "XREAD" or b"$" not in argv:
            return argv
        keys, argv = keys_in(command, argv), [*argv]
        own = self._sender.but(unrestricted=True, consistency=LINEARIZABLE)
        for at, key in enumerate(keys, len(argv) - len(keys)):
            if argv[at] == b"$":
                last = [b"XREVRANGE", key, b"+", b"-", b"COUNT", b"1"]
                entries = await self._router.call(own, last, self._slot_of(key), writes=False)
                argv[at] = entries[0][0] if entries else b"0-0"
        return argv

    def _slot_of(self, key: bytes) -> int:
        return self._router.placement[self._sender.context.db](key)

    def give_receipt(self) -> None:
        """Take over the elements in the reply, which must go to the client at once."""
        exchange, self._answered = self._answered, None
        if exchange is not None:
            exchange.give_receipt()

    async def undo(self, reply: bytes) -> None:
        """Put back what a reply holds that could not be delivered."""
        command, argv = self._resolved.command, self._resolved.argv
        if command.blocking is None or not command.write:
            return
        view = self._router.node.shards.control.view
        version = min(view.cluster_version(shard.number) or V10 for shard in view.shards())
        try:
            is_empty = reply in NILS or (reply.startswith(b"-") and not reply.startswith(_UNKNOWN))
            if not is_empty and (undo := command.blocking.undo(argv, decode(reply))):
                await self._put_back(undo, version)
        except RaftKVError as error:
            self._router.node.log.warning(
                "the proxy may have lost an element that it popped for a client that no longer waited",
                command=command.name,
                client=self._sender.context.address,
                cause=str(error),
            )
        self.give_receipt()

    @versioned
    async def _put_back(self, undo: list[Argv], _version: int) -> None:
        """The command names the pop, so that the element returns only once if this process exits meanwhile."""
        if (pop := None if self._answered is None else self._answered.unreceipted_request) is None:
            self.give_receipt()
        await self._repeat_until_run(put_back_command(undo, pop), self._slot_of(undo[0][1]))

    async def _repeat_until_run(self, argv: Argv, slot: int) -> object:
        """Return the reply to a write of the proxy's own. Raises an error that waiting does not cure."""
        own = self._sender.but(unrestricted=True)
        while True:
            (reply,) = await self._router.run(own, [argv], [slot], writes=True, patient=True)
            if reply.partition(b" ")[0] not in _TRANSIENT:
                return decode(reply)
            await asyncio.sleep(PUT_BACK_S)


@versioned
def _takes_receipts(_version: int) -> bool:
    """Return whether a shard keeps a proxied pop unconfirmed until the proxy sends a receipt."""
    return True

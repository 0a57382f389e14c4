"""Transactions in one slot through the proxy. Any other goes to the coordinator, as WATCH normally does.

This is the general path, for what :mod:`raftkv.server.connections.transaction_rows` does not put into a shared batch.
The proxy queues a transaction's commands, and sends them together to the owner of their slot. On a shard below cluster
version 10, and in an eventual database, the watched keys are
registered on one upstream connection, which the client keeps until they are discarded. If that connection is lost or
the slot moves, EXEC returns nil, as it does when a watched key has changed.
"""

from __future__ import annotations

from functools import partial
from itertools import filterfalse
from typing import Final

from raftkv.access.permissions import SCRIPTS
from raftkv.commands.registry import Argv, Command
from raftkv.commands.slots import reads_all_shards, slots_of, writes_all_shards
from raftkv.errors import SESSIONS_FULL, CommandError, RaftKVError
from raftkv.machine.shards.guard import CrossSlotError
from raftkv.protocol.encoder import encode
from raftkv.protocol.replies import NIL_ARRAY, OK, Raw, Reply
from raftkv.protocol.slots import SlotOf
from raftkv.server.client_state import Client, ResolvedCommand
from raftkv.server.proxy.context import Sender
from raftkv.server.proxy.exchange import lost
from raftkv.server.proxy.router import MOVED, Router, each_reply, keys_in
from raftkv.server.proxy.upstream import Destination, Upstream

_PORTABLE: Final = frozenset({"SELECT", "UNWATCH", "PING", "ECHO", "TIME", "PUBLISH", "SPUBLISH"})
"""The server commands that mean the same on any shard, and so may share a transaction with keys."""
_SESSIONS_FULL: Final = f"{SESSIONS_FULL}\r\n".encode()


def _slots_in(queue: list[ResolvedCommand], slot_of: SlotOf) -> list[int]:
    return [slot for item in queue for slot in slots_of(item.command, keys_in(item.command, item.argv), slot_of)]


def first_slot_in(queue: list[ResolvedCommand], slot_of: SlotOf) -> int | None:
    """Return the slot of a transaction's first key, with which the result of RAFT.ONCE is kept."""
    return next(iter(_slots_in(queue, slot_of)), None)


def _uses_all_keys(command: Command) -> bool:
    return writes_all_shards(command) or reads_all_shards(command)


def _needs_all_shards(queue: list[ResolvedCommand]) -> bool:
    return any(_uses_all_keys(item.command) for item in queue)


def needs_shard(queue: list[ResolvedCommand]) -> bool:
    """Return whether a transaction has keys, a command for all keys or a script. Only a relayed script is kept from taking
    one shard's keys for all keys.
    """
    return _needs_all_shards(queue) or any(
        keys_in(item.command, item.argv) or item.argv[0].upper() in SCRIPTS for item in queue
    )


def check_queued(command: Command, *, eventual: bool) -> None:
    """Raise CommandError for a command that no transaction can hold."""
    if (name := command.full_name) in {"SSUBSCRIBE", "SUNSUBSCRIBE"} or (
        name in {"SCHEMA.SCAN", "BRANCH.DIFF"} and not eventual
    ):
        raise CommandError(f"{name} cannot run inside a transaction through the proxy, because it spans shards")


def is_portable(item: ResolvedCommand) -> bool:
    """Return whether a command of a transaction can be sent to another shard with the rest."""
    return item.command.scope == "data" or item.command.full_name in _PORTABLE


def check_portable(queue: list[ResolvedCommand], *, is_coordinated: bool = True) -> None:
    """Raise CommandError unless each command of a transaction can run on any shard, or else on the coordinator's node."""
    for item in filterfalse(is_portable, queue):
        command = item.command
        if not is_coordinated or command.routing or command.name.endswith("SUBSCRIBE") or keys_in(command, item.argv):
            raise CommandError(
                f"Transaction discarded because of: {item.command.full_name} cannot share a transaction with keys "
                "or scripts through the proxy; send it on its own",
                code="EXECABORT",
            )


class Transactions:
    """One client's watched keys and transactions."""

    def __init__(self, router: Router, client: Client) -> None:
        self._router = router
        self._client = client
        self._upstream: Upstream | None = None
        """The connection that holds the watched keys. If there are such keys, None means that they were lost."""
        self.last_slot: int | None = None
        """The slot of the last transaction. RAFT.ONCE without commands looks for its result there."""
        self.was_coordinated = False
        """Whether it went to the coordinator, which alone can find a result whose decision is not confirmed yet."""

    def release(self) -> None:
        """Give back the connection of the watched keys. Its next exchange discards them."""
        upstream, self._upstream = self._upstream, None
        if upstream is not None:
            upstream.context = None
            self._router.pool.release(upstream)

    def _watched_slots(self) -> set[int]:
        return {self._router.placement[db](key) for db, key in self._client.watches}

    async def watch(self, sender: Sender, argv: Argv) -> Reply:
        """Handle WATCH."""
        router, client = self._router, self._client
        slot, *others = {*map(router.placement[client.db], argv[1:]), *self._watched_slots()}
        if others:
            raise CrossSlotError
        if client.watches:
            reply = await self._watch_more(sender, argv)
        else:
            reply = await router.at_owner(client.db, slot, partial(self._watch_first, sender, argv))
        if reply.startswith(b"-"):
            return Raw(reply)
        client.watches.update(dict.fromkeys(((client.db, key) for key in argv[1:]), 0))
        return OK

    async def _watch_first(self, sender: Sender, argv: Argv, shard: int) -> bytes | None:
        upstream = await self._router.pool.lease(Destination(shard, sender.user))
        try:
            reply, cause = await self._router.exchange(upstream, sender, [argv])
        except BaseException:
            upstream.abort()
            raise
        self._upstream = upstream
        if cause or reply.startswith(MOVED):
            self.release()
        return None if cause else reply

    async def _watch_more(self, sender: Sender, argv: Argv) -> bytes:
        upstream = self._upstream
        if upstream is not None and not upstream.transport.is_closing() and upstream.destination.user == sender.user:
            reply, cause = await self._router.exchange(upstream, sender.but(watching=True), [argv])
            if not cause and self._router.moved_slot(reply) is None:
                return reply
        self.release()
        return encode(OK, 2)

    def prepare(self, queue: list[ResolvedCommand]) -> _Prepared:
        """Check a transaction, and take over the watched keys. Raises CommandError."""
        client = self._client
        slots = {*_slots_in(queue, self._router.placement_in(client.db)[client.db])}
        is_divided = not client.eventual or self._router.is_spread(client.db)
        if (len(slots | self._watched_slots()) > 1 or _needs_all_shards(queue)) and is_divided:
            raise CrossSlotError
        check_portable(queue, is_coordinated=False)
        self.last_slot = next(iter(slots), None if queue else self.last_slot)
        upstream, self._upstream = self._upstream, None
        return _Prepared(self._router, client, queue, self.last_slot, upstream)


class _Prepared:
    """A transaction that is ready to be sent."""

    def __init__(
        self, router: Router, client: Client, queue: list[ResolvedCommand], slot: int | None, upstream: Upstream | None
    ) -> None:
        self._router, self._client, self._queue, self._slot, self._upstream = router, client, queue, slot, upstream
        self._is_watching = bool(client.watches)
        self._writes = any(item.command.write or "PUBLISH" in item.command.name for item in queue)

    async def run(self, sender: Sender, end: Argv) -> Reply:
        """Send the commands and ``end``, which is EXEC or RAFT.ONCE."""
        commands = [*(item.argv for item in self._queue), end]
        try:
            reply = await (self._run_watched if self._is_watching else self._run_unwatched)(sender, commands)
        except RaftKVError as error:
            return error
        if reply.startswith(b"*") and not reply.startswith(b"*-"):
            self._adopt_database()
        return Raw(reply)

    async def _run_unwatched(self, sender: Sender, commands: list[Argv]) -> bytes:
        async def send(shard: int) -> bytes:
            return _outcome(await self._router.ask(shard, sender.but(multi=True), commands, writes=self._writes))

        async for _ in self._router.attempts():
            reply = await self._router.at_owner(sender.context.db, self._slot, send)
            if not (reply.startswith(b"-EXECABORT ") and reply.endswith(_SESSIONS_FULL)):
                break
        return reply

    async def _run_watched(self, sender: Sender, commands: list[Argv]) -> bytes:
        router, upstream, aborted = self._router, self._upstream, encode(NIL_ARRAY, sender.context.proto)
        if upstream is None:
            return aborted
        try:
            if upstream.transport.is_closing() or upstream.destination.user != sender.user:
                return aborted
            data, cause = await router.exchange(upstream, sender.but(multi=True, watching=True), commands)
        finally:
            upstream.context = None
            router.pool.release(upstream)
        if cause:
            raise lost(upstream.destination.shard, cause, writes=self._writes)
        reply = _outcome(each_reply(data, len(commands), None))
        return reply if router.moved_slot(reply) is None else aborted

    def _adopt_database(self) -> None:
        numbers = range(self._router.node.machine.database_count)
        for item in self._queue:
            if item.command.name == "SELECT" and item.argv[1] in {b"%d" % db for db in numbers}:
                self._client.db = int(item.argv[1])


def _outcome(replies: list[bytes]) -> bytes:
    """Return the reply to EXEC, or why the shard refused a command that the proxy had queued."""
    if replies[-1].startswith(b"-EXECABORT "):
        return next(reply for reply in replies if reply.startswith(b"-"))
    return replies[-1]

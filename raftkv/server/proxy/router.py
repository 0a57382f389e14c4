"""Sends commands to the shard that owns their slot, and follows redirects.

A command goes to another shard only after MOVED, which says that it did not run. :mod:`raftkv.server.proxy.exchange`
resends it within one shard.
"""

from __future__ import annotations

import asyncio
from array import array
from collections import defaultdict
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import closing
from typing import Any, Final, TypeVar

from raftkv.commands.registry import Argv, Command
from raftkv.commands.slots import slots_of
from raftkv.errors import BusyError, CommandError, NoLeaderError, RaftKVError, module_error
from raftkv.fast import advance_replies, split_replies
from raftkv.machine.results import NOT_RUN
from raftkv.machine.sessions import ANONYMOUS
from raftkv.protocol.decoder import ReplyParser
from raftkv.protocol.encoder import encode, encode_commands
from raftkv.protocol.slots import SlotOf
from raftkv.routing.retries import Attempts
from raftkv.routing.slots import owner_table, parse_redirect
from raftkv.server.client_state import ResolvedCommand, resolve
from raftkv.server.connections import ConnectionHost, returns_data
from raftkv.server.proxy.collected import CollectedReplies, Replies
from raftkv.server.proxy.context import UPKEEP, Sender, may_be_in_session, session_head
from raftkv.server.proxy.exchange import Exchange
from raftkv.server.proxy.pool import Pool, Serve
from raftkv.server.proxy.scripts import SharedScripts
from raftkv.server.proxy.sessions import Sessions
from raftkv.server.proxy.upstream import Upstream
from raftkv.store.keyspace import DATABASES
from raftkv.store.placement import Placement

MOVED: Final = b"-MOVED "
EVENTUAL_SHARD: Final = 0
"""The shard that holds all of an eventual database, unless that is spread."""
PAUSES_S: Final = (0.0, 0.0, *(0.005 * failures for failures in range(3, 21)))
STILL_MOVING: Final = "slots are moving between shards, or stay locked; the command did not run, so send it again"
_NO_RULES: Final = Placement()
_T = TypeVar("_T")


class Router:
    """A node's view of the slots' owners, and its means of reaching them."""

    def __init__(self, node: ConnectionHost, serve: Serve) -> None:
        self.node = node
        self.pool = Pool(node, serve)
        self.collected = CollectedReplies(node)
        self.scripts = SharedScripts(node, self.spawn)
        self.sessions = Sessions(node, self._do_upkeep, self.spawn)
        self.owners = array("H")
        """The presumed owner of each slot. It is empty until the cluster is sharded."""
        self._tasks: set[asyncio.Task[Any]] = set()

    def spawn(self, work: Coroutine[Any, Any, _T]) -> asyncio.Task[_T]:
        """Run work that must go on if its client disconnects."""
        task = asyncio.ensure_future(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def finish(self, timeout_s: float) -> None:
        """Give the spawned work some time to end."""
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=timeout_s)

    def close(self) -> None:
        """Cancel the spawned work, and close all connections."""
        for task in self._tasks:
            task.cancel()
        self.pool.close()

    # ------------------------------------------------------------ the map
    def reload(self) -> None:
        """Copy the node's slot map."""
        self.owners = owner_table(
            ((item.first, item.last, item.shard) for item in self.node.shards.ranges()), self.home
        )

    @property
    def home(self) -> int:
        """This node's shard."""
        return self.node.shards.number

    def shards(self) -> list[int]:
        """Return the shards that may hold keys."""
        return [shard.number for shard in self.node.shards.shards()]

    def healthy_shard(self) -> int:
        """Return a shard for a command that any shard can run: this node's, unless only others seem to have a leader."""
        if self.node.replicator.status().leader_id:
            return self.home
        others = (shard.number for shard in self.node.shards.shards() if shard.leader and shard.number != self.home)
        return next(others, self.home)

    def is_eventual(self, db: int) -> bool:
        """Return whether a database is eventual."""
        return db in self.node.machine.shards.directory.eventual

    def is_spread(self, db: int) -> bool:
        """Return whether a database is eventual, and any shard may have some of its keys."""
        return self.is_eventual(db) and db in self.node.machine.shards.directory.by_slot

    def starts_on_shard_0(self, db: int) -> bool:
        """Return whether a database's commands go to shard 0, which redirects them while the database is being spread."""
        directory = self.node.machine.shards.directory
        return db in directory.eventual and db not in (directory.spread or ())

    def sharded_database(self, preferred: int) -> int:
        """Return a database that every shard has, for commands that do not depend on it."""
        return next((db for db in (preferred, *range(DATABASES)) if not self.is_eventual(db)), preferred)

    @property
    def placement(self) -> Placement:
        """The placement rules of this node's shard. Like :attr:`owners`, they are hints."""
        return self.node.machine.keyspace.placement

    def placement_in(self, db: int) -> Placement:
        """Return :attr:`placement`, or no rules for an eventual database."""
        return _NO_RULES if self.is_eventual(db) else self.placement

    def owner(self, db: int, slot: int | None) -> int:
        """Return the presumed owner of a slot. Commands without a key run on this node's shard, or their database's."""
        if self.starts_on_shard_0(db):
            return EVENTUAL_SHARD
        slot = self.placement.databases.get(db) if slot is None else slot
        return self.home if slot is None else self.owners[slot]

    def moved_slot(self, reply: bytes) -> int | None:
        """If the reply is MOVED, correct :attr:`owners` and return the slot."""
        redirect = parse_redirect(reply.removeprefix(MOVED).decode()) if reply.startswith(MOVED) else None
        if redirect is None or redirect.shard is None:
            return None
        if self.owners[redirect.slot] != redirect.shard:
            self.owners[redirect.slot] = redirect.shard
            self.node.shards.refresh(redirect.shard)
        return redirect.slot

    def attempts(self) -> Attempts:
        """Count attempts, with growing pauses, until request_timeout_ms has passed since the first one failed."""
        timeout_s = self.node.settings.request_timeout_ms / 1000
        return Attempts(PAUSES_S, self.node.clock.monotonic, asyncio.sleep, timeout_s=timeout_s)

    # ------------------------------------------------------------ one shard
    async def exchange(self, upstream: Upstream, sender: Sender, commands: list[Argv]) -> tuple[bytes, str]:
        """Run commands on a leased connection. The result is that of :data:`Answered`."""
        result: asyncio.Future[tuple[bytes, str]] = asyncio.get_running_loop().create_future()

        def answered(replies: bytes, cause: str) -> None:
            if not result.done():
                result.set_result((replies, cause))

        upstream.since = self.node.now
        upstream.send(sender.context, encode_commands(commands), len(commands), answered)
        return await result

    async def ask(
        self, shard: int, sender: Sender, commands: list[Argv], *, writes: bool, patient: bool = False
    ) -> list[bytes]:
        """Run commands on one shard, and return an encoded reply for each. Every failure is an error reply."""
        once = not (sender.context.multi or _is_logged(commands[0]))
        exchange = self.new_exchange(shard, sender, encode_commands(commands), len(commands), writes=writes, once=once)
        exchange.is_patient = patient
        replies, error = await exchange.run()
        return each_reply(replies, len(commands), error)

    def new_exchange(
        self, shard: int, sender: Sender, data: bytes, count: int, *, writes: bool, once: bool = False
    ) -> Exchange:
        """Return an exchange, which has a session if it needs one. With ``once``, it must do without."""
        context, sessions, head = sender.context, None, b""
        if writes and not once:
            if self.is_eventual(context.db):
                if context.shared and returns_data(data):
                    head = session_head(ANONYMOUS, 1, len(data))
            elif (
                shard != self.home
                or context.unrestricted
                or context.in_order
                or context.receipts
                or (context.shared and returns_data(data))
            ):
                sessions = self.sessions if self.sessions.are_supported(shard) else None
        return Exchange(self.pool, sessions, shard, sender, data, count, writes=writes, head=head)

    async def _do_upkeep(self, shard: int, sender: Sender) -> bytes:
        if shard not in self.shards():
            return encode(NoLeaderError(f"the proxy knows no shard {shard}; the command did not run"), 2)
        (reply,) = await self.ask(shard, sender, [UPKEEP], writes=False)
        return reply

    # ------------------------------------------------------------ by slot
    async def run(
        self, sender: Sender, commands: list[Argv], slots: list[int | None], *, writes: bool, patient: bool = False
    ) -> list[bytes]:
        """Run each command on the owner of its slot. The commands of one slot keep their order."""
        shards = {at: self.owner(sender.context.db, slot) for at, slot in enumerate(slots)}
        with closing(Replies(self.collected, len(commands))) as replies:
            items = replies.items
            await self._round(sender, commands, shards, replies, writes=writes, patient=patient)
            await self._redirect(sender, commands, replies, writes=writes, patient=patient)
            while NOT_RUN in items and replies.size <= self.node.settings.client_output_buffer_limit:
                rest = [at for at, reply in enumerate(items) if reply == NOT_RUN]
                shards = {at: self.owner(sender.context.db, slots[at]) for at in rest}
                await self._round(sender, commands, shards, replies, writes=writes, patient=patient)
                await self._redirect(sender, commands, replies, writes=writes, patient=patient)
                if all(items[at] == NOT_RUN for at in rest):  # a script of an earlier release may return this
                    break
            return await replies.take()

    async def _redirect(
        self, sender: Sender, commands: list[Argv], replies: Replies, *, writes: bool, patient: bool
    ) -> None:
        """Run the commands whose reply is MOVED where it says."""
        if not (shards := self._redirected(replies.items)):
            return
        async for _ in (attempts := self.attempts()):
            await self._round(sender, commands, shards, replies, writes=writes, patient=patient)
            asked, shards = shards, self._redirected(replies.items)
            if not shards:
                return
            attempts.has_turn = shards.items() <= asked.items()
        moved = [at for at, reply in enumerate(replies.items) if reply.startswith(MOVED)]
        replies.put(moved, [encode(BusyError(STILL_MOVING), 2)] * len(moved))

    async def at_owner(self, db: int, slot: int | None, send: Callable[[int], Awaitable[bytes | None]]) -> bytes:
        """Call ``send`` with the owner of a slot until its reply is neither None nor MOVED. Raises RaftKVError."""
        shard = self.owner(db, slot)
        async for _ in self.attempts():
            if (reply := await send(shard)) is not None:
                if (moved := self.moved_slot(reply)) is None:
                    return reply
                shard = self.owners[moved]
        raise BusyError(STILL_MOVING)

    async def call(self, sender: Sender, argv: Argv, slot: int | None, *, writes: bool) -> Any:
        """Run one command on the owner of a slot, and return its decoded reply. Raises an error reply."""
        (reply,) = await self.run(sender, [argv], [slot], writes=writes)
        return decode(reply)

    def _redirected(self, replies: list[bytes]) -> dict[int, int]:
        """Map the index of each MOVED reply to a shard, which is the same for all commands of a slot."""
        slots = [*map(self.moved_slot, replies)]
        return {at: self.owners[slot] for at, slot in enumerate(slots) if slot is not None}

    async def _round(
        self,
        sender: Sender,
        commands: list[Argv],
        shards: dict[int, int],
        replies: Replies,
        *,
        writes: bool,
        patient: bool,
    ) -> None:
        """Run each command whose index is in ``shards`` on that shard, and store its reply."""
        parts: defaultdict[int, list[int]] = defaultdict(list)
        for at, shard in shards.items():
            parts[shard].append(at)

        async def run_part(shard: int) -> None:
            own = [commands[at] for at in parts[shard]]
            replies.put(parts[shard], await self.ask(shard, sender, own, writes=writes, patient=patient))
            del parts[shard]
            if parts:
                replies.hold()

        replies.hold()
        if len(parts) == 1:
            await run_part(*parts)
        else:
            await asyncio.gather(*map(run_part, parts))


def _is_logged(argv: Argv) -> bool:
    """Return whether a command can be part of a session request."""
    resolved = resolve(argv)
    return isinstance(resolved, ResolvedCommand) and may_be_in_session(resolved.command)


def each_reply(data: bytes, count: int, error: RaftKVError | None) -> list[bytes]:
    """Cut the replies of an exchange apart. ``error`` stands for those that did not arrive."""
    if error is None:
        replies = split_replies(data, [1] * count)
        assert replies is not None, "an exchange ends with its last reply"
        return replies
    replies, at = [], 0
    while len(replies) < count:
        end, missing = advance_replies(data, at, 1)
        if missing:
            break
        replies.append(data[at:end])
        at = end
    return replies + [encode(error, 2)] * (count - len(replies))


def decode(reply: bytes) -> Any:
    """Return the value of an encoded reply. Raises an error reply."""
    (value,) = ReplyParser().feed(reply)
    if isinstance(value, RaftKVError):
        is_bare = value.code == CommandError.code and not reply.startswith(b"-ERR")
        raise module_error(value.message) if is_bare else value
    return value


def keys_in(command: Command, argv: Argv) -> list[bytes]:
    """Return a command's keys, or none if its arguments are invalid, which any shard can report."""
    try:
        return command.keys_of(argv)
    except CommandError:
        return []


def first_slot(command: Command, argv: Argv, slot_of: SlotOf) -> int | None:
    """Return the slot of the first key. Its owner refuses a command with keys in other slots."""
    return next(iter(slots_of(command, keys_in(command, argv)[:1], slot_of)), None)

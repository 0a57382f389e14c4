"""The dispatcher of the connections that see all shards as one keyspace.

Authentication, ACL checks, limits and the order of replies are those of any connection. Only the paths differ: commands
with keys go to their shards. While the cluster is unsharded, nothing is relayed. Once it is unsharded again, a connection
stops relaying between two commands.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from typing import Any, Final

from raftkv.commands.args import parse_int
from raftkv.commands.registry import Argv
from raftkv.commands.routing import EVENTUAL
from raftkv.commands.scripts.script_slot import needs_other_slots
from raftkv.errors import NEEDS_OTHER_SLOTS, CommandError, RaftKVError
from raftkv.fast.plain import ScannedGroup
from raftkv.machine.shards.guard import CrossSlotError
from raftkv.protocol.replies import Raw, Reply
from raftkv.rules import versioned
from raftkv.server.client_state import SHARD, SOCKET_BYTES, ResolvedCommand
from raftkv.server.commands.common import read_timeout_ms, while_blocked
from raftkv.server.commands.connection import leave_transaction
from raftkv.server.connections import (
    NO_KIND,
    SUSPENDED,
    Connection,
    Dispatcher,
    MovedError,
    Resolution,
    Special,
    blocking_timeout_ms,
    close_if_disconnected,
    exec_across_slots,
    exec_once_across_slots,
    has_hung_up,
    is_cluster_wide,
    spans_slots,
    watch_across_slots,
)
from raftkv.server.proxy.beside_transaction import exec_with_rest, runs_beside
from raftkv.server.proxy.blocking import BlockedCommand
from raftkv.server.proxy.blocking_across_slots import BlockedAcrossSlots
from raftkv.server.proxy.context import NILS, Sender, login_of, sender_of
from raftkv.server.proxy.paths import Lanes, ShardPaths, WritesInFlight
from raftkv.server.proxy.refusals import is_refused, refusal_of
from raftkv.server.proxy.router import EVENTUAL_SHARD, Router, first_slot, keys_in
from raftkv.server.proxy.spanning import Handler, eventual_handler, spanning_handler
from raftkv.server.proxy.subscriptions import RemoteSubscriptions, asks_for_notifications
from raftkv.server.proxy.transactions import (
    Transactions,
    check_portable,
    check_queued,
    first_slot_in,
    is_portable,
    needs_shard,
)

_ENDS: Final = frozenset({"EXEC", "RAFT.ONCE"})
_SCRIPT_LOAD: Final = "SCRIPT LOAD"
_UNBLOCKED: Final = CommandError("client unblocked via CLIENT UNBLOCK", code="UNBLOCKED")


class Clients:
    """What the proxied connections of a node share."""

    def __init__(self, router: Router) -> None:
        self.router = router
        self.lanes = Lanes(router.node)
        self.writes = WritesInFlight(router.node)
        self.by_id: dict[int, ProxyDispatcher] = {}


class ProxyDispatcher(Dispatcher):
    """Sends commands to their shards. Server commands still describe the node that serves the connection."""

    __slots__ = (
        "_blocked",
        "_clients",
        "_paths",
        "_pinned",
        "_router",
        "_subscriptions",
        "_transactions",
        "_unblocked_with",
    )

    _transactions: Transactions

    def __init__(self, clients: Clients, connection: Connection) -> None:
        super().__init__(connection)
        connection.redirects = False
        clients.by_id[self.client.id] = self
        self._clients, self._router = clients, clients.router
        self._paths: ShardPaths | None = None
        """None while nothing is relayed."""
        self._subscriptions: RemoteSubscriptions | None = None
        self._blocked: tuple[BlockedCommand, asyncio.Task[bytes]] | None = None
        self._unblocked_with: RaftKVError | None = None
        self._pinned: Argv | None = None
        """The command that was blocked when the cluster became sharded, with the ``$`` of XREAD resolved."""

    @property
    def _sender(self) -> Sender:
        assert self._paths is not None
        return self._paths.sender

    @property
    def _remote_subscriptions(self) -> RemoteSubscriptions:
        if self._subscriptions is None:
            self._subscriptions = RemoteSubscriptions(self._router, self.client)
        return self._subscriptions

    # ------------------------------------------------------------ lifecycle
    def on_closed(self) -> None:
        self._clients.by_id.pop(self.client.id, None)
        if self._paths is not None:
            self._transactions.release()
        if self._blocked is not None:
            self._blocked[0].abandon()
        if self._subscriptions is not None:
            self._subscriptions.repair()

    def shards_changed(self) -> None:
        """Follow a change of the slot map, the list of shards or the eventual databases."""
        self.connection.refresh_dispatch()
        if self._paths is not None and any(self.client.subscriptions or ()):
            self._remote_subscriptions.repair()

    def close_if_unrouted(self) -> None:
        """Close the connection if a command that started before the cluster was sharded is still in flight. Call this
        when the shard first lacks slots: the command could now take this shard's keys for all keys.
        """
        connection, state = self.connection, self.client.socket_state
        if self._paths is not None and self._paths.is_used:
            return
        is_in_transaction = connection.state is SUSPENDED and connection.task is None and state.last_command in _ENDS
        if self.replies or state.in_flight or is_in_transaction:
            connection.close()

    def select_paths(self) -> None:
        connection, client = self.connection, self.client
        if self._paths is not None and connection.reader is self._paths:
            connection.reader = self._paths.local[0]  # the base class keeps a reader of the same consistency
        super().select_paths()
        if not self.node.shards.enabled:
            if self._paths is None:
                return
            connection.fast_path = False  # so that run() sees the next command
        if not self._router.owners:
            self._router.reload()
        paths = self._paths or self._begin_relaying()
        connection.pops_at_once = False  # a pop batch would go to this shard's log
        client.eventual = self._router.is_eventual(client.db)
        sender = sender_of(client, connection.reader.consistency)
        if not self.node.access.up_to_date:
            sender = sender.but(login=login_of(client))
        paths.configure(sender, connection.reader, connection.writer)
        connection.reader = connection.writer = paths

    def _begin_relaying(self) -> ShardPaths:
        client = self.client
        self._paths = ShardPaths(self._router, self._clients.lanes, self._clients.writes)
        self._transactions = Transactions(self._router, client)
        self.replies.kind = NO_KIND
        self._pinned = self.node.blocked_clients.logged_command(client.id, self.node.machine.blocked.by_origin)
        for item in client.transaction or ():  # these were queued under the rules of an unsharded cluster
            if self._refusal(item) is not None or is_cluster_wide(self.node, client, item.command):
                client.transaction_failed = True
        if client.is_monitor or self._watches_one_shard or client.replica is not None:
            self.connection.close()  # it would miss the other shards without noticing
        elif client.subscriptions is not None:
            self._remote_subscriptions.adopt_shard_channels()
        return self._paths

    @property
    def _watches_one_shard(self) -> bool:
        return self.client.is_watcher

    def run(self, commands: list[Argv], raw: bytes | None, first: Resolution | None) -> None:
        client = self.client
        # The node cannot take over watched keys and shard channels.
        if self._paths is not None and not (self.node.shards.enabled or client.watches or client.subscribed(SHARD)):
            if self.replies:
                self.connection.hold(commands, raw, first)
                return
            self._stop_relaying()
            self.connection.select_paths()
        super().run(commands, raw, first)

    def _stop_relaying(self) -> None:
        assert self._paths is not None
        self.connection.reader, self._paths = self._paths.local[0], None
        self._transactions.release()
        if self._subscriptions is not None:
            self._subscriptions.close()
            self._subscriptions = None

    def finish(self, resolved: ResolvedCommand, started: float, value: Reply) -> None:
        pinned, self._pinned = self._pinned, None
        if isinstance(value, RaftKVError) and self._was_refused_here(resolved, value):
            self.connection.put_back([pinned or resolved.argv], None, None if pinned else resolved)
            return
        super().finish(resolved, started, value)
        if self._paths is not None and not self.client.watches:
            self._transactions.release()
        if self._subscriptions is not None and resolved.command.name.endswith(("UNSUBSCRIBE", "RESET")):
            self._subscriptions.repair()

    def _was_refused_here(self, resolved: ResolvedCommand, error: RaftKVError) -> bool:
        """Return whether this shard has refused a command that started before the node knew that it is a shard."""
        is_cross_slot = self.node.shards.enabled and error.message.endswith(NEEDS_OTHER_SLOTS)
        if resolved.command.blocking is not None:
            return isinstance(error, MovedError) or is_cross_slot or error.code == CrossSlotError.code
        return isinstance(error, MovedError) or (is_cross_slot and resolved.command.name == "WATCH")

    # ------------------------------------------------------------ admit
    @property
    def _expects_all_keys(self) -> bool:
        return True

    def _start_groups(self, groups: list[ScannedGroup]) -> bool:
        return self._paths is None and super()._start_groups(groups)

    def _waits_for_acl(self, resolved: ResolvedCommand) -> bool:
        """Let a relayed command go without this shard's leader: its own shard checks the login and the permissions."""
        is_checked_later = self._paths is not None and self._is_relayed(resolved) and self._admit(resolved) is None
        return not is_checked_later and super()._waits_for_acl(resolved)

    def _is_relayed(self, resolved: ResolvedCommand) -> bool:
        command = resolved.command
        if self.client.transaction is not None:
            return command.name in _ENDS and self._is_transaction_remote(resolved)
        if command.full_name == _SCRIPT_LOAD:
            return True
        return command.scope == "data" and not is_cluster_wide(self.node, self.client, command)

    def _admit(self, resolved: ResolvedCommand) -> RaftKVError | None:
        error = super()._admit(resolved)
        if self._paths is None or (error is not None and error.code != "NOSPACE"):  # each shard knows its own space
            return error
        return self._refusal(resolved)

    def _refusal(self, resolved: ResolvedCommand) -> CommandError | None:
        """Return the error for a command that the proxy accepts only until the cluster is sharded."""
        if is_refused(resolved.command):
            return refusal_of(resolved.command)
        if self.client.transaction is not None:
            try:
                check_queued(resolved.command, eventual=self.client.eventual)
            except CommandError as refusal:
                return refusal
        return None

    def _is_for_another_shard(self, resolved: ResolvedCommand) -> bool:
        return self._paths is None and super()._is_for_another_shard(resolved)

    # ------------------------------------------------------------ blocking commands
    def _route_data(self, resolved: ResolvedCommand, commands: list[Argv], at: int, raw: bytes | None) -> int:
        timeout_ms = None if self._paths is None else blocking_timeout_ms(self.client, resolved)
        if timeout_ms is None:
            return super()._route_data(resolved, commands, at, raw)
        if self.replies or self._is_paused(resolved):
            return 0
        client = self.client
        client.socket_state.last_command = resolved.command.full_name
        slots = {*map(self.connection.slot_of, keys_in(resolved.command, resolved.argv))}
        kind = BlockedAcrossSlots if len(slots) > 1 else BlockedCommand
        command = kind(self._router, self._sender, resolved, timeout_ms)
        if self.connection.is_half_closed or has_hung_up(self.connection):
            command.unblock()  # the client may be gone, so it must not block
        else:
            client.blocked, client.blocked_command = True, resolved.argv
        self.connection.suspend()
        self._blocked = command, self._router.spawn(self._block(resolved, command))
        return 1

    async def _block(self, resolved: ResolvedCommand, command: BlockedCommand) -> bytes:
        client, reply = self.client, await command.run()
        if needs_other_slots(reply) and self._blocked is not None:
            command = BlockedAcrossSlots.in_place_of(command)
            self._blocked = command, self._blocked[1]
            reply = await command.run()
        is_gone = close_if_disconnected(self.connection, was_awaiting=client.blocked)
        error, self._unblocked_with = self._unblocked_with, None
        client.blocked, client.blocked_command, self._blocked = False, None, None
        if is_gone:
            await command.undo(reply)
            return reply
        command.give_receipt()
        if len(reply) > SOCKET_BYTES:
            self.node.clients.spool.protect(self.connection)
        try:
            self.finish(resolved, self.node.clock.monotonic(), error if error and reply in NILS else Raw(reply))
        except Exception as failure:  # noqa: BLE001 -- ends this connection only
            self.connection.abandon("reply", failure)
        if self.connection.output.is_evicted:  # instead of being sent the reply
            await command.undo(reply)
        self.connection.resume()
        return reply

    async def unblock(self, *, error: bool) -> int:
        """Handle CLIENT UNBLOCK for this client. Return 1 if it was blocked, and got no element first."""
        if self._blocked is None:
            return 0
        command, task = self._blocked
        self._unblocked_with = _UNBLOCKED if error else None
        command.unblock()
        return int(await asyncio.shield(task) in NILS)

    # ------------------------------------------------------------ server commands
    def _execute(self, resolved: ResolvedCommand, special: Special | None) -> int:
        own = self._handler_of(resolved) if self._may_handle(resolved) else None
        return super()._execute(resolved, special if own is None else lambda _connection, _resolved: own(resolved))

    def _may_handle(self, resolved: ResolvedCommand) -> bool:
        """After Unshard, the client that CLIENT UNBLOCK names may still be relayed."""
        return self._paths is not None or (
            resolved.command.full_name == "CLIENT UNBLOCK" and self.node.shards.has_directory
        )

    def _handler_of(self, resolved: ResolvedCommand) -> Callable[[ResolvedCommand], Reply] | None:
        """Return the handler of a server command that this node cannot run by itself."""
        command, client = resolved.command, self.client
        match command.full_name:
            case name if name in _ENDS:
                return self._exec if self._is_transaction_remote(resolved) else None
            case "WATCH":
                return self._watch if client.transaction is None else None
            case "SSUBSCRIBE":
                return lambda item: self._remote_subscriptions.subscribe(item.argv[1:])
            case "SUNSUBSCRIBE":
                return lambda item: self._remote_subscriptions.unsubscribe(item.argv[1:])
            case _ if asks_for_notifications(resolved):
                return partial(self._remote_subscriptions.subscribe_on_all, self.connection)
            case name if name == _SCRIPT_LOAD:
                return self._load_script
            case "CLIENT UNBLOCK":
                return self._unblock_other
            case name if handler := spanning_handler(name, eventual=client.eventual):
                return partial(self._ask_shards, handler)
        return self._relay if command.routing is EVENTUAL or keys_in(command, resolved.argv) else None

    def _to_completion(self, work: Coroutine[Any, Any, Reply]) -> Awaitable[Reply]:
        """Run work that a disconnect must not interrupt."""
        return asyncio.shield(self._router.spawn(work))

    def _is_transaction_remote(self, resolved: ResolvedCommand) -> bool:
        client = self.client
        if client.transaction is None or client.transaction_failed:
            return False
        is_lookup = resolved.command.name != "EXEC" and not client.transaction
        has_others = any(runs_beside(client, item) for item in client.transaction)
        return is_lookup or has_others or client.eventual or bool(client.watches) or needs_shard(client.transaction)

    def _exec(self, resolved: ResolvedCommand) -> Reply:
        client, start = self.client, partial(self._start_transaction, resolved)
        needs_more = (
            item.command.name.startswith(("EVAL", "SPUBLISH")) or runs_beside(client, item)
            for item in client.transaction or ()
        )
        if resolved.command.name == "EXEC" and any(needs_more):
            return exec_with_rest(self._router, self.connection, self._sender, start)
        return start()

    def _start_transaction(self, resolved: ResolvedCommand, *, has_left_slot: bool = False) -> Reply:
        client, queue = self.client, self.client.transaction or []
        version = self.node.machine.cluster_version
        if client.watches:
            is_coordinated = self._are_watches_coordinated(version)
        else:
            is_coordinated = spans_slots(self.node, client.db, queue) or not all(map(is_portable, queue))
        transactions, is_once = self._transactions, resolved.command.name != "EXEC"
        if queue or not is_once:
            transactions.was_coordinated = (is_coordinated or has_left_slot) and not client.eventual
        if transactions.was_coordinated:
            try:
                check_portable(queue)
            except CommandError:
                leave_transaction(client)
                raise
            if queue:
                transactions.last_slot = first_slot_in(queue, self.connection.slot_of)
            if is_once:
                return exec_once_across_slots(self.connection, resolved, transactions.last_slot or 0)
            return exec_across_slots(self.connection)
        may_repeat = bool(queue) and not (client.watches or client.eventual)
        try:
            prepared = transactions.prepare(queue)
        finally:
            leave_transaction(self.client)
        pending = self._to_completion(prepared.run(self._sender, resolved.argv))
        return self._finish_in_slot(resolved, queue, pending) if may_repeat else pending

    async def _finish_in_slot(
        self, resolved: ResolvedCommand, queue: list[ResolvedCommand], pending: Awaitable[Reply]
    ) -> Reply:
        """Return the reply to a transaction in one slot, unless it was rolled back because a hook needs other slots."""
        reply = await pending
        if not (isinstance(reply, Raw) and needs_other_slots(reply)):
            return reply
        self.client.transaction = queue
        reply = self._start_transaction(resolved, has_left_slot=True)
        return await reply if isinstance(reply, Awaitable) else reply

    @versioned
    def _are_watches_coordinated(self, _version: int) -> bool:
        """Return whether the coordinator can check the client's watched keys. It can for those from before the cluster
        was sharded, which have an index in this shard's log, but not for those that an upstream connection holds.
        """
        return bool(self.client.watch_shards) or all(self.client.watches.values())

    async def _watch(self, resolved: ResolvedCommand) -> Reply:
        """Register the keys through the coordinator. A shard below cluster version 10 needs a connection of its own."""
        client, version = self.client, self.node.machine.cluster_version
        if not client.eventual and (not client.watches or self._are_watches_coordinated(version)):
            try:
                return await watch_across_slots(self.connection, resolved)
            except RaftKVError as error:
                if error.code != CrossSlotError.code or client.watches:
                    raise
        return await self._transactions.watch(self._sender, resolved.argv)

    def _unblock_other(self, resolved: ResolvedCommand) -> Reply:
        argv = resolved.argv
        other, how = self._clients.by_id.get(parse_int(argv[2])), [*map(bytes.upper, argv[3:])]
        if other is None or other._paths is None or how not in ([], [b"TIMEOUT"], [b"ERROR"]):
            return self.connection.context.run(resolved.command, argv)
        return other.unblock(error=how == [b"ERROR"])

    def _ask_shards(self, handler: Handler, resolved: ResolvedCommand) -> Reply:
        ask, context = partial(handler, self._router, self._sender), self.connection.context
        if resolved.command.name == "WAIT":
            return self._wait(ask, resolved.argv)
        work = ask(resolved.argv)
        return while_blocked(context, work) if resolved.command.name == "WAITAOF" and context.may_block else work

    async def _wait(self, ask: Callable[[Argv], Awaitable[Reply]], argv: Argv) -> Reply:
        """Look before blocking, because a blocked client that closes loses the rest of its pipeline."""
        wanted, context = parse_int(argv[1]), self.connection.context
        read_timeout_ms(argv[2])
        held = await ask([*argv[:2], b"1"])
        must_wait = isinstance(held, int) and held < wanted and context.may_block
        return await while_blocked(context, ask(argv)) if must_wait else held

    def _eventual_handler(self, resolved: ResolvedCommand) -> Handler | None:
        return eventual_handler(self._router, self.client.db, resolved.command, ()) if self.client.eventual else None

    async def _load_script(self, resolved: ResolvedCommand) -> Reply:
        """Leave SCRIPT LOAD to a shard with a leader, which can check the user's permissions. Repeating it is harmless."""
        if (handler := self._eventual_handler(resolved)) is not None:
            return await handler(self._router, self._sender, resolved.argv)
        shard = self._router.healthy_shard()
        return Raw((await self._router.ask(shard, self._sender, [resolved.argv], writes=False, patient=True))[0])

    async def _relay(self, resolved: ResolvedCommand) -> Reply:
        """Run a server command on the shard that has its key, or the eventual databases."""
        router, command, argv = self._router, resolved.command, resolved.argv
        is_spread = router.is_spread(self.client.db)
        if command.routing is EVENTUAL and is_spread and not keys_in(command, argv):
            raise CommandError(f"{command.full_name} concerns one node of one shard; send it to a client port")
        if command.routing is EVENTUAL and not is_spread:
            replies = await router.ask(EVENTUAL_SHARD, self._sender, [argv], writes=command.write, patient=True)
        else:
            slot, writes = (
                first_slot(command, argv, self.connection.slot_of),
                command.write or command.group == "pubsub",
            )
            sender = self._sender.but(db=router.sharded_database(0)) if command.group == "pubsub" else self._sender
            replies = await router.run(sender, [argv], [slot], writes=writes, patient=command.name == "MIGRATE")
        return Raw(replies[0])

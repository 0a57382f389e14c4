"""The dispatcher of the proxy port, which presents a single Redis: INFO, CLIENT TRACKING and RAFT.WATCH cover all shards."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from raftkv.errors import CommandError
from raftkv.protocol.replies import Reply
from raftkv.server.client_state import LINEARIZABLE, ResolvedCommand
from raftkv.server.commands.watch import check_may_watch, parse_watch
from raftkv.server.connections import Connection, Special, Tracker, authorize
from raftkv.server.proxy.connection import Clients, ProxyDispatcher
from raftkv.server.proxy.context import sender_of
from raftkv.server.proxy.info import has_keyspace, with_all_keys
from raftkv.server.proxy.tracking import ProxyTracking
from raftkv.server.proxy.watches import MergedWatch


class ProxyPortDispatcher(ProxyDispatcher):
    """Hands its tracking and its watch to the proxy as soon as the cluster is sharded."""

    __slots__ = ("_follows_shards", "_merged_watch", "_tracking")

    def __init__(self, clients: Clients, tracking: ProxyTracking, connection: Connection) -> None:
        super().__init__(clients, connection)
        self.client.standalone = True
        self._tracking = tracking
        self._merged_watch: MergedWatch | None = None
        self._follows_shards = False
        """Whether the client has sent RAFT.STATUS, as raftkv's own does. That one expects log indexes in a watch, and
        turns to the shards itself when its connection is closed.
        """

    def select_paths(self) -> None:
        client, is_relaying = self.client, self.node.shards.enabled or self._paths is not None
        if (client.tracking is not None or self.connection.is_tracked_by_proxy) and is_relaying:
            self._tracking.adopt(client, has_cache=self._paths is None)
            self.connection.is_tracked_by_proxy = client.tracking is not None
        is_handed_over = client.is_watcher and self.node.shards.enabled and not self._follows_shards
        watcher = self.node.watch_service.hand_over(client) if is_handed_over else None
        super().select_paths()
        if watcher is not None:
            self._deliver_watch(
                MergedWatch(self._router, client, self._sender, watcher.interests, {0: watcher.sent_index})
            )

    @property
    def _watches_one_shard(self) -> bool:
        return self.client.is_watcher and self._merged_watch is None

    def _stop_relaying(self) -> None:
        super()._stop_relaying()
        self._tracking.hand_back(self.client)
        self.connection.is_tracked_by_proxy = False

    def _may_handle(self, resolved: ResolvedCommand) -> bool:
        """In a cluster that is unsharded again, a watch may begin at a position from the time with shards."""
        name = resolved.command.full_name
        if name == "RAFT.WATCH" and self._paths is None and self.node.shards.has_directory:
            with suppress(CommandError):
                request = parse_watch(resolved.argv, self.client.db, 0)
                return request.after is not None and not request.follows_moves
        return (name == "RAFT.UNWATCH" and self._merged_watch is not None) or super()._may_handle(resolved)

    def _handler_of(self, resolved: ResolvedCommand) -> Callable[[ResolvedCommand], Reply] | None:
        match resolved.command.full_name:
            case "INFO":
                return self._info
            case "CLIENT TRACKING" if resolved.argv[2].upper() == b"ON":
                return self._enable_tracking
            case "RAFT.WATCH":
                return self._start_watch
            case "RAFT.UNWATCH" if self._merged_watch is not None:
                return lambda _resolved: int(self._end_watch())
        return super()._handler_of(resolved)

    def _info(self, resolved: ResolvedCommand) -> Reply:
        info = self.connection.context.run(resolved.command, resolved.argv)
        return with_all_keys(self._router, self._sender, info) if has_keyspace(info) else info

    def _execute(self, resolved: ResolvedCommand, special: Special | None) -> int:
        if resolved.command.name == "RAFT.STATUS":
            self._follows_shards = True
        return super()._execute(resolved, special)

    # ------------------------------------------------------------ CLIENT TRACKING
    async def _enable_tracking(self, resolved: ResolvedCommand) -> Reply:
        await self._tracking.connect(self.client.user)
        authorize(self.node, self.client, resolved)  # its permissions may have changed
        return self.connection.context.run(resolved.command, resolved.argv)

    def _tracker(self) -> Tracker | None:
        return self._tracking if self.connection.is_tracked_by_proxy else super()._tracker()

    # ------------------------------------------------------------ RAFT.WATCH
    async def _start_watch(self, resolved: ResolvedCommand) -> Reply:
        client, argv = self.client, resolved.argv
        interests, after, follows_moves = parse_watch(argv, client.db, 0)
        if follows_moves:
            raise CommandError("MOVES follows one shard; leave it out on the proxy port, or use the client port")
        check_may_watch(client)
        sender = sender_of(client, LINEARIZABLE) if self._paths is None else self._sender
        watch = MergedWatch(self._router, client, sender, interests, after)
        try:
            position = await watch.start()
            authorize(self.node, client, resolved)  # its permissions may have changed meanwhile
        except BaseException:
            watch.close()
            raise
        client.watch_command = argv
        self._deliver_watch(watch)
        return position

    def _deliver_watch(self, watch: MergedWatch) -> None:
        self._merged_watch, self.client.is_watcher = watch, True
        self.client.on_close(MergedWatch, lambda _client: self._end_watch(), on_reset=True)
        watch.deliver(self._end_watch)

    def _end_watch(self) -> bool:
        watch, self._merged_watch = self._merged_watch, None
        if watch is not None:
            self.client.is_watcher = False
            watch.close()
        return watch is not None

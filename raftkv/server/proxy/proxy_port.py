"""The dispatcher of the proxy port, which presents a single Redis: INFO, CLIENT TRACKING and RAFT.WATCH cover all shards."""

from __future__ import annotations

from collections.abc import Callable

from raftkv.commands.registry import Argv
from raftkv.errors import CommandError
from raftkv.protocol.replies import Reply
from raftkv.server.client_state import ResolvedCommand
from raftkv.server.commands.watch import check_may_watch, parse_watch
from raftkv.server.connections import SUSPENDED, Connection, Special, authorize
from raftkv.server.proxy.connection import Clients, ProxyDispatcher
from raftkv.server.proxy.info import has_keyspace, with_all_keys
from raftkv.server.proxy.tracking import InFlight, ProxyTracking
from raftkv.server.proxy.watches import MergedWatch


class ProxyPortDispatcher(ProxyDispatcher):
    """Hands its tracking and its watch to the proxy as soon as the cluster is sharded.

    A tracking client has one batch of commands in flight at a time. Its keys are recorded around the routing, whichever
    path that takes.
    """

    __slots__ = ("_follows_shards", "_in_flight", "_merged_watch", "_tracking")

    def __init__(self, clients: Clients, tracking: ProxyTracking, connection: Connection) -> None:
        super().__init__(clients, connection)
        self.client.standalone = True
        self._tracking = tracking
        self._in_flight: InFlight | None = None
        self._merged_watch: MergedWatch | None = None
        self._follows_shards = False
        """Whether the client has sent RAFT.STATUS, as raftkv's own does. That one expects log indexes in a watch, and
        turns to the shards itself when its connection is closed.
        """

    def select_paths(self) -> None:
        client = self.client
        if (client.tracking is not None or self.connection.is_tracked_by_proxy) and self.node.shards.enabled:
            self._tracking.adopt(client, has_cache=self._paths is None)
            self.connection.is_tracked_by_proxy = client.tracking is not None
        is_handed_over = client.is_watcher and self.node.shards.enabled and not self._follows_shards
        watcher = self.node.watch_service.hand_over(client) if is_handed_over else None
        super().select_paths()
        if watcher is not None:
            self._deliver_watch(
                MergedWatch(self._router, client, self._sender, watcher.interests, {0: watcher.sent_index})
            )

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

    def on_closed(self) -> None:
        super().on_closed()
        self.on_replied()

    # ------------------------------------------------------------ CLIENT TRACKING
    async def _enable_tracking(self, resolved: ResolvedCommand) -> Reply:
        await self._tracking.connect(self.client.user)
        authorize(self.node, self.client, resolved)  # its permissions may have changed
        return self.connection.context.run(resolved.command, resolved.argv)

    def _route_data(self, resolved: ResolvedCommand, commands: list[Argv], at: int, raw: bytes | None) -> int:
        client, options = self.client, self.client.tracking
        if options is None or not self.connection.is_tracked_by_proxy:
            return super()._route_data(resolved, commands, at, raw)
        if self.replies:
            return 0
        self.on_replied()
        consumed = super()._route_data(resolved, commands, at, raw)
        keys: set[bytes] = set()
        for argv in commands[at : at + consumed]:
            keys |= self._tracking.cached_keys(client, [argv], is_tracked=options.should_track_next())
        self._on_started(keys)
        return consumed

    def _execute(self, resolved: ResolvedCommand, special: Special | None) -> int:
        client, options, name = self.client, self.client.tracking, resolved.command.name
        if name == "RAFT.STATUS":
            self._follows_shards = True
        if options is None or not self.connection.is_tracked_by_proxy or name not in {"EXEC", "RAFT.ONCE"}:
            return super()._execute(resolved, special)
        self.on_replied()
        queue = [item.argv for item in client.transaction or () if item.command.scope == "data"]
        keys = self._tracking.cached_keys(client, queue, is_tracked=options.should_track_next())
        consumed = super()._execute(resolved, special)
        self._on_started(keys, may_be_old=name == "RAFT.ONCE")
        return consumed

    def _on_started(self, keys: set[bytes], *, may_be_old: bool = False) -> None:
        self._in_flight = self._tracking.begin(self.client, keys)
        if may_be_old:
            self._in_flight.changed |= keys
        if not self.replies and self.connection.state is not SUSPENDED:
            self.on_replied()

    def on_replied(self) -> None:
        if self._in_flight is not None:
            commands, self._in_flight = self._in_flight, None
            self._tracking.end(commands)

    def finish(self, resolved: ResolvedCommand, started: float, value: Reply) -> None:
        super().finish(resolved, started, value)
        self.on_replied()

    # ------------------------------------------------------------ RAFT.WATCH
    async def _start_watch(self, resolved: ResolvedCommand) -> Reply:
        client, argv = self.client, resolved.argv
        interests, after, follows_moves = parse_watch(argv, client.db, 0)
        if follows_moves:
            raise CommandError("MOVES follows one shard; leave it out on the proxy port, or use the client port")
        check_may_watch(client)
        watch = MergedWatch(self._router, client, self._sender, interests, after)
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

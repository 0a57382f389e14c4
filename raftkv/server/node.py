"""The composition root: builds a server node from its settings and its recovered disk state."""

from __future__ import annotations

import asyncio
import secrets
from dataclasses import replace
from functools import partial
from pathlib import Path
from random import Random
from typing import TYPE_CHECKING, Any, Final

import raftkv.commands
import raftkv.server.commands
from persistence.directory import DataDirectory
from raftkv import __version__, fast
from raftkv.config import Settings
from raftkv.consensus.node import RaftNode
from raftkv.errors import ApplyFailedError, ProtocolError, RaftKVError
from raftkv.replicator import Applied
from raftkv.server.access import AccessControl, AclReplicator, BootstrapUsers
from raftkv.server.analytics import ANALYTICS_MARK, AnalyticsCollector
from raftkv.server.blocking import BLOCKING_MARK, BlockedClients, BlockingService
from raftkv.server.client_state import Accounting, ClientRegistry, PendingGroup, PendingRequest
from raftkv.server.commands.sentinel import publish_switch_master
from raftkv.server.connections import BatchReader, ClientListener, Connection, Routing, SocketReader
from raftkv.server.disk import (
    Backups,
    DiskMonitor,
    DiskStatus,
    Integrity,
    RecoveredDisk,
    ReplayTracker,
    SaveTracker,
    make_archiver,
    schedule_exit,
)
from raftkv.server.memory import MEMORY_MARK, MemoryBudget, MemoryManager, YoungGenerationLimit, memory_available
from raftkv.server.monitoring import HttpServer, make_app, metrics_text
from raftkv.server.pubsub import CHANNELS_MARK, Notifications, PeerSubscriptions, PubSub
from raftkv.server.raft_setup import make_replica
from raftkv.server.reads import Readers
from raftkv.server.redis_replicas import RedisReplicas
from raftkv.server.telemetry import (
    Metrics,
    ProcessUsage,
    Progress,
    Slowlog,
    Statistics,
    clients_possible,
    contain,
    containment,
    internal_errors,
    logs,
    read_process_usage,
)
from raftkv.server.tls import NodeTls
from raftkv.server.tracking import Tracking
from raftkv.server.watch import LogReplayer, WatchService
from raftkv.server.writes import (
    CALL_MARK,
    EVENTUAL_MARK,
    ClusterVersion,
    Forwarder,
    LeaderTime,
    Lineage,
    MemberDrain,
    PeerCalls,
    Proposer,
    Ticker,
    digest_group,
)
from raftkv.util.clock import Clock, thread_cpu_clock
from raftkv.versions import V3, V4

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from raftkv.server.eventual import EventualDatabases, EventualStorage
    from raftkv.store.keyspace import Database

HOUSEKEEPING_S: Final = 0.1
"""The interval between checks of timeouts, held writes, expired keys and idle clients."""
_DEFAULTS: Final = Settings()
DEFAULT_SIZES: Final = (_DEFAULTS.proto_max_bulk_len, _DEFAULTS.client_output_buffer_limit)
"""The defaults allow writing 512 MiB at once but reading only 256 MiB. Only non-default limits cause a warning."""
DRAIN_S: Final = 2.0
"""How long a stopping leader tries to hand leadership over."""


class ServerNode:
    """All components of one server process. Implements :class:`raftkv.server.connections.host.ConnectionHost`."""

    def __init__(
        self,
        settings: Settings,
        directory: DataDirectory,
        clock: Clock,
        metrics: Metrics,
        clients: ClientRegistry,
        disk: RecoveredDisk,
        eventual: EventualStorage | None,
        recovery: Progress,
        guard: AccessControl,
        bootstrap_users: BootstrapUsers,
        tls: NodeTls,
    ) -> None:
        """The node takes ownership of ``disk``. ``recovery`` is in its last phase, which the node completes."""
        self.settings = settings
        self.clock = clock
        self.log = logs.get_logger("raftkv.server")
        self.started = recovery.began
        self.now = clock.monotonic()
        self.run_id = secrets.token_hex(20)
        self.clients_max = self._limit_clients(settings.maxclients)
        self.clients, self.access, self.metrics = clients, guard, metrics
        self.slowlog = Slowlog(settings.slowlog_max_len, settings.slowlog_log_slower_than)
        self.account = Accounting(clock, metrics, self.slowlog)
        self.recovery, self.tls = recovery, tls
        self._directory = directory
        self._loop = loop = asyncio.get_running_loop()
        self._housekeeper: asyncio.TimerHandle | None = None
        self._healing: asyncio.TimerHandle | None = None
        self._leader_address = ""
        """The client address of the last known leader."""

        self.machine = machine = disk.machine
        self._time = LeaderTime(clock, lambda: machine.stamp_ms)
        self.raft = raft = make_replica(settings, directory, self._time, disk, self.run_id)
        request_s = settings.request_timeout_ms / 1000
        self._proposer = Proposer(
            raft,
            machine,
            self._time,
            metrics,
            loop.call_soon,
            entry_bytes_max=settings.max_batch_bytes,
            pending_bytes_max=settings.max_pending_bytes,
            refused=self._refused,
            account=self.account,
        )
        self.forwarder = Forwarder(
            raft, machine, self._proposer, clock, metrics, loop.call_soon, request_s=request_s, account=self.account
        )
        self._ticker = Ticker(raft, machine, self._time, self.forwarder.submit)
        self._blocking = BlockingService(
            raft, machine, self._time, self._ticker, self.forwarder.submit, request_s, self._proposer.header
        )
        rng = Random()  # noqa: S311 -- SRANDMEMBER & co
        self.readers = Readers(raft, machine, rng, loop.call_soon, self.account, self._ticker.tick)
        self.routing = Routing(settings, clock, raft, machine, self.client_address)
        self.batch_reader: SocketReader = BatchReader(self)

        self._make_notifiers()
        self._make_copiers()
        self.calls = PeerCalls(raft, clock, self.saves.begin_compaction, request_s=request_s)
        self.acl_replicator = AclReplicator(
            guard, bootstrap_users, machine.users, raft, self.calls, self.forwarder.submit, self.log
        )
        self.member_drain = MemberDrain(
            self.calls, clock, lambda member: bool(machine.eventual) and raft.supports(member, V3)
        )
        raft.replica.membership.may_remove = self.member_drain.is_drained
        self._disk_monitor = DiskMonitor(
            settings,
            directory.path,
            disk.reserve,
            clock,
            raft,
            machine,
            metrics,
            self.log,
            self.forwarder.submit,
            self.routing.refresh,
        )
        self._replay = ReplayTracker(recovery, raft, machine, self.log)
        self.integrity = Integrity(raft.replica, machine, lambda peer: raft.supports(peer, V4), self.log)
        self._make_budget(rng)
        self.eventual = None if eventual is None else self._make_eventual(eventual)
        self._register_callbacks()

    def _make_notifiers(self) -> None:
        """Create the components that notify clients: pub/sub, keyspace notifications, tracking and watches."""
        raft, machine, loop = self.raft, self.machine, self._loop
        peers, started_ms = PeerSubscriptions(raft, lambda: raft.links.info, loop.call_later), self.clock.wall_ms()
        self.pubsub = PubSub(
            peers, lambda: self._replay.caught_up or machine.stamp_ms >= started_ms, lambda: machine.index
        )
        self._notifications = Notifications(machine, self.pubsub)
        self._notifications.configure(self.settings.notify_keyspace_events)
        self.account.sampler.enable(self.settings.analytics)
        self.survey = AnalyticsCollector(raft, self.account.sampler)
        self.tracking = Tracking(machine, self.clients, loop.call_soon)
        replayer = LogReplayer(raft.replica, Path(self._directory.snapshot_path), self.settings.archive_dir)
        self.watch_service = WatchService(raft, machine, replayer, lambda: self.settings, self.clock.monotonic)

    def _make_copiers(self) -> None:
        """Create the components that copy the data: snapshots, backups, Redis replicas and the archiver."""
        settings, raft, machine, clock, loop = self.settings, self.raft, self.machine, self.clock, self._loop
        begun_s = int(clock.wall_ms() / 1000 - (clock.monotonic() - self.started))
        self.saves = SaveTracker(raft, clock, begun_s)
        self.backups = Backups(clock.monotonic)
        self.replicas = RedisReplicas(
            self.run_id, raft, machine, clock, self.log, self._views, self.settings.redis_replica_json
        )
        self.archiver = make_archiver(settings, raft, clock, self.log, loop.call_soon_threadsafe)

    def _make_budget(self, rng: Random) -> None:
        self._young_generation = YoungGenerationLimit(thread_cpu_clock())
        self.memory = MemoryBudget(self.settings, self.machine, self._views, memory_available(), rng)
        self._memory_manager = MemoryManager(
            self.memory, self.machine.memory, self.raft, self._proposer, self._ticker, self.clock.monotonic, self.log
        )

    def _register_callbacks(self) -> None:
        """Register this node's callbacks with the state machine and the consensus layer."""
        raft, machine, metrics = self.raft, self.machine, self.metrics
        machine.on_modes = self._on_modes
        machine.publish = self.pubsub.publish_from_entry
        self._versions = self._proposer.versions = ClusterVersion(raft, machine, self.log)
        self.forwarder.forwardable = self._versions.forwardable
        raft.on_link.append(Lineage(raft, machine, self._directory.path, self.log).on_link)
        machine.refused, machine.monitor = self.access.refused_in_script, self.account.monitors
        metrics.raft_events = raft.replica.core.counters
        raft.replica.on_applied = self._on_applied
        raft.replica.apply_recovery.on_failure = self._on_apply_failure
        raft.replica.apply_recovery.understands = lambda peer: raft.supports(peer, V4)
        machine.runner.on_reply_error = partial(internal_errors.report, "reply")
        machine.verifier.on_digest = self._on_digest
        raft.links.on_application = self._on_application
        raft.links.routes = self.settings.peer_routes
        raft.links.connector = self.tls.wires()
        raft.on_link += [
            self.forwarder.on_link,
            self.calls.on_link,
            self.pubsub.peers.on_link,
            self._blocking.on_link,
        ]
        raft.on_leader_change += [self.acl_replicator.on_leader_change, self._on_leader_change]
        raft.on_snapshot += [self._on_snapshot, self.integrity.on_snapshot]
        raft.on_received.append(self.saves.on_received)

    # ------------------------------------------------------------ lifecycle
    async def start(self, listener: ClientListener, http: HttpServer) -> None:
        """Connect to the peers and start serving ``listener`` and ``http``. Raises OSError if the peer address is in
        use.
        """
        settings = self.settings
        containment.enable(self.raft.halt)
        self.raft.on_link = [contain("peer")(item) for item in self.raft.on_link]  # the replica calls them
        self.raft.on_leader_change = [contain("peer")(item) for item in self.raft.on_leader_change]
        await self.raft.start(thread_cpu_clock())
        if self.eventual is not None:
            self.eventual.start()
        await http.use(make_app(self))
        listener.clients_max = lambda: self.clients_max
        listener.open(lambda known: Connection(self, known))
        self._housekeep()
        self._disk_monitor.poller.start()
        self.log.info(
            "node started",
            id=settings.node_id,
            cluster=settings.cluster_id,
            clients=settings.listen,
            peers=settings.peer_listen,
            http=settings.http_listen,
            version=__version__,
            fast_path=fast.FORM,
        )
        if settings.insecure:
            self.log.warning("running with insecure=true: anyone who can reach this port can read and write everything")
        self._warn_of_unreadable()

    async def stop(self) -> None:
        """Transfer leadership, close clients and make everything durable. The listener must already be closed."""
        if self._housekeeper is not None:
            self._housekeeper.cancel()
        self._disk_monitor.poller.stop()
        self.acl_replicator.stop()
        if self.raft.replica.stall.stalled:
            schedule_exit()  # closing the log would wait for the disk
        if self.raft.is_leader and not self.raft.replica.core.is_sole_voter:
            await self._transfer_leadership()
        for client in self.clients:
            client.close()
        await self.replicas.stop()
        await self.watch_service.stop()
        if self.archiver is not None:
            await self.archiver.stop()
        if self.eventual is not None:
            self.eventual.close()
        await self.raft.stop()
        self._directory.close()
        self.batch_reader.close()
        self.log.info("node stopped", id=self.settings.node_id)

    async def _transfer_leadership(self) -> None:
        done = self._loop.create_future()

        def finished(error: RaftKVError | None) -> None:
            if not done.done():
                done.set_result(error)

        self.raft.transfer_leadership(None, finished)
        try:
            async with asyncio.timeout(DRAIN_S):
                await done
        except TimeoutError:
            self.log.warning("leadership was not handed over in time")

    @property
    def disk_failed(self) -> asyncio.Event:
        """Set once the log can no longer be written, which means that the process must exit."""
        return self._disk_monitor.failed

    def _housekeep(self) -> None:
        self._housekeeper = self._loop.call_later(HOUSEKEEPING_S, self._housekeep)
        self.now = now = self.clock.monotonic()
        for step in self._housekeeping_steps(now):
            with contain("housekeeping"):
                step()

    def _housekeeping_steps(self, now: float) -> Iterator[Callable[[], object]]:
        yield self.forwarder.sweep
        yield self.calls.sweep
        yield self.saves.step
        yield partial(self.metrics.sample, now)
        yield partial(self.account.sampler.step, now)
        yield self.backups.sweep
        yield self.replicas.sweep
        if self.archiver is not None:
            yield self.archiver.step
        yield partial(self.routing.release_paused, now)
        yield partial(self._close_idle, now)
        yield partial(self._disk_monitor.check_syncs, now)
        yield self._replay.step
        yield self.acl_replicator.step
        yield partial(self._versions.step, self._ticker.tick)
        yield self._ticker.step
        yield self._memory_manager.step
        yield self._young_generation.step
        yield self._blocking.step
        yield partial(self.watch_service.step, now)
        if self.eventual is not None:
            yield partial(self.eventual.step, now)

    def _close_idle(self, now: float) -> None:
        limit_s = self.settings.timeout
        if limit_s:
            for client in self.clients:
                if client.awaits_output:
                    client.seat.last_interaction = now  # idle time starts with the reply
                elif now - client.seat.last_interaction > limit_s:
                    self.metrics.idle_clients_closed += 1
                    client.close()

    # ------------------------------------------------------------ eventual databases
    def _make_eventual(self, saved: EventualStorage) -> EventualDatabases:
        from raftkv.server.eventual import EventualDatabases

        service = EventualDatabases(
            self.settings,
            saved,
            self.raft,
            self.machine,
            self.clock,
            self.account,
            self.forwarder.submit,
            self.log,
            self.memory,
            lambda: self._replay.caught_up,
        )
        self.raft.on_link.append(service.on_link)
        self.calls.drain = service.prepare_removal
        service.publish = self.pubsub.publish_from_script
        return service

    def _views(self) -> Mapping[int, Database]:
        return {} if self.eventual is None else self.eventual.store.views

    def _on_modes(self) -> None:
        """Open the databases that the cluster has just made eventual, even if this node's settings list none."""
        new = {item for item in self.machine.eventual if self.eventual is None or item not in self.eventual}
        if self.eventual is None:
            from raftkv.server.eventual import open_storage

            self.eventual = self._make_eventual(open_storage(self.settings, self._directory.path, self.clock.wall_ms))
            self.eventual.start()
        self.eventual.open()
        for client in self.clients:
            if client.db in new:
                client.close()  # it reconnects and gets the eventual path

    # ------------------------------------------------------------ events
    def on_loop_error(self, _loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        """A callback raised outside every boundary. It may have owed any client a reply, so waiting clients are closed."""
        error = context.get("exception")
        if isinstance(error, OSError | None):  # an unusual connection failure
            self.log.warning("event loop", message=str(context.get("message")), error=repr(error))
            return
        containment.handle("callback", error)
        for client in self.clients:
            if client.has_pending_replies():
                client.close()

    def _on_application(self, peer: str, data: bytes) -> None:
        try:
            self._dispatch(peer, data)
        except ProtocolError:
            raise  # ends the link
        except Exception as error:  # noqa: BLE001 -- the link also carries Raft's messages, so it stays
            containment.handle("peer", error)
            self._loop.call_soon(self.blocked_clients.resubmit_all)  # other requests time out; a blocking pop would not

    def _dispatch(self, peer: str, data: bytes) -> None:
        if data[:1] == CALL_MARK:
            self.calls.on_message(peer, data)
        elif data[:1] == CHANNELS_MARK:
            self.pubsub.peers.on_message(peer, data)
        elif data[:1] == ANALYTICS_MARK:
            self.survey.on_message(peer, data)
        elif data[:1] == EVENTUAL_MARK:
            if self.eventual is not None:
                self.eventual.on_message(peer, data)
        elif data[:1] == MEMORY_MARK:
            self._memory_manager.on_message(peer, data)
        elif data[:1] == BLOCKING_MARK:
            self._blocking.dispatcher.on_message(data)
        else:
            self.forwarder.on_message(peer, data)

    def _on_leader_change(self, leader: str) -> None:
        self.routing.refresh()
        if leader != self.settings.node_id:
            self.forwarder.take_back(self._proposer.take_back())
        self._loop.call_soon(self.forwarder.retry)
        if not leader:
            self.tracking.replaced()  # a partitioned node may learn of changes much later
        address = self.client_address(leader)
        if address and address != self._leader_address:
            if self._leader_address:
                publish_switch_master(self.pubsub, self._leader_address, address)
            self._leader_address = address

    def _on_snapshot(self, index: int, size_bytes: int, seconds: float) -> None:
        """A snapshot was written, or failed (size 0)."""
        self.saves.on_written(size_bytes, seconds)
        if size_bytes:
            self.metrics.observe_snapshot(seconds, size_bytes)
            self.log.info("snapshot written", index=index, bytes=size_bytes, seconds=round(seconds, 3))
        else:
            self.metrics.snapshots_failed += 1

    def _on_applied(self, seconds: float) -> None:
        self.metrics.apply_seconds.observe(seconds)
        if self.pubsub.entry_messages:
            self.pubsub.deliver_entry()

    def _on_apply_failure(self, error: ApplyFailedError) -> None:
        self.pubsub.entry_messages.clear()
        internal_errors.report(
            "apply", error.__cause__ or error, index=error.index, position=error.position or "unknown"
        )

    def _refused(self, requests: list[PendingRequest]) -> None:
        self.forwarder.take_back(requests)

    def _on_digest(self, index: int, digest: int) -> None:
        if self.raft.is_leader and not self.integrity.unresolved:  # older nodes halt on a digest that may be wrong
            self._proposer.add(PendingGroup(digest_group(index, digest), [], 2, _forget))

    # ------------------------------------------------------------ Node interface
    @property
    def replicator(self) -> RaftNode:
        return self.raft

    @property
    def blocked_clients(self) -> BlockedClients:
        return self._blocking.clients

    @property
    def disk(self) -> DiskStatus:
        return self._disk_monitor.state

    def client_address(self, node_id: str) -> str:
        if node_id == self.settings.node_id:
            return self.settings.advertise
        info = self.raft.links.info.get(node_id)
        return info.client_address if info is not None else ""

    def propose_alarm(self, args: list[bytes], done: Applied) -> None:
        self._disk_monitor.propose_alarm(args, done)

    def pause_clients(self, until: float, *, writes_only: bool) -> None:
        self.routing.pause_clients(until, writes_only=writes_only)

    def partition_from(self, peers: set[str], ms: int) -> None:
        if self._healing is not None:
            self._healing.cancel()
        self.log.warning("fault injection: partitioned from", peers=",".join(sorted(peers)) or "nobody", ms=ms)
        self.raft.links.sever(peers)
        self._healing = self._loop.call_later(ms / 1000, self.partition_from, set(), 0) if ms else None

    def change_settings(self, settings: Settings) -> None:
        if settings.maxclients != self.settings.maxclients:
            self.clients_max = self._limit_clients(settings.maxclients)
        sizes = (self.settings.proto_max_bulk_len, self.settings.client_output_buffer_limit)
        self.settings = self._disk_monitor.settings = self.access.settings = settings
        self.account.sampler.enable(settings.analytics)
        self.slowlog.max_len = settings.slowlog_max_len
        self.slowlog.threshold_us = settings.slowlog_log_slower_than
        self.metrics.slow_syncs.bound_s = settings.disk_slow_ms / 1000
        logs.configure(settings.loglevel, settings.logformat, secrets=(settings.requirepass, settings.peer_secret))
        self.routing.refresh(settings)
        self._notifications.configure(settings.notify_keyspace_events)
        core, request_s = self.raft.replica.core, settings.request_timeout_ms / 1000
        core.timing = replace(core.timing, request_s=request_s)
        self.forwarder.request_s = self.calls.request_s = self.blocked_clients.request_s = request_s
        for client in self.clients:
            client.refresh_dispatch()  # open connections take the new limits
        if sizes != (settings.proto_max_bulk_len, settings.client_output_buffer_limit):
            self._warn_of_unreadable()

    def _limit_clients(self, wanted: int) -> int:
        """Return the client limit: ``maxclients``, or fewer if the open file limit requires it."""
        for_api = self.settings.api_max_connections if self.settings.api_listen else 0
        possible = max(1, clients_possible(wanted + for_api) - for_api)
        if possible < wanted:
            self.log.warning("fewer clients than maxclients: raise the limit of open files", clients=possible)
        return possible

    def _warn_of_unreadable(self) -> None:
        """Warn if the configured limits allow writing a value that is too large to read in one reply."""
        settings = self.settings
        sizes = (settings.proto_max_bulk_len, settings.client_output_buffer_limit)
        if sizes[0] > sizes[1] and sizes != DEFAULT_SIZES:
            self.log.warning(
                "a value above client_output_buffer_limit can be written, and GET of it closes the client (GETRANGE reads parts)",
                proto_max_bulk_len=sizes[0],
                client_output_buffer_limit=sizes[1],
            )

    def statistics(self) -> Statistics:
        return self.metrics.statistics(
            expired_keys=self.machine.expired_keys, keyspace_hits=self.account.hits, keyspace_misses=self.account.misses
        )

    def metrics_text(self) -> str:
        return metrics_text(self)

    def reset_statistics(self) -> None:
        self.metrics.reset()
        self.clients.reset_counters()
        self.account.hits = self.account.misses = 0
        self.machine.memory.evicted_keys = self.memory.peak = 0
        self.account.sampler.reset()

    def process_usage(self) -> ProcessUsage:
        return read_process_usage()


def _forget(_result: object, _error: RaftKVError | None) -> None:
    return None


__all__ = ["ServerNode"]
_REGISTERED = (raftkv.commands, raftkv.server.commands)

"""Builds the components of one Raft group and fixes the order in which they run."""

from __future__ import annotations

import asyncio
import math
from functools import partial
from pathlib import Path
from random import Random
from typing import TYPE_CHECKING, Final

from persistence.directory import DataDirectory
from raftkv.config import Settings
from raftkv.config.temporary import FORGETS
from raftkv.platform.processes import thread_cpu_clock
from raftkv.server.access import AclReplicator, BootstrapUsers
from raftkv.server.analytics import AnalyticsCollector
from raftkv.server.blocking import BlockingService
from raftkv.server.branch_clients import BranchClients
from raftkv.server.catalog import CatalogService
from raftkv.server.database_claims import DatabaseClaims
from raftkv.server.disk import (
    Backups,
    DiskMonitor,
    Integrity,
    MixedArithmetic,
    MoveHold,
    RecoveredDisk,
    ReplayTracker,
    SaveTracker,
    make_archiver,
)
from raftkv.server.faults import FaultInjector
from raftkv.server.group.eventual_loader import EventualLoader
from raftkv.server.group.group_telemetry import GroupTelemetry
from raftkv.server.group.raft_setup import make_replica
from raftkv.server.group.replica_service import ReplicaService
from raftkv.server.group.shard_check import ShardCheck
from raftkv.server.handover import HandoverListener
from raftkv.server.link_reports import LinkReports
from raftkv.server.memory import (
    CLIENTS_SHARE,
    Cursors,
    HeapTrimmer,
    MemoryBudget,
    MemoryManager,
    free_urgently,
    release_free_memory,
    window_bytes,
)
from raftkv.server.process import ProcessServices
from raftkv.server.pubsub import Notifications, PeerSubscriptions, PubSub, ShardLinks, ShardRelay
from raftkv.server.reads import LongReads, Readers, ReplyPacer
from raftkv.server.redis_replicas import RedisReplicas
from raftkv.server.runtime import Component, ComponentSet, GroupEvents, InputRound, Periodic
from raftkv.server.shards import Memory, ShardService
from raftkv.server.telemetry import Progress, read_resident_bytes
from raftkv.server.tier import TierService, TierSwitch
from raftkv.server.tracking import Tracking
from raftkv.server.vectors import VectorIndexer
from raftkv.server.watch import LogReplayer, PastReader, WatchService
from raftkv.server.writes import (
    ClusterVersion,
    DigestProposer,
    Forwarder,
    LeaderTime,
    Lineage,
    MemberDrain,
    PeerCalls,
    Proposer,
    SentReplies,
    Ticker,
)
from raftkv.store.jobs import table_share
from raftkv.store.lazy_free import PROCESS_QUEUE

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftkv.server.eventual import EventualDatabases, EventualStorage
    from raftkv.store.keyspace import Database

LARGE_ENTRY_S: Final = 0.01
"""An entry that is applied faster cannot have allocated much."""


class RaftGroup(Component):
    """All the components that make this node a member of one Raft group.

    Process-wide resources, such as the clock, metrics and logger, are reached only through :class:`ProcessServices`.
    """

    def __init__(
        self,
        settings: Settings,
        process: ProcessServices,
        directory: DataDirectory,
        disk: RecoveredDisk,
        eventual: EventualStorage | None,
        recovery: Progress,
        bootstrap_users: BootstrapUsers,
    ) -> None:
        """Build the components. This object takes ownership of ``directory``, ``disk`` and the eventual databases'
        storage ``eventual``. It reports the rest of the startup progress to ``recovery``.
        """
        self._process = process
        self._directory = directory
        self._loop = asyncio.get_running_loop()
        self._advertise = settings.advertise
        clock, metrics, log = process.clock, process.metrics, process.log

        self.events = GroupEvents()
        self.input_round = InputRound(self._loop.call_soon)
        self.machine = machine = disk.machine
        self._time = LeaderTime(clock, partial(getattr, machine, "stamp_ms"))
        self.raft = raft = make_replica(
            settings,
            directory,
            self._time,
            disk,
            process.run_id,
            process.tls.peer_connector(),
            process.access.secrets.peer_secret,
        )
        raft.links.wall_ms = clock.wall_ms
        self._time.peer_clocks_ms = lambda: raft.links.clocks.estimates_ms(raft.replica.core.peers)
        self.replica_service = ReplicaService(raft, log)
        self.faults = FaultInjector(raft.links.sever, process.history, log)
        self._replay = ReplayTracker(recovery, raft, machine, log)
        self._make_write_path(settings, disk.tier.available)
        self._make_notifiers(settings)
        self._make_copiers(settings, recovery.began)

        submit, rng = self.forwarder.submit, Random()  # noqa: S311 -- for SRANDMEMBER and eviction samples
        raft.replica.reads.after_input = self.input_round.call_soon
        release_free_memory()  # what loading the snapshot has left, because the log may hold the largest requests
        self._trimmer, self._entry_trimmer = (HeapTrimmer(read_resident_bytes) for _ in range(2))
        self._entry_trimmer.check(0, 0)
        self.memory = MemoryBudget(settings, machine, self._eventual_views, disk.tier.available, rng)
        self.tier = TierService(disk.tier, self.memory, machine, clock.monotonic, log)
        self.tier.prefetcher.attach(raft.replica, raft.advance)
        raft.replica.retention.is_tiered = lambda: self.tier.enabled
        self.cursors = Cursors(settings, self.memory, clock.monotonic)
        self._long_reads = LongReads(machine, self.memory, self.cursors, process.metrics)
        cache = disk.index_cache
        cache.connect(machine, self.memory, lambda: recovery.finished, lambda: not raft.replica.core.state_invalid)
        self.readers = Readers(
            raft,
            machine,
            rng,
            self.input_round.call_soon,
            process.account,
            self._ticker.tick,
            self.tier.prefetcher,
            self._loop.call_soon,
            cache.may_build,
            self.cursors,
            ReplyPacer(process.clients, machine, clock.monotonic, self._loop.call_later),
            self._long_reads,
            self._branch_clients.dropped,
        )
        self.calls = PeerCalls(raft, clock, self.saves.begin_compaction, request_s=settings.request_timeout_ms / 1000)
        self.acl_replicator = AclReplicator(
            process.access, bootstrap_users, machine.users, raft, self.calls, submit, log
        )
        self.member_drain = MemberDrain(raft, machine, self.calls, clock)
        self.disk_monitor = DiskMonitor(
            settings,
            directory.path,
            disk.reserve,
            clock,
            raft,
            machine,
            metrics,
            log,
            submit,
            self.events.alarms_changed.emit,
        )
        self.integrity = Integrity(raft.replica, machine, raft.replica.apply_recovery.understands, log)
        raft.replica.verifier.has_ram_for_two_forks = lambda: self.memory.available >= 3 * self.memory.resident_bytes
        self.tier_switch = TierSwitch(self.tier, self.memory, machine, raft, self.calls, self._versions)
        self.disk_monitor.tier_engine = lambda: disk.tier.engine
        self.shards = ShardService(
            settings,
            raft,
            machine,
            self._time,
            submit,
            lambda: self._current_memory().free_bytes,
            self._memory_use,
            process.clients,
            log,
        )
        self.acl_replicator.when_may_serve = ShardCheck(self.shards, self.events.alarms_changed.emit).when_done
        self.catalog = CatalogService(self.shards, self.acl_replicator)
        shard_links = ShardLinks(self.pubsub, machine.shards, self.shards, raft.me.node_id)
        self.relay = ShardRelay(self.pubsub, machine, self.shards, shard_links, lambda: raft.is_leader, log)
        self.link_reports = LinkReports(raft, clock.monotonic)
        self.move_hold = MoveHold(clock.monotonic)
        self.shards.control.mover.may_start_move = self.move_hold.allows_moves
        process.account.sampler.on_key = self.shards.control.load.record
        self.shards.control.load.is_sampling = lambda: process.account.sampler.enabled
        self.shards.control.administration.veto = FORGETS if settings.in_memory else None
        self.shards.control.participant.has_maxmemory = lambda: self.memory.limit > 0
        self.eventual = EventualLoader(
            settings, directory.path, machine, process, self._make_eventual, eventual, self.events.eventual_opened.emit
        )

        # This is the order of steps, of event listeners and of shutdown.
        self._components = ComponentSet(
            Lineage(raft, machine, directory.path, log),
            self.forwarder,  # before blocking, which resubmits through it after a link change
            self.calls,
            self.shards,
            self.catalog,
            self.saves,
            self.backups,
            self.replicas,
            self.disk_monitor,
            self._replay,
            self.acl_replicator,
            Periodic(partial(self._versions.step, self._ticker.tick)),
            self._ticker,
            Periodic(self.tier.step),
            self._long_reads,
            cache,
            Periodic(lambda: None if cache.awaits_recovery else self.readers.step()),
            self.cursors,
            self.link_reports,
            MemoryManager(self.memory, machine.memory, raft, self._proposer, self._ticker, clock.monotonic, log),
            Periodic(self._share_spare_ram),
            self.pubsub,
            shard_links,
            self._notifications,
            self.analytics,
            VectorIndexer(cache.restore_graph),
            self.blocking,
            self.watch_service,
            self.database_claims,
            GroupTelemetry(raft, machine, metrics, process.history, log),
            self.integrity,
            MixedArithmetic(raft.links, machine, log),
            DigestProposer(raft, machine, self._proposer),
            self.archiver,
            self.eventual,  # last: its log must stay open while the others wait, because peers still send operations
        )
        cache.load_graphs()  # this imports NumPy, which VectorIndexer has configured by now
        for component in (self.replica_service, self._components, self.tracking):
            component.attach(self.events)
        machine.applied_index = lambda: raft.replica.core.applied
        machine.publish = self.pubsub.publish_from_entry
        self.pubsub.relay = self.relay.relay
        self._proposer.messages = self.relay
        HandoverListener(machine, self.tracking, self.pubsub, self.replicas).attach()
        machine.refused = process.access.refused_in_script
        raft.replica.apply_recovery.lacks_memory = self._lacks_memory
        raft.replica.apply_recovery.has_data_to_free = partial(bool, PROCESS_QUEUE)
        scripts = raft.replica.apply_recovery.scripts
        scripts.cpu_s, scripts.limit_s = thread_cpu_clock(), settings.script_time_limit_s
        machine.watchdog, machine.local_watchdog = scripts.watch_logged, scripts.watch_local
        machine.runner.defer = partial(process.clients.spool.defer, SentReplies(machine, self.forwarder.submit).add)
        machine.monitor = process.account.monitors
        machine.script_sampler = process.account.sampler.spans
        machine.on_caught_error = process.account.count_caught_error
        self._apply_seconds = metrics.apply_seconds
        raft.replica.on_applied = self._on_applied

    def _make_write_path(self, settings: Settings, ram_bytes: int) -> None:
        raft, machine, process, call_soon = self.raft, self.machine, self._process, self.input_round.call_soon
        request_s = settings.request_timeout_ms / 1000
        window, replication = window_bytes(ram_bytes), raft.replica.replication
        replication.window_bytes = min(replication.window_bytes, window)
        self._versions = ClusterVersion(raft, machine, process.log)
        self._proposer: Proposer = Proposer(
            raft,
            machine,
            self._time,
            process.metrics,
            call_soon,
            call_later=asyncio.get_running_loop().call_later,
            round_trip_s=lambda: raft.replica.core.quorum_round_trip_s,
            entry_bytes_max=settings.max_batch_bytes,
            pending_bytes_max=settings.max_pending_bytes,
            refused=lambda requests: self.forwarder.take_back(requests),  # noqa: PLW0108 -- it is created next
            account=process.account,
            versions=self._versions,
            window_bytes=window,
        )
        self.forwarder: Forwarder = Forwarder(
            raft,
            machine,
            self._proposer,
            process.clock,
            process.metrics,
            call_soon,
            request_s=request_s,
            account=process.account,
            forwardable=self._versions.forwardable,
            request_bytes_max=ram_bytes // CLIENTS_SHARE,
            window_bytes=window,
            unsent_bytes=raft.links.unsent_bytes,
        )
        self._ticker = Ticker(raft, machine, self._time, self.forwarder.submit)
        self.blocking = BlockingService(
            raft,
            machine,
            self._time,
            self._ticker,
            self.forwarder.submit,
            request_s,
            self._proposer.header,
            process.clients.spool.when_room,
        )

    def _make_notifiers(self, settings: Settings) -> None:
        """Create pub/sub, keyspace notifications, analytics, tracking and watches."""
        raft, machine, process, loop = self.raft, self.machine, self._process, self._loop
        started_ms = process.clock.wall_ms()

        def is_live() -> bool:
            return self._replay.caught_up or machine.stamp_ms >= started_ms

        peers = PeerSubscriptions(raft, lambda: raft.links.info, loop.call_later)
        self.pubsub = PubSub(peers, is_live, lambda: machine.index)
        self._notifications = Notifications(machine, self.pubsub)
        self.analytics = AnalyticsCollector(raft, process.account.sampler)
        self.tracking = Tracking(machine, process.clients, loop.call_soon)
        files = Path(self._directory.snapshot_path), settings.own_archive, settings.tier_path
        replayer = LogReplayer("watch", raft.replica, machine, *files, has_ram_for_copy=self._has_ram_for_copy)
        self.watch_service = WatchService(raft, machine, replayer, settings, process.clock.monotonic)
        self._branch_clients = BranchClients(
            machine, process.clients, self.forwarder.waiting, is_live, self.watch_service.on_branch_dropped
        )
        self._branch_clients.is_orphaned = self.blocking.clients.is_orphaned
        machine.on_copies, self._proposer.fence = self._branch_clients.update, self._branch_clients.fence
        self.database_claims = DatabaseClaims(raft, machine, process.clients, self.forwarder.submit)
        replayer = LogReplayer("past", raft.replica, machine, *files, has_ram_for_copy=self._has_ram_for_copy)
        self.past = PastReader(raft, machine, replayer, process.clock.monotonic)

    def _make_copiers(self, settings: Settings, started: float) -> None:
        """Create the components that copy the data: snapshots, backups, Redis replicas and the archiver."""
        raft, clock, log = self.raft, self._process.clock, self._process.log
        started_s = int(clock.wall_ms() / 1000 - (clock.monotonic() - started))
        self.saves = SaveTracker(raft, clock, started_s, partial(getattr, self.machine, "index"))
        self.backups = Backups(clock.monotonic)
        self.replicas = RedisReplicas(
            self._process.run_id, raft, self.machine, clock, log, self._eventual_views, settings.redis_replica_json
        )
        self.archiver = make_archiver(settings, raft, clock, log, self._loop.call_soon_threadsafe)

    def _make_eventual(self, settings: Settings, storage: EventualStorage) -> EventualDatabases:
        from raftkv.server.eventual import EventualDatabases

        return EventualDatabases(
            settings,
            storage,
            self.raft,
            self.machine,
            self._process.clock,
            self._process.account,
            self.forwarder.submit,
            self._process.log,
            self.memory,
            lambda: self._replay.caught_up,
            self.calls,
            self.pubsub.publish_from_script,
            self._long_reads,
            self.archiver,
            self.shards.control,
        )

    def _trim_heap(self) -> None:
        """Return the holes that buffers and scripts leave, because the next request may need one large block."""
        if self.memory.own_limit:
            receiver = self.raft.replica.snapshots.receiver
            # The trimmer would take a second state, or one that is being freed, for overhead that it cannot return.
            if not (PROCESS_QUEUE or receiver.is_receiving or receiver.has_more_to_do):
                self._trimmer.check(self.memory.used, self.memory.available)
            self._entry_trimmer.check(0, self.memory.available)
        else:  # the size of the data is unknown, so any growth may be holes
            self._entry_trimmer.step(self._process.clock.monotonic(), 0, self.memory.resident_bytes)

    def _share_spare_ram(self) -> None:
        """Measure the process, and size the local tables that clients can fill outside ``maxmemory``."""
        self._trim_heap()
        self.memory.resident_bytes = read_resident_bytes()
        self._process.clients.tracking_bytes_max = share = table_share(self.memory.spare_bytes)
        self.pubsub.limit_memory(share, self.raft.links.unsent_bytes)
        self.watch_service.limit_memory(share)

    def _lacks_memory(self) -> bool:
        """Measure afresh, because an incoming snapshot fills the RAM between two steps."""
        return read_resident_bytes() > self.memory.available * 7 // 8

    def _has_ram_for_copy(self) -> bool:
        return self.memory.has_ram_for_copy(read_resident_bytes())

    def _current_memory(self) -> MemoryBudget:
        """The budget is otherwise measured before an entry and in a periodic step, so it may lack the latest writes."""
        self.memory.refresh(int(1000 * self._process.clock.monotonic()))
        return self.memory

    def _memory_use(self) -> Memory:
        memory = self._current_memory()
        return Memory(memory.used, memory.limit, memory.tiers, spare=min(memory.spare_bytes, memory.peer_spare_bytes))

    def _eventual_views(self) -> Mapping[int, Database]:
        return self.eventual.views()

    def _on_applied(self, seconds: float) -> None:
        """Record an entry's apply time and deliver the pub/sub messages that it published.

        This is a direct callback rather than an event, because a call per listener for every log entry would cost too
        much.
        """
        self._apply_seconds.observe(seconds)
        if seconds > LARGE_ENTRY_S:
            self.forwarder.scripts.on_applied(seconds)
        if PROCESS_QUEUE and self.memory.is_process_above_limit(read_resident_bytes()):
            free_urgently(self._process.clock.monotonic, seconds)  # a replay discards faster than the usual turns free
        if seconds > LARGE_ENTRY_S and self.memory.own_limit:  # after a start, the data's size is not known yet
            self._entry_trimmer.check(0, self.memory.available)
        if self.pubsub.entry_messages:
            self.pubsub.deliver_entry()

    def client_address(self, node_id: str) -> str:
        """Return the client-facing host:port of a member (this node included), or an empty string if unknown."""
        if node_id == self.raft.me.node_id:
            return self._advertise
        info = self.raft.links.info.get(node_id)
        return info.client_address if info is not None else ""

    # ------------------------------------------------------------ lifecycle: the replica starts first and stops last
    def apply_settings(self, settings: Settings) -> None:
        self.replica_service.apply_settings(settings)
        self._components.apply_settings(settings)
        self._process.clients.tracking_keys_max = settings.tracking_table_max_keys or math.inf
        self.tracking.trim()

    async def start(self) -> None:
        await self.replica_service.start()
        await self._components.start()

    def step(self) -> None:
        self.raft.share_wake_up()
        self._components.step()

    async def drain(self) -> None:
        self.raft.drain()
        await self._components.drain()
        await self.replica_service.drain()

    async def stop(self) -> None:
        await self._components.stop()
        await self.replica_service.stop()
        await self.tier.stop()
        self._directory.close()

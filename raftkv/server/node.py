"""The composition root: builds a server node from its settings and its recovered disk state.

State that exists once per process is in :mod:`raftkv.server.process`, and everything that depends on a log or on peer
links is in :mod:`raftkv.server.group`. This module connects the two and presents them to commands and connections.
"""

from __future__ import annotations

import asyncio
import secrets
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

import raftkv.commands
import raftkv.server.commands
from persistence.directory import DataDirectory
from raftkv import __version__, fast
from raftkv.config import Settings
from raftkv.consensus.transport.tunnels import TunnelTarget
from raftkv.health import most_serious
from raftkv.platform.processes import thread_cpu_clock
from raftkv.replicator import Applied
from raftkv.server.access import AccessControl, BootstrapUsers
from raftkv.server.client_state import Accounting, ClientRegistry
from raftkv.server.commands.own_health import HEALTH_CHECK_S, group_health, own_problems
from raftkv.server.commands.sentinel import publish_switch_master
from raftkv.server.connections import (
    BatchReader,
    ClientListener,
    Connection,
    Dispatcher,
    Redirector,
    Routing,
    SocketReader,
    check_caller,
)
from raftkv.server.context import has_database
from raftkv.server.disk import RecoveredDisk
from raftkv.server.group import RaftGroup
from raftkv.server.memory import BufferDefaults, LazyFreeing, YoungGenerationLimit
from raftkv.server.monitoring import HttpServer, make_app, metrics_text
from raftkv.server.offsite import BACKUP_SERVICE, OffsiteCopies, backup_connection
from raftkv.server.plugins import PluginService
from raftkv.server.process import ClientSupervisor, ProcessServices, TelemetrySettings
from raftkv.server.proxy import Proxy
from raftkv.server.pubsub import FailoverAnnouncer
from raftkv.server.runtime import ComponentSet, Housekeeper, Periodic
from raftkv.server.shards import SERVICE
from raftkv.server.telemetry import (
    History,
    Metrics,
    ProcessUsage,
    Progress,
    Slowlog,
    Statistics,
    containment,
    logs,
    read_process_usage,
)
from raftkv.server.tls import NodeTls
from raftkv.util import preload
from raftkv.util.clock import Clock

if TYPE_CHECKING:
    from raftkv.server.eventual import EventualStorage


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
        access: AccessControl,
        bootstrap_users: BootstrapUsers,
        tls: NodeTls,
    ) -> None:
        """The node takes ownership of ``disk``. ``recovery`` tracks startup progress; the node completes its last
        phase, log replay.
        """
        self.settings, self.clock, self.metrics = settings, clock, metrics
        self.clients, self.access, self.tls = clients, access, tls
        self.recovery, self.started, self.now = recovery, recovery.began, clock.monotonic()
        self.log = logs.get_logger("raftkv.server")
        self._defaults, self._sized_for, self._taken = BufferDefaults(disk.tier.available), settings, 0
        self.settings = settings = self._sized_settings()
        self.run_id = secrets.token_hex(20)
        self.slowlog = Slowlog(settings.slowlog_max_len, settings.slowlog_log_slower_than)
        self.account = Accounting(clock, metrics, self.slowlog)
        self.history = History(metrics, clock.wall_ms)
        self.supervisor = ClientSupervisor(settings, clients, clock, metrics, self.log)

        process = ProcessServices(
            self.run_id, clock, self.log, metrics, self.history, self.account, clients, access, tls
        )
        self.group = group = RaftGroup(settings, process, directory, disk, eventual, recovery, bootstrap_users)
        self._expose(group)
        self.supervisor.is_sharded = lambda: group.shards.enabled
        group.events.eventual_opened.subscribe(partial(self._expose, group))
        self.routing = Routing(
            settings, clock, group.raft, group.machine, group.client_address, group.shards.data_refusal, clients
        )
        self.redirector = Redirector(
            group.machine,
            group.shards,
            group.raft.read_barrier,
            clock.monotonic,
            asyncio.get_running_loop().call_soon,
            metrics,
        )
        self.batch_reader: SocketReader = BatchReader(self, group.input_round, self._pending_bytes)
        group.shards.control.participant.check_caller = partial(check_caller, self)
        group.shards.control.health = partial(group_health, self)
        self.proxy = Proxy(self)
        self.plugins = PluginService(self)
        offsite = OffsiteCopies(self, group.raft)
        self.scheduled_backups, self.restorable = offsite.state, offsite.restorable

        # This is the order of settings changes, of steps and of shutdown.
        self._components = ComponentSet(
            access,
            TelemetrySettings(self.slowlog, self.account.sampler, access.secrets),
            Periodic(lambda: metrics.sample(self.now)),
            Periodic(self.history.step),
            Periodic(lambda: self.account.sampler.step(self.now)),
            self.routing,
            self.redirector,
            self.proxy,
            FailoverAnnouncer(group.client_address, partial(publish_switch_master, group.pubsub)),
            self.supervisor,  # after access and routing, which connections consult when the settings change
            self.plugins,
            offsite,
            Periodic(self._report_health),
            group,  # after the supervisor, so that clients are closed before the group stops
            YoungGenerationLimit(thread_cpu_clock(), lambda: self.memory.resident_bytes - self.memory.used),
            LazyFreeing(self.clock.monotonic),
            Periodic(preload.start_imports),
        )
        self._components.attach(group.events)
        self._components.apply_settings(settings)
        self._follow_maxmemory()
        self._health_due = self.now
        self._report_health()
        self._housekeeper = Housekeeper(asyncio.get_running_loop(), self._step)

    def _pending_bytes(self) -> int:
        return self.forwarder.pending_bytes() + self.proxy.writes.size

    def _report_health(self) -> None:
        """Let the other members know this node's most serious problem."""
        if self.now >= self._health_due:
            self._health_due = self.now + HEALTH_CHECK_S
            self.group.raft.replica.placement.set_problem(most_serious([item.kind for item in own_problems(self)]))

    def _expose(self, group: RaftGroup) -> None:
        """Make commands and connections use the components of this Raft group.

        The components are copied to plain attributes of the node, which keeps hot paths fast.
        """
        self.replicator = group.raft
        self.tunnels = group.raft.links.tunnels
        self.machine = group.machine
        self.forwarder = group.forwarder
        self.readers = group.readers
        self.calls = group.calls
        self.blocked_clients = group.blocking.clients
        self.acl_replicator = group.acl_replicator
        self.member_drain = group.member_drain
        self.pubsub, self.relay = group.pubsub, group.relay
        self.tracking = group.tracking
        self.watch_service = group.watch_service
        self.past = group.past
        self.database_claims = group.database_claims
        self.analytics = group.analytics
        self.faults = group.faults
        self.saves = group.saves
        self.backups = group.backups
        self.replicas = group.replicas
        self.archiver = group.archiver
        self.link_reports = group.link_reports
        self.integrity = group.integrity
        self.memory = group.memory
        self.cursors = group.cursors
        self.tier = group.tier
        self.tier_switch = group.tier_switch
        self.shards = group.shards
        self.catalog = group.catalog
        self.move_hold = group.move_hold
        self.disk = group.disk_monitor.state
        self.eventual = group.eventual.service

    # ------------------------------------------------------------ lifecycle
    async def start(self, listener: ClientListener, http: HttpServer) -> None:
        """Connect to the peers and serve ``listener`` and ``http``. Raises OSError if the peer address is in use."""
        settings = self.settings
        containment.enable(self.group.raft.halt)
        await self._components.start()
        await http.use(make_app(self))
        listener.clients_max = lambda: self.clients_max
        listener.open(partial(Connection, self, Dispatcher), partial(has_database, self))
        self.tunnels.serve = self._serve_tunnel
        self._housekeeper.start()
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

    def _serve_tunnel(self, request: dict[str, Any], writer: asyncio.StreamWriter) -> asyncio.Protocol:
        if request == BACKUP_SERVICE:
            return backup_connection(self, writer)
        return self.shards.transport.accept(writer) if request == SERVICE else self.proxy.serve(request, writer)

    def _step(self) -> None:
        self.now = self.clock.monotonic()
        self._components.step()
        self._follow_maxmemory()

    def _follow_maxmemory(self) -> None:
        taken = self.memory.taken_bytes  # a small decrease is ignored, because a change visits every connection
        if self._sized_for is not self.memory.settings or not self._taken // 2 <= taken <= self._taken:
            self._sized_for, self._taken = self.memory.settings, taken
            if (settings := self._sized_settings()) is not self.settings:
                self.change_settings(settings)

    def _sized_settings(self) -> Settings:
        if not (changes := self._defaults.changes(self.settings, self._sized_for, self._taken)):
            return self.settings
        self.log.info("defaults are sized for this node's RAM", **changes)
        return replace(self.settings, **changes)

    async def stop(self) -> None:
        """Transfer leadership, close clients and make everything durable. The listener must already be closed."""
        self.tunnels.close()
        self._housekeeper.stop()
        await self._components.drain()
        await self._components.stop()
        self.batch_reader.close()
        self.log.info("node stopped", id=self.settings.node_id)

    @property
    def disk_failed(self) -> asyncio.Event:
        """Set once the log can no longer be written, which means that the process must exit."""
        return self.group.disk_monitor.failed

    # ------------------------------------------------------------ Node interface
    @property
    def clients_max(self) -> int:
        return self.supervisor.clients_max

    def client_address(self, node_id: str) -> str:
        return self.group.client_address(node_id)

    def tunnel_target(self, node_id: str) -> TunnelTarget | None:
        return self.group.raft.links.tunnel_target(node_id)

    def propose_alarm(self, args: list[bytes], done: Applied) -> None:
        self.group.disk_monitor.propose_alarm(args, done)

    def pause_clients(self, until: float, *, writes_only: bool) -> None:
        self.routing.pause_clients(until, writes_only=writes_only)

    def change_settings(self, settings: Settings) -> None:
        self.settings = settings
        self._components.apply_settings(settings)

    def statistics(self) -> Statistics:
        return self.metrics.statistics(
            expired_keys=self.machine.expired_keys, keyspace_hits=self.account.hits, keyspace_misses=self.account.misses
        )

    def metrics_text(self) -> str:
        return metrics_text(self)

    def reset_statistics(self) -> None:
        self.metrics.reset()
        self.history.rebase()
        self.clients.reset_counters()
        self.account.hits = self.account.misses = 0
        self.machine.memory.evicted_keys = self.memory.peak = 0
        self.account.sampler.reset()

    def process_usage(self) -> ProcessUsage:
        return read_process_usage()


__all__ = ["ServerNode"]
_REGISTERED = (raftkv.commands, raftkv.server.commands)

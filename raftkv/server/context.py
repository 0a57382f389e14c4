"""The context of a server command: the calling client and the node that it runs on."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, Protocol

from raftkv.commands.registry import Argv, Command
from raftkv.config import Settings
from raftkv.errors import LimitError
from raftkv.machine.batch import SessionRequest
from raftkv.machine.machine import StateMachine
from raftkv.replicator import Applied, Replicator
from raftkv.server.access import AccessControl, AclReplicator
from raftkv.server.analytics import AnalyticsCollector
from raftkv.server.blocking import BlockedClients
from raftkv.server.catalog import CatalogService
from raftkv.server.client_state import Accounting, Client, ClientRegistry
from raftkv.server.database_claims import DatabaseClaims
from raftkv.server.disk import (
    Archiver,
    Backups,
    BackupState,
    DiskStatus,
    Integrity,
    MoveHold,
    RestoreState,
    SaveTracker,
)
from raftkv.server.faults import FaultInjector
from raftkv.server.link_reports import LinkReports
from raftkv.server.memory import Cursors, MemoryBudget
from raftkv.server.plugins import PluginService
from raftkv.server.pubsub import PubSub, ShardRelay
from raftkv.server.redis_replicas import RedisReplicas
from raftkv.server.shards import ShardService
from raftkv.server.telemetry import History, Metrics, ProcessUsage, Progress, Slowlog, Statistics
from raftkv.server.tier import TierService, TierSwitch
from raftkv.server.tls import NodeTls
from raftkv.server.tracking import Tracking
from raftkv.server.watch import PastReader, WatchService
from raftkv.server.writes import Forwarder, MemberDrain, PeerCalls
from raftkv.store.keyspace import Database
from raftkv.util.clock import Clock

if TYPE_CHECKING:
    from raftkv.server.eventual import EventualDatabases

COSTLY_ARGUMENTS_MAX: Final = 4096
_COSTLY_PER_ARGUMENT: Final = frozenset({"CLIENT TRACKING", "COMMAND DOCS", "COMMAND INFO", "CONFIG GET"})
"""With as many arguments as fit into a request, these would take gigabytes or minutes."""


class Node(Protocol):
    """The interface of the running node for server commands, HTTP and metrics."""

    settings: Settings
    clock: Clock

    @property
    def replicator(self) -> Replicator:
        """The consensus layer, which orders writes and makes reads linearizable."""
        ...

    machine: StateMachine
    clients: ClientRegistry
    access: AccessControl
    """Authentication and ACL checks."""
    acl_replicator: AclReplicator
    """Replicates ACL changes."""
    metrics: Metrics
    history: History
    """Recent throughput, latency and events."""
    faults: FaultInjector
    """Simulated network partitions."""
    slowlog: Slowlog
    account: Accounting
    """Command statistics, key sampling and MONITOR."""
    analytics: AnalyticsCollector
    """Key access analytics across all members."""
    started: float
    """Clock.monotonic() at start."""
    run_id: str
    """40 hex digits, new at every start."""
    saves: SaveTracker
    """Snapshots of this node."""
    link_reports: LinkReports
    """The state of the links between the members."""
    integrity: Integrity
    """Compares state digests between replicas, replaces a diverged state, and lists values that cannot be
    serialized.
    """
    forwarder: Forwarder
    """Forwards writes to the leader."""
    calls: PeerCalls
    """Requests to peers other than forwarded writes."""

    @property
    def blocked_clients(self) -> BlockedClients:
        """This node's clients that are blocked in a blocking command."""
        ...

    @property
    def disk(self) -> DiskStatus:
        """The disk that holds the data directory."""
        ...

    memory: MemoryBudget
    """Memory usage and the ``maxmemory`` limit."""
    cursors: Cursors
    """The unread results of FT.AGGREGATE and FT.HYBRID."""
    tier: TierService
    """The disk tier, which holds cold values under the policy ``tier``."""
    tier_switch: TierSwitch
    """Checks that all members can turn tiering on or off."""
    backups: Backups
    """Snapshots that are being read by backups."""
    archiver: Archiver | None
    """None when the node archives nothing."""
    scheduled_backups: BackupState | None
    """None without ``backup_to``."""
    restorable: RestoreState | None
    """None without ``backup_to`` and ``archive_dir``."""
    replicas: RedisReplicas
    """Redis replicas that replicate from this node."""
    pubsub: PubSub
    relay: ShardRelay
    """Pub/sub subscriptions and delivery."""
    watch_service: WatchService
    """RAFT.WATCH subscriptions to key changes."""
    past: PastReader
    """RAFT.PAST, which replays the log for rollbacks."""
    database_claims: DatabaseClaims
    plugins: PluginService
    """WebAssembly plugins."""
    tracking: Tracking
    """Invalidation for client-side caching."""
    member_drain: MemberDrain
    """Waits for a member to replicate its writes to eventual databases before that member is removed."""
    eventual: EventualDatabases | None
    """None if no eventual database exists or is configured."""
    shards: ShardService
    """The other shards, and which of them owns each slot."""
    catalog: CatalogService
    """Makes changes to users, scripts, functions and indexes on all shards."""
    move_hold: MoveHold
    """Keeps slots in place during a backup."""
    tls: NodeTls
    """The node's current TLS certificates."""
    recovery: Progress
    """Startup recovery progress, or its duration once complete."""

    def client_address(self, node_id: str) -> str:
        """Return the client-facing host:port of a member (this node included), or an empty string if unknown."""
        ...

    def propose_alarm(self, args: Argv, done: Applied) -> None:
        """Commit a command that raises or clears an alarm (:mod:`raftkv.machine.alarms`). Works on any node. ``done``
        receives what the command changed.
        """
        ...

    def pause_clients(self, until: float, *, writes_only: bool) -> None:
        """CLIENT PAUSE: hold commands back until ``clock.monotonic()`` reaches ``until`` (0: unpause)."""
        ...

    def change_settings(self, settings: Settings) -> None:
        """CONFIG SET: apply the already validated ``settings``, which become ``node.settings``."""
        ...

    def statistics(self) -> Statistics:
        """Return a snapshot of the counters."""
        ...

    def metrics_text(self) -> str:
        """Return the body of ``/metrics``."""
        ...

    def reset_statistics(self) -> None:
        """Reset the node's statistics, for CONFIG RESETSTAT."""
        ...

    def process_usage(self) -> ProcessUsage:
        """Memory and processor time of this process, now."""
        ...


@dataclass(slots=True)
class ServerContext:
    """The first argument of every server command's handler: the node, and the client that sent the command.

    A *server command*, such as INFO or CLIENT, is declared with ``scope="server"``. It runs on the node that receives
    it rather than in the replicated state machine.
    """

    node: Node
    client: Client
    may_block: bool = True
    """False inside a transaction and after a half-close. Commands that would block then reply immediately."""
    session: SessionRequest | None = None
    """The session request that wraps a command with ``takes_session``."""
    in_transaction: bool = False

    def run(self, command: Command, argv: Argv) -> Any:
        """Run a server command and record it in the audit log. Return its reply, or an awaitable of the reply."""
        if len(argv) > COSTLY_ARGUMENTS_MAX and command.full_name in _COSTLY_PER_ARGUMENT:
            raise LimitError(f"{command.full_name} takes at most {COSTLY_ARGUMENTS_MAX} arguments; send several calls")
        return self.node.access.audit_log.run(self.client, command, argv, lambda: command.function(self, argv))

    def resolve_database(self, database: bytes) -> bytes:
        """Translate a database name to its number. Return any other value unchanged."""
        number = database_names(self.node).get(database.decode(errors="replace"))
        return database if number is None else b"%d" % number


def database_names(node: Node) -> dict[str, int]:
    """Return the numbers of the named databases, without the names in the settings that contradict a created one."""
    own, created = node.settings.databases, node.machine.created_databases
    if not (own and created):
        return own or created
    taken = {*created.values()}
    kept = {name: number for name, number in own.items() if name not in created and number not in taken}
    return kept | {name: number for name, number in created.items() if own.get(name, number) == number}


def has_database(node: Node, number: int) -> bool:
    """Return whether a database exists. An eventual one does as soon as it is loaded, without a leader."""
    return 0 <= number < node.machine.database_count or (
        node.eventual is not None and number in node.eventual.store.views
    )


def databases_of(node: Node) -> Sequence[Database]:
    """Return the node's databases. For an eventually consistent database, the list holds a view of its CRDT
    data in place of the Raft-replicated database.
    """
    return node.machine.keyspace.with_views({} if node.eventual is None else node.eventual.store.views)


def hot_keys(node: Node) -> int:
    """Return the number of keys whose value is in memory."""
    # The count of cold keys includes those of a snapshot that is still being received.
    return max(0, sum(database.size for database in databases_of(node)) - node.tier.stats().cold_keys)

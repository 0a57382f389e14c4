"""What a server command may see: the client that called it, and the node it runs on."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol

from raftkv.clock import Clock
from raftkv.commands.registry import Argv, Command
from raftkv.config import Settings
from raftkv.machine.machine import StateMachine
from raftkv.replicator import Applied, Replicator
from raftkv.server.access import Guard, Registrar
from raftkv.server.analytics import Survey
from raftkv.server.clients import Accounting, Client, ClientRegistry
from raftkv.server.disk import Archiver, Backups, DiskState, Integrity, Saves
from raftkv.server.feed import Feed
from raftkv.server.memory import Budget
from raftkv.server.pubsub import PubSub
from raftkv.server.replicas import Replicas
from raftkv.server.telemetry import Metrics, ProcessUsage, Progress, Slowlog, Statistics
from raftkv.server.tls import NodeTls
from raftkv.server.tracking import Tracking
from raftkv.server.waits import Waiters
from raftkv.server.writes import Forwarder, Partings, PeerCalls
from raftkv.store.keyspace import Database

if TYPE_CHECKING:
    from raftkv.server.eventual import EventualDatabases


class Node(Protocol):
    """The running node, as server commands, HTTP and metrics see it."""

    settings: Settings
    clock: Clock

    @property
    def replicator(self) -> Replicator:
        """How writes are ordered and reads are made linearizable."""
        ...

    machine: StateMachine
    clients: ClientRegistry
    guard: Guard
    """Who may do what."""
    registrar: Registrar
    """Changes that."""
    metrics: Metrics
    slowlog: Slowlog
    account: Accounting
    """What commands cost, and who watches them."""
    survey: Survey
    """Which keys the clients of all members use."""
    started: float
    """Clock.monotonic() at start."""
    run_id: str
    """40 hex digits, new at every start."""
    saves: Saves
    """Snapshots of this node."""
    integrity: Integrity
    """Digest comparisons, state repair and bad values."""
    forwarder: Forwarder
    """Brings writes to the leader."""
    calls: PeerCalls
    """What this node asks of others, besides writes."""

    @property
    def waiters(self) -> Waiters:
        """Clients of this node that wait for an element."""
        ...

    @property
    def disk(self) -> DiskState:
        """The disk that holds the data directory."""
        ...

    memory: Budget
    """What the data takes, and may take."""
    backups: Backups
    """Snapshots that are being read by backups."""
    archiver: Archiver | None
    """None when the node archives nothing."""
    replicas: Replicas
    """Redis servers that copy this node."""
    pubsub: PubSub
    """Who listens to which channels."""
    feed: Feed
    """Who is told of each change to which keys."""
    tracking: Tracking
    """Who is told when what he has read changes."""
    partings: Partings
    """Who has prepared for his removal."""
    eventual: EventualDatabases | None
    """None where no database is eventual, and none shall be."""
    tls: NodeTls
    """Its certificates, as they are now."""
    recovery: Progress
    """How far the start is, or how long it took."""

    def client_address(self, node_id: str) -> str:
        """host:port where clients reach a member (this node too); empty while unknown."""
        ...

    def order_alarm(self, words: Argv, done: Applied) -> None:
        """Have an ALARM group (:mod:`raftkv.machine.alarms`) committed, from any node; ``done``
        gets what it changed.
        """
        ...

    def pause_clients(self, until: float, *, writes_only: bool) -> None:
        """CLIENT PAUSE: hold commands back until ``clock.monotonic()`` reaches ``until`` (0: unpause)."""
        ...

    def cut_off(self, peers: set[str], ms: int) -> None:
        """FAULT: have no link to these members, for so long (0: until told otherwise)."""
        ...

    def change_settings(self, settings: Settings) -> None:
        """CONFIG SET: use ``settings``, already checked, from now on (``node.settings`` is it afterwards)."""
        ...

    def statistics(self) -> Statistics:
        """A picture of the counters."""
        ...

    def metrics_text(self) -> str:
        """What ``/metrics`` answers."""
        ...

    def reset_statistics(self) -> None:
        """CONFIG RESETSTAT."""
        ...

    def process_usage(self) -> ProcessUsage:
        """Memory and processor time of this process, now."""
        ...


@dataclass(slots=True)
class ServerContext:
    """First argument of every function with ``scope="server"``."""

    node: Node
    client: Client
    may_block: bool = True
    """False inside a transaction, and when the client has closed its half: what would wait answers at once."""

    def run(self, command: Command, argv: Argv) -> Any:
        """The reply to a command of the server, or what gives it later; the audit trail hears of it."""
        return self.node.guard.trail.run(self.client, command, argv, lambda: command.function(self, argv))

    def numbered(self, database: bytes) -> bytes:
        """The number of a database that is called by its name; anything else as it is."""
        number = self.node.settings.databases.get(database.decode(errors="replace"))
        return database if number is None else b"%d" % number


def databases_of(node: Node) -> list[Database]:
    """All sixteen, each where it is."""
    found = list(node.machine.keyspace.databases)
    if node.eventual is not None:
        for number, view in node.eventual.store.views.items():
            found[number] = view
    return found

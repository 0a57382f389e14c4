"""A fake node and client built from plain values, and a harness that runs commands against them by name."""

from __future__ import annotations

import asyncio
import inspect
import socket
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from random import Random
from types import SimpleNamespace
from typing import Any
from unittest import mock

import hiredis
import pytest

import raftkv.commands
import raftkv.server.commands  # noqa: F401 -- both imports register commands
from raftkv.commands.registry import Context, lookup
from raftkv.config import Settings
from raftkv.errors import RaftKVError
from raftkv.machine.alarms import Alarms
from raftkv.machine.memory import MemoryState
from raftkv.machine.runner import Runner
from raftkv.machine.settings import KeyspaceSettings
from raftkv.protocol.encoder import encode
from raftkv.replicator import Compacted, DiskStatus, MembershipChange, OpenSnapshot, PeerStatus, ReplicationStatus
from raftkv.server.access import AccessControl
from raftkv.server.client_state.client import Client
from raftkv.server.client_state.registry import ClientRegistry
from raftkv.server.context import ServerContext
from raftkv.server.disk.archiver import Archiver
from raftkv.server.disk.backups import Backups, BackupState
from raftkv.server.disk.move_hold import MoveHold
from raftkv.server.disk.saves import SaveTracker
from raftkv.server.disk.state import DiskStatus as DiskState
from raftkv.server.memory import MemoryBudget
from raftkv.server.pubsub import PeerSubscriptions, PubSub, ShardRelay
from raftkv.server.telemetry.counters import Statistics
from raftkv.server.telemetry.process import ProcessUsage
from raftkv.server.telemetry.slowlog import Slowlog
from raftkv.server.tier import TierStats
from raftkv.server.tracking import Tracking
from raftkv.store.keyspace import Keyspace

PEERS = {"n1": "127.0.0.1:17379", "n2": "127.0.0.1:17380", "n3": "127.0.0.1:17381"}
WALL_MS = 1_700_000_000_123


class FakeClock:
    def __init__(self) -> None:
        self.now = 1000.0
        self.now_ms = WALL_MS

    def monotonic(self) -> float:
        return self.now

    def wall_ms(self) -> int:
        return self.now_ms


def make_peer(node_id: str, *, connected: bool = True, match_index: int = 0) -> PeerStatus:
    return PeerStatus(
        node_id=node_id,
        peer_address=PEERS[node_id],
        client_address="",
        http_address="127.0.0.1:8380",
        connected=connected,
        match_index=match_index,
        last_contact_s=0.5,
    )


class FakeReplicator:
    """A fake leader of a three-node cluster. Tests replace ``state`` and inspect the recorded calls."""

    def __init__(self) -> None:
        self.state = ReplicationStatus(
            node_id="n1",
            cluster_id="c1",
            role="leader",
            leader_id="n1",
            term=7,
            commit_index=100,
            applied_index=99,
            last_index=101,
            first_index=5,
            durable_index=100,
            snapshot_index=4,
            pending=2,
            halted="",
            peers={"n2": make_peer("n2", match_index=100), "n3": make_peer("n3", match_index=90)},
        )
        self.snapshot_error: RaftKVError | None = None
        self.transfer_error: RaftKVError | None = None
        self.barrier_error: RaftKVError | None = None
        self.transfers: list[str | None] = []
        self.change_error: RaftKVError | None = None
        self.changes: list[MembershipChange] = []
        self.waiting_snapshots: list[Callable[[int, RaftKVError | None], None]] = []
        self.hold_snapshots = False
        self.syncs: list[int] = []
        self.sync_error: RaftKVError | None = None
        self.hold_syncs = False
        self.disk_state = DiskStatus(
            log_bytes=50_000, log_segments=2, log_failed="", sync_pending=False, torn_bytes=17, snapshot_bytes=12_345
        )
        self.on_status: Callable[[], None] = lambda: None
        self.snapshot: OpenSnapshot | None = None
        self.snapshots: list[int] = []
        """The indexes that the next snapshots will cover. When empty, a snapshot covers the applied index."""
        self.snapshots_taken = 0

    def status(self) -> ReplicationStatus:
        self.on_status()
        return self.state

    def change(self, **fields: Any) -> None:
        self.state = replace(self.state, **fields)

    def follow(self, leader_id: str) -> None:
        """Become a follower of ``leader_id``, or a candidate if it is empty."""
        peers = {name: replace(peer, match_index=0) for name, peer in self.state.peers.items()}
        role = "follower" if leader_id else "candidate"
        self.change(role=role, leader_id=leader_id, peers=peers)

    def disconnect(self, node_id: str) -> None:
        self.change(peers={**self.state.peers, node_id: replace(self.state.peers[node_id], connected=False)})

    def read_barrier(self, done: Callable[[int, RaftKVError | None], None]) -> None:
        done(WALL_MS, self.barrier_error)

    def take_snapshot(self, done: Callable[[int, RaftKVError | None], None]) -> None:
        if self.hold_snapshots:
            self.waiting_snapshots.append(done)
        else:
            self.snapshots_taken += 1
            covered = self.snapshots.pop(0) if self.snapshots else self.state.applied_index
            if self.snapshot is not None and not self.snapshot_error:
                self.change(snapshot_index=covered)
                self.snapshot = replace(self.snapshot, index=covered)
            done(0 if self.snapshot_error else self.state.applied_index, self.snapshot_error)

    def open_snapshot(self) -> OpenSnapshot | None:
        return self.snapshot

    def await_synced(self, index: int, done: Callable[[RaftKVError | None], None]) -> None:
        self.syncs.append(index)
        if self.sync_error is None:
            self.change(synced_index=self.state.last_index)
        if not self.hold_syncs:
            done(self.sync_error)

    def compact(self, done: Callable[[Compacted | None, RaftKVError | None], None]) -> None:
        def written(index: int, error: RaftKVError | None) -> None:
            done(None if error else Compacted(index, index - 1, 4096), error)

        self.take_snapshot(written)

    def disk(self) -> DiskStatus:
        return self.disk_state

    def transfer_leadership(self, node_id: str | None, done: Callable[[RaftKVError | None], None]) -> None:
        self.transfers.append(node_id)
        done(self.transfer_error)

    def pin_leader(self) -> None:
        pass

    def change_membership(self, change: MembershipChange, done: Callable[[object, RaftKVError | None], None]) -> None:
        self.changes.append(change)
        done(None, self.change_error)

    def kill_script(self) -> bool:
        return False


class FakeMachine:
    def __init__(self) -> None:
        self.keyspace = Keyspace()
        self.alarms = Alarms()
        self.memory = MemoryState(Runner())
        self.settings = KeyspaceSettings(self.memory, lambda: False)
        self.eventual: tuple[int, ...] = ()
        self.cluster_version = 3
        self.shards = SimpleNamespace(number=None, directory_number=None)
        self.index = 0
        self.database_count = len(self.keyspace.databases)
        self.created_databases: dict[str, int] = {}

    def digest(self) -> tuple[str, int]:
        return ("ab" * 16, 99)


class FakeCalls:
    """Fake peers that complete calls immediately. Peers in ``fail`` return an error, and ``silent`` ones
    never reply.
    """

    def __init__(self) -> None:
        self.asked: list[tuple[str, str, int]] = []
        self.fail: dict[str, RaftKVError] = {}
        self.silent: set[str] = set()

    def call(
        self, peer: str, task: str, index: int, done: Callable[[Compacted | None, RaftKVError | None], None]
    ) -> None:
        self.asked.append((peer, task, index))
        if peer not in self.silent:
            error = self.fail.get(peer)
            done(Compacted(90, 80, 4096) if task == "compact" and error is None else None, error)


class FakeReplicas(list):
    """A fake with no Redis replicas. ``copied`` records the clients that requested a full sync."""

    def __init__(self) -> None:
        super().__init__()
        self.copied: list[Client] = []

    async def copy(self, client: Client, *, announced: bool) -> None:
        self.copied.append(client)


@dataclass
class FakeMetrics:
    auth_failures: int = 0
    evicted_clients: int = 0


@dataclass
class FakeNode:
    settings: Settings
    clock: FakeClock = field(default_factory=FakeClock)
    replicator: FakeReplicator = field(default_factory=FakeReplicator)
    machine: FakeMachine = field(default_factory=FakeMachine)
    clients: ClientRegistry = field(default_factory=ClientRegistry)
    metrics: FakeMetrics = field(default_factory=FakeMetrics)
    slowlog: Slowlog = field(default_factory=lambda: Slowlog(16, 0))
    saves: SaveTracker = field(init=False)
    recovery: SimpleNamespace = field(
        default_factory=lambda: SimpleNamespace(finished=True, seconds={"log": 0.25, "replay": 1.0})
    )
    calls: FakeCalls = field(default_factory=FakeCalls)
    disk: DiskState = field(default_factory=DiskState)
    backups: Backups = field(default_factory=lambda: Backups(lambda: 0.0))
    move_hold: MoveHold = field(default_factory=lambda: MoveHold(lambda: 0.0))
    archiver: Archiver | None = None
    restorable: object = None
    scheduled_backups: BackupState | None = None
    replicas: FakeReplicas = field(default_factory=FakeReplicas)
    pubsub: PubSub = field(default_factory=lambda: PubSub(PeerSubscriptions(None, lambda: (), None)))
    tracking: Tracking = field(init=False)
    member_drain: SimpleNamespace = field(default_factory=lambda: SimpleNamespace(is_drained=lambda _: True))
    link_reports: SimpleNamespace = field(default_factory=lambda: SimpleNamespace(broken=list))
    tls: SimpleNamespace = field(default_factory=lambda: SimpleNamespace(expiry={}, reload_error=""))
    integrity: SimpleNamespace = field(
        default_factory=lambda: SimpleNamespace(repairing=False, unresolved="", bad_values=[])
    )
    shards: SimpleNamespace = field(
        default_factory=lambda: SimpleNamespace(enabled=False, data_loss="", pin_leader=lambda _: None)
    )
    eventual: None = None
    started: float = 900.0
    run_id: str = "f" * 40
    stats: Statistics = field(default_factory=Statistics)
    resets: int = 0
    pauses: list[tuple[float, bool]] = field(default_factory=list)
    addresses: dict[str, str] = field(
        default_factory=lambda: {"n1": "127.0.0.1:7379", "n2": "127.0.0.1:7380", "n3": "127.0.0.1:7381"}
    )

    def __post_init__(self) -> None:
        self.tracking = Tracking(SimpleNamespace(listen=lambda *_, **__: None), self.clients, lambda _: None)
        self.access = AccessControl(self.settings, self.clock, self.clients, self.metrics)
        self.access.up_to_date = True
        self.tier = SimpleNamespace(stats=TierStats)
        self.memory = MemoryBudget(self.settings, self.machine, dict, 8_000_000_000, Random(1))
        self.relay = ShardRelay(self.pubsub, self.machine, mock.Mock(), None, None, None)
        self.saves = SaveTracker(self.replicator, self.clock, WALL_MS // 1000 - 100, lambda: self.machine.index)
        self.database_claims = SimpleNamespace(selected=lambda _number: None)

    def client_address(self, node_id: str) -> str:
        return self.addresses.get(node_id, "")

    def pause_clients(self, until: float, *, writes_only: bool) -> None:
        self.pauses.append((until, writes_only))

    def change_settings(self, settings: Settings) -> None:
        self.settings = settings
        self.access.apply_settings(settings)

    def statistics(self) -> Statistics:
        return self.stats

    def reset_statistics(self) -> None:
        self.resets += 1

    def process_usage(self) -> ProcessUsage:
        return ProcessUsage(4711, 50_000_000, 100_000_000, 8_000_000_000, 1.5, 0.25)


class Harness:
    """One client's connection to one node."""

    def __init__(self, directory) -> None:
        self.node = FakeNode(Settings(node_id="n1", peers=PEERS, data_dir=directory))
        self.closed: list[int] = []
        self.client = self.connect()

    def connect(self, **fields: Any) -> Client:
        client_id = self.node.clients.next_id()
        client = Client(
            id=client_id,
            address=f"127.0.0.1:{50_000 + client_id}",
            local_address="127.0.0.1:7379",
            created=990.0,
            close=lambda: self.closed.append(client_id),
            write=lambda _: None,
            authenticated=True,
        )
        for name, value in fields.items():
            setattr(client, name, value)
        self.node.clients.add(client)
        return client

    def set(self, **settings: Any) -> None:
        """Change settings of the node."""
        self.node.change_settings(replace(self.node.settings, **settings))

    def call(self, *words: bytes, client: Client | None = None) -> Any:
        """Run a command and return its reply. Errors from the command are raised."""
        client = client or self.client
        found = lookup(list(words))
        if found.scope == "data":
            return found.function(Context(self.node.machine.keyspace, client.db), list(words))
        reply = found.function(ServerContext(self.node, client), list(words))
        return asyncio.run(_value(reply)) if inspect.isawaitable(reply) else reply

    def line(self, command: str) -> Any:
        """Like :meth:`call`, with the arguments given as one space-separated string."""
        return self.call(*command.encode().split(b" "))


async def _value(reply: Any) -> Any:
    return await reply


@pytest.fixture
def server(tmp_path_factory) -> Harness:
    return Harness(tmp_path_factory.getbasetemp())


def _serve_connection(server: Harness, connection: socket.socket) -> None:
    client, reader = server.connect(), hiredis.Reader()
    with connection:
        while data := connection.recv(65_536):
            reader.feed(data)
            while (argv := reader.gets()) is not False:
                try:
                    reply = server.call(*argv, client=client)
                except RaftKVError as error:
                    reply = error
                connection.sendall(encode(reply, client.proto))
    server.node.clients.remove(client)


@pytest.fixture
def port(server: Harness) -> Iterator[int]:
    """A loopback port on which ``server`` serves real clients, with one thread per connection and no replication."""
    listener = socket.create_server(("127.0.0.1", 0))

    def accept() -> None:
        while True:
            try:
                connection, _ = listener.accept()
            except OSError:  # closed: the test is over
                return
            threading.Thread(target=_serve_connection, args=(server, connection), daemon=True).start()

    acceptor = threading.Thread(target=accept, daemon=True)
    acceptor.start()
    yield listener.getsockname()[1]
    listener.shutdown(socket.SHUT_RDWR)
    listener.close()
    acceptor.join(timeout=5)

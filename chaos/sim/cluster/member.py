"""One simulated node: the production replica, state machine, log and snapshot store in a simulated environment.

This is the counterpart of :class:`raftkv.consensus.node.RaftNode`: it drives ticks, group commit, commit notices and
leadership transfer. A sync inside a handler keeps the node busy for its duration.
"""

from __future__ import annotations

import zlib
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from random import Random
from typing import Any, ClassVar, Final, Protocol, cast

from chaos.disk import Disk, Killed, PowerCut
from chaos.sim.checkers.invariants import InvariantChecker, Violation
from chaos.sim.cluster.fast_path import machine_of
from chaos.sim.cluster.network import Endpoint, Link, Network
from chaos.sim.cluster.node import Done
from chaos.sim.cluster.progress import ProgressFile
from chaos.sim.cluster.read_path import ReadPath
from chaos.sim.cluster.scheduler import Scheduler
from chaos.sim.cluster.server_layer import ServerLayer
from chaos.sim.cluster.storage import DelayedWriter, TimedLog
from chaos.sim.cluster.tier import SimTier
from chaos.sim.cluster.trace import Trace
from chaos.sim.profiles import Profile
from persistence.directory import DataDirectory
from persistence.errors import DirectoryError, PersistenceError
from persistence.snapshots import SnapshotStore
from persistence.wal import Log, LogOptions
from raftkv.consensus import seams
from raftkv.consensus.core import Timing
from raftkv.consensus.membership.configuration import Configuration
from raftkv.consensus.membership.configuration import Member as Peer
from raftkv.consensus.repair.integrity import UnsoundError, check_intact, open_intact_log
from raftkv.consensus.replica import Replica
from raftkv.consensus.snapshots.compaction import CompactionPolicy
from raftkv.consensus.transport.messages import Application, Entry, FrameReader, Message, encode
from raftkv.errors import RaftKVError, UnknownOutcomeError
from raftkv.machine.batch import DIGEST, Group, encode_group, header
from raftkv.machine.machine import StateMachine
from raftkv.replicator import ReadReady
from raftkv.server.client_state import LINEARIZABLE, Consistency
from raftkv.server.disk import alarm_group
from raftkv.util.callbacks import ignore
from raftkv.versions import LATEST

TICK_S: Final = 0.02
COALESCE_S: Final = 0.0001
"""The delay between a message and the next tick, so that one tick covers all messages that arrive meanwhile."""
LONG_COMMAND_S: Final = (0.3, 4.0)
"""The range of durations of a long command."""
DIGEST_INTERVAL: Final = 64
WALL_EPOCH_MS: Final = 1_700_000_000_000
ANY_FILE: Final = __file__
ENGINE_GLOBALS: Final[Any] = vars(seams)["syncobj"]
"""The engine's module. Its clock and random generator are globals, so they are set for each node's step."""


_durable_index: Final = vars(Log)["durable_index"].fget
_durable_sequence: Final = vars(Log)["durable_sequence"].fget


class Environment(Protocol):
    """The parts of the simulation that a node uses."""

    label: str
    """The seed of every random generator, combined with the name of the generator's purpose."""
    profile: Profile
    timing: Timing
    scheduler: Scheduler
    trace: Trace
    checks: InvariantChecker
    network: Network
    guards: Counter[str]

    @property
    def members(self) -> dict[str, SimMember]: ...
    def note(self, kind: str, where: str, text: str) -> None: ...
    def collect(self, member: SimMember) -> None: ...
    def power_cut(self, member: SimMember) -> None: ...
    def plan_restart(self, member: SimMember, delay_s: float) -> None: ...


class SimReplica(Replica):
    """The production Raft replica, extended to run the simulator's invariant checks before each log entry is
    applied.
    """

    def __init__(self, member: SimMember, first: Configuration, **options: Any) -> None:
        self.member = member
        super().__init__(member.id, first, **options)

    def _apply(self, entry: Entry) -> bool:
        payload, index, _ = entry
        self.member.world.checks.on_apply(self.member, index, payload)
        self.member.simulate_long_command(payload)
        return super()._apply(entry)


class SimMember:
    """One simulated node. The same object represents the node across crashes and restarts."""

    running: ClassVar[SimMember | None] = None
    """The node whose code is being run."""
    registers = True
    """Whether the node registers a disk id and an address with the cluster."""
    cluster_id = "sim"

    def __init__(self, world: Environment, node_id: str, peers: list[str]) -> None:
        profile = world.profile
        self.world = world
        self.profile = profile
        self.timing = world.timing
        self.scheduler = world.scheduler
        self.id = node_id
        self.peers = tuple(peers)
        self.generation = 1
        """The number of the node's current disk."""
        self.key = f"{node_id}/1"
        """Identifies the node together with its current disk. After a disk is replaced, the node counts as a new one
        that has cast no votes and acknowledged no entries.
        """
        self.address = f"{node_id}:1" if self.registers else ""
        self.joins = False
        self.wiped = False
        """Whether the node came back with an empty disk under its old id, in which case it must halt."""
        self.is_lost = False
        """Whether the node's machine is gone for good, so that it never restarts with this disk."""
        self.permitted = ""
        """The :attr:`boot_id` of the last process that was granted a restart permit."""
        self.rng = Random(f"{world.label}/{node_id}")  # noqa: S311 -- seeded on purpose
        self.disk = self._new_disk(f"{world.label}/{node_id}/disk")
        self.progress = ProgressFile()
        self.up = False
        self.incarnation = 0
        self.busy_until = self._charged_s = 0.0
        self.slow_disk = 1.0
        self.disk_faulted = False
        """Whether a disk failure was injected in this incarnation, so that a halt is expected."""
        self.corrupted = False
        """Whether durable data was corrupted in this incarnation. The node may halt, and repairs itself on restart."""
        self.rate = 1.0 + (2 * self.rng.random() - 1) * profile.clock_rate
        self._rate_since = (0.0, 0.0)
        """The (virtual time, monotonic time) at which the current clock rate took effect."""
        self.snapshots = 0
        """The number of snapshots written across all incarnations."""
        self.wall_offset_ms = self.rng.randrange(-profile.skew_ms, profile.skew_ms)
        self.replica: SimReplica
        self.machine: StateMachine
        self.log: TimedLog
        self.serving: ReadPath
        self.server: ServerLayer
        """Set only in profiles that use forwarding, blocking commands or pub/sub."""
        self.tier: SimTier | None = None
        self.connected_origins: dict[bytes, int] = {}
        self.unwitnessed: list[bytes] = []
        self.exits_declared: dict[bytes, list[set[bytes]]] = {}
        self.waiting: dict[int, Done] = {}
        self._linked_for: tuple[str, ...] = ()
        self._boots: dict[str, str] = {}
        """The process of each node, as of its last handshake with this one."""
        self._request_count = 0
        self._tick_pending = False
        self._frames = FrameReader()

    @property
    def others(self) -> dict[str, SimMember]:
        return self.world.members

    @property
    def disk_id(self) -> str:
        return self.key if self.registers else ""

    @property
    def former(self) -> tuple[str, ...]:
        """The ids of the data directories that this node used earlier and abandoned because they were corrupt."""
        return self.replica.core.former_disks

    @property
    def boot_id(self) -> str:
        return str(self.incarnation)

    def _set_generation(self, generation: int) -> None:
        self.generation, self.key = generation, f"{self.id}/{generation}"

    # -- lifecycle
    def replace_disk(self, *, joins: bool) -> None:
        """Replace the node's disk with an empty one, while the node is down. With ``joins``, the node waits after its
        next start to be added to the cluster.
        """
        self._set_generation(self.generation + 1)
        self.joins = joins
        self.wiped = self.corrupted = self.is_lost = False
        self.progress = ProgressFile()
        self.disk = self._new_disk(f"{self.world.label}/{self.key}/disk")

    @staticmethod
    def _new_disk(seed: str) -> Disk:
        disk = Disk(Random(seed))  # noqa: S311 -- seeded on purpose
        disk.make_dir("data")
        return disk

    def move(self) -> None:
        """Change the node's address, effective at its next start."""
        host, _, port = self.address.partition(":")
        self.address = f"{host}:{int(port) + 1}"

    @property
    def is_member(self) -> bool:
        """Whether the node considers itself a member. A real server refuses requests immediately otherwise."""
        return not self.registers or self.replica.membership.latest.get(self.id) is not None

    @property
    def is_serving(self) -> bool:
        return self.up and not self.replica.core.halted and self.is_member

    def handshake(self, other: Endpoint) -> str:
        """Run the handshake with ``other``. Return why it is refused, or an empty string."""
        if not self.registers:
            return ""
        theirs = other.replica.membership
        self._boots[other.id] = self.others[other.id].boot_id
        return self.replica.membership.on_handshake(
            other.id, other.disk_id, other.address, theirs.voter_configuration_index, other.former, theirs.ancestry
        )

    def _on_configuration(self, configuration: Configuration) -> None:
        """After a membership change, reconnect to each new member with a fresh handshake, as a production node does."""
        for peer in configuration.ids:
            if peer not in self._linked_for and peer != self.id:
                self.later(0.0, self.world.network.redial, self.id, peer)
        self._linked_for = configuration.ids

    def on_refused(self, peer: str, verdict: str) -> None:
        """Handle a peer's refusal to admit this node."""
        self.call(self.replica.membership.on_refused, peer, verdict)

    def dials(self, peer: str) -> bool:
        """Return whether this node opens a connection to ``peer`` without waiting for ``peer`` to connect first."""
        if not self.registers:
            return True
        known = self.replica.membership.latest.ids
        return peer in known or peer in self.replica.replication.leaving or (bool(self.former) and not known)

    def start(self) -> None:
        """Start the node: recover its state from its disk, connect to its peers and start its timer."""
        self.incarnation += 1
        self.up = True
        self.disk_faulted = False
        self.busy_until = self.scheduler.now
        self._tick_pending = False
        self.call(self._start)
        if self.up:
            self.world.network.dial_all(self.id)
            self.later(TICK_S * self.rng.random(), self._timer)

    def _start(self) -> None:
        try:
            self._boot()
        except (OSError, DirectoryError):
            if not self.disk.full:
                raise
            self.up = False  # correctly refuses to start on a full disk; retried later
            self.world.plan_restart(self, 0.5)
        except PersistenceError as error:
            raise Violation("recovery", f"{self.id} cannot be started: {error}") from error

    def _boot(self) -> None:
        world, profile = self.world, self.world.profile
        options = LogOptions(
            segment_bytes=profile.segment_bytes,
            cache_bytes=profile.cache_bytes,
            preallocate=profile.preallocate,
            fsync="everysec" if profile.everysec else "always",
            compress_bytes_min=128,
            tracks_loss=True,
        )
        directory = DataDirectory.open(
            "data", node_id=self.id, cluster_id=self.cluster_id, new_disk_id=self.key, files=self.disk
        )
        try:
            self.log, store = self._open_storage(directory, options)
        except BaseException:
            directory.close()
            raise
        self.log.member = self
        waits = self.joins or bool(directory.repairs)
        self.machine = machine_of(self.id, DIGEST_INTERVAL)
        self.machine.verifier.on_digest = self._on_digest
        self.tier = self._new_tier() if profile.tiering else None
        self.serving = ReadPath(self, None if self.tier is None else self.tier.prefetcher)
        self.replica = SimReplica(
            self,
            Configuration.of(() if waits else (Peer(peer, f"{peer}:1") for peer in self.peers)),
            disk=self.disk_id,
            address=self.address,
            former=directory.repairs if self.registers else (),
            waits_to_join=waits,
            log=self.log,
            store=store,
            writer=DelayedWriter(self, store),
            machine=self.machine,
            loaded=store.load_newest(self.machine.load),
            wire=self,
            monotonic=self.monotonic,
            wall_ms=self.serving.time.wall_ms,
            rng=self.rng,
            timing=world.timing,
            compaction=CompactionPolicy(
                log_bytes=1 << 30,
                entries=profile.snapshot_entries,
                retain_bytes=profile.retain_bytes,
                hold_bytes=profile.hold_bytes,
            ),
            snapshot_file=ANY_FILE,
            background=self.run_in_background,
            progress=self.progress.open(),
        )
        self.replica.replication.on_flush_due = lambda delay_s: self.later(delay_s, self.replica.flush)
        self.replica.membership.on_peer_rejected = self._on_peer_rejected
        if profile.bandwidth:
            self.replica.replication.since_backlog_s = lambda peer: world.network.since_backlog_s(self.id, peer)
        self.replica.membership.record_former_disk = directory.record_former_disk
        self.replica.verifier.dispute.persist(directory.dispute, directory.record_dispute)
        self._boots = {self.id: self.boot_id}
        self.replica.autopilot.boot_of = lambda member: self._boots.get(member, "")
        self.replica.placement.stable_s = self.replica.autopilot.stable_s = profile.stable_s
        self.replica.placement.configure("", dict(zip(self.peers, profile.priorities, strict=False)).get(self.id, 0))
        if profile.round_trip_s:
            self.replica.core.round_trips = dict.fromkeys(world.members, profile.round_trip_s)
            self.replica.reads.on_pause = lambda delay_s: self.later(delay_s, self.replica.reads.resume)
            self.replica.reads.supports_follower_reads = lambda _peer: True  # as do all peers that answer pings
        known = self.replica.membership.latest.ids
        # A node that lost its member list with its log dials every node that it knows of.
        self._linked_for = known if known or not directory.repairs else tuple(world.members)
        if self.registers:
            self.replica.membership.on_change = self._on_configuration
        if profile.needs_server_layer:
            self.server = ServerLayer(self, world.network, self.send)
            self.server.start()
        if self.tier is not None:
            self.tier.start()
        self.configure(directory)
        self.replica.tick()
        world.checks.on_boot(self)

    def configure(self, directory: DataDirectory) -> None:
        """Let a subclass set up the new replica before its first tick."""

    def _new_tier(self) -> SimTier | None:
        world = self.world
        rng = Random(f"{world.label}/{self.id}/tier/{self.incarnation}")  # noqa: S311 -- seeded on purpose
        if rng.random() >= self.profile.tiering:
            return None

        def on_exit(error: OSError) -> None:
            world.collect(self)
            world.note("exit", self.id, f"its tier failed: {error}")
            self.scheduler.after(0.0, world.plan_restart, self, rng.random())  # after the crash, as a supervisor would

        world.note("tier", self.id, "")
        return SimTier(self, rng, world.guards, on_exit)

    def _open_storage(self, directory: DataDirectory, options: LogOptions) -> tuple[TimedLog, SnapshotStore]:
        """Open the log and snapshots. If they are corrupt, do what the real server does: move the data aside, and start
        empty under a new disk id.
        """

        def opened() -> tuple[TimedLog, SnapshotStore]:
            own = replace(options, salt=zlib.crc32(directory.disk_id.encode()))
            log = open_intact_log(
                directory, lambda: cast("TimedLog", TimedLog.open(directory.log_path, own, self.disk))
            )
            directory.begin_log(log.salt)
            store = SnapshotStore(directory.snapshot_path, self.disk)
            newest = store.newest()
            if self.registers:
                check_intact(log, newest.index if newest else 0, store)
            return log, store

        self._set_generation(_generation(directory))
        try:
            return opened()
        except UnsoundError as damage:
            if not self.registers:
                raise  # without a registered disk id, the node cannot be readmitted
            self.world.note("damaged", self.id, str(damage))
            self._set_generation(self.generation + 1)
            directory.set_aside(self.key, str(damage).encode())
            return opened()
        finally:
            self._set_generation(_generation(directory))
            self.corrupted = False

    def _on_peer_rejected(self, peer: str) -> None:
        self.later(0.0, self.world.network.redial, self.id, peer)
        self.later(0.0, self.world.network.redial, peer, self.id)

    def crash(self, *, power: bool) -> None:
        """Kill the process. With ``power``, the disk also loses unsynced data."""
        self.up = False
        self.incarnation += 1
        if power:
            self.disk.power_cut()
            self.progress.power_cut()
        else:
            self.disk.kill()
        self.world.network.process_ended(self.id)
        waiting, self.waiting = self.waiting, {}
        for done in waiting.values():
            error = UnknownOutcomeError("the connection was lost")
            self.scheduler.after(0.001 + 0.02 * self.rng.random(), done, None, error)

    def durable_index(self) -> int:
        """Return the last log index that would really survive a power cut now. Unlike the log's own report, this stays
        correct when :mod:`chaos.sim.faults.guards` disables a safety mechanism.
        """
        return int(_durable_index(self.log))

    def durable_sequence(self) -> int:
        """Return the number of log records that would really survive a power cut now, even if an injected bug makes the
        log report more.
        """
        return int(_durable_sequence(self.log))

    # -- time
    def monotonic(self) -> float:
        since, then = self._rate_since
        return then + (self.scheduler.now - since) * self.rate

    def wall_ms(self) -> int:
        return WALL_EPOCH_MS + int(1000 * self.monotonic()) + self.wall_offset_ms

    def run_clock(self, rate: float) -> None:
        """Set the rate of this node's clock."""
        self._rate_since = (self.scheduler.now, self.monotonic())
        self.rate = rate

    def fsync_s(self) -> float:
        """Return the duration of the next sync."""
        return self.world.profile.fsync_s * self.slow_disk * (0.5 + self.rng.random())

    def snapshot_s(self) -> float:
        """Return the duration of the next snapshot write."""
        return 0.002 + self.rng.random() * 0.2

    def charge(self, seconds: float) -> None:
        """Keep the event loop busy for ``seconds``."""
        self.busy_until = max(self.busy_until, self.scheduler.now) + seconds
        self._charged_s += seconds

    def simulate_long_command(self, entry: bytes) -> None:
        """Simulate a long-running command by keeping the event loop busy while ``entry`` is applied.

        A checksum of the entry decides whether it is slow, so the same entries are slow on every node. The heartbeat
        thread keeps running meanwhile.
        """
        profile = self.world.profile
        if not profile.toil or zlib.crc32(entry) >= profile.toil * 2**32:
            return
        self.charge(LONG_COMMAND_S[0] + (LONG_COMMAND_S[1] - LONG_COMMAND_S[0]) * (zlib.crc32(entry, 1) / 2**32))
        self._beat(self.incarnation)

    def _beat(self, incarnation: int) -> None:
        """Simulate the heartbeat thread while the event loop is busy."""
        if incarnation == self.incarnation and self.up and self.scheduler.now < self.busy_until:
            self.replica.heartbeat.beat(self.scheduler.now, self._send_from_thread)
            self.scheduler.after(self.world.timing.heartbeat_s, self._beat, incarnation)

    def _send_from_thread(self, peer: str, message: Message) -> bool:
        self.world.checks.on_send(self, peer, message)
        return self.world.network.send(self.id, peer, message, from_thread=True)

    @property
    def paused_s(self) -> float:
        """The total time that the event loop has been blocked so far."""
        return self._charged_s - max(0.0, self.busy_until - self.scheduler.now)

    def run_in_background(self, work: Callable[[], None]) -> Callable[[], bool]:
        """Simulate running ``work`` on a background thread, by running it after a delay as long as one disk sync.

        Return a function that reports whether the work has finished. That function re-raises any OSError from the work.
        """
        ended: list[OSError | None] = []

        def run() -> None:
            try:
                work()
                ended.append(None)
            except OSError as error:
                ended.append(error)
            self.schedule_tick()

        def is_done() -> bool:
            if ended and ended[0] is not None:
                raise ended[0]
            return bool(ended)

        self.later(self.fsync_s(), run)
        return is_done

    # -- events
    def call(self, work: Callable[..., Any], *args: object) -> None:
        """Run ``work`` as this node, with its clock and random generator, and handle a power cut or kill inside it."""
        ENGINE_GLOBALS.monotonicTime = self.monotonic
        ENGINE_GLOBALS.random = self.rng
        SimMember.running = self
        try:
            work(*args)
        except PowerCut:
            self.world.power_cut(self)
            return
        except Killed:
            self.crash(power=False)
            return
        if self.up:
            self.world.checks.after_step(self)

    def later(self, delay_s: float, work: Callable[..., Any], *args: object) -> None:
        """Run ``work`` as this node after a delay, unless the node has crashed by then."""
        self.scheduler.after(delay_s, self._run_later, self.incarnation, work, args)

    def _run_later(self, incarnation: int, work: Callable[..., Any], args: tuple[Any, ...]) -> None:
        if incarnation != self.incarnation or not self.up:
            return
        if self.busy_until > self.scheduler.now:
            self.scheduler.at(self.busy_until, self._run_later, incarnation, work, args)
            return
        self.call(work, *args)

    def deliver(self, link: Link, epoch: int, incarnation: int, message: Message) -> None:
        """Deliver a message to this node.

        ``incarnation`` and ``epoch`` identify this node's process and the connection at the time of sending. The
        message is dropped if that process has crashed since, or if that connection has lost its messages in flight.
        """
        world = self.world
        if incarnation != self.incarnation or not self.up or epoch < link.lost_before:
            return
        if self.busy_until > self.scheduler.now:
            self.scheduler.at(self.busy_until, self.deliver, link, epoch, incarnation, message)
            return
        world.trace.message(self.scheduler.now, link.source, self.id, message)
        if type(message) is Application:
            self.call(self.server.on_message, link.source, epoch, message.data)
            return
        self.call(self.replica.receive, link.source, message)
        if self.up:
            self.call(self.advance)

    def advance(self) -> None:
        """Commit and apply entries after a message or a sync, and schedule a tick if the replica asks for one."""
        if self.replica.advance():
            self.schedule_tick()

    def schedule_tick(self) -> None:
        if not self._tick_pending:
            self._tick_pending = True
            self.later(COALESCE_S, self._tick)

    def _tick(self) -> None:
        self._tick_pending = False
        replica = self.replica
        replica.tick()
        core = replica.core
        if core.halted:
            return
        if replica.has_more_to_do:
            self.schedule_tick()

    def _timer(self) -> None:
        self.later(TICK_S, self._timer)
        self.keep_time()
        if not self.replica.rest():
            self._tick()

    @property
    def knows_time(self) -> bool:
        """Whether this node has sampled a leader's clock since the node started. A node that becomes leader without a
        sample timestamps entries from its own wall clock.
        """
        return self.serving.time.is_known

    def keep_time(self) -> None:
        """Run the server's periodic work for key expiry: a follower syncs its time with the leader, and the leader
        proposes an entry that advances time when a key is due.
        """
        self.serving.keep_time()

    def link(self, peer: str, *, up: bool) -> None:
        """Handle the outbound connection to ``peer`` opening or closing."""
        replication = self.replica.replication
        self.call(replication.link_up if up else replication.link_down, peer)
        if up:
            self.replica.placement.announce()
        if self.profile.needs_server_layer:
            self.call(partial(self.server.on_link, peer, up=up))
            if up:
                self.others[peer].call(self.others[peer].server.accept, self.id)
        self.schedule_tick()

    # -- the wire
    def send(self, peer: str, message: Message) -> bool:
        self.world.checks.on_send(self, peer, message)
        (received,) = self._frames.feed(b"".join(encode(message)))  # through the production codec
        return self.world.network.send(self.id, peer, received)

    # -- server operations
    def _track_request(self, done: Done) -> Done:
        self._request_count += 1
        number, incarnation = self._request_count, self.incarnation
        self.waiting[number] = done

        def reply(result: object, error: RaftKVError | None) -> None:
            if self.waiting.pop(number, None) is not None and incarnation == self.incarnation:
                self.scheduler.after(0.0002, done, result, error)

        return reply

    def propose(self, group: bytes, done: Done) -> None:
        """Propose a log entry that holds one encoded client request, ``group``. ``done`` is later called with the
        request's result or an error.
        """
        reply = self._track_request(done)

        def applied(result: Any, error: RaftKVError | None) -> None:
            reply(None if error is not None else result[0], error)

        stamp_ms = (
            self.serving.time.wall_ms() if self.replica.core.is_leader else 0
        )  # a non-leader refuses the entry anyway
        self.call(self.replica.propose, header(stamp_ms, LATEST) + group, applied)

    def read(self, command: list[bytes], done: Done, consistency: Consistency = LINEARIZABLE) -> None:
        """Run a read command. ``done`` later gets the reply or an error."""
        self.call(self.serving.read, command, self._track_request(done), consistency)

    def token(self, done: Done) -> None:
        """Simulate RAFT.TOKEN: after a read barrier, call ``done`` with the applied index, which later reads can pass
        as a lower bound.
        """
        reply = self._track_request(done)
        self.call(self.read_barrier, lambda _, error: reply(self.replica.core.applied, error))

    def read_barrier(self, done: ReadReady) -> None:
        self.replica.reads.barrier(done)
        if self.replica.reads.has_work:
            self.later(0.0, self.advance)

    def await_applied(self, index: int, done: Callable[[RaftKVError | None], None]) -> None:
        self.replica.reads.await_applied(index, done)

    def query(self, command: list[bytes], now_ms: int) -> object:
        """Run a read-only command directly on the current state and return its reply."""
        machine = self.machine
        return machine.run(machine.read_context(now_ms, self.rng), 0, [command])[0]

    def _on_digest(self, index: int, digest: int) -> None:
        if self.replica.core.is_leader:
            self._propose_own(encode_group(Group(DIGEST, 0, 0, b"", numbers=(index, digest))))

    def alarm(self, argv: list[bytes]) -> None:
        """Propose the command ``argv``, which raises or clears a cluster alarm. Must be called on the leader."""
        self._propose_own(encode_group(alarm_group(argv)))

    def _propose_own(self, group: bytes) -> None:
        self.later(0.0, self.replica.propose, header(self.machine.stamp_ms, LATEST) + group, ignore)

    def transfer_leadership(self, target: str) -> None:
        """Transfer leadership."""
        self.later(0.0, self._start_transfer, target)

    def _start_transfer(self, target: str) -> None:
        self.replica.transfer.start(target, ignore)
        self.schedule_tick()


def _generation(directory: DataDirectory) -> int:
    return int(directory.disk_id.rpartition("/")[2])

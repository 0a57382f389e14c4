"""One Raft member without I/O: the pysyncobj engine, the components that correct and extend it, and the order in which
they run.

The contract with the caller follows etcd's raft. Messages and time enter through :meth:`Replica.receive` and
:meth:`Replica.tick`, and the log reports progress through :meth:`Replica.on_durable`. Any of these calls may send
messages. Messages that depend on durability are held back internally, so the caller may write and send in any order.
Proposal and read callbacks run at the end of a call, never inside the engine.

While a leader is stable, an entry needs only :meth:`Replica.propose`, :meth:`Replica.receive` and
:meth:`Replica.advance`. Everything else, such as elections, snapshots and timeouts, happens in :meth:`Replica.tick`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from random import Random
from typing import Any, Final

from msgspec import Struct

from persistence.apply_progress import ApplyProgress
from persistence.errors import LogFailedError
from persistence.snapshot_file import SnapshotInfo
from persistence.snapshots import SnapshotStore
from raftkv.consensus import seams
from raftkv.consensus.appends import AppendGuard
from raftkv.consensus.background import BackgroundRunner, run_inline
from raftkv.consensus.core import Core, Timing, Wire
from raftkv.consensus.durability import DurabilityGuard
from raftkv.consensus.election import ElectionGuard
from raftkv.consensus.engine import Engine, EngineMessage, EngineTransport, configuration
from raftkv.consensus.heartbeat import HeartbeatThread
from raftkv.consensus.idle import IdleDetector
from raftkv.consensus.isolation import IsolationDetector
from raftkv.consensus.journal import REGULAR, JournalAdapter, WriteAheadLog
from raftkv.consensus.leadership import LeadershipTransfer
from raftkv.consensus.membership.autopilot import Autopilot
from raftkv.consensus.membership.configuration import CONFIGURATION, Configuration, unwrap
from raftkv.consensus.membership.manager import Membership
from raftkv.consensus.outcomes import Cause
from raftkv.consensus.partial_frames import PartialFrames
from raftkv.consensus.placement import Placement
from raftkv.consensus.reads.read_index import ReadIndex
from raftkv.consensus.repair.aborts import ABORT, AbortRecord
from raftkv.consensus.repair.apply_recovery import ApplyPausedError, ApplyRecovery
from raftkv.consensus.repair.rebuild import Machine
from raftkv.consensus.repair.state_repair import StateRepair
from raftkv.consensus.repair.verification import DigestVerifier
from raftkv.consensus.replication import Replication
from raftkv.consensus.snapshots.compaction import CompactionPolicy, Retention
from raftkv.consensus.snapshots.manager import Snapshots, Writer, describe_log_gap
from raftkv.consensus.stall import StallGuard
from raftkv.consensus.syncing import SyncWaiters
from raftkv.consensus.transport.messages import (
    REPAIR_TERM,
    AppendEntries,
    AppendReply,
    ApplyStatus,
    DigestReport,
    DigestRequest,
    Entry,
    FollowerReadReply,
    FollowerReadRequest,
    HashReport,
    HashRequest,
    Heartbeat,
    Message,
    PlacementReport,
    PreVote,
    PreVoteGranted,
    ReadIndexReply,
    ReadIndexRequest,
    ReadProbe,
    ReadProbeAck,
    RepairReply,
    RepairRequest,
    RequestVote,
    RestartedVote,
    SnapshotAck,
    SnapshotChunk,
    TermNotice,
    TimeoutNow,
    Vote,
)
from raftkv.errors import RaftKVError
from raftkv.util.callbacks import ignore

Applied = Callable[[object, RaftKVError | None], None]

PENDING_MAX: Final = 4096
"""The limit on unapplied proposals (batches). Further proposals are refused as busy."""
COMPACT_CHECK_S: Final = 0.1
"""The interval between checks of the compaction policy."""


_QUIET_MESSAGES: Final = frozenset(
    {AppendEntries, AppendReply, Heartbeat, ReadProbe, ReadProbeAck, ReadIndexRequest, ReadIndexReply}
    | {FollowerReadRequest, FollowerReadReply, PlacementReport, HashRequest, HashReport}
)
"""Messages whose handlers request a tick only when needed. All other messages trigger a full tick."""


class _Pending(Struct):
    index: int
    term: int
    deadline: float
    done: Applied


class Replica:
    """A member of the Raft group, or a node that is waiting to join it."""

    on_leader_change: Callable[[str], None] | None = None
    on_applied: Callable[[float], None] | None = None
    """Called with the time in seconds that the state machine took to apply each entry."""

    def __init__(
        self,
        node_id: str,
        first: Configuration,
        *,
        disk: str = "",
        address: str = "",
        former: tuple[str, ...] = (),
        waits_to_join: bool = False,
        log: WriteAheadLog,
        store: SnapshotStore,
        writer: Writer,
        machine: Machine,
        loaded: SnapshotInfo | None = None,
        wire: Wire,
        monotonic: Callable[[], float],
        wall_ms: Callable[[], int],
        rng: Random,
        timing: Timing,
        compaction: CompactionPolicy,
        snapshot_file: str,
        background: BackgroundRunner = run_inline,
        progress: ApplyProgress | None = None,
    ) -> None:
        """``first`` is the bootstrap configuration, used until the log or a snapshot provides another.

        ``disk`` is the random id of this node's data directory, and ``address`` is where peers reach the node (see
        :mod:`raftkv.consensus.membership.configuration`). A node that ``waits_to_join`` has an empty ``first`` and is
        idle until a leader contacts it. A node that lost its data to corruption waits in the same way; ``former`` holds
        the ids of its earlier data directories (:mod:`raftkv.consensus.membership.readmission`).

        ``machine`` either holds the snapshot ``loaded``, or is empty and gets the newest snapshot on the first tick.

        ``snapshot_file`` can be any existing file: pysyncobj requires one to exist when there is a snapshot, but never
        reads it. ``background`` runs slow disk operations off the event loop. ``progress`` remembers across restarts
        which entries failed to apply; without it, a restart forgets them.

        The replica starts halted if there is a gap between the snapshot and the start of the log.
        """
        seams.install(monotonic, rng)
        newest = store.newest()
        covered = newest.meta.index if newest else 0
        if progress is not None and log.hard_state.term and progress.finished > max(log.last_index, covered):
            log.may_lack_entries = True  # it has applied more than it holds
        journal = JournalAdapter(log, covered)
        self.core = core = Core(node_id, (), timing, log, journal, wire, monotonic, wall_ms, rng)
        self.machine = machine
        self.durability = DurabilityGuard(core)
        self.election = ElectionGuard(core)
        self.replication = Replication(core, self.durability)
        self.membership = Membership(core, self.replication, disk, address, waits_to_join=waits_to_join, former=former)
        self.membership.start((newest and unwrap(newest.meta.extra)[0]) or first, log, covered)
        self.appends = AppendGuard(core, self.election, self.durability)
        self.reads = ReadIndex(core)
        self.syncing = SyncWaiters(core, self.reads)
        self.snapshots = Snapshots(core, self.replication, self.membership, store, writer, machine, loaded, background)
        self.retention = Retention(core, compaction, self.snapshots, self.replication)
        self.transfer = LeadershipTransfer(core, self.replication, self.reads.lease)
        self.stall = StallGuard(core, self.replication, self.transfer)
        self.placement = Placement(core, self.election, self.replication, self.membership, self.transfer, self.stall)
        self.autopilot = Autopilot(core, self.replication, self.membership, self.placement)
        self.heartbeat = HeartbeatThread(core, self.election, self.replication, self.appends)
        self.partial_frames = PartialFrames(core, self.election, self.replication, self.appends)
        self.isolation = IsolationDetector(core, self.replication)
        self.idle = IdleDetector(core, self.election, self.replication)
        self._make_recovery(progress or ApplyProgress())
        if late := describe_log_gap(log, covered):
            core.halt(late)
        self._make_engine(journal, snapshot_file if newest else None)
        self._pending: deque[_Pending] = deque()
        self._finished: list[tuple[Applied, object, RaftKVError | None]] = []
        self._compact_due = 0.0
        self._leader = self._reported_leader = ""
        self._was_leader = False
        self._applied_term = 0
        self._started = False
        self.leader_changes = 0
        self._handlers = self._make_handlers()

    def _make_recovery(self, progress: ApplyProgress) -> None:
        """Create the components that detect and repair a diverged state or a failed apply."""
        self.state_repair = StateRepair(self.core, self.snapshots)
        self.verifier = DigestVerifier(self.core, self.snapshots, self.state_repair)
        self.apply_recovery = ApplyRecovery(
            self.core,
            self.machine,
            progress,
            self.snapshots,
            self.retention,
            self.replication,
            self.transfer,
            self.state_repair,
            self.propose,
            self.membership,
            self.election.restart,
        )

    def _make_engine(self, journal: JournalAdapter, snapshot_file: str | None) -> None:
        core, membership = self.core, self.membership
        core.transport = EngineTransport(self._outgoing)
        conf = configuration(
            heartbeat_s=core.timing.heartbeat_s, fallback_s=core.timing.election_max_s, snapshot_file=snapshot_file
        )
        core.engine = Engine(core, conf, self._apply, self.replication.send_all)
        core.engine.use_serializer(self.snapshots)
        journal.on_control_entry = self._on_control_entry
        journal.on_truncated = self._on_truncated
        journal.committed = lambda: core.committed
        journal.first_kept = self.retention.first_kept
        core.log.first_unread = self.retention.first_unread
        self.state_repair.on_repaired.append(self._fail_covered)
        membership.propose = self.propose
        membership.transfer_leadership = lambda: self.transfer.start("", ignore)
        self.transfer.rank = self.placement.rank
        membership.on_voters = self.reads.voters_changed
        membership.step_down = self._step_down
        self.election.is_barred = lambda: membership.missed_founding() or bool(membership.outdated_voters())
        self.election.outdated_voters = membership.outdated_voters
        self.election.needs_all_voters = membership.awaits_founders
        self.election.restart.has_lost_disk = membership.awaits_readmission
        self.reads.on_remote_read = self._on_remote_read
        self.reads.is_alive = self.replication.is_alive

    def _step_down(self) -> None:
        core = self.core
        core.changed = True
        try:
            self.election.adopt_term(core.node_id, core.term + 1)
        except Exception as error:  # noqa: BLE001 -- halts the node
            self._halt(error)

    def _on_control_entry(self, index: int, payload: bytes) -> None:
        if payload[0] == CONFIGURATION:
            self.membership.on_appended(index, payload)
        self.apply_recovery.aborts.add(index, payload)

    def _on_truncated(self, first: int) -> None:
        self.membership.on_truncated(first)
        self.apply_recovery.aborts.truncate(first)

    def _make_handlers(self) -> dict[type[Any], Callable[[str, Any], object]]:
        return {
            AppendEntries: self.appends.on_append,
            AppendReply: self.replication.on_reply,
            Heartbeat: self.appends.on_heartbeat,
            PreVote: self.election.on_pre_vote,
            PreVoteGranted: self.election.on_pre_vote_granted,
            RequestVote: self.election.on_request_vote,
            Vote: self.election.on_vote,
            RestartedVote: self.election.on_restarted_vote,
            TermNotice: self.election.on_term_notice,
            TimeoutNow: self.election.on_timeout_now,
            ReadProbe: self._on_probe,
            ReadProbeAck: self.reads.on_probe_ack,
            ReadIndexRequest: self.reads.on_request,
            ReadIndexReply: lambda _peer, message: self.reads.on_reply(message),
            FollowerReadRequest: self.reads.on_request,
            FollowerReadReply: lambda _peer, message: self.reads.on_reply(message),
            SnapshotChunk: self._on_chunk,
            SnapshotAck: self.snapshots.sender.on_ack,
            ApplyStatus: self.apply_recovery.on_status,
            RepairRequest: self.state_repair.on_request,
            RepairReply: self.state_repair.on_reply,
            DigestRequest: self.verifier.on_request,
            DigestReport: self.verifier.on_report,
            HashRequest: self.verifier.running_hash.on_request,
            HashReport: self.verifier.running_hash.on_report,
            PlacementReport: self.placement.on_report,
        }

    # ------------------------------------------------------------ in
    def receive(self, peer: str, message: Message) -> None:
        """Handle a message from another member.

        The caller may deliver many messages. It must then call :meth:`advance`.
        """
        core = self.core
        if core.halted or not self._started:
            return
        if peer in self.membership.rejected_peers:
            core.count("strangers_ignored")
            return
        self.replication.contact[peer] = core.monotonic()
        if self.stall.stalled and self.stall.must_drop(message):
            core.count("stalled_ignored")
            return
        kind = type(message)
        handler = self._handlers.get(kind)
        if handler is None:
            core.count("messages_ignored")
            return
        try:
            handler(peer, message)
        except Exception as error:  # noqa: BLE001 -- halts the node
            self._halt(error)
        if kind not in _QUIET_MESSAGES or self.transfer.target:
            core.changed = True

    def campaign_if_alone(self) -> None:
        """Skip the first election timeout if there can be no other leader or lease. Call this after the first tick."""
        if self.membership.latest.has_only_had(self.core.node_id):
            self.election.expire_timer()

    def tick(self) -> None:
        """Run a full step after a timer or a message: elections, commit, apply, sending and callbacks."""
        core = self.core
        now = self.heartbeat.on_tick()
        was_changed = core.changed
        core.changed = core.may_commit = core.engine.is_held = False
        if core.log.failed is not None:
            core.halt(_log_failed(core.log.failed))
        try:
            if not core.halted:
                self._tick(now)
        except Exception as error:  # noqa: BLE001 -- halts the node
            self._halt(error)
        if core.halted:
            self._fail_pending(Cause.STOPPED_MEANWHILE)
            self.transfer.tick()
        self.reads.tick()
        self.syncing.tick()
        self._finish_step()
        waits_for_disk = self.snapshots.is_pending or self.snapshots.sender.waits_for_disk or core.engine.is_held
        is_busy = waits_for_disk or self.transfer.target or core.apply_paused
        self.idle.on_tick(was_changed=was_changed, is_busy=bool(is_busy or not self.leader_id))

    def rest(self) -> bool:
        """Stand in for a periodic :meth:`tick` while the group is idle, by sending only the heartbeats that are due.
        Return False, having done nothing, if the tick is needed.
        """
        core = self.core
        if not (self.idle.is_resting and self.reads.idle) or core.log.failed is not None:
            return False
        self.heartbeat.on_tick()
        try:
            if core.is_leader:
                self.replication.send_all()
        except Exception as error:  # noqa: BLE001 -- halts the node
            self._halt(error)
        return True

    def advance(self) -> bool:
        """Commit and apply entries, and complete the proposals and reads that waited for them. This is the
        latency-critical part of :meth:`tick`.

        Return True if the caller must soon call :meth:`tick`, because more has happened or remains to be applied.
        """
        core = self.core
        if core.changed or core.halted:
            return core.changed
        try:
            if core.may_commit:
                core.may_commit = False
                core.engine.commit()
            if core.committed > core.applied:
                core.engine.apply()
        except Exception as error:  # noqa: BLE001 -- halts the node
            self._halt(error)
        self._finish_step()
        return core.changed or (core.committed > core.applied and not (core.apply_paused or core.engine.is_held))

    def _finish_step(self) -> None:
        """Run the callbacks that are due, and plan to tell the followers of a new commit index."""
        while self._finished:
            finished, self._finished = self._finished, []
            for done, result, error in finished:
                done(result, error)
        if self.reads.has_work:
            self.reads.pump()
        core, replication = self.core, self.replication
        may_plan = core.is_leader and not replication.is_flush_planned
        if may_plan and replication.progress and core.committed > replication.commit_when_planned:
            replication.plan_flush()

    def flush(self) -> None:
        """Send what the leader has held back. The caller calls this when ``replication.on_flush_due`` asks for it."""
        try:
            self.replication.flush()
        except Exception as error:  # noqa: BLE001 -- halts the node
            self._halt(error)

    @property
    def has_more_to_do(self) -> bool:
        """Whether the next tick should run soon, because a log replay or a snapshot load is being spread over several
        ticks.
        """
        core = self.core
        if core.committed > core.applied and not (core.apply_paused or core.engine.is_held):
            return True
        return self.snapshots.receiver.has_more_to_do or self.apply_recovery.has_more_to_do

    def sleep_s(self) -> float:
        """Return how long the caller may wait before the next periodic tick, or 0 if work is in progress."""
        seconds = self.idle.wait_s()
        self.heartbeat.on_sleep(seconds)
        return seconds

    def on_durable(self) -> None:
        """Continue the work that was waiting for log entries to become durable on this node's disk. Called after the
        log has synced. The caller must then call :meth:`advance`.

        The call is required only if ``core.awaits_disk`` is set, which means that a commit or a client may be waiting
        for the sync, or if the log's sync thread failed to send a delayed AppendEntries reply
        (:meth:`DurabilityGuard.release_replies`).
        """
        if self.stall.waits_s:
            self.stall.update()
        self.durability.on_durable()
        self.syncing.on_durable()
        # Clear the flag only after reading the log's state, so that a concurrent sync still sends its notification.
        core = self.core
        core.awaits_disk = core.is_sole_voter or self.durability.awaits_disk or self.syncing.awaits_disk
        core.may_commit |= core.is_sole_voter

    def _tick(self, now: float) -> None:
        core = self.core
        self.stall.update()
        if self.stall.stalled:
            self.election.restart_timer()  # a candidate syncs its own vote, which would block the event loop
        elif self._started:
            self.election.tick(now)
        if not core.is_sole_voter or core.log.durable_sequence >= core.log.sequence or not self._started:
            # A sole voter's engine would commit entries that are not durable yet, so it ticks only after the log syncs.
            core.engine.commit()
            core.engine.tick(now)
            self.snapshots.settle()
        self._started = True
        if core.journal.view_first != core.log.first_index:
            core.journal.view_first = core.log.first_index
        self._track_leader()
        self.membership.tick()
        self.autopilot.tick()
        self.stall.tick()
        if self.placement.is_active:
            self.placement.tick()
        self.transfer.tick()
        self.apply_recovery.tick()
        core.changed |= self.apply_recovery.has_more_to_do  # only a full tick takes its next step
        self.verifier.tick()
        self.state_repair.tick()
        self.snapshots.sender.send()
        self.snapshots.receiver.tick(may_load=not self.apply_recovery.is_freeing)
        self._expire_pending()
        if self.isolation.update(self.leader_id):
            self._fail_pending(Cause.CUT_OFF)
            self.reads.fail_all(Cause.WAIT_HOPELESS.error())
        if core.monotonic() >= self._compact_due and not self.verifier.delays_snapshot:
            self._compact_due = core.monotonic() + COMPACT_CHECK_S
            self.retention.tick()
        if core.log.buffered_count:
            core.log.request_sync()

    def _halt(self, error: Exception) -> None:
        """Halt the node after an unexpected exception, because continuing could lose data or let the state diverge.

        These are the exceptions that :class:`ApplyRecovery` does not handle. pysyncobj alone would retry a failing
        command forever (consensus.md, fault 10).
        """
        core = self.core
        if isinstance(error, RaftKVError):
            core.halt(str(error))
        elif isinstance(error, LogFailedError):  # the sync thread detected the failure meanwhile
            core.halt(_log_failed(error))
        else:
            core.halt(f"{type(error).__name__}: {error} (at {_where(error)}, applied index {core.applied})")

    # ------------------------------------------------------------ the engine's messages
    def _outgoing(self, peer: str, message: EngineMessage) -> bool:
        kind = message["type"]
        if kind == "next_node_idx":
            return self.appends.send(peer, message["next_node_idx"], reset=message["reset"], success=message["success"])
        if kind == "request_vote":
            return self.election.send_request(
                peer, message["term"], message["last_log_index"], message["last_log_term"]
            )
        if kind == "response_vote":
            return self.election.send_vote(peer, message["term"])
        self.core.halt(f"the engine sent an unexpected {kind}")
        return False

    def _on_probe(self, peer: str, message: ReadProbe) -> None:
        if (
            self.appends.accept_leader(peer, message.term)
            and message.term == self.core.term
            and not self.core.engine.is_about_to_campaign  # an ack may grant a lease, which forbids campaigning
        ):
            self.reads.on_probe(peer, message)

    def _on_remote_read(self, peer: str, commit: int) -> None:
        try:
            self.replication.on_read_request(peer, commit)  # may read older entries from the disk
        except Exception as error:  # noqa: BLE001 -- halts the node
            self._halt(error)

    def _on_chunk(self, peer: str, message: SnapshotChunk) -> None:
        if message.term == REPAIR_TERM:
            self.snapshots.receiver.on_repair_chunk(peer, message)
        elif self.appends.accept_leader(peer, message.term):
            self.snapshots.receiver.on_chunk(peer, message)

    # ------------------------------------------------------------ proposals
    def propose(self, payload: bytes, done: Applied) -> None:
        """Append ``payload`` to the log and replicate it. ``done`` gets the result of apply, or an error.

        The first byte is the entry type: 0 for the state machine, :data:`CONFIGURATION` for a membership change.
        """
        core = self.core
        if core.halted:
            done(None, Cause.STOPPED.error(core.halted))
        elif not core.engine.is_leader:
            done(None, Cause.NOT_LEADER.error())
        elif core.dispute and payload[0] == REGULAR:
            done(None, Cause.DISPUTED.error(core.dispute))
        elif self.transfer.target:
            done(None, Cause.HANDING_OVER.error(self.transfer.target))
        elif len(self._pending) >= PENDING_MAX:
            done(None, Cause.QUEUE_FULL.error(PENDING_MAX))
        else:
            index = core.log.last_index + 1
            while self._pending and self._pending[-1].index >= index:
                # A proposal from an earlier term. Its entry was truncated here, but another node may still hold it.
                self._fail(self._pending.pop(), Cause.DISPLACED)
            try:
                core.journal.add(payload, index, core.term)
            except LogFailedError as error:  # checking first would race with the sync thread
                done(None, Cause.LOG_FAILED.error(error))
                return
            self._pending.append(_Pending(index, core.term, core.monotonic() + core.timing.request_s, done))
            if not core.peers:
                core.awaits_disk = True
            try:
                self.replication.send_all()  # may read older entries from the disk
            except Exception as error:  # noqa: BLE001 -- halts the node
                self._halt(error)
            core.log.request_sync()

    @property
    def pending(self) -> int:
        """The number of proposals that have no result yet."""
        return len(self._pending)

    def _apply(self, entry: Entry) -> bool:
        """Apply a committed entry on behalf of pysyncobj. Return False if applying is paused and the entry was not
        applied.
        """
        payload, index, term = entry
        result: object = None
        try:
            if payload[0] == REGULAR:
                monotonic = self.core.monotonic
                began = monotonic()
                result = self.apply_recovery.apply(index, payload)
                if self.on_applied is not None:
                    self.on_applied(monotonic() - began)
            elif payload[0] == CONFIGURATION:
                result = self.membership.on_applied(index, payload)
            elif payload[0] == ABORT:
                self.verifier.running_hash.on_abort(AbortRecord.decode(payload).entry, index)
                self.apply_recovery.apply_abort(index, payload)
        except ApplyPausedError:
            if self.apply_recovery.has_interrupted_script:  # proposals wait for a running script, however long it takes
                for one in self._pending:
                    one.deadline = self.core.monotonic() + self.core.timing.request_s
            return False
        if term != self._applied_term:
            self._applied_term = term
            self.verifier.running_hash.on_term(index, term)
        if index == self.verifier.due_index:
            self.verifier.take_digest()
        pending = self._pending
        # Terms never decrease along the log, so no proposal of an earlier term can be committed after this entry.
        while pending and (pending[0].index <= index or pending[0].term < term):
            one = pending.popleft()
            if one.index == index and one.term == term:
                self._finished.append((one.done, result, None))
            elif one.index >= index:
                self._fail(one, Cause.OVERWRITTEN)
            else:
                self._fail(one, Cause.COVERED)
        return True

    def _fail_covered(self, _source: str, index: int) -> None:
        while self._pending and self._pending[0].index <= index:
            self._fail(self._pending.popleft(), Cause.COVERED)

    def _expire_pending(self) -> None:
        now = self.core.monotonic()
        while self._pending and self._pending[0].deadline <= now:
            self._fail(self._pending.popleft(), Cause.PAUSED if self.core.apply_paused else Cause.LATE)

    def _fail_pending(self, cause: Cause) -> None:
        while self._pending:
            self._fail(self._pending.popleft(), cause)

    def _fail(self, one: _Pending, cause: Cause) -> None:
        self._finished.append((one.done, None, cause.error(self.core.halted or self.core.apply_paused)))

    # ------------------------------------------------------------ leadership
    @property
    def leader_id(self) -> str:
        """The current leader's id. Empty if there is no leader, or if the leader has been silent for an election
        timeout.

        The timeout is needed because pysyncobj remembers a leader until a new term begins, and no new term begins while
        a majority is unreachable.
        """
        engine = self.core.engine
        return "" if self.election.leader_timed_out and not engine.is_leader else engine.leader_id

    @property
    def may_lack_entries(self) -> bool:
        """Whether this member may have lost acknowledged entries, and has not caught up with a leader since."""
        return self.core.log.may_lack_entries

    def _track_leader(self) -> None:
        core = self.core
        leader, leads = core.engine.leader_id, core.engine.is_leader
        if leads != self._was_leader:
            self._was_leader = leads
            if leads:
                self.election.on_elected()
                self.verifier.running_hash.on_elected()
            self.reads.leadership_changed()
        if leader != self._leader:
            self._leader = leader
            self.reads.leadership_changed()
            if leader:
                self.leader_changes += 1
        known = self.leader_id
        if known != self._reported_leader:
            self._reported_leader = known
            if self.on_leader_change is not None:
                self.on_leader_change(self._reported_leader)

    # ------------------------------------------------------------ snapshots
    def take_snapshot(self) -> None:
        """Start a snapshot of the current state, unless one is already being written."""
        self.snapshots.request()

    def compact_log(self) -> None:
        """Delete the log entries that the newest snapshot covers, except those that :meth:`Retention.first_needed`
        retains, such as for a slow follower.

        Like every method of this class, this must not be called while another method of the same replica is running.
        """
        core = self.core
        # The log must overlap the snapshot by two entries.
        keep_from = min(self.snapshots.index - 1, self.retention.first_needed())
        if keep_from > core.log.first_index:
            core.log.compact_to(keep_from)
            core.journal.view_first = core.log.first_index
            core.log.request_sync()


def _log_failed(error: Exception) -> str:
    return f"the log cannot be written: {error}"


def _where(error: BaseException) -> str:
    trace = error.__traceback__
    location = "?"
    while trace is not None:
        code = trace.tb_frame.f_code
        location = f"{code.co_filename.rpartition('/')[2]}:{trace.tb_lineno} {code.co_name}"
        trace = trace.tb_next
    return location

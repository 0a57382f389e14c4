"""Runs a Replica on the event loop, with links, timers and log syncing. Implements
:class:`raftkv.replicator.Replicator`.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from random import Random, SystemRandom
from threading import Lock, Thread
from typing import Final, Protocol

from persistence.apply_progress import ApplyProgress
from persistence.snapshot_file import SnapshotInfo
from persistence.snapshots import SnapshotStore
from raftkv.consensus.background import run_in_background
from raftkv.consensus.core import Timing
from raftkv.consensus.journal import WriteAheadLog
from raftkv.consensus.membership.configuration import Configuration, Member
from raftkv.consensus.outcomes import Cause
from raftkv.consensus.repair.rebuild import Machine
from raftkv.consensus.replica import Replica
from raftkv.consensus.replication import TIMER_SLACK_S
from raftkv.consensus.snapshots.compaction import CompactionPolicy
from raftkv.consensus.snapshots.manager import Writer
from raftkv.consensus.timeout_check import TimeoutCheck
from raftkv.consensus.transport.links import Links, NodeIdentity, PeerInfo
from raftkv.consensus.transport.messages import Application
from raftkv.consensus.zones import zone_warning
from raftkv.errors import CommandError, NodeStoppedError, NoLeaderError, RaftKVError
from raftkv.replicator import (
    Applied,
    Compacted,
    DiskStatus,
    MembershipChange,
    OpenSnapshot,
    PeerStatus,
    ReadReady,
    ReplicationStatus,
    Report,
    SetDesired,
)
from raftkv.util.clock import Clock
from raftkv.util.secret_files import RotatingSecret
from raftkv.versions import (
    AUTOPILOT,
    MEMBER_CALLS,
    PEER_MESSAGES,
    PLACEMENT,
    REPAIR,
    RESTRICTED_VOTES,
    RUNNING_HASH,
    Capability,
)

TICKS_PER_HEARTBEAT: Final = 5
"""How often a member ticks while an election or a snapshot is in progress, and how often a leader looks for late
ReadIndex rounds. Otherwise a member ticks at most once per heartbeat interval (:mod:`raftkv.consensus.idle`).
"""
SHARED_WAKE_UP_SLACK_S: Final = 0.005
"""How long a resting leader's timer waits for another timer of the same period, which drifts."""
FOUNDING_WAIT_S: Final = 5.0
"""How long after its start an empty node waits for the other founders, before a majority is enough."""
UNKNOWN_PEER: Final = PeerInfo()


class CommittedLog(WriteAheadLog, Protocol):
    """The write-ahead log interface that :class:`RaftNode` needs: a log whose background thread syncs writes in batches
    (group commit).
    """

    torn_bytes: int

    @property
    def segment_count(self) -> int: ...
    def start_committer(self, on_durable: Callable[[int], None], on_failed: Callable[[Exception], None]) -> None: ...
    def close(self) -> None: ...


class RaftNode:
    """A running cluster member: connects the sans-I/O Replica to the network, the disk and the clock."""

    _log_failure: Exception | None = None
    """The write failure of another log on this node, if that caused the halt."""
    on_log_failed: Callable[[Exception], None] | None = None
    """Called once, after the replica has stopped because its log cannot be written."""
    _reported_attempt = _founding_due = 0.0
    _tick_scheduled = _has_round_timer = _is_idle = _stopped = False

    def __init__(
        self,
        me: NodeIdentity,
        first: Configuration,
        *,
        known: dict[str, str],
        waits_to_join: bool,
        listen: tuple[str, int],
        secret: RotatingSecret,
        log: CommittedLog,
        store: SnapshotStore,
        writer: Writer,
        machine: Machine,
        loaded: SnapshotInfo | None,
        clock: Clock,
        timing: Timing,
        compaction: CompactionPolicy,
        snapshot_file: str,
        report: Report,
        progress: ApplyProgress | None = None,
    ) -> None:
        """``first`` is the bootstrap configuration, and ``known`` maps node ids to fallback addresses (host:port).
        ``loaded`` is the snapshot that has already been loaded into ``machine``.
        """
        self.me = me
        self._known = known
        self._listen = listen
        self._log = log
        self._clock = clock
        self._report = report
        self._timing = timing
        self.links = Links(me, known, secret, SystemRandom(), report, clock.monotonic)
        self.replica = Replica(
            me.node_id,
            first,
            disk=me.disk,
            address=me.peer_address,
            former=me.former,
            waits_to_join=waits_to_join,
            log=log,
            store=store,
            writer=writer,
            machine=machine,
            loaded=loaded,
            wire=self.links,
            monotonic=clock.monotonic,
            wall_ms=clock.wall_ms,
            rng=Random(),  # noqa: S311 -- election timeouts, nothing secret
            timing=timing,
            compaction=compaction,
            snapshot_file=snapshot_file,
            background=lambda work: run_in_background(work, self._wake_from_thread),
            progress=progress,
        )
        self.replica.replication.since_backlog_s = self.links.since_backlog_s
        self._timeouts = TimeoutCheck(self.replica.core, report.warning)
        self._connect()
        self.on_leader_change: list[Callable[[str], None]] = []
        self.on_snapshot: list[Callable[[int, int, float], None]] = []
        """Called with (index, bytes, seconds) when a snapshot was written; bytes are 0 when that failed."""
        self.on_received: list[Callable[[], None]] = []
        """Called when a snapshot from the leader has been installed."""
        self.on_link: list[Callable[[str, bool], None]] = []
        """Called when a connection to or from a peer opens (True) or closes (False). Replies may be lost on close."""
        self._loop: asyncio.AbstractEventLoop | None = None
        self._flush_timer: asyncio.TimerHandle | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._snapshot_waiters: deque[Callable[[int, RaftKVError | None], None]] = deque()
        self._reported_halt = self._snapshot_error = ""
        self._running = Lock()
        """Held from start to stop. The heartbeat thread sleeps on it, which costs less than waiting for an Event."""

    def _connect(self) -> None:
        """Connect the callbacks of the links, the replica and this node."""
        self.links.admission = membership = self.replica.membership
        self.replica.core.round_trips = self.links.round_trips.seconds
        self.links.on_message = self.replica.receive
        self.links.on_read = self.advance
        self.links.on_link = self._on_link
        self.links.on_inbound = self._notify_link
        self.links.on_bytes = self.replica.replication.record_contact
        self.links.on_partial_frame = self.replica.partial_frames.on_received
        membership.on_change = self._on_configuration
        membership.on_peer_rejected = self.links.drop
        membership.on_readmission_blocked = self._on_readmission_blocked
        self.replica.autopilot.boot_of = self._boot_of
        self.replica.replication.on_left = self._set_members
        self._set_members()
        self.replica.on_leader_change = self._on_leader_change
        self.replica.replication.on_flush_due = self._start_flush_timer
        self.replica.reads.on_round = self._start_round_timer
        self.replica.reads.on_pause = self._start_read_timer
        self.replica.reads.supports_follower_reads = lambda peer: self.supports(peer, PLACEMENT)
        self.replica.snapshots.on_written = self._on_snapshot
        self.replica.snapshots.receiver.on_end = self._on_received
        self.replica.apply_recovery.on_event = lambda event, index: self._report.warning(event, index=index)
        self.replica.state_repair.on_repaired.append(self._on_repaired)
        self.replica.placement.understands = lambda peer: self._has(PLACEMENT, peer)
        self.replica.election.needs_all_voters = lambda: membership.awaits_founders() or self._may_miss_survivor()
        self.replica.election.restart.understands = lambda peer: self._has(RESTRICTED_VOTES, peer)
        self.replica.apply_recovery.is_connected = self.links.connected
        self.replica.apply_recovery.understands = lambda peer: self.supports(peer, REPAIR)
        self.replica.verifier.running_hash.takes_part = lambda peer: self.supports(peer, RUNNING_HASH)
        self.replica.placement.on_transfer = self._on_preferred_transfer

    # ------------------------------------------------------------ lifecycle
    async def start(self, cpu_time: Callable[[], float]) -> None:
        """Start the node: run a first tick, which adopts the loaded snapshot, then listen for peers and connect to
        them.

        Raises OSError if the listen address is in use. ``cpu_time`` returns the CPU time of the event loop's thread,
        and is called from the heartbeat thread.
        """
        self._loop = loop = asyncio.get_running_loop()
        core, durability = self.replica.core, self.replica.durability

        # Both run on the log's own thread.
        def durable(_sequence: int) -> None:
            # The event loop rarely needs waking: a follower replies from this thread, and a leader's sync usually
            # finishes before its followers reply.
            if not durability.release_replies(self.links.send_threadsafe) or core.awaits_disk:
                loop.call_soon_threadsafe(self._on_durable)

        def failed(_error: Exception) -> None:
            loop.call_soon_threadsafe(self._tick)

        self._log.start_committer(durable, failed)
        self._founding_due = self._clock.monotonic() + FOUNDING_WAIT_S
        self.replica.tick()
        await self.links.start(*self._listen)
        self.replica.campaign_if_alone()
        self._on_timer()
        self._running.acquire()
        Thread(target=self._run_heartbeats, args=(cpu_time,), name="pulse", daemon=True).start()

    def _run_heartbeats(self, cpu_time: Callable[[], float]) -> None:
        while not self._running.acquire(timeout=self.replica.idle.heartbeat_s):
            self.replica.heartbeat.beat(cpu_time(), self.links.send_threadsafe)

    async def stop(self) -> None:
        """Close the links and the log. Call :meth:`transfer_leadership` first, or the peers wait for an election
        timeout.
        """
        if self._running.locked() and not self._stopped:
            self._running.release()
        self._stopped = True
        for timer in (self._timer, self._flush_timer):
            if timer is not None:
                timer.cancel()
        await self.links.stop()
        self.replica.apply_recovery.close()
        self._log.close()

    # ------------------------------------------------------------ events
    def _on_timer(self) -> None:
        if self._stopped or self._loop is None:
            return
        self._timer = None
        try:
            self.replica.partial_frames.poll(self.links.is_recovering)
            if not self.replica.rest():
                self._tick()
                self._timeouts.tick()
        finally:
            self._start_timer(self.replica.sleep_s() + TIMER_SLACK_S)

    def share_wake_up(self) -> None:
        """On a resting leader, send the heartbeats now if they are due, which saves waking up for them. The caller
        calls this whenever the process is awake for periodic work of its own.
        """
        if self._timer is not None and self.replica.core.is_leader and self.replica.rest():
            self._start_timer(self.replica.sleep_s() + SHARED_WAKE_UP_SLACK_S)

    def _start_timer(self, idle_s: float = 0.0) -> None:
        """Schedule the next periodic tick, in place of one that is already scheduled."""
        assert self._loop is not None  # the node has started
        if self._timer is not None:
            self._timer.cancel()
        busy_s = self._timing.heartbeat_s / TICKS_PER_HEARTBEAT
        self._is_idle = idle_s > busy_s
        self._timer = self._loop.call_later(max(busy_s, idle_s), self._on_timer)

    def _tick_often(self) -> None:
        """End a long wait for the next periodic tick, because work with short timeouts has begun."""
        if self._is_idle:
            self._start_timer()

    def _start_flush_timer(self, delay_s: float) -> None:
        assert self._loop is not None  # the node has started
        if not self._stopped:
            self._flush_timer = self._loop.call_later(delay_s, self.replica.flush)

    def _start_read_timer(self, delay_s: float) -> None:
        assert self._loop is not None  # the node has started
        self._loop.call_later(delay_s, self.replica.reads.resume)

    def _start_round_timer(self) -> None:
        if not self._has_round_timer and self._loop is not None:
            self._has_round_timer = True
            self._loop.call_later(self._timing.heartbeat_s / TICKS_PER_HEARTBEAT, self._on_round_timer)

    def _on_round_timer(self) -> None:
        """Repeat the probes that a follower has not answered. That needs no full tick, which costs as much as a round."""
        self._has_round_timer = False
        if self.replica.core.is_leader and not (self._stopped or self.replica.reads.idle):
            self._start_round_timer()
            self.replica.reads.tick()

    def _wake_from_thread(self) -> None:
        if self._loop is not None:
            with suppress(RuntimeError):  # the loop has closed
                self._loop.call_soon_threadsafe(self._schedule_tick)

    def _schedule_tick(self) -> None:
        if not self._tick_scheduled and self._loop is not None:
            self._tick_scheduled = True
            self._loop.call_soon(self._tick)
            self._tick_often()

    def advance(self) -> None:
        """Commit and apply entries and complete reads, after a peer's messages, a sync of the log or a fetch."""
        if not self._stopped and self.replica.advance():
            self._schedule_tick()

    def _tick(self) -> None:
        self._tick_scheduled = False
        if self._stopped:
            return
        replica = self.replica
        replica.tick()
        core = replica.core
        if core.halted:
            if core.halted != self._reported_halt:
                self._reported_halt = core.halted
                self._report.error("node stopped serving", reason=core.halted)
            # Fail the waiters now, because no further tick will see the snapshot finish.
            self._notify_snapshot_waiters(0, NodeStoppedError(core.halted))
            failure = core.log.failed or self._log_failure
            if failure is not None and self.on_log_failed is not None:
                notify, self.on_log_failed = self.on_log_failed, None
                notify(failure)
            return
        if replica.has_more_to_do:
            self._schedule_tick()  # a long replay proceeds in slices, so that other work can run

    def _on_link(self, peer: str, up: bool) -> None:
        if up:
            self.replica.replication.link_up(peer)
            self.replica.placement.announce()
            if not self._has(PLACEMENT, peer):
                self.replica.placement.forget(peer)
        else:
            self.replica.replication.link_down(peer)
            self.replica.placement.link_down(peer)
        self._notify_link(peer, up)
        self._schedule_tick()

    def _has(self, capability: Capability, peer: str) -> bool:
        return self.links.info.get(peer, UNKNOWN_PEER).version in capability

    def _on_preferred_transfer(self, target: str) -> None:
        self._report.info("transferring leadership to a member with a higher leader_priority", target=target)
        self._tick_often()

    def _notify_link(self, peer: str, up: bool) -> None:
        for listener in self.on_link:
            listener(peer, up)

    def _on_durable(self) -> None:
        if not self._stopped:
            self.replica.on_durable()
            self.advance()

    def _on_readmission_blocked(self, reason: str) -> None:
        self._report.warning("a damaged member cannot be readmitted", reason=reason)

    def _on_configuration(self, configuration: Configuration) -> None:
        former = self.replica.core.former_disks
        if former != self.me.former:
            self._report.warning("this member's data directory is empty; autopilot will readmit it", disk=former[-1])
            self.me = self.links.me = replace(self.me, former=former)
        fields: dict[str, object] = {"members": configuration.describe_members(), "index": configuration.index}
        if configuration.desired:
            fields["desired"] = ", ".join(dict(configuration.desired))
        if configuration.permit is not None:
            fields["restart_permit"] = configuration.permit.node_id
        self._report.info("members", **fields)
        self._set_members()

    def _boot_of(self, member: str) -> str:
        return self.me.boot_id if member == self.me.node_id else self.links.info.get(member, UNKNOWN_PEER).boot_id

    def _set_members(self) -> None:
        """Maintain links to all other members, and to removed members that have not yet learned of their removal."""
        me = self.me.node_id
        members = {
            member.node_id: member.address for member in self.replica.membership.latest.members if member.node_id != me
        }
        for peer in self.replica.replication.leaving:
            members.setdefault(peer, "")
        if self.me.former and not members:
            # The member list was lost with the log, and the peers may not know this node's address.
            members = self._known
        self.links.set_members(members)

    def _on_leader_change(self, leader: str) -> None:
        self._report.info("leader changed", leader=leader or "none", term=self.replica.core.term)
        for listener in self.on_leader_change:
            listener(leader)

    def _on_snapshot(self, index: int, success: bool) -> None:
        snapshots = self.replica.snapshots
        # If no new attempt was started, nothing was applied since the last snapshot and there is nothing to report.
        if snapshots.started != self._reported_attempt:
            self._reported_attempt = snapshots.started
            size = snapshots.newest.size_bytes if success and snapshots.newest is not None else 0
            for listener in self.on_snapshot:
                listener(index, size, self._clock.monotonic() - snapshots.started)
        reason = "" if success else snapshots.failure
        error = None if success else NoLeaderError(f"the snapshot could not be written: {reason}", code="ERR")
        if reason not in {"", self._snapshot_error}:  # retries with the same error are not logged
            self._report.warning("snapshot failed and will be retried", index=index, reason=reason)
        self._snapshot_error = reason
        self._notify_snapshot_waiters(index if success else 0, error)

    def _notify_snapshot_waiters(self, index: int, error: RaftKVError | None) -> None:
        waiters, self._snapshot_waiters = self._snapshot_waiters, deque()
        for waiter in waiters:
            waiter(index, error)

    def _on_received(self, name: str, size: int, error: OSError | None) -> None:
        if error is None:
            self._report.info("installed the leader's snapshot", snapshot=name, bytes=size)
            for listener in self.on_received:
                listener()
        else:
            self._report.warning(
                "the leader's snapshot cannot be installed; will retry",
                snapshot=name,
                bytes=size,
                reason=error.strerror or str(error),
            )

    def _on_repaired(self, source: str, index: int) -> None:
        self._report.warning("state repaired; the old snapshots are in snapshots/replaced", source=source, index=index)
        for listener in self.on_received:
            listener()

    # ------------------------------------------------------------ Replicator
    @property
    def is_leader(self) -> bool:
        """Whether this node considers itself the leader. Only a read barrier proves it."""
        return self.replica.core.is_leader

    @property
    def leader_id(self) -> str:
        """The current leader's id; empty if none is known."""
        return self.replica.leader_id

    def propose(self, payload: bytes, done: Applied) -> None:
        if self._stopped:
            done(None, Cause.STOPPED.error("this node is shutting down; nothing was done"))
        else:
            self.replica.propose(payload, done)

    def refusal(self) -> RaftKVError | None:
        """Return the error with which to fail requests immediately, or None if they may proceed or wait for a leader.

        Requests fail if this node is halted, isolated or not a member, or if its state is disputed. A node that was removed
        or not yet added replies CLUSTERDOWN, which makes cluster clients rediscover the members.
        """
        halted, dispute = self.replica.core.halted, self.replica.core.dispute
        if dispute and not halted:
            return Cause.DISPUTED.error(dispute)
        if not halted and self.leader_id:  # fast path: called before every read
            return None
        membership = self.replica.membership
        if membership.removed or membership.latest.get(self.me.node_id) is None:  # its log may lack the removal
            why = membership.repairing or "this node is not a member of the cluster yet"
            return NoLeaderError(halted or f"{why}; nothing was done")
        if self.replica.isolation.is_isolated and not halted:
            return Cause.WAIT_HOPELESS.error()
        return NodeStoppedError(halted) if halted else None

    def read_barrier(self, done: ReadReady) -> None:
        replica = self.replica
        if (replica.core.dispute or not replica.core.is_leader) and (refusal := self.refusal()) is not None:
            done(0, refusal)
            return
        replica.reads.barrier(done)
        if replica.reads.has_work and self._loop is not None:
            self._loop.call_soon(self.advance)  # not at once, because the caller may be a callback of the replica

    def await_applied(self, index: int, done: Callable[[RaftKVError | None], None]) -> None:
        repairing = self.replica.membership.repairing
        if repairing and not self.replica.core.halted:
            done(NoLeaderError(f"{repairing}; nothing was read"))  # its data was lost, so its state is incomplete
        else:
            self.replica.reads.await_applied(index, done)

    def await_synced(self, index: int, done: Callable[[RaftKVError | None], None]) -> None:
        self.replica.syncing.wait(index, done)

    def compact(self, done: Callable[[Compacted | None, RaftKVError | None], None]) -> None:
        log = self._log

        def written(_index: int, error: RaftKVError | None) -> None:
            if error is not None:
                done(None, error)
                return
            assert self._loop is not None  # a snapshot was written
            self._loop.call_soon(cut)  # this callback runs inside the engine's own compaction

        def cut() -> None:
            before = log.bytes_on_disk
            self.replica.compact_log()
            self.replica.syncing.wait(0, lambda failed: synced(before, failed))

        def synced(before: int, error: RaftKVError | None) -> None:
            freed = max(0, before - log.bytes_on_disk)
            done(None if error else Compacted(self.replica.snapshots.index, log.first_index, freed), error)

        self.take_snapshot(written)

    def halt(self, reason: str, log_failure: Exception | None = None) -> None:
        """Stop serving permanently. The next tick fails all pending requests.

        Pass ``log_failure`` if the cause is a write error in another log on the same disk, such as the log of the
        eventual databases. The node then handles it like a failure of the Raft log.
        """
        self.replica.core.halt(reason)
        self._log_failure = self._log_failure or log_failure
        self._schedule_tick()

    def is_alive(self, peer: str) -> bool:
        """Return whether ``peer`` has sent anything recently."""
        return self.replica.replication.is_alive(peer)

    def send_application(self, peer: str, data: bytes, *, answers: bool = False) -> bool:
        """Send a non-Raft message of the server layer, such as a forwarded write, to ``peer``. ``answers`` marks the
        message as a reply. Return False if it was definitely not sent.
        """
        if data[:1] in PEER_MESSAGES and not (answers or self.can_send(peer, data[:1])):
            return False
        return self.links.send(peer, Application(data, answers))

    def can_send(self, peer: str, mark: bytes) -> bool:
        """Whether ``peer`` can be reached, and handles the messages that begin with ``mark``."""
        return self.supports(peer, PEER_MESSAGES[mark])

    def can_call(self, peer: str) -> bool:
        """Whether ``peer`` can be reached, and can be asked to enforce an ACL change and to drain its eventual writes."""
        return self.supports(peer, MEMBER_CALLS)

    def supports(self, peer: str, capability: Capability) -> bool:
        """Whether ``peer`` can be reached, and its release has the capability (:mod:`raftkv.versions`)."""
        return self._has(capability, peer) and self.links.both_ways(peer)

    def status(self) -> ReplicationStatus:
        replica = self.replica
        core, log = replica.core, replica.core.log
        configuration = replica.membership.latest
        own = configuration.get(self.me.node_id)
        return ReplicationStatus(
            node_id=self.me.node_id,
            cluster_id=self.me.cluster_id,
            role=core.engine.role(),
            leader_id="" if core.halted else replica.leader_id,
            term=core.term,
            commit_index=int(core.engine.raftCommitIndex),
            applied_index=core.applied,
            last_index=log.last_index,
            first_index=log.first_index,
            durable_index=log.durable_index,
            synced_index=log.synced_index,
            saving_s=self._saving_s(),
            snapshot_index=replica.snapshots.index,
            pending=replica.pending,
            halted=core.halted,
            apply_paused=core.apply_paused,
            failed_index=replica.apply_recovery.failed_index,
            waiting_for=tuple(replica.apply_recovery.waiting_for),
            leader_changes=replica.leader_changes,
            last_term=log.last_term,
            voter=core.is_voter,
            is_member=own is not None and core.is_own_disk(own.disk),
            disk=self.me.disk,
            promote=own is not None and own.promote,
            replaces="" if own is None else own.replaces,
            place_taken=replica.membership.place_taken,
            repairing="" if core.halted else replica.membership.repairing,
            incarnation=replica.membership.incarnation,
            incarnation_conflict=replica.membership.incarnation_conflict,
            bootstrapping=self._bootstrapping(),
            timeout_warning=self._timeouts.warning,
            configuration_index=configuration.index,
            changing=replica.membership.busy,
            cut=self.links.severed,
            may_lack_entries=replica.may_lack_entries,
            election_waiting=replica.election.waiting,
            stalled=replica.stall.stalled or replica.stall.apply_stalled,
            problem=replica.placement.problem_of(self.me.node_id),
            zone=replica.placement.zone,
            leader_priority=replica.placement.priority,
            quorum_round_trip_s=core.quorum_round_trip_s,
            zone_warning=self._zone_warning(),
            leader_preference=replica.placement.explain() if replica.placement.is_active else "",
            autopilot=replica.autopilot.status(),
            peers={member.node_id: self._peer_status(member) for member in configuration.members if member is not own},
        )

    def _zone_warning(self) -> str:
        placement = self.replica.placement
        if not placement.is_active:
            return ""
        return zone_warning({voter: placement.zone_of(voter) for voter in self.replica.core.voters})

    def _missing_founders(self) -> list[str]:
        return [peer for peer in self.replica.core.peers if not self.links.connected(peer)]

    def _may_miss_survivor(self) -> bool:
        """Return whether this node is empty, and a founder that is still starting may hold the cluster's data."""
        if self._log.last_term or not (missing := self._missing_founders()):
            return False
        return self._clock.monotonic() < self._founding_due or not self.links.loading.isdisjoint(missing)

    def _bootstrapping(self) -> str:
        replica = self.replica
        if replica.leader_id or replica.core.halted:
            return ""
        if not self._log.last_term and (loading := self.links.loading.intersection(replica.core.peers)):
            return f"this node has no data, and waits until {', '.join(sorted(loading))} has loaded its own"
        missing = ", ".join(self._missing_founders()) if replica.membership.awaits_founders() else ""
        return missing and (
            f"this node has no data, and a new cluster needs every founder (bootstrap = all): start {missing}. "
            "If the cluster had data, see the quorum loss runbook"
        )

    def _saving_s(self) -> float:
        snapshots = self.replica.snapshots
        if not snapshots.is_writing or self.replica.core.halted:  # a halted node does not poll the writer
            return -1.0
        return self._clock.monotonic() - snapshots.started

    def disk(self) -> DiskStatus:
        log, newest = self._log, self.replica.snapshots.newest
        return DiskStatus(
            log_bytes=log.bytes_on_disk,
            log_segments=log.segment_count,
            log_failed="" if log.failed is None else str(log.failed),
            sync_pending=log.durable_sequence < log.sequence,
            torn_bytes=log.torn_bytes,
            snapshot_bytes=0 if newest is None else newest.size_bytes,
        )

    def _peer_status(self, member: Member) -> PeerStatus:
        peer = member.node_id
        replica, info = self.replica, self.links.info.get(peer, UNKNOWN_PEER)
        progress = replica.replication.progress.get(peer) if replica.core.is_leader else None
        contact = replica.replication.contact.get(peer)
        return PeerStatus(
            node_id=peer,
            voter=member.voter,
            disk=member.disk,
            promote=member.promote,
            replaces=member.replaces,
            peer_address=next(iter(self.links.addresses(peer)), ""),
            client_address=info.client_address,
            http_address=info.http_address,
            version=info.version,
            version_limit=info.version_limit,
            connected=self.links.connected(peer),
            match_index=progress.match_index if progress else 0,
            last_contact_s=-1.0 if contact is None else max(0.0, self._clock.monotonic() - contact),
            zone=replica.placement.zone_of(peer),
            leader_priority=replica.placement.priority_of(peer),
            round_trip_s=replica.core.round_trips.get(peer, -1.0),
            problem=replica.placement.problem_of(peer),
        )

    def transfer_leadership(self, node_id: str | None, done: Callable[[RaftKVError | None], None]) -> None:
        """Transfer leadership. Until the target has caught up and taken over, new proposals fail with an error that
        says they were not applied.
        """
        self.replica.transfer.start(node_id or "", done)
        self._schedule_tick()

    def pin_leader(self) -> None:
        self.replica.placement.pin()
        self._schedule_tick()

    def drain(self) -> None:
        """Tell the other members not to transfer leadership to this node, which is shutting down."""
        self.replica.placement.drain()
        self._schedule_tick()

    def change_membership(self, change: MembershipChange, done: Applied) -> None:
        """Propose a membership change. ``done`` gets the :class:`Configuration` once it is committed, or an error."""
        if isinstance(change, SetDesired) and change.members and (refusal := self._autopilot_refusal()):
            done(None, refusal)
            return
        self.replica.membership.change(change, done)
        self._schedule_tick()

    def request_restart(self, node_id: str, done: Applied) -> None:
        if refusal := self._autopilot_refusal():
            done(None, refusal)
            return
        self.replica.autopilot.request_restart(node_id, done)
        self._schedule_tick()

    def _autopilot_refusal(self) -> CommandError | None:
        """Return an error if a member may run a release that would drop autopilot's state."""
        if (version := self.links.cluster_version()) in AUTOPILOT:
            return None
        return CommandError(
            f"autopilot needs cluster version {AUTOPILOT.start}, and this cluster is at {version}: upgrade and start every member"
        )

    def abort_entry(self, index: int, done: Callable[[RaftKVError | None], None]) -> None:
        self.replica.apply_recovery.force_abort(index, lambda _result, error: done(error))
        self._schedule_tick()

    def kill_script(self) -> bool:
        recovery = self.replica.apply_recovery
        is_killed = recovery.kill_script()
        if obstacle := recovery.obstacle():
            raise CommandError(
                f"the script is stopped, but still blocks the log, because {obstacle}", code="UNKILLABLE"
            )
        return is_killed

    def take_snapshot(self, done: Callable[[int, RaftKVError | None], None]) -> None:
        if self.replica.core.halted:
            done(0, NodeStoppedError(self.replica.core.halted))
            return
        self._snapshot_waiters.append(done)
        self.replica.take_snapshot()
        self._schedule_tick()

    def open_snapshot(self) -> OpenSnapshot | None:
        return self.replica.snapshots.open_newest()

"""Recovery from a committed entry that cannot be applied.

A replica that gets an exception while applying an entry discards its half-changed state and pauses apply. It keeps
replicating and voting, and sends an :class:`ApplyStatus` to the other members until one of two things happens:

* Another replica has applied the entry. That result stands, and this replica is repaired from the other's snapshot.
* Every member reports the failure. The leader commits an *abort record*, a log entry that orders every replica to skip
  the failing command. Each replica then rebuilds its state and applies the entry with an error in place of the failing
  command.

Before it reports a failure, a replica retries the entry once if the cause may be local (MemoryError, OSError, a killed
process) or if it does not know which command failed. The retry starts from a rebuilt state and runs one command at a
time. A slow script is interrupted, retried and aborted in the same way (:mod:`raftkv.consensus.repair.slow_scripts`).

An abort must never undo an acknowledged write. So it is automatic only if every member that could have replied, voter or
learner, knows that it has never applied the entry, and has durably promised not to try again. An operator decides if a
member is absent, has been removed since the entry, has applied it before, or cannot tell. A member cannot tell if its
record (:mod:`persistence.apply_progress`) may have a gap there. After a power cut, that gap ends only where the member
caught up with a leader, because a follower applies entries before they are on its own disk.

A replica also discards its state if the RAM cannot hold an incoming snapshot beside it, and rebuilds it if that transfer
ends without a result.

If an operator aborts an entry that an absent replica has applied, that replica notices the conflict when it reaches the
abort record, and is repaired from its peers.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Final

from persistence.apply_progress import ApplyProgress, Promise
from persistence.errors import CorruptSnapshotError, SnapshotError
from raftkv.consensus.core import Core
from raftkv.consensus.journal import NOTHING_KEPT
from raftkv.consensus.leadership import LeadershipTransfer
from raftkv.consensus.membership.manager import Membership
from raftkv.consensus.repair.aborts import ABORT, AbortRecord, Aborts
from raftkv.consensus.repair.rebuild import Machine, rebuild
from raftkv.consensus.repair.slow_scripts import SlowScripts
from raftkv.consensus.repair.state_repair import StateRepair
from raftkv.consensus.replication import Replication
from raftkv.consensus.restart import RestartGuard
from raftkv.consensus.snapshots.compaction import Retention
from raftkv.consensus.snapshots.manager import Snapshots
from raftkv.consensus.snapshots.receiver import Staged
from raftkv.consensus.transport.messages import ApplyStatus
from raftkv.errors import HOUSEKEEPING, WHOLE_GROUP, ApplyFailedError, CommandError, InvariantError, Position
from raftkv.replicator import Applied
from raftkv.rules import versioned
from raftkv.util.callbacks import ignore

RELEASE_UNITS: Final = 512
"""How many hash slots of the keyspace discarded after a failed apply are freed per tick."""
TRANSFER_INTERVAL_S: Final = 1.0
REBUILD_RETRY_S: Final = 5.0


class ApplyPausedError(Exception):
    """The log entry was not applied, because this replica has paused apply to recover from a failure. The caller offers
    the entry again when apply resumes.
    """


class ApplyRecovery:
    """Applies entries to the state machine of one replica, and recovers when that fails."""

    def __init__(
        self,
        core: Core,
        machine: Machine,
        progress: ApplyProgress,
        snapshots: Snapshots,
        retention: Retention,
        replication: Replication,
        transfer: LeadershipTransfer,
        repair: StateRepair,
        propose: Callable[[bytes, Applied], None],
        membership: Membership,
        restart: RestartGuard,
    ) -> None:
        self._core = core
        self._machine = machine
        self._progress = progress
        self._snapshots = snapshots
        self._replication = replication
        self._transfer = transfer
        self._repair = repair
        self._propose = propose
        self._membership = membership
        self._restart = restart
        self.on_failure: Callable[[ApplyFailedError], None] = ignore
        """Called for each exception in apply."""
        self.on_event: Callable[[str, int], object] = ignore
        """Called with the name of a recovery step and the index of the entry."""
        self.understands: Callable[[str], bool] = lambda _peer: True
        """Whether a peer knows :class:`ApplyStatus`. An older node would drop the link."""
        self.is_connected: Callable[[str], bool] = lambda _peer: True
        self.lacks_memory: Callable[[], bool] = lambda: False
        self.has_data_to_free: Callable[[], bool] = lambda: False
        """Whether the process has yet to free large values that have lost their last reference."""
        self._makes_room = False
        """Whether the state was discarded for an incoming snapshot."""
        self.scripts = SlowScripts(core, progress, self._mark_slow)
        self._script_at: Position | None = None
        """The position of the interrupted script, if it is known."""
        self.aborts = Aborts()
        self.aborts.add_all(core.log.beginning_with(ABORT, snapshots.index + 1))
        self.paused_at = 0
        """The index of the entry at which this object paused apply, or 0."""
        self._reason = ""
        self._conflict_at = 0
        """The index of an abort record for a command that this replica has executed, until a repair has started."""
        self._failure: Promise | None = None
        """The failure that this replica reports for the paused entry, once it has stopped retrying."""
        self._suspect = 0
        """The index of the log entry that raised an exception and is being retried one command at a time, to find the
        failing command.
        """
        self._interrupted, self._died_at = progress.interrupted()
        """The entry during which the previous process died, and the command position if it was applying stepwise."""
        self._promised = progress.promise
        self._last_index_at_start = core.log.last_index
        """The last log index at startup."""
        self._applied_before = False
        """Whether the entry that this replica reports as failed may have been applied earlier and acknowledged to a
        client.
        """
        self._is_discarded = False
        self._garbage: Staged | None = None
        self._rebuild: Iterator[None] | None = None
        self._rebuild_from = NOTHING_KEPT
        self._rebuild_at = 0.0
        """The time at which to retry a failed rebuild."""
        self._statuses: dict[str, ApplyStatus] = {}
        self._send_at = self._transfer_at = 0.0
        repair.on_repaired.append(lambda _source, _index: self._resume())
        repair.on_abandoned = self._keep_state
        retention.hold("rebuild", lambda: self._rebuild_from, NOTHING_KEPT)

    def close(self) -> None:
        """Sync the file that records how far this replica has applied the log."""
        with suppress(OSError):  # the log already reports disk failures
            self._progress.sync()

    # ------------------------------------------------------------ applying
    def apply(self, index: int, entry: bytes) -> object:
        """Apply a committed entry and return its result. Raises ApplyPausedError."""
        progress = self._progress
        try:
            if index in self.aborts.by_entry or index in (self._suspect, self._interrupted, self._promised.entry):
                return self._apply_stepwise(index, entry)
            progress.start(index)
            result = self._machine.apply(index, entry)
        except ApplyFailedError as error:
            self._on_exception(error)
            raise ApplyPausedError from None
        except InvariantError:
            progress.start(0)  # the node halts; a restart must not take that for a crash in this entry
            raise
        progress.finish(index)
        if index == self._promised.entry:  # it has just been marked as slow
            progress.sync()
        return result

    def _mark_slow(self, index: int) -> None:
        """Durably record that a slow script has never ended here, so that a power cut during it needs no operator."""
        if index != self._promised.entry and not self._progress.may_omit(index):
            self._promised = Promise(index, 0, 0, 0, 0)
            self._progress.make_promise(self._promised)

    def _apply_stepwise(self, index: int, entry: bytes) -> object:
        aborted = self.aborts.positions(index)
        if self.aborts.last_record(index) > self._core.committed:
            self._pause(index, "waiting for its abort record to be committed")
            raise ApplyPausedError
        died_at = None
        if index == self._interrupted:
            died_at, self._died_at = self._died_at, None
        if self._promised[:3] == (index, self._core.log.term_at(index), len(aborted)):
            died_at = Position(*self._promised[3:])
        elif died_at is not None:
            self.on_event("the process died twice while applying an entry", index)
        if died_at is not None:
            self._report(index, Position(*died_at))
            raise ApplyPausedError
        self._suspect = index
        self._progress.start(index)
        result = self._machine.apply(index, entry, aborted, lambda position: self._progress.step(index, *position))
        self._progress.finish(index)
        self._progress.sync()  # otherwise, after a power loss, the file could claim that the process died here
        self._suspect = 0
        self.aborts.stepwise.add(index)
        if index == self.scripts.entry:
            self._snapshots.request()  # or the next rebuild would run this slow script again
        self.scripts.forget()
        return result

    def apply_abort(self, index: int, payload: bytes) -> None:
        """Apply a committed abort record, which orders every replica to skip a command of an earlier entry.

        Raises ApplyPausedError if this replica has already executed that command.
        """
        entry = AbortRecord.decode(payload).entry
        if not self._machine.confirm_abort(entry):
            core = self._core
            core.apply_paused = f"entry {entry} was applied here, but the cluster aborted part of it"
            core.state_invalid = core.changed = True
            self._conflict_at = index
            self._repair_conflict()
            raise ApplyPausedError
        self._core.count("aborts_applied")
        self.on_event("a command that could not be applied was aborted", entry)
        self._snapshots.request()  # shortens the next rebuild

    def _repair_conflict(self) -> None:
        """Start the repair that an abort record made necessary, if a member that can be its source is reachable."""
        if sources := list(filter(self.understands, self._core.other_members)):
            self._repair.start(sources, self._conflict_at, self._core.apply_paused, is_confirmed=False)
            self._conflict_at = 0

    def _on_exception(self, error: ApplyFailedError) -> None:
        index = error.index
        self._progress.start(0)
        if error.is_interruption:
            self._on_interruption(error)
            return
        self._core.count("apply_failures")
        self.scripts.forget()
        self._pause(index, "it raised an exception; retrying")
        self._discard()
        self.on_failure(error)
        if error.position is not None and (index == self._suspect or not error.may_be_local):
            self._report(index, error.position)
        else:
            self._suspect = index

    def _on_interruption(self, error: ApplyFailedError) -> None:
        self._core.count("scripts_interrupted")
        self._suspect, self._script_at = error.index, error.position
        self._pause(error.index, str(error.__cause__))
        self.on_event(self._core.apply_paused, error.index)
        self._discard()
        self.on_failure(error)

    @property
    def has_interrupted_script(self) -> bool:
        """Whether the next entry has a slow script, which this replica has interrupted."""
        return self.scripts.entry > self._core.applied

    def kill_script(self) -> bool:
        """Give up on the interrupted script, and return whether there is one."""
        if self.has_interrupted_script:
            self.scripts.must_abort = True
            self.on_event("SCRIPT KILL was received", self.paused_at)
        return self.has_interrupted_script

    def obstacle(self) -> str:
        """Return what keeps the cluster from aborting the interrupted script by itself, and the remedy, if anything."""
        return self._obstacle(self.scripts.entry) if self.has_interrupted_script else ""

    def _obstacle(self, index: int) -> str:
        core = self._core
        if self._failure is not None and not self._is_undecided():
            return ""
        remedy = f"send RAFT.ABORT {index} to the leader if no client can have seen the command's effect"
        if absent := [peer for peer in core.other_members if not self.is_connected(peer)]:
            return f"an abort waits for {', '.join(absent)}: start or reconnect every member, or {remedy}"
        unsure = [peer for peer, one in self._statuses.items() if one.failed_entry == index and one.applied_before]
        if self._progress.may_omit(index) if self._failure is None else self._applied_before:
            unsure.append(core.node_id)
        if self._has_lost_member():
            unsure.append("a member that was removed or lost its disk")
        return f"{', '.join(unsure)} may have applied it: {remedy}" if unsure else ""

    def _has_lost_member(self) -> bool:
        """Return whether a member has been removed, or has replaced its disk, after the last applied entry."""
        before, now = self._membership.for_snapshot, self._membership.latest
        return before.removed != now.removed or not {*before.ids} <= {*now.ids}

    def _explain_pause(self) -> None:
        """Keep the reason for the pause up to date, because clients see it."""
        if (self._failure is not None or self.has_interrupted_script) and not self._repair.active:
            self._core.apply_paused = "; ".join(filter(None, (self._reason, self._obstacle(self.paused_at))))

    def _decide_on_script(self) -> None:
        """Report the interrupted script as failed, if it must be aborted and its position is known."""
        if self._failure is not None:
            return
        index, scripts = self.paused_at, self.scripts
        aborted = self.aborts.positions(index)
        if self._script_at in aborted:  # the leader has not waited for this replica
            scripts.forget()
            return
        same = index, len(aborted)
        scripts.must_abort |= any((status.failed_entry, status.aborts) == same for status in self._statuses.values())
        if scripts.must_abort and self._script_at is not None:
            self._report(index, self._script_at)

    def _discard(self) -> None:
        self._is_discarded = self._core.state_invalid = True
        self._garbage = self._machine.discard()

    def _make_room(self) -> None:
        if not self._core.apply_paused:  # otherwise the state is being repaired
            self._pause(self._core.applied + 1, "the state was discarded to make room for the leader's snapshot")
            self.on_event(self._core.apply_paused, self.paused_at)
        self._core.count("states_discarded_for_snapshots")
        self._makes_room = True
        self._discard()

    def _keep_state(self) -> None:
        """Go on without a repair. The next tick resumes, or rebuilds the state if it was discarded for the snapshot."""
        self._pause(self._core.applied + 1, "an operator cancelled the repair, so this replica keeps its own state")
        self.on_event(self._core.apply_paused, self.paused_at)

    def _report(self, index: int, position: Position) -> None:
        """Stop retrying log entry ``index`` and report its failure, so that the cluster decides whether to skip the
        failing command.
        """
        aborted = self.aborts.positions(index)
        # If skipping the command did not help, skip its whole group, and then the entry's housekeeping, such as expiry.
        wider = (position, Position(position.group, WHOLE_GROUP), HOUSEKEEPING)
        found = next((position for position in wider if position not in aborted), None)
        if found is None:
            raise InvariantError(f"entry {index} fails although {position} is aborted")
        self._suspect = 0
        self._failure = Promise(index, self._core.log.term_at(index) or 0, len(aborted), *found)
        self._progress.start(0)
        doubt = self._earlier_apply(index)
        self._applied_before = bool(doubt)
        if doubt:
            self._pause(index, f"it failed at {found}, although {doubt}")
        else:
            self._progress.make_promise(self._failure)
            self._promised = self._failure
            self._pause(index, f"it failed at {found}")
        self.on_event(self._core.apply_paused, index)

    def _earlier_apply(self, index: int) -> str:
        """Return why this replica may already have applied log entry ``index`` in the past, and so may have replied to
        clients. Return an empty string if it cannot have.
        """
        if index <= self._progress.finished:
            return "this replica has applied it before"
        if index <= self._last_index_at_start:
            ((entry, _, _),) = self._core.log.entries(index, 1)
            if reason := self._unrecorded_apply(entry[1]):
                return reason
        return "an earlier process may have applied it" if self._progress.may_omit(index) else ""

    @versioned
    def _unrecorded_apply(self, _version: int) -> str:
        """Return why an earlier process may have applied an entry of this cluster version without recording that."""
        return ""

    def _pause(self, index: int, reason: str) -> None:
        self.paused_at = index
        self._core.apply_paused = self._reason = f"apply is paused at entry {index}: {reason}"
        self._core.changed = True
        self._send_at = 0.0

    # ------------------------------------------------------------ recovering
    @property
    def has_more_to_do(self) -> bool:
        """Whether the next tick should run immediately, because the state is still being rebuilt or a discarded state
        is still being freed.
        """
        return self._garbage is not None or self._rebuild is not None

    @property
    def is_freeing(self) -> bool:
        """Whether a discarded state still takes memory, which may be too short to build another."""
        is_empty = self._is_discarded and self._rebuild is None  # a rebuild must not wait for what it deletes itself
        return self._garbage is not None or (is_empty and self.has_data_to_free())

    def tick(self) -> None:
        """Take the next step in recovering from a log entry that could not be applied."""
        core = self._core
        if self._progress.complete_after is None and self._restart.has_caught_up:
            self._progress.mark_complete_after(core.log.last_index)
        if self._garbage is not None and not self._garbage.release(RELEASE_UNITS):
            self._garbage = None
        if 0 < (self.paused_at or self._conflict_at) <= core.applied:
            self._resume()  # the leader's snapshot has replaced the state
        is_receiving = self._snapshots.receiver.is_receiving
        if is_receiving and not (self._is_discarded or self.paused_at or core.is_leader) and self.lacks_memory():
            self._make_room()
        if not core.apply_paused:
            return
        if self._conflict_at:
            self._repair_conflict()
        self._send_status()
        self._transfer_leadership()
        if not self.paused_at:
            return
        if self._makes_room and is_receiving and not core.is_leader:
            self._rebuild = None
            return
        if self.has_interrupted_script:
            self._decide_on_script()
        self._explain_pause()
        is_committed = self.aborts.last_record(self.paused_at) <= core.committed
        if is_committed and not self._is_undecided():
            if self._restore() and (self._failure is not None or core.monotonic() >= self.scripts.retry_at):
                self._resume()
            return
        may_abort = is_committed and not self._repair_if_possible() and core.is_leader
        if may_abort and not (self._holdouts() or self._applied_before or self._has_lost_member()):
            self._abort(ignore)
        # Restore a valid state while paused: it can be backed up, and can repair a replica that failed at an earlier
        # entry.
        if not self._repair.active:
            self._restore()

    def _is_undecided(self) -> bool:
        """Return whether this replica reports an entry as failed, and its log has no record yet that aborts the failing
        command.
        """
        return self._failure is not None and self._failure.aborts == len(self.aborts.positions(self.paused_at))

    def _repair_if_possible(self) -> bool:
        sources = [peer for peer in self._applied_by() if self._statuses[peer].valid]
        if sources:
            self._rebuild = None
            self._repair.start(sources, self.paused_at, self._core.apply_paused, is_confirmed=False)
        return bool(sources)

    def _applied_by(self) -> list[str]:
        """Return the reachable members that have applied enough of the log. Those with a valid state can repair this one.

        If this replica has paused at an entry that it cannot apply, a member must have applied that entry. Otherwise
        the member must have reached this replica's applied index.
        """
        needed = self.paused_at or self._core.applied
        return [
            peer
            for peer in self._core.other_members
            if (status := self._statuses.get(peer)) is not None
            and status.applied >= needed
            and self._replication.is_alive(peer)
        ]

    def _agreeing(self) -> dict[str, ApplyStatus]:
        """Return the status of each member that reports the same failure as this replica.

        Two failures are the same if both replicas failed to apply the same log entry, and both had already skipped
        (aborted) the same number of commands in that entry.
        """
        assert self._failure is not None
        same = (self._failure.entry, self._failure.aborts)
        return {peer: status for peer, status in self._statuses.items() if (status.failed_entry, status.aborts) == same}

    def _holdouts(self) -> list[str]:
        """Return the members that keep the leader from automatically aborting a command that failed to apply.

        A member blocks the abort if it has not reported the same failure, or if it may have applied the entry before.
        """
        agreeing = self._agreeing()
        return [peer for peer in self._core.other_members if peer not in agreeing or agreeing[peer].applied_before]

    def _abort(self, done: Applied) -> None:
        # No replica has applied the entry, so it is safe to skip any of its commands. Replicas may fail at different
        # commands when memory runs out, so take the position that most of them report.
        assert self._failure is not None
        positions = [
            Position(*self._failure[3:]),
            *(Position(status.group, status.command) for status in self._agreeing().values()),
        ]
        ((position, _),) = Counter(sorted(positions)).most_common(1)
        self._propose(AbortRecord(self.paused_at, position).encode(), done)

    def force_abort(self, index: int, done: Applied) -> None:
        """On the leader, abort the failing command of entry ``index`` without waiting for every member to report the
        failure.

        Call ``done`` once the abort record is applied.
        """
        if self.paused_at != index or not self._is_undecided():
            state = self._core.apply_paused or "apply is not paused"
            done(None, CommandError(f"entry {index} is not waiting for a decision ({state}); nothing was done"))
        elif applied := self._applied_by():
            done(None, CommandError(f"entry {index} was applied by {', '.join(applied)}, so it cannot be aborted"))
        else:
            self._abort(done)

    def _restore(self) -> bool:
        """Do one step of rebuilding the state machine from the snapshot and the log, up to just before the entry that
        failed. Return True when the rebuild is complete.
        """
        core, snapshots = self._core, self._snapshots
        if self.is_freeing:
            return False
        if self._rebuild_at and (self._repair_if_possible() or core.monotonic() < self._rebuild_at):
            return False
        self._repair.cancel()
        if self._is_discarded:
            if self._rebuild is None:
                self._rebuild_from = max(1, snapshots.index)
                entries = range(snapshots.index + 1, core.applied + 1)
                self._rebuild = rebuild(
                    self._machine, snapshots.read_newest(), core.log, entries, self.aborts, core.monotonic
                )
                core.count("rebuilds")
            try:
                for _ in self._rebuild:
                    return False
            except (ApplyFailedError, SnapshotError, CorruptSnapshotError, MemoryError, OSError) as error:
                self._rebuild, self._rebuild_at = None, core.monotonic() + REBUILD_RETRY_S
                self._pause(self.paused_at, f"the state before it cannot be rebuilt ({error!r})")
                self.on_event(core.apply_paused, self.paused_at)
                return False
            if self.has_interrupted_script:
                snapshots.request()  # or the next rebuild would run the same earlier scripts again
                self.scripts.listen()
        self._rebuild, self._rebuild_at = None, 0.0
        self._is_discarded = core.state_invalid = False
        return True

    def _resume(self) -> None:
        self.on_event("apply resumed", self._core.applied + 1)
        if self._failure is None and self.has_interrupted_script:
            self.scripts.allow_more_time()
        else:
            self.scripts.forget()
        self.paused_at = self._conflict_at = 0
        self._failure, self._is_discarded, self._makes_room = None, False, False
        self._rebuild, self._rebuild_from, self._rebuild_at = None, NOTHING_KEPT, 0.0
        if not self._repair.active:
            self._core.apply_paused, self._core.state_invalid = "", False
        self._core.changed = True

    def _transfer_leadership(self) -> None:
        """If this node is the leader, transfer leadership to a voter that can still apply log entries. A leader that
        has paused apply after a failure cannot reply to clients.
        """
        core = self._core
        if not core.is_leader or self._transfer.target or core.monotonic() < self._transfer_at:
            return
        if self.aborts.last_record(self.paused_at):
            return  # this replica is about to resume, and has the clients' replies
        if successors := [
            peer for peer in self._applied_by() if peer in core.peers and not self._statuses[peer].paused
        ]:
            self._transfer_at = core.monotonic() + TRANSFER_INTERVAL_S
            self._transfer.start(successors[0], ignore)

    # ------------------------------------------------------------ messages
    def _status(self) -> ApplyStatus:
        core = self._core
        entry, _, aborts, group, command = self._failure or (0, 0, 0, 0, 0)
        before = entry > 0 and self._applied_before
        return ApplyStatus(
            core.applied, bool(core.apply_paused), not core.state_invalid, entry, aborts, group, command, before
        )

    def _send_status(self) -> None:
        core = self._core
        if core.monotonic() >= self._send_at:
            self._send_at = core.monotonic() + core.timing.heartbeat_s
            for peer in filter(self.understands, core.other_members):
                core.wire.send(peer, self._status())

    def on_status(self, peer: str, status: ApplyStatus) -> None:
        """Record the apply status that ``peer`` has sent. If ``peer`` has paused apply, reply with this replica's
        status.

        A replica that is itself paused does not reply, because it already broadcasts its status.
        """
        self._statuses[peer] = status
        if status.paused and not self._core.apply_paused:
            self._core.wire.send(peer, self._status())

    @property
    def failed_index(self) -> int:
        """The index of the entry that this replica cannot apply, or 0."""
        return 0 if self._makes_room else self.paused_at

    @property
    def waiting_for(self) -> list[str]:
        """The members that prevent the leader from automatically aborting (skipping) the command that this replica
        failed to apply.

        Each of these members has not reported the same failure, or may have applied the command's log entry before.
        """
        return self._holdouts() if self._is_undecided() else []

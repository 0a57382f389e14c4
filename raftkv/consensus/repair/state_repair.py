"""Replaces a replica's untrusted state with a snapshot from another member.

Only the state machine is replaced; the log, the term and the vote are kept. The replica pauses apply, keeps replicating
and voting, and requests a snapshot from each source in turn. The file is transferred by the same code as a leader's
snapshot. The source may be a follower, and the replica under repair may be the leader.

The snapshot must cover everything this replica has applied, so the applied index never decreases: reads stay monotonic,
and no entry repeats its side effects (pub/sub messages, replies to blocked clients). The snapshot is installed only
once its last entry is known to be committed here, so the local log continues from it and is never truncated.

If the node crashes before the snapshot file is renamed into place, it restarts with its old state, and the fault is
detected again. If it crashes after the rename, it restarts with the repaired state
(:meth:`persistence.snapshots.SnapshotStore.replace`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Final

from persistence.snapshot_file import SnapshotInfo
from raftkv.consensus.core import Core
from raftkv.consensus.snapshots.manager import Snapshots
from raftkv.consensus.snapshots.receiver import Staged
from raftkv.consensus.transport.messages import RepairReply, RepairRequest
from raftkv.util.callbacks import ignore

REQUEST_INTERVAL_S: Final = 0.05
"""The interval at which a replica under repair repeats its request for a snapshot.

Because the request is repeated, the member being asked keeps no state for it, and each reply proves that this member is
alive.
"""
SILENCE_S: Final = 2.0
"""If the member asked for a repair snapshot has not replied for this long, the next member is asked."""
PREPARATION_S: Final = 120.0
"""If a member agrees to send a repair snapshot but sends nothing for this long, the next member is asked. The first
member's disk may be stalled.
"""


class StateRepair:
    """Replaces this replica's untrusted state with another member's snapshot, and sends snapshots to members that need
    the same.
    """

    def __init__(self, core: Core, snapshots: Snapshots) -> None:
        self._core = core
        self._snapshots = snapshots
        self._sources: deque[str] = deque()
        """The members that may supply a snapshot to repair this replica. Requests go to the first."""
        self._index = 0
        self._is_confirmed = False
        self._request_due = self._last_reply = self._last_receiving = 0.0
        self.on_abandoned: Callable[[], None] = ignore
        """Called when an operator has cancelled a repair. Apply is still paused."""
        self.on_repaired: list[Callable[[str, int], None]] = []
        """Called when a repair completes and apply resumes, with the member that supplied the snapshot and the
        snapshot's index.
        """

    # ------------------------------------------------------------ the replica under repair
    @property
    def active(self) -> bool:
        """Whether this replica is waiting for a snapshot that repairs it."""
        return bool(self._sources)

    def start(self, sources: Sequence[str], index: int, reason: str, *, is_confirmed: bool = True) -> None:
        """Start a repair: pause apply until another member's snapshot has replaced this replica's state.

        The snapshot must include log entry ``index``. The members in ``sources`` are asked in turn until one sends it.
        They must all support :class:`RepairRequest`. ``is_confirmed`` says that a majority or an operator has chosen their
        state, so that the copy counts in comparisons of digests.

        A call during a repair replaces the list of members and may raise the required index. A transfer in progress
        continues if it meets the new requirements.
        """
        core = self._core
        others = deque(source for source in sources if source != core.node_id)
        if not others or not reason:
            msg = "a state repair needs another member as its source, and a reason"
            raise ValueError(msg)
        if self.active and self._sources[0] in others:
            others.rotate(-others.index(self._sources[0]))
        else:
            self._restart_timers()
        if not self.active:
            core.count("state_repairs_started")
            self._index, core.changed = 0, True
        self._sources, self._index, self._is_confirmed = others, max(self._index, index), is_confirmed
        self._snapshots.receiver.repair, self._snapshots.sender.is_withholding = self, True
        core.apply_paused, core.state_invalid = reason, True

    def cancel(self) -> None:
        """Stop asking other members for a repair snapshot. Applying log entries stays paused, and the caller must
        restore this replica's state in another way.
        """
        self._sources.clear()
        self._snapshots.receiver.repair, self._snapshots.sender.is_withholding = None, False

    @property
    def _needed_index(self) -> int:
        # A snapshot overlaps the log by two entries, and the log begins with entry 1.
        return max(self._index, self._core.applied, 2)

    def tick(self) -> None:
        """Repeat the request for a repair snapshot, or ask the next member if the current one has stopped responding or
        sending.
        """
        if not self.active:
            return
        core, receiver = self._core, self._snapshots.receiver
        now = core.monotonic()
        if receiver.is_complete:
            self._restart_timers()
            return
        if receiver.is_receiving:
            self._last_receiving = now
        if now - self._last_reply > SILENCE_S or now - self._last_receiving > PREPARATION_S:
            self.try_next_source()
        if now >= self._request_due:
            self._request_due = now + REQUEST_INTERVAL_S
            sent = core.wire.send(self._sources[0], RepairRequest(self._needed_index))
            if not sent and not receiver.is_receiving:
                self.try_next_source()

    def on_reply(self, peer: str, message: RepairReply) -> None:
        """Handle the reply of the member that was asked for a repair snapshot. If it refused, ask the next member."""
        if not self.active or peer != self._sources[0]:
            return
        if message.accepted:
            self._last_reply = self._core.monotonic()
        elif not self._snapshots.receiver.is_complete:
            self.try_next_source()

    def try_next_source(self) -> None:
        """Switch to the next member as the source of the repair snapshot. The current source moves to the end of the
        queue.
        """
        self._sources.rotate(-1)
        self._restart_timers()

    def _restart_timers(self) -> None:
        self._last_reply = self._last_receiving = self._core.monotonic()

    def wants(self, peer: str, index: int) -> bool:
        """Return whether to accept a repair snapshot from ``peer`` that ends at log entry ``index``.

        ``peer`` must be the member that is currently being asked, and the snapshot must be recent enough.
        """
        return peer == self._sources[0] and index >= self._needed_index

    def can_install(self, index: int) -> bool:
        """Return whether a repair snapshot that ends at log entry ``index`` may be installed now.

        Entry ``index`` must be committed locally, so that the local log continues from the snapshot. Also, this node
        must not be writing a snapshot of its own. That snapshot would contain the untrusted state, and would be
        finished after the repair.
        """
        return self._core.committed >= index and not self._snapshots.is_writing

    def install(self, info: SnapshotInfo, staged: Staged) -> None:
        """Replace this replica's state with the received snapshot, whose file is already durable under its final name,
        and resume apply.
        """
        core, source = self._core, self._sources[0]
        self._snapshots.adopt_repair(info, staged)
        if self._is_confirmed:
            self._snapshots.origin.confirm()
        self._sources.clear()
        self._snapshots.receiver.repair, self._snapshots.sender.is_withholding = None, False
        core.apply_paused, core.state_invalid, core.changed = "", False, True
        core.count("state_repairs_completed")
        for listener in self.on_repaired:
            listener(source, info.meta.index)

    # ------------------------------------------------------------ the source
    def on_request(self, peer: str, message: RepairRequest) -> None:
        """Handle a request from ``peer`` for a snapshot to repair its state: send one, or refuse.

        If the newest snapshot is too old for the request, write a new one first.
        """
        self._core.wire.send(peer, RepairReply(self._serve(peer, message.index)))

    def _serve(self, peer: str, index: int) -> bool:
        core, snapshots = self._core, self._snapshots
        if core.state_invalid:
            return False
        if snapshots.sender.offer(peer, index):
            return True
        if core.applied < index or snapshots.is_backing_off:
            return False
        snapshots.request()
        return True

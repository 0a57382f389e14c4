"""Changes the cluster configuration while the cluster is serving.

A server uses the latest configuration in its log, committed or not (Raft thesis 4.1). Changes are made one at a time,
by at most one voter each, and only after the leader has committed an entry of its own term, so any two majorities
overlap. (The last condition fixes the known bug in the thesis' single-server changes.) A new member starts as a learner
and is promoted once it has caught up, so it never delays commits (4.2.1).

This module works around these pysyncobj defects (consensus.md 7a to 7e):

* Two changes can be in progress at once. A change is now refused until the previous one is committed.
* A restart restores a stale or uncommitted configuration. The log is now replayed over the snapshot's committed
  configuration, and a configuration is rolled back when its entry is truncated.
* A removed node can depose the leader. A node that is not a voter in its own latest configuration never campaigns.
* A follower that missed an addition refuses the new leader. Any node that knows the cluster secret may now connect.
  Each data directory has a random *disk id*. A node is refused if its disk id belongs to a removed member, or differs
  from the disk id registered for that node (as after a wipe). A node that reports the id of its corrupted former disk
  is readmitted (:mod:`raftkv.consensus.membership.readmission`). A node of a separately founded cluster is refused
  (:mod:`raftkv.consensus.membership.incarnation`).

A leader never removes itself: it transfers leadership, and the next leader removes it. So a leader is always a voter.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final, Literal, NoReturn

from raftkv.consensus.core import Core
from raftkv.consensus.membership.configuration import CONFIGURATION, Change, Configuration, Member, Readmit, Register
from raftkv.consensus.membership.incarnation import (
    FOREIGN_INCARNATION,
    NO_ANCESTRY,
    REMOVED_SENT,
    SUPERSEDED,
    Ancestry,
    describe_conflict,
    describe_superseded,
    is_later_founder,
    shorten,
)
from raftkv.consensus.membership.later_voters import FORGOTTEN, describe_forgotten, why_outdated
from raftkv.consensus.membership.readmission import Readmission, is_former
from raftkv.errors import BusyError, NoLeaderError, RaftKVError
from raftkv.replicator import Promote, Remove, SetDesired
from raftkv.util.callbacks import ignore

if TYPE_CHECKING:
    from persistence.directory import DataDirectory
    from raftkv.consensus.journal import WriteAheadLog
    from raftkv.consensus.replication import Replication

Done = Callable[[object, RaftKVError | None], None]
TRANSFER_RETRY_TIMEOUTS: Final = 5
"""The minimum interval, in maximum election timeouts, between transfer attempts by a leader that is being replaced.
Each attempt blocks writes for at most one election timeout.
"""

Refusal = Literal[
    "", "removed", "disputed removal", "foreign disk", "foreign incarnation", "superseded incarnation", "repairing"
]
"""The reason why a peer is not admitted; empty if it is."""

IN_PLACE_OF: Final = " in place of "
"""Precedes the member's registered disk id in the refusal ``foreign incarnation``, and in ``foreign disk`` if autopilot
maintains the member.
"""

CONFLICT_S: Final = 5.0
"""How long a node reports that a peer is of another incarnation, or knows this node with another data directory.

While the conflict lasts, the refusal is repeated within this time.
"""


@dataclass(slots=True)
class _CatchUp:
    """One catch-up round of a learner (thesis 4.2.1).

    The round ends when the learner reaches ``target``, the last log index when the round began. ``after_quick`` is
    whether the previous round took less than an election timeout.
    """

    target: int
    began: float
    after_quick: bool = False


@dataclass(frozen=True, slots=True)
class _PeerHandshake:
    """The details that a peer reported in an accepted handshake."""

    disk: str
    address: str
    index: int = 0
    former: tuple[str, ...] = ()
    ancestry: Ancestry = NO_ANCESTRY
    outdated: bool = False
    """Whether the peer's node id was reassigned after this handshake, or the link was refused after all. If so, the
    peer must handshake again before its disk id and address are registered.
    """


class Membership:
    """Derives this node's configuration from the log, admits peers, and makes membership changes on the leader."""

    needs_all_founders = False
    """Whether the first election needs the pre-vote of every voter. A voter with data grants none to an empty node, so
    a majority that lost its data cannot found the cluster again.
    """
    former_ancestry = NO_ANCESTRY
    """What was still readable in this node's damaged data, so that only its own incarnation repairs it."""
    superseded = ""
    """Why this node has halted as a member of a second incarnation; empty if it has not."""

    def __init__(
        self,
        core: Core,
        replication: Replication,
        disk: str,
        address: str,
        *,
        waits_to_join: bool,
        former: tuple[str, ...] = (),
    ) -> None:
        """``disk`` is the random id of this node's data directory. ``former`` lists the ids of the earlier data
        directories that this node abandoned after corruption.
        """
        self._core = core
        core.disk, core.former_disks = disk, former
        self._replication = replication
        self.disk = disk
        self._waits_to_join = waits_to_join
        self._place_taken_until = 0.0
        self._foreign_until: dict[str, float] = {}
        self._forgotten_until: dict[str, float] = {}
        self._checked_term = 0
        self._incarnation_index = -1
        """The index of the entry that introduced the incarnation ID, if this process has applied it."""
        self._base = Configuration()
        self._changes: list[Configuration] = []
        """The configurations in the log entries that follow ``_base``, in log order."""
        self._applied = Configuration()
        self._handshakes: dict[str, _PeerHandshake] = {core.node_id: _PeerHandshake(disk, address)} if disk else {}
        self._readmission = Readmission(core)
        self.rejected_peers: set[str] = set()
        """Connected peers that the current configuration would no longer admit. Their messages are ignored."""
        self._catch_up: dict[str, _CatchUp] = {}
        self.removed = False
        """Whether this node has learned, from the log or from a member, that it was removed."""
        self._readmission_error = ""
        self._register_due = 0.0
        self._transfer_due = -1e9
        self.propose: Callable[[bytes, Done], None] = _unset
        self.transfer_leadership: Callable[[], None] = _unset
        self.step_down: Callable[[], None] = _unset
        self.on_change: Callable[[Configuration], None] | None = None
        self.on_voters: Callable[[], None] | None = None
        self.on_peer_rejected: Callable[[str], None] = ignore
        """Called when a connected peer is no longer admitted, so that its links are closed and reopened."""
        self.may_remove: Callable[[str], bool] = lambda _member: True
        """Returns whether a member that is being replaced may be removed now. Polled until it returns True."""
        self.on_readmission_blocked: Callable[[str], None] = ignore
        """Called with the reason why a member cannot be readmitted."""
        self.on_superseded: Callable[[str], None] = ignore
        """Called with :attr:`superseded` when that is set."""
        self._record_refusal: Callable[[str], None] = ignore
        self.record_former_disk: Callable[[str], tuple[str, ...]] = _unset
        """Durably adds a disk id to this node's former ones, and returns them all. Raises OSError."""
        self.new_incarnation: Callable[[], str] = lambda: ""
        """Returns a random incarnation ID, or an empty string while the cluster version is too low for one."""

    # ------------------------------------------------------------ current configuration
    @property
    def latest(self) -> Configuration:
        """The latest configuration in the log, which is the one in effect."""
        return self._changes[-1] if self._changes else self._base

    @property
    def applied(self) -> Configuration:
        """The latest configuration that is known to be committed."""
        return self._applied

    @property
    def for_snapshot(self) -> Configuration:
        """The cluster configuration to store in a snapshot: the one in effect at the last applied entry. A later
        configuration may never commit (consensus.md, fault 7c).
        """
        return self._applied

    @property
    def index(self) -> int:
        """The log index of the latest configuration."""
        return self.latest.index

    @property
    def voter_configuration_index(self) -> int:
        """The log index of the latest configuration if this node is a voter in it, otherwise 0.

        This node sends the index in its handshake, and a peer with an older configuration then trusts that the node is
        a member. A learner reports 0, because the entry that added it to the cluster may still be rolled back. For a
        voter, that entry is known to be committed.
        """
        return self.latest.index if self._core.is_voter else 0

    @property
    def _committed(self) -> Configuration:
        """The latest configuration that the log proves to be committed, even before it is replayed. A change is
        proposed only after the previous one is committed.
        """
        return self._changes[-2] if len(self._changes) > 1 else self._base

    @property
    def _is_listed(self) -> bool:
        """Whether the latest configuration lists this node. Until then, a joining node may be replaying entries from
        before a recovery, which belong to an earlier incarnation.
        """
        own = self.latest.get(self._core.node_id)
        return own is not None and (own.disk == self.disk or not (own.disk or self._waits_to_join))

    @property
    def incarnation(self) -> str:
        """The cluster's incarnation ID; empty until this node's log or snapshot proves that it is committed."""
        latest = self.latest.incarnation
        is_proven = latest == self._committed.incarnation and self.index != self._incarnation_index
        return latest if is_proven and self._is_listed else ""

    @property
    def ancestry(self) -> Ancestry:
        """What this node tells its peers about its incarnation."""
        disks = {member.disk for member in self.latest.members if member.disk}
        if not disks or not self._is_listed:
            return self.former_ancestry
        voters = [member for member in self._committed.members if member.node_id in self.latest.voters]
        return Ancestry(
            self.latest.incarnation,
            bool(self.incarnation),
            shorten({*disks, self.disk}),
            self._committed.index > 0,
            shorten(member.disk for member in voters),
            shorten(member.disk for member in voters if not member.voter),
            shorten(self._committed.removed[-REMOVED_SENT:]),
            self._core.log.last_term,
            self._committed.index,
        )

    @property
    def incarnation_conflict(self) -> str:
        """A description of the peers of another incarnation or history, with the remedy; empty if there are none."""
        now = self._core.monotonic()
        for reports, describe in (
            (self._foreign_until, describe_conflict),
            (self._forgotten_until, describe_forgotten),
        ):
            if peers := sorted(peer for peer, until in reports.items() if now < until):
                return describe(peers)
        return ""

    def awaits_founders(self) -> bool:
        """Return whether this node would found the cluster, and may do so only together with every other founder."""
        return self.needs_all_founders and self.index == 0

    def awaits_readmission(self, peer: str) -> bool:
        """Return whether ``peer`` has recently said that it has lost its data."""
        return self._readmission.is_waiting(peer)

    def missed_founding(self) -> bool:
        """Return whether this node lacks the first configuration entry or the incarnation ID, although a peer knows
        it to be committed. Only voters that lost their data could elect this node then.
        """
        return any(self._is_behind(handshake.ancestry) for handshake in self._handshakes.values())

    def outdated_voters(self) -> str:
        """Return why this node's configuration is too old for it to lead, or an empty string."""
        peers = {
            peer: (it.disk, it.ancestry) for peer, it in self._handshakes.items() if peer not in self.rejected_peers
        }
        return why_outdated(self.latest, self.disk, self._core.log.last_term, peers)

    def _is_behind(self, peer: Ancestry) -> bool:
        lacks_id = peer.is_committed and not self.incarnation and peer.incarnation != self.latest.incarnation
        return lacks_id or (peer.is_founded and self.index == 0)

    @property
    def repairing(self) -> str:
        """A description of what this node is waiting for after disk corruption; empty if no repair is in progress."""
        core = self._core
        if not core.former_disks or core.is_voter:
            return ""
        own = self.latest.get(core.node_id)
        if core.engine.leader_id or (own is not None and own.disk == self.disk):
            waits = own is None or own.promote or own.disk != self.disk
            return (
                "repairing: this node is recovering its damaged data from the leader, and will then vote again" * waits
            )
        return (
            f"repairing: the data of disk {core.former_disks[-1]} was damaged or lost; waiting for a leader to readmit "
            f"this node with disk {self.disk}, which requires a majority of the other voters to be up"
        )

    def start(self, base: Configuration, log: WriteAheadLog, covered: int) -> None:
        """Initialize from the configuration ``base``, then load the configurations in the log entries after index
        ``covered``.
        """
        self._base = self._applied = base
        self._changes.extend(configurations(log, covered))
        self._core.use_configuration(self.latest)

    # ------------------------------------------------------------ log events
    def on_appended(self, index: int, payload: bytes) -> None:
        """Switch to a configuration that was just appended to the log."""
        before = self.latest
        self._changes.append(Configuration.decode(payload, index))
        for member in self.latest.members:
            if member.node_id != self._core.node_id and _is_new_node(before.get(member.node_id), member):
                if handshake := self._handshakes.get(member.node_id):
                    # The id belonged to a different node before. Keep the record, because that node's link may still be
                    # open.
                    self._handshakes[member.node_id] = replace(handshake, outdated=handshake.disk != member.disk)
                self._catch_up.pop(member.node_id, None)
                self._replication.reset_progress(member.node_id)
        self._use()

    def on_truncated(self, index: int) -> None:
        """Roll back the configurations in the truncated entries from ``index`` onwards."""
        kept = bisect_left(self._changes, index, key=lambda configuration: configuration.index)
        if kept < len(self._changes):
            self._core.count("configurations_rolled_back")
            del self._changes[kept:]
            self._use()

    def reset(self, base: Configuration) -> None:
        """Adopt the cluster configuration ``base`` of a snapshot that was just installed. The snapshot replaces the log
        entries that it covers.
        """
        self._base = self._applied = base
        self._changes = [configuration for configuration in self._changes if configuration.index > base.index]
        self._use()

    def on_applied(self, index: int, payload: bytes) -> Configuration:
        """Apply the committed configuration entry ``index`` and discard earlier configurations."""
        before, self._applied = self._applied, Configuration.decode(payload, index)
        if self._applied.incarnation not in {"", before.incarnation}:
            self._incarnation_index = index
        if index > self._base.index:
            self._base = self._applied
            self._changes = [configuration for configuration in self._changes if configuration.index > index]
        mine = self._applied.get(self._core.node_id)
        if mine is None and self.disk and self.disk in self._applied.removed:
            self.removed = True
            self._core.halt(
                f"this node was removed from the cluster by entry {index}; its data directory may be deleted"
            )
        return self._applied

    def _use(self) -> None:
        core = self._core
        voters_changed = core.use_configuration(self.latest)
        core.changed = True
        if voters_changed:
            core.engine.use_voters(core.peers, core.monotonic())
        self._replication.members_changed(self.latest.index)
        if voters_changed and self.on_voters is not None:
            self.on_voters()
        self._recheck_peers()
        if self.on_change is not None:
            self.on_change(self.latest)

    # ------------------------------------------------------------ peer admission
    def on_handshake(
        self, peer: str, disk: str, address: str, index: int, former: tuple[str, ...], ancestry: Ancestry = NO_ANCESTRY
    ) -> str:
        """Record the handshake of an authenticated peer. Return why :meth:`admit` refuses the peer, or an empty string
        to admit it.
        """
        verdict = self.admit(peer, disk, index, former, ancestry)
        if verdict == "repairing":
            self._readmission.request(Readmit(peer, disk, former, address))
        elif verdict == FOREIGN_INCARNATION:
            self._on_foreign(peer)
            member = self.latest.get(peer)
            if member and member.disk not in {"", disk} and not former and self.ancestry.conflicts_with(ancestry):
                return verdict + IN_PLACE_OF + member.disk
        elif not verdict:
            self.record_peer(peer, disk, address, index, former, ancestry)
            if self._core.is_leader and self.outdated_voters():
                self.step_down()  # before the link carries an append that would overwrite the peer's log
        is_unlisted = verdict == "foreign disk" or (not verdict and self.latest.get(peer) is None)
        if is_unlisted and self._core.is_leader and ancestry.voters and disk not in self.latest.removed:
            self._forgotten_until[peer] = self._core.monotonic() + CONFLICT_S
            return FORGOTTEN
        if verdict == "foreign disk":
            known, listed = self.latest.require(peer), dict(self.latest.desired).get(peer)
            # Elsewhere it may be a second process with the same id, which must not take over when the member restarts.
            if listed is not None and address in {listed, known.address}:
                return verdict + IN_PLACE_OF + known.disk
        return verdict

    def admit(
        self, peer: str, disk: str, index: int, former: tuple[str, ...] = (), ancestry: Ancestry = NO_ANCESTRY
    ) -> Refusal:
        """Decide whether to accept a connection from a node that claims to be ``peer``. Return the reason for refusing
        it, or an empty string to admit it.

        ``disk`` is the id of the peer's data directory, and ``index`` is the peer's :attr:`voter_configuration_index`.
        A removed node is refused only once its removal is committed. A member is refused if the latest configuration,
        committed or not, lists a different disk id for it. The disk id is not compared if the peer has a newer
        configuration than the local node. In that case, a log entry that the local node lacks may have registered the
        peer's disk id. Indexes are comparable only within one incarnation, so that is checked first.
        """
        if disk and disk in self._applied.removed and (refusal := self._refuse_removed(peer, disk, ancestry)):
            return refusal
        if self._is_foreign(ancestry):
            return FOREIGN_INCARNATION
        if self.superseded and shorten([self.disk])[0] in ancestry.disks:
            return SUPERSEDED
        latest = self.latest
        known = latest.get(peer)
        if (
            known is None
            or not disk
            or known.disk == disk
            or (index > latest.index and not self._is_later_than(ancestry))
        ):
            return ""
        if is_former(known, disk, former):
            return "repairing"
        return "foreign disk" if known.disk else ""

    def _refuse_removed(self, peer: str, disk: str, ancestry: Ancestry) -> Refusal:
        """Return the refusal for a removed disk. Only "removed" halts the peer.

        If its log has a later term, the cluster may have continued from copies of its disks from before the removal,
        so only a leader halts it. It is admitted if it can see its removal in this node's handshake, and then yields if
        the later voters can win.
        """
        if self._core.is_leader or ancestry.last_term <= self._core.log.last_term:
            return "removed"
        sees_removal = self.latest.get(peer) is None and disk in self._committed.removed[-REMOVED_SENT:]
        return "" if sees_removal else "disputed removal"

    def _is_later_than(self, peer: Ancestry) -> bool:
        """Return whether this log has a later term, so that what only the peer holds is uncommitted or was rolled back."""
        return 0 < peer.last_term < self._core.log.last_term

    def _is_foreign(self, ancestry: Ancestry) -> bool:
        # A leader that is behind is founding the cluster a second time, or is about to step down.
        return self.ancestry.conflicts_with(ancestry) or (self._core.is_leader and self._is_behind(ancestry))

    def _on_foreign(self, peer: str) -> None:
        """Report the conflict. That alone halts no node, or a stray one could stop a healthy cluster."""
        self._core.count("foreign_incarnations")
        self._foreign_until[peer] = self._core.monotonic() + CONFLICT_S
        self.revoke_handshake(peer)

    def _was_founded_without(self, peer: str, lost_disk: str) -> bool:
        """Return whether this node founded its cluster by mistake, given that ``peer`` knows it by ``lost_disk``.

        If the cluster has its own disk for ``peer``, that node is a leftover of a cluster that was replaced. If it has
        removed disks, this node may be a later replacement and no founder, or the survivor of a forced recovery.
        """
        member = self.latest.get(peer)
        return is_later_founder(self.disk, lost_disk) and not (member and member.disk) and not self.latest.removed

    def _supersede(self, peer: str) -> None:
        if self.superseded:
            return
        self.superseded = describe_superseded(peer)
        self._core.halt(self.superseded)
        self.on_superseded(self.superseded)
        for member in sorted(self._handshakes.keys() - {self._core.node_id}):
            self.on_peer_rejected(member)  # the next handshake tells it

    def revoke_handshake(self, peer: str) -> None:
        """Keep the disk id of ``peer`` from being registered, because the link was refused after its admission."""
        if handshake := self._handshakes.get(peer):
            self._handshakes[peer] = replace(handshake, outdated=True)

    def _recheck_peers(self) -> None:
        """Check again whether each connected peer may be admitted. A connection can stay open across membership
        changes, so the decision made at the handshake may be outdated.
        """
        for peer, handshake in list(self._handshakes.items()):
            verdict = self.admit(peer, handshake.disk, handshake.index, handshake.former, handshake.ancestry)
            # A removed node must learn of its removal over its link, unless another node has taken its id.
            if not verdict or (verdict == "removed" and self.latest.get(peer) is None):
                self.rejected_peers.discard(peer)
            elif peer not in self.rejected_peers and peer != self._core.node_id:
                self._core.count("strangers")
                self.rejected_peers.add(peer)
                self.on_peer_rejected(peer)

    def _recheck_as_leader(self) -> None:
        """Close the links of peers that wrongly count themselves as members. The next handshake tells them why."""
        self._recheck_peers()
        for peer, handshake in sorted(self._handshakes.items()):
            if handshake.ancestry.voters and self.latest.get(peer) is None:
                self.on_peer_rejected(peer)

    def on_refused(self, peer: str, reason: str) -> None:
        """Handle a member's refusal to admit this node."""
        reason, _, lost_disk = reason.partition(IN_PLACE_OF)
        if reason == "foreign disk" and lost_disk and self._await_readmission(lost_disk):
            return
        if reason == "removed":
            self.removed = True
            self._core.halt(
                f"this node was removed from the cluster (reported by {peer}); its data directory may be deleted"
            )
        elif reason == FOREIGN_INCARNATION:
            self._on_foreign(peer)
            if lost_disk and self._was_founded_without(peer, lost_disk):
                self.on_refused(peer, SUPERSEDED)
        elif reason == FORGOTTEN:
            self._forgotten_until[self._core.node_id] = self._core.monotonic() + CONFLICT_S
        elif reason == SUPERSEDED:
            self._supersede(peer)
            self._record_refusal(peer)
        elif reason == "foreign disk" and self._waits_to_join:
            self._place_taken_until = self._core.monotonic() + CONFLICT_S
        elif reason == "foreign disk" and self.latest.index == 0:
            self._core.halt(
                f"{peer} knows this node with another data directory: its data was wiped or replaced, so it cannot "
                "rejoin as the same member; remove it from the cluster and add it again, or add a node with a new id. "
                "Start it with --join. If a majority lost its data, first run raftkv recover on a node that has it"
            )
            self._record_refusal(peer)
        elif reason == "foreign disk":
            self.revoke_handshake(peer)

    def _await_readmission(self, lost_disk: str) -> bool:
        """Continue like a node that has set the damaged ``lost_disk`` aside, which never founds a cluster.

        Return False if this node may have begun to found one with other empty nodes, whose log would not match.
        """
        core = self._core
        is_founding = core.engine.role() != "follower" or core.engine.is_about_to_campaign
        if self.index or core.log.last_index > 1 or is_founding:
            return False
        if lost_disk not in core.former_disks:
            try:
                core.former_disks = self.record_former_disk(lost_disk)
            except OSError:
                return False
            core.count("wiped_disks")
            self._waits_to_join = True
            self.reset(Configuration())
        return True

    def persist_refusal(self, directory: DataDirectory) -> None:
        """Halt if a member has ever refused ``directory`` as empty or superseded, and record such refusals from now on.

        Otherwise wiped nodes would serve a second incarnation by restarting while that member is down.
        """
        cluster_id = directory.identity.cluster_id  # a forced recovery changes it, which lifts the refusal

        def record(peer: str) -> None:
            with suppress(OSError):  # the node has halted, and tries again at the next refusal
                directory.record_refusal(f"{peer} {cluster_id}" if self.superseded else peer)

        self._record_refusal = record
        peer, _, superseded_id = directory.refused_by.partition(" ")
        if superseded_id == cluster_id:
            self._supersede(peer)
        elif peer and not self._waits_to_join:
            self.on_refused(peer, "foreign disk")

    @property
    def place_taken(self) -> bool:
        """Whether this node cannot join yet because its node id is taken: the cluster has a member with the same id but
        a different data directory.
        """
        return self._core.monotonic() < self._place_taken_until

    def record_peer(
        self,
        peer: str,
        disk: str,
        address: str,
        index: int = 0,
        former: tuple[str, ...] = (),
        ancestry: Ancestry = NO_ANCESTRY,
    ) -> None:
        """Record the details of an admitted peer."""
        self.rejected_peers.discard(peer)
        self._foreign_until.pop(peer, None)
        self._readmission.forget(peer)
        if disk:
            self._handshakes[peer] = _PeerHandshake(disk, address, index, former, ancestry)

    # ------------------------------------------------------------ changes, by the leader
    def change(self, change: Change, done: Done) -> None:
        """Propose a change. ``done`` gets the configuration once it is committed, or an error."""
        try:
            self.check_ready()
            changed = self.latest.changed(change)  # first, so that an invalid change is reported before other problems
            self._check(change)
        except RaftKVError as error:
            done(None, error)
            return
        if isinstance(change, SetDesired) and changed == self.latest:
            done(changed, None)  # controllers repeat it periodically
        else:
            self.propose(changed.encode(), done)

    @property
    def can_change(self) -> bool:
        """Whether :meth:`check_ready` would pass."""
        return self._core.is_leader and not self.busy and self._has_committed_in_term

    def check_ready(self) -> None:
        """Raise RaftKVError unless this node may propose a change now."""
        core = self._core
        if not core.is_leader:
            raise NoLeaderError("this node is not the leader; send the request to the leader")
        if self.busy:
            raise BusyError("another membership change is not committed yet; retry when it is")
        if not self._has_committed_in_term:
            raise BusyError("this leader has not committed an entry of its term yet; try again")

    @property
    def busy(self) -> bool:
        """Whether a change is in the log but not yet committed."""
        return self.latest.index > self._core.applied

    @property
    def _has_committed_in_term(self) -> bool:
        return self._core.log.term_at(self._core.committed) == self._core.term

    def _check(self, change: Change) -> None:
        core = self._core
        if isinstance(change, Remove | Readmit):
            self._check_leader(change.node_id)
            self._check_quorum(tuple(voter for voter in self.latest.voters if voter != change.node_id), change.node_id)
        if isinstance(change, Promote):
            self._check_quorum((*self.latest.voters, change.node_id), change.node_id)
            if not self.has_caught_up(change.node_id):
                progress = self._replication.progress.get(change.node_id)
                behind = core.log.last_index - (progress.match_index if progress is not None else 0)
                raise BusyError(f"{change.node_id} has not caught up ({behind} entries behind)")

    def _check_leader(self, removed: str) -> None:
        """If the member being removed is this leader, start a leadership transfer and raise NoLeaderError, so that the
        removal is retried on the next leader.

        A leader cannot remove itself, because pysyncobj always counts the leader as a voter.
        """
        core = self._core
        if removed == core.node_id and core.peers:
            self.transfer_leadership()
            raise NoLeaderError(
                f"{removed} is the leader and is transferring leadership; retry the removal at the new leader"
            )

    def _check_quorum(self, voters: tuple[str, ...], changed: str) -> None:
        """Raise RaftKVError unless a majority of the new ``voters`` is reachable."""
        core = self._core
        alive = [voter for voter in voters if voter == core.node_id or self._replication.is_alive(voter)]
        if 2 * len(alive) <= len(voters):
            raise RaftKVError(
                f"after this change to {changed}, only {len(alive)} of {len(voters)} voters would be reachable "
                f"({', '.join(alive)}): no quorum; bring the others back first"
            )

    # ------------------------------------------------------------ automatic changes
    def tick(self) -> None:
        """On the leader, start the automatic membership changes that are due: record the data directory ids and
        addresses that members have reported, readmit members after disk corruption, and promote learners that have
        caught up.
        """
        core = self._core
        if not core.is_leader:
            self._catch_up.clear()
            return
        if not core.learners and core.monotonic() < self._register_due:
            return
        for item in core.learners:
            self._track_catch_up(item)
        if not self.can_change:
            return
        if self._checked_term != core.term:
            self._checked_term = core.term
            self._recheck_as_leader()
        self._register()
        readmit = self._readmission.next(self.latest)
        if readmit is not None:
            self.change(readmit, self._on_readmit_done)
        if self.latest.desired:
            return  # autopilot promotes, after a stable period
        for learner in self.latest.members:
            if not learner.voter and learner.promote and self.has_caught_up(learner.node_id):
                if learner.replaces and not self.may_remove(learner.replaces):
                    return
                self._promote(learner.node_id, learner.replaces)
                return

    def _register(self) -> None:
        core = self._core
        if core.monotonic() < self._register_due:
            return
        self._register_due = core.monotonic() + core.timing.heartbeat_s
        updates = []
        for member in self.latest.members:
            handshake = self._handshakes.get(member.node_id)
            if (
                handshake is None
                or handshake.outdated
                or (member.disk and member.disk != handshake.disk)
                or handshake.disk in self.latest.removed
            ):
                continue  # no handshake yet, or only one from another node with this id
            is_news = not member.disk or (handshake.address and handshake.address != member.address)
            if is_news and not self._is_foreign(handshake.ancestry):  # slow, and this runs at every heartbeat
                updates.append((member.node_id, handshake.disk, handshake.address))
        incarnation = "" if self.latest.incarnation else self.new_incarnation()
        # A restart forgets the commit index. A second entry with the ID proves that the first one was committed.
        if updates or incarnation or self.index == self._incarnation_index:
            self.change(Register(tuple(updates), incarnation), ignore)  # the leader retries automatic changes

    def _on_readmit_done(self, _result: object, error: RaftKVError | None) -> None:
        reason = "" if error is None or isinstance(error, BusyError) else error.message
        if reason and reason != self._readmission_error:
            self.on_readmission_blocked(reason)
        self._readmission_error = reason or self._readmission_error

    def _track_catch_up(self, learner: str) -> None:
        """Time how quickly the learner catches up with the log, to decide when to promote it (Raft thesis 4.2.1).

        A catch-up round ends when the learner has the entries that the leader had when the round began. The next round
        then starts.
        """
        core = self._core
        progress = self._replication.progress.get(learner)
        if progress is None or progress.needs_snapshot or not self._replication.is_alive(learner):
            self._catch_up.pop(learner, None)
            return
        now, last = core.monotonic(), core.log.last_index
        catch_up = self._catch_up.setdefault(learner, _CatchUp(last, now))
        if progress.match_index >= catch_up.target:
            self._catch_up[learner] = _CatchUp(last, now, self._is_quick(catch_up))

    def _is_quick(self, catch_up: _CatchUp) -> bool:
        return self._core.monotonic() - catch_up.began <= self._core.timing.election_min_s

    def has_caught_up(self, learner: str) -> bool:
        """Return whether the learner is close enough to the leader's log to be promoted (Raft thesis 4.2.1).

        A catch-up round replicates the entries that the leader had when the round began. The learner is close enough if
        the previous round took less than an election timeout, and the current round has not yet lasted that long.
        Promotion then delays commits by less than an election timeout. The learner may still lack entries, since some
        are always in flight.
        """
        catch_up = self._catch_up.get(learner)
        return catch_up is not None and catch_up.after_quick and self._is_quick(catch_up)

    def hand_over(self) -> None:
        """Start the removal of this leader, which transfers leadership, unless the last attempt was recent."""
        core = self._core
        if core.monotonic() >= self._transfer_due:
            self._transfer_due = core.monotonic() + TRANSFER_RETRY_TIMEOUTS * core.timing.election_max_s
            self.change(Remove(core.node_id), ignore)

    def _promote(self, learner: str, replaces: str) -> None:
        if replaces == self._core.node_id:
            self.hand_over()
        elif replaces and self.latest.get(replaces) is not None:
            self.change(Remove(replaces), ignore)
        else:
            self.change(Promote(learner), ignore)


def configurations(log: WriteAheadLog, covered: int) -> Iterator[Configuration]:
    """Yield the cluster configurations in the log after entry ``covered``, in order. Finding them requires reading the
    first byte (the entry type) of every such entry.
    """
    for payload, index, _ in log.beginning_with(CONFIGURATION, covered + 1):
        yield Configuration.decode(payload, index)


def _is_new_node(old: Member | None, new: Member) -> bool:
    """Return whether ``new`` is a different node than ``old``, or the same node after losing its data."""
    return old is None or (old.voter and not new.voter) or old.disk not in {"", new.disk}


def _unset(*_: object) -> NoReturn:
    raise AssertionError

"""The interface between command dispatch and replication.

``consensus`` implements it, and dispatch depends only on the interface. All callbacks run on the event loop thread.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Literal, Protocol, TypeAlias

from raftkv.errors import RaftKVError

Role: TypeAlias = Literal["leader", "follower", "candidate"]
Applied: TypeAlias = Callable[[object, RaftKVError | None], None]
"""Called with (result of apply, None) or (None, error). ``error.definite`` means that the write did not happen."""
ReadReady: TypeAlias = Callable[[int, RaftKVError | None], None]
"""The callback of a read barrier. Called with (the leader's time in ms, used for key expiry, None), or with
(0, error).
"""


@dataclass(frozen=True, slots=True)
class Add:
    """A membership change that adds a learner.

    With ``promote``, the learner becomes a voter once it has caught up. If ``replaces`` names a member, the new voter
    replaces that member.
    """

    node_id: str
    address: str
    promote: bool = True
    replaces: str = ""


@dataclass(frozen=True, slots=True)
class Remove:
    """Removes a member permanently. A node with that member's data directory is never admitted again."""

    node_id: str


@dataclass(frozen=True, slots=True)
class Promote:
    """Promotes a learner to voter."""

    node_id: str


@dataclass(frozen=True, slots=True)
class SetDesired:
    """Sets the voters that autopilot maintains, as (node id, peer address) pairs. No members turn autopilot off."""

    members: tuple[tuple[str, str], ...]


MembershipChange: TypeAlias = Add | Remove | Promote | SetDesired


@dataclass(frozen=True, slots=True)
class AutopilotStatus:
    """The state of autopilot in this node's latest configuration."""

    desired: tuple[tuple[str, str], ...] = ()
    """(node id, peer address) pairs; empty if autopilot is off."""
    is_settled: bool = False
    """Whether the voters are the desired members, and no change is in progress."""
    waiting: str = ""
    """On the leader, what the next change waits for."""
    restarting: str = ""
    """The member that holds the restart permit, if any."""


@dataclass(frozen=True, slots=True)
class PeerStatus:
    """The status of another member, as seen by this node."""

    node_id: str
    peer_address: str
    client_address: str
    """The peer's host:port for clients; empty until it has connected."""
    http_address: str
    connected: bool
    match_index: int
    """The highest index known to be durable on the peer; 0 unless this node is the leader."""
    last_contact_s: float
    """Seconds since the peer's last message, or -1 if there was none."""
    voter: bool = True
    """False for a learner, which receives the log but does not count towards commits."""
    disk: str = ""
    """The peer's registered disk id; empty until the leader has connected to it."""
    promote: bool = False
    """Whether this learner becomes a voter once it has caught up."""
    replaces: str = ""
    """The voter that is removed just before this learner is promoted."""
    version: int = 0
    """The highest cluster version that the peer supports; 0 until it has connected to this process."""
    version_limit: int = 0
    """The peer's ``max_cluster_version``."""
    zone: str = ""
    """Empty if the peer has none, or has not reported it to this process."""
    leader_priority: int = 0
    round_trip_s: float = -1.0
    """The network's round-trip time to the peer, or -1 if it is unknown."""
    problem: str = ""
    """The kind of its most serious known problem (:mod:`raftkv.health`); empty if there is none."""


@dataclass(frozen=True, slots=True)
class ReplicationStatus:
    """A point-in-time view of the replica's status."""

    node_id: str
    cluster_id: str
    role: Role
    leader_id: str
    """Empty when no leader is known."""
    term: int
    commit_index: int
    applied_index: int
    last_index: int
    first_index: int
    """Oldest entry still in the log."""
    durable_index: int
    """The highest index that counts as durable under the ``fsync`` setting."""
    snapshot_index: int
    """Last entry that the newest snapshot covers; 0 if none."""
    pending: int
    """Proposals not yet applied."""
    halted: str
    """The reason why this replica halted; empty while it is running."""
    synced_index: int = 0
    """The highest index that has actually been fsynced, regardless of the ``fsync`` setting."""
    apply_paused: str = ""
    """The reason why this replica is not applying entries or serving reads; empty if apply is not paused."""
    failed_index: int = 0
    """The index of the entry whose failure paused apply, or 0."""
    waiting_for: tuple[str, ...] = ()
    """The members that keep the leader from automatically skipping the command that failed to apply."""
    saving_s: float = -1.0
    """Seconds since the running snapshot write began, or -1 if none is running."""
    leader_changes: int = 0
    last_term: int = 0
    """The term of the entry at ``last_index``."""
    voter: bool = True
    """False for a learner, and for a node that was removed or not added yet."""
    is_member: bool = True
    """False for a node that was removed or not added yet."""
    disk: str = ""
    """Id of this node's data directory."""
    promote: bool = False
    replaces: str = ""
    """``promote`` and ``replaces`` describe this node, as in :class:`PeerStatus`."""
    place_taken: bool = False
    """Whether this node is waiting to join under the id of a member that has a different data directory."""
    repairing: str = ""
    """A description of what this node is waiting for after disk corruption; empty if no repair is in progress."""
    incarnation: str = ""
    """The random ID that tells this cluster from others with its cluster id; empty until known to be committed."""
    incarnation_conflict: str = ""
    """A description of the peers that belong to another incarnation; empty if there are none."""
    bootstrapping: str = ""
    """A description of the founders that a new cluster is waiting for; empty if there are none."""
    timeout_warning: str = ""
    """Which timeouts are too short for the measured round-trip times, and values for them; empty if all suit."""
    configuration_index: int = 0
    """The log index of the latest configuration; 0 for the bootstrap configuration."""
    changing: bool = False
    """Whether the latest configuration is still uncommitted."""
    cut: tuple[str, ...] = ()
    """The peers that this node blocks to simulate a partition."""
    may_lack_entries: bool = False
    """Whether this node may have lost acknowledged entries, and has not caught up with a leader since."""
    election_waiting: str = ""
    """Why this node is not elected although a majority would vote for it, with the remedy; otherwise empty."""
    stalled: bool = False
    """Whether the log or apply has waited too long for the disk."""
    problem: str = ""
    """The kind of problem that this node reports to its peers."""
    zone: str = ""
    leader_priority: int = 0
    quorum_round_trip_s: float = 0.0
    """The network's round-trip time to the nearest majority, or 0 if it is unknown."""
    zone_warning: str = ""
    """Why losing one zone would or may lose the quorum; empty if it would not, or if no voter has a zone."""
    leader_preference: str = ""
    """On the leader, why a voter with a higher priority does not lead; empty if there is none."""
    autopilot: AutopilotStatus = field(default_factory=AutopilotStatus)
    peers: dict[str, PeerStatus] = field(default_factory=dict)
    """The other members by id."""

    @property
    def voters(self) -> int:
        """The number of voters, including this node if it is one."""
        return self.voter + sum(peer.voter for peer in self.peers.values())

    @property
    def learners(self) -> int:
        """The number of learners."""
        return self.is_member + len(self.peers) - self.voters


class SnapshotFile(Protocol):
    """The open file of a snapshot."""

    def pread(self, length: int, offset: int) -> bytes: ...
    def close(self) -> None: ...


@dataclass(frozen=True, slots=True)
class OpenSnapshot:
    """An open snapshot, whose file stays readable until it is closed, even if newer snapshots replace it."""

    index: int
    """The last index that the snapshot covers."""
    term: int
    size_bytes: int
    file: SnapshotFile


@dataclass(frozen=True, slots=True)
class Compacted:
    """The result of log compaction, which writes a snapshot and deletes the log entries that the snapshot covers."""

    index: int
    """Last entry that the newest snapshot covers."""
    first_index: int
    """Oldest entry that is still in the log."""
    freed_bytes: int
    """The total size of the deleted log segments."""


@dataclass(frozen=True, slots=True)
class DiskStatus:
    """The disk usage and health of this replica's log and snapshots."""

    log_bytes: int
    """The total size of the live log segments."""
    log_segments: int
    log_failed: str
    """The error that made the log unwritable; empty while it is writable."""
    sync_pending: bool
    """Whether any records are waiting for a sync or are being synced."""
    torn_bytes: int
    """The size of the torn record that was truncated from the log at startup."""
    snapshot_bytes: int
    """The size of the newest snapshot, or 0 if there is none."""


class Report(Protocol):
    """A structured logger."""

    def info(self, event: str, /, **fields: object) -> object: ...
    def warning(self, event: str, /, **fields: object) -> object: ...
    def error(self, event: str, /, **fields: object) -> object: ...


class Replicator(Protocol):
    """The replica operations that command dispatch uses."""

    def propose(self, payload: bytes, done: Applied) -> None:
        """Append ``payload`` to the replicated log. ``done`` gets the result of applying it.

        On a node that is not the leader, ``done`` immediately gets a definite NoLeaderError.
        """
        ...

    def read_barrier(self, done: ReadReady) -> None:
        """Call ``done`` when a read of the local state is linearizable (ReadIndex, Raft thesis 6.4)."""
        ...

    def await_applied(self, index: int, done: Callable[[RaftKVError | None], None]) -> None:
        """Call ``done`` once this node has applied entry ``index``, immediately if it already has.

        ``done`` gets BusyError after the request timeout, NodeStoppedError if the node has halted, and NoLeaderError
        while the node is being repaired after data loss.
        """
        ...

    def await_synced(self, index: int, done: Callable[[RaftKVError | None], None]) -> None:
        """Call ``done`` once this node has applied the committed entry ``index`` and fsynced its log.

        The entry then survives a power loss on this machine. Errors are as for :meth:`await_applied`.
        """
        ...

    def compact(self, done: Callable[[Compacted | None, RaftKVError | None], None]) -> None:
        """Write a snapshot, then delete the log entries that the snapshot covers. Entries that a live member or a
        client still needs are kept.
        """
        ...

    def status(self) -> ReplicationStatus:
        """Return the replica's status. Cheap: computes no digest and does no I/O."""
        ...

    def disk(self) -> DiskStatus:
        """Return the disk status. As cheap as :meth:`status`."""
        ...

    def transfer_leadership(self, node_id: str | None, done: Callable[[RaftKVError | None], None]) -> None:
        """Transfer leadership to ``node_id``, or to the most suitable voter."""
        ...

    def pin_leader(self) -> None:
        """Let the current leader stay for its term, even if another voter has a higher priority."""
        ...

    def change_membership(self, change: MembershipChange, done: Applied) -> None:
        """Add, remove or promote a member. ``done`` gets the new configuration once it is committed, or an error."""
        ...

    def request_restart(self, node_id: str, done: Applied) -> None:
        """Grant a member the restart permit. ``done`` gets BusyError while a restart would endanger the quorum."""
        ...

    def abort_entry(self, index: int, done: Callable[[RaftKVError | None], None]) -> None:
        """Make every replica skip the command that fails to apply in log entry ``index``. Call this on the leader.

        Normally the leader skips a command only after all voters have reported the failure. This method does not wait
        for those reports.
        """
        ...

    def kill_script(self) -> bool:
        """Have the cluster abort the slow script that this replica has interrupted, unless another replica finishes it
        first. Return False if there is none. Raises CommandError if the abort has to wait for a voter or an operator.
        """
        ...

    def take_snapshot(self, done: Callable[[int, RaftKVError | None], None]) -> None:
        """Write a snapshot now; ``done`` gets the index that it covers."""
        ...

    def open_snapshot(self) -> OpenSnapshot | None:
        """Open the newest snapshot, or return None if there is none. The caller must close the file."""
        ...

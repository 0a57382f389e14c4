"""State shared by the components of one Raft member: the pysyncobj engine, the log and the outgoing transport."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from random import Random
from typing import TYPE_CHECKING, Protocol

from raftkv.consensus.pacing import pipeline_depth

if TYPE_CHECKING:
    from raftkv.consensus.engine import Engine, EngineMessage, EngineTransport
    from raftkv.consensus.journal import JournalAdapter, WriteAheadLog
    from raftkv.consensus.membership.configuration import Configuration
    from raftkv.consensus.transport.messages import Message


class Wire(Protocol):
    """Sends messages to peers. Never blocks, and may drop messages."""

    def send(self, peer: str, message: Message) -> bool:
        """Send ``message``. Return False if it was definitely not sent (no link, or the link's buffer is full)."""
        ...


@dataclass(frozen=True, slots=True)
class Timing:
    """Raft timeouts in seconds. ``heartbeat_s`` must be well below ``election_min_s``."""

    heartbeat_s: float = 0.05
    election_min_s: float = 0.4
    election_max_s: float = 0.8
    request_s: float = 5.0
    """The request timeout. After it a proposal's outcome is reported as unknown, and a read fails."""
    stall_s: float = 2.0
    """A leader whose log sync has been stalled for this long transfers leadership. 0 disables the check."""
    read_lease: bool = False
    """Whether a leader may serve reads under a lease, without a quorum round (:mod:`raftkv.consensus.reads.lease`)."""
    spare_delay_s: float = 0.0
    """The interval between appends to a follower that the quorum does not need, at most ``heartbeat_s``
    (:mod:`raftkv.consensus.replication`).
    """
    restart_wait_s: float = 0.0
    """How long a candidate waits for absent voters before it relies on restarted ones, whose disks may be old copies
    (:mod:`raftkv.consensus.restart`). With 0, disks are assumed never to be.
    """


@dataclass(slots=True)
class Core:
    """The state that all consensus components of one member share. :class:`raftkv.consensus.replica.Replica` constructs
    it.
    """

    node_id: str
    peers: tuple[str, ...]
    """The other voters in the latest configuration in the log, sorted."""
    timing: Timing
    log: WriteAheadLog
    journal: JournalAdapter
    wire: Wire
    monotonic: Callable[[], float]
    wall_ms: Callable[[], int]
    rng: Random
    engine: Engine = field(init=False)
    transport: EngineTransport = field(init=False)
    term: int = 0
    """The current term. The engine stores its term, commit index and applied index in this object, because every
    message needs them.
    """
    committed: int = 0
    """The highest index known to be committed. It is never below ``applied``."""
    applied: int = 0
    is_leader: bool = False
    """Whether this node considers itself the leader and has not halted."""
    learners: tuple[str, ...] = ()
    """The other non-voting members, sorted."""
    is_voter: bool = True
    """Whether this node is a voter."""
    disk: str = ""
    """The id of this node's data directory; empty where disk ids are not checked."""
    former_disks: tuple[str, ...] = ()
    """The disk ids that the data directory had before it was corrupted."""
    halted: str = ""
    apply_paused: str = ""
    """The reason why apply is paused, or an empty string. A paused replica keeps replicating and voting."""
    state_invalid: bool = False
    """Whether the state is partially updated or known to be wrong. If so, reads, snapshots and apply are suspended."""
    dispute: str = ""
    """Why this replica refuses reads and writes (:mod:`raftkv.consensus.repair.dispute`), or an empty string."""
    changed: bool = True
    """Whether some state has changed that needs a full :meth:`Replica.tick`, not just the commit and apply of
    :meth:`Replica.advance`.
    """
    may_commit: bool = False
    """Whether a new or newly durable acknowledgement may allow the commit index to advance."""
    awaits_disk: bool = True
    """Whether the event loop must be notified when the durable index advances. The log's sync thread reads this flag
    after each sync, so code that sets it must then request a sync or re-check the durable index.
    """
    round_trips: Mapping[str, float] = field(default_factory=dict)
    """The network's round-trip time to each peer for which it is known, in seconds. It only guides scheduling."""
    counters: dict[str, int] = field(default_factory=dict)
    """Counts of consensus events by name, such as a workaround for a pysyncobj defect taking effect. Used for metrics
    and simulation coverage.
    """

    def halt(self, reason: str) -> None:
        """Stop acknowledging, committing and voting permanently. Only the first reason is kept."""
        self.halted = self.halted or reason
        self.is_leader = False
        self.changed = True

    def count(self, what: str) -> None:
        """Count one occurrence of the event ``what``, for metrics and simulation coverage."""
        self.counters[what] = self.counters.get(what, 0) + 1

    def deliver(self, peer: str, message: EngineMessage) -> None:
        """Deliver a message from ``peer`` to pysyncobj."""
        self.transport.deliver(self.engine.nodes[peer], message)

    def use_configuration(self, configuration: Configuration) -> bool:
        """Switch to ``configuration``. Return True if the set of other voters changed."""
        own = configuration.get(self.node_id)
        others = [member for member in configuration.members if member is not own]
        self.is_voter = own is not None and own.voter and self.is_own_disk(own.disk)
        self.learners = tuple(member.node_id for member in others if not member.voter)
        peers = tuple(member.node_id for member in others if member.voter)
        changed = peers != self.peers
        self.peers = peers
        return changed

    def is_distant(self, peer: str) -> bool:
        """Return whether the round trip to ``peer`` is long enough for several batches to be in flight."""
        return pipeline_depth(self.round_trips.get(peer, 0.0)) > 1

    def is_own_disk(self, disk: str) -> bool:
        """Return whether ``disk`` is the id of this node's current data directory.

        The caller takes ``disk`` from this node's entry in a cluster configuration. False means that the configuration
        refers to an earlier data directory, which was corrupted.
        """
        return disk == self.disk or not self.disk or (not disk and not self.former_disks)

    @property
    def voters(self) -> tuple[str, ...]:
        """All voters, sorted."""
        return tuple(sorted((*self.peers, self.node_id))) if self.is_voter else self.peers

    @property
    def other_members(self) -> tuple[str, ...]:
        """All other members."""
        return self.peers + self.learners

    @property
    def is_sole_voter(self) -> bool:
        """Whether this node is the only voter, in which case locally durable entries are committed."""
        return self.is_voter and not self.peers

    @property
    def quorum_round_trip_s(self) -> float:
        """The network's round-trip time to the nearest majority, or 0 if that is not known."""
        known = sorted([self.round_trips[peer] for peer in self.peers if peer in self.round_trips])
        needed = (len(self.peers) + 1) // 2
        return known[needed - 1] if 0 < needed <= len(known) else 0.0

    def is_majority(self, others: int) -> bool:
        """Return whether this node plus ``others`` other voters form a majority of the voters."""
        return 2 * (others + 1) > len(self.peers) + 1

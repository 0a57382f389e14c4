"""pysyncobj's Raft state machine, with its I/O and timers replaced.

The engine keeps terms and votes, roles, match and commit indexes, check-quorum and the follower's side of AppendEntries.
This package supplies the log, replication (:mod:`raftkv.consensus.replication`), election timing, snapshots and apply.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from operator import attrgetter
from typing import Any, Final, Protocol

from pysyncobj import SyncObj, SyncObjConf
from pysyncobj.node import Node
from pysyncobj.transport import Transport

from raftkv.consensus.journal import SLICE_BYTES_MAX, SLICE_ENTRIES_MAX, JournalAdapter, WriteAheadLog
from raftkv.consensus.seams import NullPoller
from raftkv.consensus.transport.messages import Entry
from raftkv.replicator import Role

logging.getLogger("pysyncobj").setLevel(logging.CRITICAL)  # the guards log the useful events, with context

NEVER_S: Final = 1e9
"""A timeout that keeps pysyncobj's own election timer from firing. :mod:`raftkv.consensus.election` starts elections
instead.
"""

_ROLES: Final[tuple[Role, ...]] = ("follower", "candidate", "leader")
"""Roles, indexed by the engine's state number."""
_LEADER: Final = _ROLES.index("leader")

EngineMessage = dict[str, Any]


class EngineTransport(Transport):
    """The engine's messages leave through ``outgoing`` and enter through :meth:`deliver`."""

    def __init__(self, outgoing: Callable[[str, EngineMessage], bool]) -> None:
        super().__init__(None, None, None)
        self._outgoing = outgoing

    @property
    def ready(self) -> bool:
        return True

    def send(self, node: Node, message: EngineMessage) -> bool:
        return self._outgoing(node.id, message)

    def deliver(self, node: Node | None, message: EngineMessage) -> None:
        """Deliver a message to the engine as if ``node`` had sent it."""
        self._onMessageReceived(node, message)

    def connected(self, node: Node) -> None:
        """Notify the engine that ``node`` is reachable."""
        self._onNodeConnected(node)

    def destroy(self) -> None:
        pass


def configuration(*, heartbeat_s: float, fallback_s: float, snapshot_file: str | None) -> SyncObjConf:
    """Return the pysyncobj settings that disable pysyncobj's own thread, sockets and timers."""
    conf = SyncObjConf(
        autoTick=False,
        appendEntriesUseBatch=True,  # False would add a pipe and a write for each proposal
        appendEntriesPeriod=heartbeat_s,
        raftMinTimeout=NEVER_S,
        raftMaxTimeout=2 * NEVER_S,
        connectionTimeout=4 * NEVER_S,
        leaderFallbackTimeout=fallback_s,  # check-quorum: a leader without a majority steps down
        commandsWaitLeader=False,
        logCompactionMinEntries=2**62,  # only the compaction policy asks for snapshots
        logCompactionMinTime=NEVER_S,
        dynamicMembershipChange=False,
        pollerType="select",
    )
    conf.serializer = conf.deserializer = _unused
    conf.fullDumpFile = snapshot_file or "none"
    return conf


def _unused(*_: object) -> None:
    raise AssertionError


class SharedState(Protocol):
    """The part of :class:`raftkv.consensus.core.Core` that the engine uses."""

    node_id: str
    peers: tuple[str, ...]
    log: WriteAheadLog
    journal: JournalAdapter
    transport: EngineTransport
    term: int
    committed: int
    applied: int
    is_leader: bool
    halted: str
    apply_paused: str


class ApplyGate(Protocol):
    """Delays apply for reasons that are local to this node and end by themselves, such as a read from its disk."""

    def admits(self, entries: Sequence[Entry], at: int) -> bool:
        """Return whether ``entries[at]`` may be applied now. The entries after it are committed too."""
        ...


class _Node(str, Node):  # noqa: SLOT000 -- Node has a __dict__
    """A member, as the engine sees it. It hashes and compares as its id, so an id can index the engine's tables."""


class _Voters(set[Node]):
    """The engine's other voters. They iterate in order, so that the order of messages does not depend on hashing."""

    def __iter__(self) -> Iterator[Node]:
        return iter(sorted(super().__iter__()))


class _Nodes(dict[str, Node]):
    """Maps node ids to the engine's Node objects, creating each on first use."""

    def __missing__(self, peer: str) -> Node:
        node = self[peer] = _Node(peer)
        return node


class Engine(SyncObj):
    """One member's Raft state, as a subclass of pysyncobj's ``SyncObj``. The constructor takes two callbacks.

    ``send_entries()`` is called on every tick to replicate the log. ``apply(entry)`` applies a committed entry, and
    returns False if the replica has paused instead of applying the entry.
    """

    is_leader = False
    """Whether this node considers itself the leader. Unlike ``Core.is_leader``, this stays true after a halt."""
    leader_id = ""
    """The leader that this node follows (itself when it leads); empty if none is known."""
    noop_index = 0
    """The index of the no-op entry of the last term in which this node was leader, or 0 if it never was."""
    gate: ApplyGate | None = None
    is_held = False
    """Whether the gate has refused the next entry. It is asked again once this is reset, at the next tick at the latest."""

    def __init__(
        self, core: SharedState, conf: SyncObjConf, apply: Callable[[Entry], bool], send_entries: Callable[[], None]
    ) -> None:
        self._core = core
        self._apply_entry = apply
        self._send_entries = send_entries
        self._check_quorum_s: float = conf.leaderFallbackTimeout
        self.applying = (-1, 0)
        """(term, commit index) as of the last entries that were applied, or are being applied."""
        self.nodes = _Nodes()
        snapshot_file = conf.fullDumpFile
        conf.journalFile = core.journal
        super().__init__(_Node(core.node_id), [self.nodes[peer] for peer in core.peers], conf, transport=core.transport)
        conf.fullDumpFile = None if snapshot_file == "none" else snapshot_file
        self._poller = NullPoller()
        self.last_response: dict[str, float] = self._SyncObj__lastResponseTime
        """The time of each voter's last reply to this leader, for check-quorum."""
        self.match_index: dict[str, int] = self._SyncObj__raftMatchIndex
        """What each voter has acknowledged to this leader, up to what is durable here."""
        for node in self.nodes.values():
            core.transport.connected(node)  # the links track reachability; the engine treats all nodes as connected

    def use_serializer(self, serializer: object) -> None:
        """Replace the engine's snapshot code."""
        self._SyncObj__serializer = serializer

    def forget_snapshot(self) -> None:
        """Make pysyncobj forget its last snapshot, so that it can take a new one at the same log index."""
        self._SyncObj__lastSerializedEntry = 0

    def skip_to(self, index: int) -> None:
        """Continue applying after ``index``, the last entry of a snapshot that has replaced the state machine."""
        self._set_applied(index)

    def use_voters(self, others: Iterable[str], now: float) -> None:
        """Tell pysyncobj which other nodes are voters. This bypasses pysyncobj's own membership changes, which are
        unsafe (defect 7 in docs/internals/consensus.md).
        """
        before = self.otherNodes
        voters = [self.nodes[peer] for peer in others]
        self._SyncObj__updateClusterConfiguration(voters)
        for node in voters:
            if node not in before:
                self._core.transport.connected(node)
                # Check-quorum counts recent replies, and a new voter has had no chance to reply yet.
                self.last_response[node] = now

    # ------------------------------------------------------------ called by the engine
    def _SyncObj__applyLogEntries(self) -> bool:  # noqa: N802 -- mangled name of the engine's method
        self.apply()
        return False

    def _SyncObj__sendAppendEntries(self) -> None:  # noqa: N802 -- mangled name of the engine's method
        self._send_entries()

    def _checkCommandsToApply(self) -> None:  # noqa: N802 -- the engine's name
        """Do nothing. Proposals are appended to the log directly (:meth:`Replica.propose`), so pysyncobj's command
        queue is unused.
        """

    # ------------------------------------------------------------ the engine's variables
    # The guards read these for every message and the engine rarely changes them. They are therefore stored in plain
    # attributes, which the engine reaches through properties.
    def _set_term(self, term: int) -> None:
        self._core.term = term

    def _set_committed(self, index: int) -> None:
        self._core.committed = max(index, self._core.applied)

    def _set_applied(self, index: int) -> None:
        self._core.applied = index
        self._set_committed(self._core.committed)  # a snapshot holds only committed entries

    def _set_state(self, state: int) -> None:
        self._state, self.is_leader = state, state == _LEADER
        self._core.is_leader = self.is_leader and not self._core.halted

    def _set_leader(self, node: Node | None) -> None:
        self._leader, self.leader_id = node, "" if node is None else node.id

    def _set_voters(self, nodes: set[Node]) -> None:
        self._voters = _Voters(nodes)

    def _set_noop_index(self, index: int | None) -> None:
        self.noop_index = index or 0

    _SyncObj__raftCurrentTerm = property(attrgetter("_core.term"), _set_term)
    _SyncObj__raftCommitIndex = property(attrgetter("_core.committed"), _set_committed)
    _SyncObj__raftLastApplied = property(attrgetter("_core.applied"), _set_applied)
    _SyncObj__raftState = property(attrgetter("_state"), _set_state)
    _SyncObj__raftLeader = property(attrgetter("_leader"), _set_leader)
    _SyncObj__otherNodes = property(attrgetter("_voters"), _set_voters)
    _SyncObj__noopIDx = property(lambda self: self.noop_index or None, _set_noop_index)

    # ------------------------------------------------------------ called by the guards
    @property
    def is_about_to_campaign(self) -> bool:
        """Whether an election was triggered that begins at the next tick."""
        return bool(self._SyncObj__raftElectionDeadline == 0)

    def discount_pause(self, seconds: float, now: float) -> None:
        """Extend the check-quorum timers by ``seconds``, during which this node was paused and could not receive
        replies.
        """
        for node, when in self.last_response.items():
            self.last_response[node] = min(now, when + seconds)

    def tick(self, now: float) -> None:
        """Run pysyncobj's tick, with check-quorum decided as of ``now`` rather than by a later reading of the clock."""
        if self.is_leader:
            since, peers = now - self._check_quorum_s, self._core.peers
            has_quorum = sum(self.last_response[peer] > since for peer in peers) >= (len(peers) + 1) // 2
            self.conf.leaderFallbackTimeout = NEVER_S if has_quorum else self._check_quorum_s
        self.doTick(0.0)

    def commit(self) -> None:
        """On a leader, commit the highest entry that a majority holds, if it is of this term (Raft paper, figure 2).

        pysyncobj's own tick does the same, but reads every entry on the way, which takes seconds for a leader that was
        elected with a long uncommitted log.
        """
        if self.is_leader:
            core = self._core
            matches = []
            for peer in core.peers:
                matches.append(self.match_index[peer])  # noqa: PERF401 -- faster for a few, and runs for every entry
            matches.sort()
            held = matches[len(matches) // 2] if matches else core.log.durable_index
            if held > core.committed and core.log.term_at(held) == core.term:
                core.committed = held

    def apply(self) -> None:
        """Apply committed entries, up to about :data:`SLICE_BYTES_MAX` bytes or until the replica pauses apply or
        the gate refuses an entry. The next call continues with the first unapplied entry.
        """
        core = self._core
        count = 0 if core.apply_paused or self.is_held else core.committed - core.applied
        if count > 0:
            self.applying = (core.term, core.committed)
            gate, first = self.gate, core.applied + 1
            entries = core.log.entries(first, 1 if count == 1 else min(count, SLICE_ENTRIES_MAX), SLICE_BYTES_MAX)
            for entry in entries:
                if core.apply_paused:
                    return
                if gate is not None and not gate.admits(entries, entry[1] - first):
                    self.is_held = True
                    return
                if not self._apply_entry(entry):
                    return
                core.applied = entry[1]

    def role(self) -> Role:
        """Return "leader", "follower" or "candidate"."""
        return _ROLES[self._state]

"""pysyncobj's Raft state machine, with its I/O and timers replaced.

The engine keeps terms and votes, roles, match and commit indexes, check-quorum and the follower's side of AppendEntries.
This package supplies the log, replication (:mod:`raftkv.consensus.replication`), election timing, snapshots and apply.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final

from pysyncobj import SyncObj, SyncObjConf
from pysyncobj.node import Node
from pysyncobj.transport import Transport

from raftkv.consensus.seams import NullPoller
from raftkv.replicator import Role

if TYPE_CHECKING:
    from raftkv.consensus.journal import JournalAdapter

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


class _Nodes(dict[str, Node]):
    """Maps node ids to the engine's Node objects, creating each on first use."""

    def __missing__(self, peer: str) -> Node:
        node = self[peer] = Node(peer)
        return node


class Engine(SyncObj):
    """One member's Raft state, as a subclass of pysyncobj's ``SyncObj``. The constructor takes two callbacks.

    ``send_entries()`` is called on every tick to replicate the log. ``apply(index, entry)`` applies a committed entry,
    and returns False if the replica has paused instead of applying the entry.
    """

    def __init__(
        self,
        node_id: str,
        others: Iterable[str],
        conf: SyncObjConf,
        journal: JournalAdapter,
        transport: EngineTransport,
        apply: Callable[[int, bytes], bool],
        send_entries: Callable[[], None],
    ) -> None:
        self._apply_entry = apply
        self._send_entries = send_entries
        self._journal = journal
        self._log = journal.log
        self.applying = (-1, 0)
        """(term, commit index) as of the last entries that were applied, or are being applied."""
        self.may_apply: Callable[[], bool] = lambda: True
        self.nodes = _Nodes()
        snapshot_file = conf.fullDumpFile
        conf.journalFile = journal
        super().__init__(Node(node_id), [self.nodes[peer] for peer in sorted(others)], conf, transport=transport)
        conf.fullDumpFile = None if snapshot_file == "none" else snapshot_file
        self._poller = NullPoller()
        self._connect = transport.connected
        for node in self.nodes.values():
            self._connect(node)  # the transport tracks reachability; the engine treats all nodes as connected

    def use_serializer(self, serializer: object) -> None:
        """Replace the engine's snapshot code."""
        self._SyncObj__serializer = serializer

    def forget_snapshot(self) -> None:
        """Make pysyncobj forget its last snapshot, so that it can take a new one at the same log index."""
        self._SyncObj__lastSerializedEntry = 0

    def skip_to(self, index: int) -> None:
        """Continue applying after ``index``, the last entry of a snapshot that has replaced the state machine."""
        self._SyncObj__raftLastApplied = index

    def use_voters(self, others: Iterable[str], now: float) -> None:
        """Tell pysyncobj which other nodes are voters. This bypasses pysyncobj's own membership changes, which are
        unsafe (defect 7 in docs/internals/consensus.md).
        """
        before = self.otherNodes
        voters = [self.nodes[peer] for peer in others]
        self._SyncObj__updateClusterConfiguration(voters)
        for node in voters:
            if node not in before:
                self._connect(node)
                # Check-quorum counts recent replies, and a new voter has had no chance to reply yet.
                self._SyncObj__lastResponseTime[node] = now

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

    # ------------------------------------------------------------ called by the guards
    # Read for every message, so these override the engine's properties with versions that avoid a Python call.
    raftCurrentTerm = property(attrgetter("_SyncObj__raftCurrentTerm"))  # noqa: N815 -- the engine's name
    raftCommitIndex = property(attrgetter("_SyncObj__raftCommitIndex"))  # noqa: N815 -- the engine's name
    raftLastApplied = property(attrgetter("_SyncObj__raftLastApplied"))  # noqa: N815 -- the engine's name

    @property
    def is_leader(self) -> bool:
        """Whether this node considers itself the leader."""
        return bool(self._SyncObj__raftState == _LEADER)

    @property
    def is_about_to_campaign(self) -> bool:
        """Whether an election was triggered that begins at the next tick."""
        return bool(self._SyncObj__raftElectionDeadline == 0)

    @property
    def leader_id(self) -> str:
        """The leader that this node follows (itself when it leads); empty if none is known."""
        leader = self._getLeader()
        return "" if leader is None else str(leader.id)

    @property
    def noop_index(self) -> int:
        """The index of the no-op entry of the last term in which this node was leader, or 0 if it never was."""
        return int(self._SyncObj__noopIDx or 0)

    def record_contact(self, peer: str, now: float) -> None:
        """Record a reply from the voter ``peer`` for check-quorum."""
        self._SyncObj__lastResponseTime[self.nodes[peer]] = now

    def discount_pause(self, seconds: float, now: float) -> None:
        """Extend the check-quorum timers by ``seconds``, during which this node was paused and could not receive
        replies.
        """
        last_response = self._SyncObj__lastResponseTime
        for node, when in last_response.items():
            last_response[node] = min(now, when + seconds)

    def advance_match_index(self, peer: str, index: int) -> None:
        """Raise the match index of the voter ``peer`` to ``index``."""
        node, matches = self.nodes[peer], self._SyncObj__raftMatchIndex
        matches[node] = max(matches[node], index)

    def commit(self) -> None:
        """On a leader, commit the highest entry that a majority holds, if it is of this term (Raft paper, figure 2).

        pysyncobj's own tick does the same, but reads every entry on the way, which takes seconds for a leader that was
        elected with a long uncommitted log.
        """
        if self.is_leader:
            matches = sorted(self._SyncObj__raftMatchIndex[node] for node in self.otherNodes)
            held = matches[len(matches) // 2] if matches else self._log.durable_index
            if held > self.raftCommitIndex and self._log.term_at(held) == self.raftCurrentTerm:
                self._SyncObj__raftCommitIndex = held

    def apply(self) -> None:
        """Apply committed entries, stopping early if the ``may_apply`` callback returns False because the replica has
        paused apply. The next call continues with the first unapplied entry.
        """
        applied, commit = self.raftLastApplied, self.raftCommitIndex
        if commit > applied and self.may_apply():
            self.applying = (self.raftCurrentTerm, commit)
            for payload, index, _ in self._journal.entries_after(applied, commit - applied):
                if not self._apply_entry(index, payload):
                    return
                self._SyncObj__raftLastApplied = index
                if not self.may_apply():
                    return

    def role(self) -> Role:
        """Return "leader", "follower" or "candidate"."""
        return _ROLES[int(self.getStatus()["state"])]

"""Switches that disable individual consensus guards, to prove that the simulator can detect the resulting bugs.

Each switch replaces methods or properties with their unguarded versions. :data:`GUARDS` describes what each guard
prevents. For each, ``tests/simulation`` has a profile and seeds with which the simulator finds the violation.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from typing import Any, Final
from unittest import mock

from msgspec import structs

from chaos.sim.cluster.network import Network
from chaos.sim.cluster.storage import TimedLog
from persistence.directory import DataDirectory
from persistence.incoming import IncomingSnapshot
from raftkv.consensus.appends import AppendGuard
from raftkv.consensus.core import Core
from raftkv.consensus.durability import DurabilityGuard
from raftkv.consensus.election import ElectionGuard
from raftkv.consensus.heartbeat import HeartbeatThread
from raftkv.consensus.journal import JournalAdapter
from raftkv.consensus.membership.configuration import Configuration, Readmit
from raftkv.consensus.membership.manager import Membership
from raftkv.consensus.reads import read_index
from raftkv.consensus.reads.follower_reads import confirms_leader
from raftkv.consensus.reads.lease import Lease
from raftkv.consensus.reads.read_index import ReadIndex
from raftkv.consensus.replication import Progress, Replication
from raftkv.consensus.restart import RestartGuard
from raftkv.consensus.snapshots.receiver import SnapshotReceiver
from raftkv.consensus.stall import StallGuard
from raftkv.consensus.transport.messages import (
    AppendEntries,
    AppendReply,
    FollowerReadReply,
    FollowerReadRequest,
    PreVote,
    PreVoteGranted,
    ReadProbeAck,
    Vote,
)
from raftkv.machine.batch import SessionRequest
from raftkv.machine.sessions import Session, Sessions
from raftkv.server.reads import Gates
from raftkv.server.writes import LeaderTime
from raftkv.store.keyspace import Keyspace
from raftkv.util.callbacks import ignore

Replacement = tuple[object, str, Any]


class GuardSwitch:
    """How to disable one safety check in a simulation.

    ``stops`` describes the failure that the check prevents. ``replacements`` holds the patches that disable the check.
    """

    def __init__(self, stops: str, *replacements: Replacement) -> None:
        self.stops = stops
        self.replacements = replacements


# -- durability
def _set_term_unsynced(self: JournalAdapter, term: int, voted_for: str | None) -> None:
    self.log.set_hard_state(term, voted_for)


def _reply_at_once(self: DurabilityGuard, peer: str, message: AppendReply) -> bool:
    return self._core.wire.send(peer, message)


def _count_acks_of_any_term(self: DurabilityGuard) -> None:
    self._term = self._core.term
    _on_durable(self)


def _count_own_copy_at_once(self: DurabilityGuard, peer: str) -> None:
    with mock.patch.object(type(self._core.log), "durable_index", property(lambda log: log.last_index)):
        _update_match_index(self, peer)


# -- log and replies
_on_durable = DurabilityGuard.on_durable
_update_match_index = DurabilityGuard._update_match_index
_on_reply = Replication.on_reply
_reset = Replication._reset
_acknowledge = AppendGuard._acknowledge


def _accept_every_reply(self: Replication, peer: str, message: AppendReply) -> None:
    _on_reply(self, peer, structs.replace(message, term=self._core.term))


def _reset_above_match(self: Replication, peer: str, progress: Progress, message: AppendReply) -> None:
    if message.next_index > progress.match_index:
        _reset(self, peer, progress, message)


def _truncate_always(self: AppendGuard, peer: str, message: AppendEntries) -> None:
    entries = list(message.entries)
    self._to_engine(peer, message, message.prev_index, message.prev_term, entries, message.commit)


def _acknowledge_unclipped(self: AppendGuard, peer: str, message: AppendEntries, verified: int) -> None:
    self.follow(peer, message.term, min(message.commit, self._core.log.last_index))
    _acknowledge(self, peer, message, verified)


def _keep_acknowledged(self: DurabilityGuard, peer: str, match_index: int) -> None:
    self._term = self._core.term
    self._acked[peer] = max(match_index, self._acked.get(peer, 0))
    self._update_match_index(peer)


# -- elections
def _campaign_at_once(self: ElectionGuard) -> None:
    self._campaign()


def _count_every_vote(self: ElectionGuard, peer: str, message: Vote) -> None:
    self._core.deliver(peer, {"type": "response_vote", "term": message.term})


def _grant_always(self: ElectionGuard, peer: str, message: PreVote) -> None:
    self._core.wire.send(peer, PreVoteGranted(message.term))


# -- snapshots and reads
def _confirm_at_once(self: ReadIndex, number: int, waiting: Any) -> None:
    with mock.patch.object(Core, "is_majority", return_value=True):
        _confirm(self, number, waiting)


_confirm = ReadIndex._confirm
_start_round = ReadIndex._start_round


def _start_without_own_entry(self: ReadIndex) -> None:
    core = self._core
    with mock.patch.object(type(core.log), "term_at", return_value=core.term):
        _start_round(self)


def _trust_own_clock(self: LeaderTime, _leader_ms: int, _asked: float) -> None:
    self._uncertainty_ms = 0.0


_boot_guard = ElectionGuard.__init__


def _forget_the_leader(self: ElectionGuard, core: Core) -> None:
    _boot_guard(self, core)
    self._contact = -1e9
    self.restart.has_caught_up = True  # or the candidate's wait for absent voters would outlast the lease


def _run_again(self: Sessions, run: SessionRequest, now_ms: int) -> None:
    self.by_id.setdefault(run.session, Session(1 << 40, now_ms))


# -- follower reads
_barrier = ReadIndex.barrier
_request_read_index = ReadIndex._request_read_index
_on_request = ReadIndex.on_request
_on_read_reply = ReadIndex.on_reply


def _confirm_on_any_node(core: Core, peer: str, term: int) -> bool:
    with mock.patch.object(core, "is_leader", new=True):
        return confirms_leader(core, peer, term)


def _confirm_without_own_entry(core: Core, peer: str, term: int) -> bool:
    with mock.patch.object(type(core.log), "term_at", return_value=core.term):
        return confirms_leader(core, peer, term)


def _confirm_in_any_term(core: Core, peer: str, _term: int) -> bool:
    return confirms_leader(core, peer, core.term)


def _ask_the_former_leader(self: ReadIndex) -> None:
    engine = self._core.engine
    leader = vars(self)["former_leader"] = engine.leader_id or vars(self).get("former_leader", "")
    with mock.patch.object(engine, "leader_id", leader):
        _request_read_index(self)


def _confirm_for_any_member(core: Core, peer: str, term: int) -> bool:
    return confirms_leader(core, core.peers[0] if core.peers else peer, term)


def _confirm_without_majority(core: Core, peer: str, term: int) -> bool:
    with mock.patch.object(Core, "is_majority", return_value=True):
        return confirms_leader(core, peer, term)


def _join_the_last_request(self: ReadIndex, done: read_index.Done) -> None:
    if not self._requests:
        _barrier(self, done)
        return
    request = self._requests[max(self._requests)]
    request.reads.append(read_index._PendingRead(request.deadline, done))


def _answer_every_request(self: ReadIndex, message: FollowerReadReply) -> None:
    _on_read_reply(self, structs.replace(message, request=max(self._requests, default=0)))


def _count_as_acknowledgement(self: ReadIndex, peer: str, message: FollowerReadRequest) -> None:
    if self._rounds and type(message) is FollowerReadRequest:
        self.on_probe_ack(peer, ReadProbeAck(message.term, max(self._rounds)))
    _on_request(self, peer, message)


def _extend_the_lease(self: ReadIndex, peer: str, message: FollowerReadRequest) -> None:
    if type(message) is FollowerReadRequest and confirms_leader(self._core, peer, message.term):
        self.lease.extend(self._core.monotonic())
    _on_request(self, peer, message)


def _commit_any_entry(core: Core, reply: FollowerReadReply) -> None:
    core.committed = max(core.committed, min(reply.index, core.log.last_index))


# -- membership
_use = Core.use_configuration


def _vote_always(self: Core, configuration: Configuration) -> bool:
    changed = _use(self, configuration)
    self.is_voter = True
    return changed


def _accept_earlier_incarnation(self: Replication, peer: str, message: AppendReply) -> None:
    if peer in self.progress:
        self.progress[peer].joined_sequence = 0
    _on_reply(self, peer, message)


# -- readmission
_readmitted = Configuration._readmitted
_set_aside = DataDirectory.set_aside


def _a_voter_at_once(self: Configuration, change: Readmit) -> Configuration:
    changed = _readmitted(self, change)
    members = (replace(member, voter=True, promote=False) if member.promote else member for member in changed.members)
    return replace(changed, members=tuple(members))


def _under_the_old_id(self: DataDirectory, new_disk_id: str, notes: bytes) -> str:
    before = self.identity
    path = _set_aside(self, new_disk_id, notes)
    self._set_identity(before._replace(log_id=""))
    return path


GUARDS: Final[dict[str, GuardSwitch]] = {
    "fsync": GuardSwitch(
        "entries acknowledged from memory are lost in a power cut",
        (TimedLog, "durable_sequence", property(lambda log: log.sequence)),
        (TimedLog, "durable_index", property(lambda log: log.last_index)),
        (TimedLog, "sync", lambda _log: None),
    ),
    "follower-durability": GuardSwitch(
        "a follower acknowledges entries that are not durable", (DurabilityGuard, "reply", _reply_at_once)
    ),
    "leader-durability": GuardSwitch(
        "a leader counts its own copy of an entry before it is on its disk",
        (DurabilityGuard, "_update_match_index", _count_own_copy_at_once),
    ),
    "alone-first-entry": GuardSwitch(
        "a sole voter commits its first entry from memory",
        (DurabilityGuard, "on_elected", lambda _self: None),
    ),
    "vote-sync": GuardSwitch(
        "a node forgets its vote and votes again in the same term",
        (JournalAdapter, "setCurrentTerm", _set_term_unsynced),
    ),
    "acknowledged-term": GuardSwitch(
        "acknowledgements from the leader's earlier term count once its log is durable",
        (DurabilityGuard, "on_durable", _count_acks_of_any_term),
        (DurabilityGuard, "on_acknowledged", _keep_acknowledged),
    ),
    "stale-replies": GuardSwitch(
        "an acknowledgement from an earlier term counts in the current one",
        (Replication, "on_reply", _accept_every_reply),
    ),
    "truncation": GuardSwitch(
        "a late append truncates entries that match and were acknowledged",
        (AppendGuard, "_compare", _truncate_always),
    ),
    "commit-clip": GuardSwitch(
        "a tail that was never compared with the leader's is committed",
        (AppendGuard, "_acknowledge", _acknowledge_unclipped),
    ),
    "lanes": GuardSwitch(
        "heartbeats wait behind a large entry for so long that the leader is deposed",
        (Network, "_urgent", staticmethod(lambda _message: False)),
    ),
    "pre-vote": GuardSwitch(
        "a node that was cut off comes back with a higher term and deposes the leader",
        (ElectionGuard, "_start_pre_vote", _campaign_at_once),
        (ElectionGuard, "has_leader_contact", property(lambda _: False)),
    ),
    "stickiness": GuardSwitch(
        "a node that has lost contact with the leader deposes it",
        (ElectionGuard, "on_pre_vote", _grant_always),
        (ElectionGuard, "has_leader_contact", property(lambda _: False)),
    ),
    "vote-count": GuardSwitch(
        "a repeated message counts as a second vote", (ElectionGuard, "on_vote", _count_every_vote)
    ),
    "restart-vote": GuardSwitch(
        "a voter that has lost unsynced entries helps to elect a leader that lacks them",
        (RestartGuard, "is_sufficient", lambda _self, _grants: True),
    ),
    "restart-match": GuardSwitch(
        "a follower that has lost acknowledged entries never gets them again",
        (Replication, "_reset", _reset_above_match),
    ),
    "term-notice": GuardSwitch("a node with a higher term cannot rejoin", (ElectionGuard, "on_term_notice", ignore)),
    "snapshot-newer": GuardSwitch(
        "an older snapshot replaces acknowledged entries",
        (SnapshotReceiver, "_is_needed", lambda _self, _index, _term: True),
    ),
    "snapshot-durable": GuardSwitch(
        "a snapshot replaces log and state before its file is on the disk",
        (IncomingSnapshot, "sync", lambda _self: None),
    ),
    "read-majority": GuardSwitch("a deposed leader answers reads", (ReadIndex, "_confirm", _confirm_at_once)),
    "read-own-entry": GuardSwitch(
        "a new leader reads before it knows what is committed", (ReadIndex, "_start_round", _start_without_own_entry)
    ),
    "follower-read-leader": GuardSwitch(
        "a former leader gives a follower its own commit index",
        (read_index, "confirms_leader", _confirm_on_any_node),
    ),
    "follower-read-own-entry": GuardSwitch(
        "a new leader answers a follower before it knows what is committed",
        (read_index, "confirms_leader", _confirm_without_own_entry),
    ),
    "follower-read-term": GuardSwitch(
        "a follower that has voted in a later term confirms its former leader",
        (read_index, "confirms_leader", _confirm_in_any_term),
        (ReadIndex, "_request_read_index", _ask_the_former_leader),
    ),
    "follower-read-voter": GuardSwitch(
        "a learner's request confirms a deposed leader", (read_index, "confirms_leader", _confirm_for_any_member)
    ),
    "follower-read-majority": GuardSwitch(
        "one follower confirms a deposed leader, although the two are not a majority",
        (read_index, "confirms_leader", _confirm_without_majority),
    ),
    "follower-read-order": GuardSwitch(
        "a read joins a request that was sent before it began", (ReadIndex, "barrier", _join_the_last_request)
    ),
    "follower-read-number": GuardSwitch(
        "the reply to an earlier request answers a later one", (ReadIndex, "on_reply", _answer_every_request)
    ),
    "follower-read-round": GuardSwitch(
        "a delayed request confirms the reads of a deposed leader",
        (ReadIndex, "on_request", _count_as_acknowledgement),
    ),
    "follower-read-lease": GuardSwitch(
        "a delayed request gives a deposed leader a lease", (ReadIndex, "on_request", _extend_the_lease)
    ),
    "follower-read-commit": GuardSwitch(
        "a follower commits its own entry at the read index, although the leader has another",
        (read_index, "learn_commit", _commit_any_entry),
    ),
    "read-bound": GuardSwitch(
        "a node that is cut off keeps serving bounded reads",
        (Gates, "_bounded", lambda self, _bound_s, done: self._local(done)),
    ),
    "read-token": GuardSwitch(
        "a lagging node does not wait for the entry that a read token covers",
        (Gates, "_at_least", lambda self, _index, done: done(self._now_ms, None)),
    ),
    "expiry-log": GuardSwitch(
        "a read sees a key as expired by the local clock, and a write in flight brings the key back",
        (Keyspace, "observe_expiry", lambda _self, _at_ms: None),
    ),
    "expiry-time": GuardSwitch(
        "each leader uses its own wall clock, so keys expire early or late by the clock skew",
        (LeaderTime, "_adopt_sample", _trust_own_clock),
    ),
    "lease-margin": GuardSwitch(
        "a leader with a slow clock serves reads after its voters may vote again",
        (Lease, "length_s", property(lambda self: self._core.timing.election_min_s)),
    ),
    "lease-transfer": GuardSwitch(
        "a leader that transferred leadership serves reads while its successor writes",
        (Lease, "revoke_for_term", lambda _self: None),
    ),
    "lease-restart": GuardSwitch(
        "a voter that restarted helps to elect another leader during a lease",
        (ElectionGuard, "__init__", _forget_the_leader),
    ),
    "member-own-entry": GuardSwitch(
        "a new leader changes the voters before it knows the latest committed configuration",
        (Membership, "_has_committed_in_term", True),
    ),
    "member-rollback": GuardSwitch(
        "a node uses a configuration that was truncated", (Membership, "on_truncated", lambda _self, _index: None)
    ),
    "member-one-change": GuardSwitch(
        "a second change of the voters begins before the first is committed", (Membership, "busy", False)
    ),
    "member-snapshot": GuardSwitch(
        "a snapshot contains a configuration that may never be committed",
        (Membership, "for_snapshot", Membership.latest),
    ),
    "member-leader": GuardSwitch(
        "a leader removes itself, but still counts itself toward the quorum",
        (Membership, "_check_leader", lambda _self, _removed: None),
    ),
    "member-disk": GuardSwitch(
        "a node that lost its disk is accepted as the same member",
        (Membership, "admit", lambda *_: ""),
    ),
    "member-reply": GuardSwitch(
        "an acknowledgement from a member's earlier incarnation hides entries that the new one lacks",
        (Replication, "on_reply", _accept_earlier_incarnation),
    ),
    "member-vote": GuardSwitch(
        "a non-member or a learner campaigns and counts itself", (Core, "use_configuration", _vote_always)
    ),
    "repair-learner": GuardSwitch(
        "a node whose disk was damaged is a voter again at once",
        (Configuration, "_readmitted", _a_voter_at_once),
    ),
    "repair-disk": GuardSwitch(
        "a node whose disk was damaged restarts empty under its old disk id",
        (DataDirectory, "set_aside", _under_the_old_id),
    ),
    "lost-log": GuardSwitch(
        "a node whose log was removed, or replaced by an older one, does not report the loss",
        (DataDirectory, "lost_log", ""),
    ),
    "repair-strangers": GuardSwitch(
        "links to a damaged node stay open under a configuration that would not admit it",
        (Membership, "_recheck_peers", lambda _self: None),
    ),
    "repair-own": GuardSwitch(
        "a node whose disk was damaged votes under a replayed configuration that names its earlier incarnation",
        (Core, "is_own_disk", lambda _self, _disk: True),
    ),
    "repair-standing": GuardSwitch(
        "a node whose disk was damaged is admitted because of an uncommitted configuration in which it has no vote",
        (Membership, "voter_configuration_index", Membership.index),
        (Membership, "_is_later_than", lambda *_: False),
    ),
    "stall": GuardSwitch(
        "a leader with a stalled disk remains the leader, and nothing is committed",
        (StallGuard, "tick", lambda _self: None),
    ),
    "pulse": GuardSwitch(
        "a node that is running a long command is considered dead",
        (HeartbeatThread, "beat", lambda _self, _worked_s, _send: None),
    ),
    "sessions": GuardSwitch("a retried write is applied twice", (Sessions, "find", _run_again)),
}


@contextmanager
def switched_off(names: Iterable[str], guards: Mapping[str, GuardSwitch] = GUARDS) -> Iterator[None]:
    """Disable the named safety checks (keys of ``guards``) inside the ``with`` block."""
    with ExitStack() as stack:
        for name in names:
            for owner, attribute, replacement in guards[name].replacements:
                stack.enter_context(mock.patch.object(owner, attribute, replacement))
        yield

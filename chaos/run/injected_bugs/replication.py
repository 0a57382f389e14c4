"""Injected bugs in the log, in reads, and in the forwarding and retrying of requests."""

from __future__ import annotations

from typing import Any, Final, TypeAlias
from unittest import mock

from msgspec import structs

from chaos.run.injected_bugs.bug import InjectedBug
from persistence.wal import LogOptions
from raftkv.consensus import replica
from raftkv.consensus.appends import AppendGuard
from raftkv.consensus.engine import configuration
from raftkv.consensus.reads.read_index import Done, ReadIndex
from raftkv.consensus.replication import Progress, Replication
from raftkv.consensus.transport.messages import AppendEntries, ReadIndexReply
from raftkv.errors import NoLeaderError
from raftkv.machine.sessions import Sessions
from raftkv.server.reads import gates
from raftkv.server.writes import forward_protocol, forward_session

# ---------------------------------------------------------------- disks and logs
_check_options = LogOptions.__post_init__


def _sync_every_second(self: LogOptions) -> None:
    _check_options(self)
    object.__setattr__(self, "fsync", "everysec")


_append = Replication._append


def _count_sent_as_replicated(self: Replication, peer: str, progress: Progress, entries: Any, now: float) -> bool:
    sent = _append(self, peer, progress, entries, now)
    if sent and entries:
        self._durability.on_acknowledged(peer, entries[-1][1])
    return sent


_compare = AppendGuard._compare


def _compare_indices(self: AppendGuard, peer: str, message: AppendEntries) -> None:
    log = self._core.log
    new = [entry for entry in message.entries if entry[1] > log.last_index]
    prev = message.prev_index + len(message.entries) - len(new)
    if prev > message.prev_index and log.term_at(message.prev_index) == message.prev_term:
        message = structs.replace(message, entries=new, prev_index=prev, prev_term=log.term_at(prev) or 0)
    _compare(self, peer, message)


# ---------------------------------------------------------------- reads
_confirm = ReadIndex._confirm
_start_round = ReadIndex._start_round
_on_reply = ReadIndex.on_reply
_barrier = ReadIndex.barrier
_cached_replies: list[tuple[ReadIndexReply, float]] = []


def _confirm_at_once(self: ReadIndex, number: int, waiting: Any) -> None:
    waiting.acks.update(self._core.peers)
    _confirm(self, number, waiting)


def _never_step_down(*, heartbeat_s: float, fallback_s: float, snapshot_file: str | None) -> Any:
    return configuration(heartbeat_s=heartbeat_s, fallback_s=max(fallback_s, 30.0), snapshot_file=snapshot_file)


def _start_without_own_entry(self: ReadIndex) -> None:
    core = self._core
    with mock.patch.object(type(core.log), "term_at", return_value=core.term):
        _start_round(self)


def _cache_reply(self: ReadIndex, message: ReadIndexReply) -> None:
    if message.index:
        _cached_replies[:] = [(message, self._core.monotonic())]
    _on_reply(self, message)


def _use_cached_reply(self: ReadIndex, done: Done) -> None:
    core = self._core
    for message, at in _cached_replies:
        if not core.is_leader and core.monotonic() - at < core.timing.election_min_s:
            self._when_applied(message.index, message.now_ms, done)
            return
    _barrier(self, done)


def _read_without_leader(self: ReadIndex, done: Done) -> None:
    if self._core.engine.leader_id:
        _barrier(self, done)
    else:
        done(self._core.wall_ms(), None)


# ---------------------------------------------------------------- requests and replies
ForwardSession: TypeAlias = forward_session.ForwardSession
_on_forwarded_reply = ForwardSession.on_response


def _match_replies_in_order(self: ForwardSession, answer: forward_protocol.Response) -> bool:
    answer.number = next(iter(self._open), answer.number)
    return _on_forwarded_reply(self, answer)


def _refuse_in_flight(self: ForwardSession, _peer: str) -> None:
    for batch in list(self.pending.values()):
        self._fail(batch, NoLeaderError("the link to the leader broke; nothing was done"))


BUGS: Final[dict[str, InjectedBug]] = {
    "syncs-later": InjectedBug(
        "writes are acknowledged before fsync, which follows within a second",
        "NATS, etcd",
        [(LogOptions, "__post_init__", _sync_every_second)],
        "append",
        "power",
        "list",
    ),
    "counts-what-was-sent": InjectedBug(
        "a leader counts sent entries as replicated and commits without a quorum",
        "RedisRaft",
        [(Replication, "_append", _count_sent_as_replicated)],
        "append",
        "partition-leader",
        "list",
    ),
    "compares-indices": InjectedBug(
        "a follower skips an entry if it has one at that index, whatever its term",
        "PySyncObj",
        [(AppendGuard, "_compare", _compare_indices)],
        "append",
        "partition-leader",
        "list",
    ),
    "reads-locally": InjectedBug(
        "every node serves reads from its local state",
        "etcd",
        [(gates.Gates, "_barrier", gates.Gates._local)],
        "register",
        "partition-follower",
        "register",
    ),
    "leads-for-ever": InjectedBug(
        "an isolated leader does not step down for 30 s and serves reads without confirming its leadership",
        "PySyncObj, Consul",
        [(ReadIndex, "_confirm", _confirm_at_once), (replica, "configuration", _never_step_down)],
        "register",
        "partition-leader",
        "register",
    ),
    "reads-too-soon": InjectedBug(
        "a new leader reads before an entry of its own term is committed",
        "RedisRaft, etcd",
        [(ReadIndex, "_start_round", _start_without_own_entry)],
        "register",
        "transfer",
        "register",
    ),
    "keeps-read-index": InjectedBug(
        "a follower reuses an earlier ReadIndex reply for later reads",
        "folklore",
        [(ReadIndex, "on_reply", _cache_reply), (ReadIndex, "barrier", _use_cached_reply)],
        "register",
        "slow",
        "register",
    ),
    "reads-before-replay": InjectedBug(
        "a restarted node without a known leader serves reads before it has replayed its log",
        "RedisRaft",
        [(ReadIndex, "barrier", _read_without_leader)],
        "register",
        "kill-all",
        "register",
    ),
    "repeats-writes": InjectedBug(
        "a retried write is applied twice",
        "RedisRaft, jetcd",
        [(Sessions, "find", lambda _self, _run, _now_ms: None)],
        "retries",
        "kill-leader",
        "list",
    ),
    "refuses-what-is-done": InjectedBug(
        "an indeterminate write is reported as a definite failure",
        "RedisRaft",
        [(ForwardSession, "link_broke", _refuse_in_flight)],
        "set",
        "kill-leader",
        "set",
    ),
    "crosses-replies": InjectedBug(
        "a follower matches the leader's replies to requests by order instead of by id",
        "RedisRaft",
        [(ForwardSession, "on_response", _match_replies_in_order)],
        "pipelines",
        "pause-leader",
        "register",
    ),
}

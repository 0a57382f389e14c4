"""Injected bugs that ``raftkv chaos`` must detect. They show that the checkers can fail, so that a valid result means
something.

Each bug is modelled on a real bug of a similar system. It replaces a method or a global of the product on every node
before the node starts (:attr:`chaos.cluster.Cluster.patches`), so the product needs no hook for it. If the product
changes so that a replacement no longer fits, the node exits immediately with an error.

Three well-known bugs are missing because raftkv detects them and halts before it can send a wrong reply. Each is
represented by a related bug:

- Truncating matching entries on a duplicate AppendEntries (the journal never truncates committed entries):
  ``compares-indices``.
- Forgetting a vote across a restart (two leaders of one term halt when they meet, and a log with decreasing terms is
  rejected): ``reads-before-replay``.
- Accepting a ReadIndex reply from another term (a deposed leader does not reply to ReadIndex requests):
  ``keeps-read-index``.
"""

from __future__ import annotations

import inspect
import sys
import time
import zlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final, TypeAlias
from unittest import mock

from msgspec import structs

from chaos.patches import inject
from persistence.wal import LogOptions
from raftkv.commands.registry import Argv, Context
from raftkv.consensus import replica
from raftkv.consensus.appends import AppendGuard
from raftkv.consensus.engine import configuration
from raftkv.consensus.reads.read_index import Done, ReadIndex
from raftkv.consensus.replication import Progress, Replication
from raftkv.consensus.transport.messages import AppendEntries, ReadIndexReply
from raftkv.errors import NoLeaderError
from raftkv.eventual import cells, contents, store
from raftkv.eventual.capture import Capture
from raftkv.eventual.cells import Cell, NumberCodec
from raftkv.eventual.entries import Entry
from raftkv.eventual.operations import Operation, Payload, TtlChange
from raftkv.eventual.timestamps import REPLICA_BYTES, HybridClock, Timestamp, VersionVector
from raftkv.machine import machine
from raftkv.machine.batch import Group
from raftkv.machine.machine import StateMachine
from raftkv.machine.sessions import Sessions
from raftkv.machine.shards import state as shard_state
from raftkv.machine.transactions import run_transaction
from raftkv.machine.watches import Watches
from raftkv.protocol.replies import OK, Reply
from raftkv.server.eventual import fence
from raftkv.server.reads import gates
from raftkv.server.writes import forward_protocol, forward_session
from raftkv.store.cold import ColdStore
from raftkv.store.keyspace import Database
from raftkv.store.slots import key_slot

Replacement = tuple[Any, str, Any]
"""The object to patch, the name of its attribute, and the new value."""


@dataclass(frozen=True, slots=True)
class InjectedBug:
    """A bug, and the scenario that exposes it."""

    description: str
    seen_in: str
    """The systems that had this bug or a similar one, or *folklore* for a common mistake."""
    replacements: Sequence[Replacement]
    workload: str
    nemesis: str
    model: str
    """The model whose checker must report a violation, or the name of another check that must fail."""
    runs: int
    """The number of runs within which the bug must be detected."""
    seconds: float = 8.0
    clients: int = 16
    settings: Sequence[tuple[str, Any]] = ()
    """Node settings under which the faulty code runs, however few operations a slow machine completes."""
    shards: int = 1
    tier: bool = False


def inject_bug(name: str) -> None:
    """Inject a bug into this process. Raise TypeError or AttributeError if the patched code has changed."""
    for owner, attribute, replacement in INJECTED_BUGS[name].replacements:
        inject(owner, attribute, replacement)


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


# ---------------------------------------------------------------- state
_pass_time = StateMachine._expire_state
SLICE: Final = 50
_deferred: list[tuple[int, Sequence[Argv]]] = []


def _run_a_slice(host: StateMachine, context: Context, group: Group, commands: Sequence[Argv]) -> Reply:
    """Break atomicity on purpose: run only the first ``SLICE`` commands of a transaction, report the rest as
    successful, and defer them to the next log entry.
    """
    done = run_transaction(host, context, group, commands[:SLICE])
    if isinstance(done, list) and commands[SLICE:]:
        _deferred.append((group.database, commands[SLICE:]))
        done += [OK] * len(commands[SLICE:])
    return done


def _run_deferred(self: StateMachine) -> None:
    _pass_time(self)
    while _deferred:
        database, commands = _deferred.pop(0)
        self.runner.run(Context(self.keyspace, database, self.index), commands)


# ---------------------------------------------------------------- the disk tier
_install, _spill = Database.install, Database.spill
_loaded_from: dict[bytes, Any] = {}


def _remember_stub(self: Database, key: bytes, stub: Any, value: Any) -> bool:
    _loaded_from[key] = stub
    return _install(self, key, stub, value)


def _reuse_stub(self: Database, cold: ColdStore, keys: Any) -> int:
    keys = list(keys)
    spilled = _spill(self, cold, keys)
    for key in keys:
        if key in _loaded_from and self.stored(key) is not None:
            self.bucket(key_slot(key)).put(key, _loaded_from.pop(key))
    return spilled


# ---------------------------------------------------------------- eventual databases
_merge = Cell.merge


def _merge_all(self: Cell, other: Cell, _local: VersionVector, _remote: VersionVector) -> None:
    _merge(self, other, {}, {})


def _show_largest(cell: Cell, numbers: NumberCodec) -> Payload | None:
    alive = [epoch for epoch, item in cell.sums.items() if item.alive]
    largest = sorted(alive, key=lambda epoch: cell.sums[epoch].total)[-1:]
    return cells.visible_value(Cell(cell.writes, {epoch: cell.sums[epoch] for epoch in largest}), numbers)


class _ForgetfulClock(HybridClock):
    """An injected bug: a hybrid logical clock that reuses timestamps after a restart, because it resets its counter but
    keeps the same replica id.
    """

    __slots__ = ()

    def __init__(self, replica: bytes, wall_ms: Callable[[], int]) -> None:
        super().__init__(replica, wall_ms)
        node = sys.argv[sys.argv.index("--id") + 1]
        self.replica = node.encode()[-REPLICA_BYTES:].rjust(REPLICA_BYTES, b"-")

    def observe(self, stamp: Timestamp) -> None:
        """Ignore the timestamp."""

    @property
    def now_ms(self) -> int:
        return self.wall_ms()


_receive_strings = store.Store.receive_strings


def _receive_without_observing(self: store.Store, records: list[bytes], at: int, known: Any, latest_ms: int) -> Any:
    """Keep the fast path for received strings from advancing the clock, as :class:`_ForgetfulClock` does elsewhere."""
    before = self.clock.time
    received = _receive_strings(self, records, at, known, latest_ms)
    self.clock.time = before
    return received


_update = contents.CrdtHash.update
_delete_at = contents.CrdtList.__delitem__
_life = Capture._ttl_change
_longest = inspect.getattr_static(Entry, "at_ms").fget


def _edit_clears_ttl(self: Capture, operation: Operation) -> TtlChange | None:
    if operation.parts and self.entry.deadlines:
        return TtlChange(list(self.entry.deadlines))
    return _life(self, operation)


def _pop_without_removing(self: contents.CrdtHash, field: bytes, *default: Any) -> Any:
    return self.get(field, *default)


def _shortest(self: Entry) -> int:
    return _longest(self) and min(at_ms for at_ms, _ in self.deadlines.values())


def _append_at_head(self: contents.CrdtList, value: bytes) -> None:
    self.appendleft(value)


def _drop_one_in_fifty(self: contents.CrdtHash, changes: Any) -> None:
    _update(self, {field: value for field, value in changes.items() if not self or zlib.crc32(value) % 50})


def _remove_and_drop_tail(self: contents.CrdtList, offset: int) -> None:
    _delete_at(self, offset)
    if self:
        self.pop()


INJECTED_BUGS: Final[dict[str, InjectedBug]] = {
    "syncs-later": InjectedBug(
        "writes are acknowledged before fsync, which follows within a second",
        "NATS, etcd",
        [(LogOptions, "__post_init__", _sync_every_second)],
        "append",
        "power",
        "list",
        runs=3,
    ),
    "counts-what-was-sent": InjectedBug(
        "a leader counts sent entries as replicated and commits without a quorum",
        "RedisRaft",
        [(Replication, "_append", _count_sent_as_replicated)],
        "append",
        "partition-leader",
        "list",
        runs=3,
    ),
    "compares-indices": InjectedBug(
        "a follower skips an entry if it has one at that index, whatever its term",
        "PySyncObj",
        [(AppendGuard, "_compare", _compare_indices)],
        "append",
        "partition-leader",
        "list",
        runs=3,
    ),
    "reads-locally": InjectedBug(
        "every node serves reads from its local state",
        "etcd",
        [(gates.Gates, "_barrier", gates.Gates._local)],
        "register",
        "partition-follower",
        "register",
        runs=3,
    ),
    "leads-for-ever": InjectedBug(
        "an isolated leader does not step down for 30 s and serves reads without confirming its leadership",
        "PySyncObj, Consul",
        [(ReadIndex, "_confirm", _confirm_at_once), (replica, "configuration", _never_step_down)],
        "register",
        "partition-leader",
        "register",
        runs=3,
    ),
    "reads-too-soon": InjectedBug(
        "a new leader reads before an entry of its own term is committed",
        "RedisRaft, etcd",
        [(ReadIndex, "_start_round", _start_without_own_entry)],
        "register",
        "transfer",
        "register",
        runs=3,
    ),
    "keeps-read-index": InjectedBug(
        "a follower reuses an earlier ReadIndex reply for later reads",
        "folklore",
        [(ReadIndex, "on_reply", _cache_reply), (ReadIndex, "barrier", _use_cached_reply)],
        "register",
        "slow",
        "register",
        runs=3,
    ),
    "reads-before-replay": InjectedBug(
        "a restarted node without a known leader serves reads before it has replayed its log",
        "RedisRaft",
        [(ReadIndex, "barrier", _read_without_leader)],
        "register",
        "kill-all",
        "register",
        runs=3,
    ),
    "repeats-writes": InjectedBug(
        "a retried write is applied twice",
        "RedisRaft, jetcd",
        [(Sessions, "find", lambda _self, _run, _now_ms: None)],
        "retries",
        "kill-leader",
        "list",
        runs=3,
    ),
    "refuses-what-is-done": InjectedBug(
        "an indeterminate write is reported as a definite failure",
        "RedisRaft",
        [(ForwardSession, "link_broke", _refuse_in_flight)],
        "set",
        "kill-leader",
        "set",
        runs=3,
    ),
    "crosses-replies": InjectedBug(
        "a follower matches the leader's replies to requests by order instead of by id",
        "RedisRaft",
        [(ForwardSession, "on_response", _match_replies_in_order)],
        "pipelines",
        "pause-leader",
        "register",
        runs=3,
    ),
    "expires-by-own-clock": InjectedBug(
        "each node lets keys expire by its own clock, not by the log's",
        "folklore",
        [(machine, "timestamp_of", lambda _entry: time.time_ns() // 1_000_000)],
        "expiry",
        "clock",
        "expiring",
        runs=3,
    ),
    "slices-transactions": InjectedBug(
        "a large transaction is applied in slices, which breaks atomicity",
        "folklore",
        [(machine, "run_transaction", _run_a_slice), (StateMachine, "_expire_state", _run_deferred)],
        "blocks",
        "none",
        "block",
        runs=3,
        seconds=2.0,
    ),
    "ignores-watch": InjectedBug(
        "a transaction commits although a watched key has changed",
        "RedisRaft",
        [(Watches, "unchanged", lambda _self, _watched: True)],
        "register",
        "none",
        "register",
        runs=3,
        seconds=2.0,
    ),
    "merges-removals-away": InjectedBug(
        "merging two replicas resurrects removed elements",
        "AntidoteDB, KeyDB",
        [(Cell, "merge", _merge_all)],
        "cart",
        "kill-follower",
        "cart",
        runs=3,
        settings=[("pending_drain_threshold", 10)],
    ),
    "merges-sums-by-maximum": InjectedBug(
        "a counter returns the maximum of the replicas' counts instead of their sum",
        "AntidoteDB",
        [(contents, "visible_value", _show_largest)],
        "tally",
        "none",
        "tally",
        runs=3,
        seconds=2.0,
    ),
    "stamps-again": InjectedBug(
        "a restarted node reuses timestamps",
        "AntidoteDB",
        [(store, "HybridClock", _ForgetfulClock), (store.Store, "receive_strings", _receive_without_observing)],
        "latest",
        "kill-all",
        "latest",
        runs=3,
        seconds=6.0,
    ),
    "edit-clears-ttl": InjectedBug(
        "editing a container removes its TTL",
        "raftkv",
        [(Capture, "_ttl_change", _edit_clears_ttl)],
        "eventual-ttl",
        "none",
        "eventual-ttl",
        runs=3,
        seconds=2.0,
    ),
    "shortest-ttl-wins": InjectedBug(
        "of concurrent TTLs the shortest wins",
        "folklore",
        [(Entry, "at_ms", property(_shortest))],
        "eventual-ttl",
        "partition-halves",
        "eventual-ttl",
        runs=3,
        seconds=6.0,
    ),
    "lrem-loses-push": InjectedBug(
        "LREM also drops the element that was pushed last",
        "raftkv",
        [(contents.CrdtList, "__delitem__", _remove_and_drop_tail)],
        "eventual-list",
        "none",
        "eventual-list",
        runs=3,
        seconds=2.0,
    ),
    "appends-at-head": InjectedBug(
        "RPUSH puts elements before the existing ones",
        "folklore",
        [(contents.CrdtList, "append", _append_at_head)],
        "eventual-list",
        "none",
        "eventual-list",
        runs=3,
        seconds=2.0,
    ),
    "drops-fields": InjectedBug(
        "one HSET in fifty is acknowledged and not applied",
        "folklore",
        [(contents.CrdtHash, "update", _drop_one_in_fifty)],
        "eventual-hash",
        "none",
        "eventual-hash",
        runs=3,
        seconds=2.0,
    ),
    "keeps-deleted-fields": InjectedBug(
        "HDEL is acknowledged and the field stays",
        "folklore",
        [(contents.CrdtHash, "pop", _pop_without_removing)],
        "eventual-hash",
        "none",
        "eventual-hash",
        runs=3,
        seconds=2.0,
    ),
    "removed-takes-writes": InjectedBug(
        "a removed member keeps acknowledging writes",
        "raftkv",
        [(fence.WriteFence, "refusal", lambda _self: None)],
        "eventual-hash",
        "members",
        "eventual-hash",
        runs=3,
    ),
    "reuses-stale-record": InjectedBug(
        "a value that was loaded and then changed is spilled to its old record",
        "folklore",
        [(Database, "install", _remember_stub), (Database, "spill", _reuse_stub)],
        "register",
        "none",
        "register",
        runs=3,
        seconds=12.0,
        tier=True,
    ),
    "take-drops-keys": InjectedBug(
        "a shard takes slots over without their keys",
        "folklore",
        [(shard_state, "install_part", lambda _machine, _data, _given_ms, _index: None)],
        "queue",
        "rebalance",
        "queue",
        runs=3,
        shards=2,
    ),
    "give-keeps-keys": InjectedBug(
        "a shard keeps the keys of slots that it has given away",
        "folklore",
        [(shard_state, "drop_slots", lambda _machine, _slots: None)],
        "append",
        "rebalance",
        "ownership",
        runs=3,
        shards=2,
    ),
}

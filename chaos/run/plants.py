"""Bugs that ``raftkv chaos`` must find, one at a time: a judge that cannot say no says nothing by its yes.

Each is a mistake that systems like this one were caught with. It replaces a method or a name of the product in every node of
a cluster, before the node starts (:attr:`chaos.cluster.Cluster.patches`), so that the product needs no hook for it. When the
product changes so that a replacement does not fit any more, the node ends at once and says so.

Three mistakes of the same classes are not here, because nothing wrong can be answered after them: the product notices, and
stops. In the place of *matching entries that are cut off when an append comes again* (the journal cuts nothing that is
committed) stands ``compares-indices``; in that of *a vote that is forgotten over a restart* (two leaders of one term halt when
they meet, and a log whose terms go back is refused) ``reads-before-replay``; and in that of *a read-index reply of another
term* (a leader that is replaced answers no such question) ``keeps-read-index``.
"""

from __future__ import annotations

import inspect
import sys
import time
import zlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final, TypeAlias
from unittest import mock

from persistence.wal import LogOptions
from raftkv.commands.registry import Argv, Context
from raftkv.consensus import replica
from raftkv.consensus.appends import AppendGuard
from raftkv.consensus.engine import configuration
from raftkv.consensus.messages import AppendEntries, ReadIndexReply
from raftkv.consensus.reads import Done, ReadIndex
from raftkv.consensus.replication import Progress, Replication
from raftkv.errors import NoLeaderError
from raftkv.eventual import cells, contents, store
from raftkv.eventual.capture import Capture
from raftkv.eventual.cells import Cell, Numbers
from raftkv.eventual.entries import Entry
from raftkv.eventual.operations import Life, Operation, Payload
from raftkv.eventual.stamps import REPLICA_BYTES, HybridClock, Stamp, Vector
from raftkv.machine import machine
from raftkv.machine.batch import Group
from raftkv.machine.machine import StateMachine
from raftkv.machine.sessions import Sessions
from raftkv.machine.watches import Watches
from raftkv.protocol.replies import OK, Reply
from raftkv.server.eventual import fence
from raftkv.server.reads import gates
from raftkv.server.writes import forward_protocol, forward_session

Replacement = tuple[Any, str, Any]
"""Owner, name, and what stands there instead."""


@dataclass(frozen=True, slots=True)
class Plant:
    """A mistake, and the run that shows it."""

    mistake: str
    seen_in: str
    """Who made it, or one like it; *folklore* for what everybody did once."""
    replacements: Sequence[Replacement]
    workload: str
    nemesis: str
    judge: str
    """The kind of data that must be found wrong."""
    runs: int
    """It is found within so many."""
    seconds: float = 8.0
    clients: int = 16
    settings: Sequence[tuple[str, Any]] = ()
    """Node settings under which the faulty code runs, however few operations a slow machine completes."""


def plant(name: str) -> None:
    """Have this process make the mistake from now on. Raises TypeError or AttributeError when the product has changed."""
    for owner, attribute, replacement in PLANTS[name].replacements:
        there = inspect.getattr_static(owner, attribute)
        if callable(there) and _arity(there) != _arity(replacement):
            raise TypeError(f"{name}: {attribute} takes other arguments now")
        mock.patch.object(owner, attribute, replacement).start()


def _arity(function: Callable[..., Any]) -> int:
    return len(inspect.signature(function).parameters)


# ---------------------------------------------------------------- disks and logs
_check_options = LogOptions.__post_init__


def _sync_every_second(self: LogOptions) -> None:
    _check_options(self)
    object.__setattr__(self, "fsync", "everysec")


_append = Replication._append


def _count_what_was_sent(self: Replication, peer: str, progress: Progress, entries: Any, now: float) -> bool:
    sent = _append(self, peer, progress, entries, now)
    if sent and entries:
        self._durability.acknowledged(peer, entries[-1][1])
    return sent


_compare = AppendGuard._compare


def _compare_indices(self: AppendGuard, peer: str, message: AppendEntries) -> None:
    log = self._core.log
    new = [one for one in message.entries if one[1] > log.last_index]
    prev = message.prev_index + len(message.entries) - len(new)
    if prev > message.prev_index and log.term_at(message.prev_index) == message.prev_term:
        message = replace(message, entries=new, prev_index=prev, prev_term=log.term_at(prev) or 0)
    _compare(self, peer, message)


# ---------------------------------------------------------------- reads
_confirm = ReadIndex._confirm
_start_round = ReadIndex._start_round
_on_answer = ReadIndex.on_reply
_barrier = ReadIndex.barrier
_kept: list[tuple[ReadIndexReply, float]] = []


def _confirm_at_once(self: ReadIndex, number: int, waiting: Any) -> None:
    waiting.acks.update(self._core.peers)
    _confirm(self, number, waiting)


def _lead_on(*, heartbeat_s: float, fallback_s: float, snapshot_file: str | None) -> Any:
    return configuration(heartbeat_s=heartbeat_s, fallback_s=max(fallback_s, 30.0), snapshot_file=snapshot_file)


def _start_without_own_entry(self: ReadIndex) -> None:
    core = self._core
    with mock.patch.object(type(core.log), "term_at", return_value=core.term):
        _start_round(self)


def _keep_answer(self: ReadIndex, message: ReadIndexReply) -> None:
    if message.index:
        _kept[:] = [(message, self._core.monotonic())]
    _on_answer(self, message)


def _use_kept_answer(self: ReadIndex, done: Done) -> None:
    core = self._core
    for message, at in _kept:
        if not core.is_leader and core.monotonic() - at < core.timing.election_min_s:
            self._when_applied(message.index, message.now_ms, done)
            return
    _barrier(self, done)


def _answer_without_leader(self: ReadIndex, done: Done) -> None:
    if self._core.engine.leader_id:
        _barrier(self, done)
    else:
        done(self._core.wall_ms(), None)


# ---------------------------------------------------------------- requests and replies
ForwardSession: TypeAlias = forward_session.ForwardSession
_on_forwarded_answer = ForwardSession.on_answer


def _answer_in_order(self: ForwardSession, answer: forward_protocol.Answer) -> bool:
    answer.number = next(iter(self._open), answer.number)
    return _on_forwarded_answer(self, answer)


def _refuse_in_flight(self: ForwardSession, _peer: str) -> None:
    for batch in list(self.pending.values()):
        self._fail(batch, NoLeaderError("the link to the leader broke; nothing was done"))


# ---------------------------------------------------------------- state
_pass_time = StateMachine._pass_time
_run_transaction = StateMachine._run_transaction
SLICE: Final = 50
_left: list[tuple[int, Sequence[Argv]]] = []


def _run_a_slice(self: StateMachine, context: Context, group: Group, commands: Sequence[Argv]) -> Reply:
    """The rest comes with the next entry."""
    done = _run_transaction(self, context, group, commands[:SLICE])
    if isinstance(done, list) and commands[SLICE:]:
        _left.append((group.database, commands[SLICE:]))
        done += [OK] * len(commands[SLICE:])
    return done


def _run_what_is_left(self: StateMachine) -> None:
    _pass_time(self)
    while _left:
        database, commands = _left.pop(0)
        self.runner.run(Context(self.keyspace, database, self.index), commands)


# ---------------------------------------------------------------- eventual databases
_merge = Cell.merge


def _merge_all(self: Cell, other: Cell, _mine: Vector, _theirs: Vector) -> None:
    _merge(self, other, {}, {})


def _show_largest(cell: Cell, numbers: Numbers) -> Payload | None:
    alive = [epoch for epoch, one in cell.sums.items() if one.alive]
    largest = sorted(alive, key=lambda epoch: cell.sums[epoch].total)[-1:]
    return cells.shown(Cell(cell.writes, {epoch: cell.sums[epoch] for epoch in largest}), numbers)


class _ForgetfulClock(HybridClock):
    """Counts from one at each start, for a replica that is always the same."""

    __slots__ = ()

    def __init__(self, replica: bytes, wall_ms: Callable[[], int]) -> None:
        super().__init__(replica, wall_ms)
        node = sys.argv[sys.argv.index("--id") + 1]
        self.replica = node.encode()[-REPLICA_BYTES:].rjust(REPLICA_BYTES, b"-")

    def meet(self, stamp: Stamp) -> None:
        """It is not looked at."""

    @property
    def now_ms(self) -> int:
        return self.wall_ms()


_update = contents.Hash.update
_delete_at = contents.Elements.__delitem__
_life = Capture._life
_longest = inspect.getattr_static(Entry, "at_ms").fget


def _edit_clears_ttl(self: Capture, operation: Operation) -> Life | None:
    if operation.parts and self.entry.deadlines:
        return Life(list(self.entry.deadlines))
    return _life(self, operation)


def _pop_without_removing(self: contents.Hash, field: bytes, *default: Any) -> Any:
    return self.get(field, *default)


def _shortest(self: Entry) -> int:
    return _longest(self) and min(at_ms for at_ms, _ in self.deadlines.values())


def _append_at_head(self: contents.Elements, value: bytes) -> None:
    self.appendleft(value)


def _drop_one_in_fifty(self: contents.Hash, changes: Any) -> None:
    _update(self, {field: value for field, value in changes.items() if not self or zlib.crc32(value) % 50})


def _remove_and_drop_tail(self: contents.Elements, offset: int) -> None:
    _delete_at(self, offset)
    if self:
        self.pop()


PLANTS: Final[dict[str, Plant]] = {
    "syncs-later": Plant(
        "writes are acknowledged when they are written, and synced within a second", "NATS, etcd",
        [(LogOptions, "__post_init__", _sync_every_second)],
        "append", "power", "list", runs=3,
    ),
    "counts-what-was-sent": Plant(
        "a leader takes what it has sent for received, and acknowledges alone", "RedisRaft",
        [(Replication, "_append", _count_what_was_sent)],
        "append", "partition-leader", "list", runs=3,
    ),
    "compares-indices": Plant(
        "a follower takes an entry for known when it has one of that index, of whatever term", "PySyncObj",
        [(AppendGuard, "_compare", _compare_indices)],
        "append", "partition-leader", "list", runs=3,
    ),
    "reads-locally": Plant(
        "every node answers reads from what it has", "etcd",
        [(gates.Gates, "_barrier", gates.Gates._local)],
        "register", "partition-follower", "register", runs=3,
    ),
    "leads-for-ever": Plant(
        "a leader that is cut off leads on for half a minute, and reads without asking whether it still leads", "PySyncObj, Consul",
        [(ReadIndex, "_confirm", _confirm_at_once), (replica, "configuration", _lead_on)],
        "register", "partition-leader", "register", runs=3,
    ),
    "reads-too-soon": Plant(
        "a new leader reads before an entry of its own term is committed", "RedisRaft, etcd",
        [(ReadIndex, "_start_round", _start_without_own_entry)],
        "register", "transfer", "register", runs=3,
    ),
    "keeps-read-index": Plant(
        "a follower takes the leader's answer to an earlier read for later ones, too", "folklore",
        [(ReadIndex, "on_reply", _keep_answer), (ReadIndex, "barrier", _use_kept_answer)],
        "register", "slow", "register", runs=3,
    ),
    "reads-before-replay": Plant(
        "a node that has just started, and knows no leader yet, answers reads before it has replayed its log", "RedisRaft",
        [(ReadIndex, "barrier", _answer_without_leader)],
        "register", "kill-all", "register", runs=3,
    ),
    "repeats-writes": Plant(
        "a write that is sent again is done again", "RedisRaft, jetcd",
        [(Sessions, "find", lambda _self, _run, _now_ms: None)],
        "retries", "kill-leader", "list", runs=3,
    ),
    "refuses-what-is-done": Plant(
        "a write whose outcome nobody knows is refused, as if nothing had been done", "RedisRaft",
        [(ForwardSession, "link_broke", _refuse_in_flight)],
        "set", "kill-leader", "set", runs=3,
    ),
    "crosses-replies": Plant(
        "a follower takes the leader's answers in the order in which it has asked", "RedisRaft",
        [(ForwardSession, "on_answer", _answer_in_order)],
        "pipelines", "pause-leader", "register", runs=3,
    ),
    "expires-by-own-clock": Plant(
        "each node lets keys expire by its own clock, not by the log's", "folklore",
        [(machine, "stamp_of", lambda _entry: time.time_ns() // 1_000_000)],
        "expiry", "clock", "expiring", runs=3,
    ),
    "slices-transactions": Plant(
        "a large transaction is done in slices, so that others need not wait", "folklore",
        [(StateMachine, "_run_transaction", _run_a_slice), (StateMachine, "_pass_time", _run_what_is_left)],
        "blocks", "none", "block", runs=3, seconds=2.0,
    ),
    "ignores-watch": Plant(
        "a transaction is done although a watched key has changed", "RedisRaft",
        [(Watches, "unchanged", lambda _self, _watched: True)],
        "register", "none", "register", runs=3, seconds=2.0,
    ),
    "merges-removals-away": Plant(
        "when two nodes join what they have, what one has removed comes back", "AntidoteDB, KeyDB",
        [(Cell, "merge", _merge_all)],
        "cart", "kill-follower", "cart", runs=3, settings=[("pending_drain_threshold", 10)],
    ),
    "merges-sums-by-maximum": Plant(
        "of what several nodes have counted, the largest is shown, not the sum", "AntidoteDB",
        [(contents, "shown", _show_largest)],
        "tally", "none", "tally", runs=3, seconds=2.0,
    ),
    "stamps-again": Plant(
        "a node that starts again gives stamps that it has given before", "AntidoteDB",
        [(store, "HybridClock", _ForgetfulClock)],
        "latest", "kill-all", "latest", runs=3, seconds=6.0,
    ),
    "edit-clears-ttl": Plant(
        "editing a container removes its TTL", "raftkv",
        [(Capture, "_life", _edit_clears_ttl)],
        "eventual-ttl", "none", "eventual-ttl", runs=3, seconds=2.0,
    ),
    "shortest-ttl-wins": Plant(
        "of concurrent TTLs the shortest wins", "folklore",
        [(Entry, "at_ms", property(_shortest))],
        "eventual-ttl", "partition-halves", "eventual-ttl", runs=3, seconds=6.0,
    ),
    "lrem-loses-push": Plant(
        "LREM also drops the element that was pushed last", "raftkv",
        [(contents.Elements, "__delitem__", _remove_and_drop_tail)],
        "eventual-list", "none", "eventual-list", runs=3, seconds=2.0,
    ),
    "appends-at-head": Plant(
        "RPUSH puts elements before the existing ones", "folklore",
        [(contents.Elements, "append", _append_at_head)],
        "eventual-list", "none", "eventual-list", runs=3, seconds=2.0,
    ),
    "drops-fields": Plant(
        "one HSET in fifty is acknowledged and not applied", "folklore",
        [(contents.Hash, "update", _drop_one_in_fifty)],
        "eventual-hash", "none", "eventual-hash", runs=3, seconds=2.0,
    ),
    "keeps-deleted-fields": Plant(
        "HDEL is acknowledged and the field stays", "folklore",
        [(contents.Hash, "pop", _pop_without_removing)],
        "eventual-hash", "none", "eventual-hash", runs=3, seconds=2.0,
    ),
    "removed-takes-writes": Plant(
        "a removed member goes on acknowledging writes", "raftkv",
        [(fence.WriteFence, "refusal", lambda _self: None)],
        "eventual-hash", "members", "eventual-hash", runs=3,
    ),
}  # fmt: skip

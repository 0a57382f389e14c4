"""The workloads of a sharded cluster. Their keys are spread over the slots, and move while clients use them.

Registers, counters, lists and transactions are recorded as a history, which must be linearizable
(:mod:`chaos.checkers.linearizability`). That also shows that no write is lost or applied twice. The other workloads check
each reply as it arrives.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from random import Random
from typing import Any, Final, Protocol

from chaos.checkers.linearizability import check
from chaos.history import NEVER, Action, Model, Operation, Outcome
from chaos.sim.checkers.history import History
from chaos.sim.checkers.invariants import Violation
from chaos.sim.profiles import Profile
from chaos.sim.shards.checkers import Ownership
from chaos.sim.shards.client import Cluster, SimClient
from chaos.sim.shards.group import ShardGroup
from chaos.sim.workloads.blocking import Delivery, JobQueueChecker
from raftkv.client.block_timeouts import blocking_timeout_s
from raftkv.client.errors import ConnectionLostError, WatchError
from raftkv.client.requests import Request, RequestKind
from raftkv.client.router import OVERTAKEN
from raftkv.errors import BusyError, NoLeaderError, RaftKVError, UnknownOutcomeError
from raftkv.store.slots import key_slot

MODELS: Final[dict[bytes, Model]] = {
    b"register": "register",
    b"counter": "counter",
    b"tally": "counter",
    b"list": "list",
    b"{pair}": "register",
}
"""The keys of the recorded history. ``{pair}`` stands for two keys that every transaction sets to the same value."""
PAIR: Final = (b"{pair}a", b"{pair}b")
WATCHED: Final = b"{pair}watched"
EXPIRING: Final = tuple(b"{expiring}%d" % number for number in range(16))
TTL_STEPS_MS: Final = (10, 30)
QUEUE: Final = b"jobs"
FLUSHED_TAG: Final = b"{flushed}"
FLUSHED_DATABASE: Final = 1
PIPELINED: Final = (b"{register}n", b"{counter}n", b"{list}n")
UNKNOWN: Final = object()
"""The reply to a write whose outcome is unknown."""
REFUSED: Final = object()
"""The reply to a request that is bound to a shard or a connection, and that definitely did not run there."""
HOT_SLOTS: Final = tuple(key_slot(key) for key in (*MODELS, EXPIRING[0], QUEUE, FLUSHED_TAG))


class World(Cluster, Protocol):
    """The parts of the simulation that the workloads use."""

    label: str
    profile: Profile
    history: History
    ownership: Ownership
    draining: bool

    def query(self, database: int, key: bytes, argv: list[bytes]) -> Any: ...


class ShardClient:
    """Base class of clients that run one operation at a time, with random pauses between."""

    def __init__(self, world: World, name: str, *, has_sessions: bool = True, database: int = 0) -> None:
        self.world = world
        self.name = name
        self.rng = Random(f"{world.label}/{name}")  # noqa: S311 -- seeded on purpose
        self.client = SimClient(world, self.rng, database)
        self._write_kind = RequestKind.WRITE if has_sessions else RequestKind.OTHER
        self.busy = False

    def next(self) -> None:
        """Start the next operation."""
        raise NotImplementedError

    def pause(self, mean_s: float) -> None:
        """Schedule the next operation after a random pause."""
        self.busy = False
        self.world.scheduler.after(mean_s * self.rng.expovariate(1.0), self._resume)

    def _resume(self) -> None:
        if not self.world.draining:
            self.busy = True
            self.next()

    def read(self, argv: list[bytes], done: Callable[[Any], None]) -> None:
        self._send(self.client.run, Request([argv], RequestKind.READ), done)

    def write(self, commands: Sequence[list[bytes]], done: Callable[[Any], None]) -> None:
        """Send a command, or several as a transaction. Without sessions, the reply may be UNKNOWN."""
        request = Request(commands, self._write_kind, len(commands) > 1, blocking_timeout_s(commands[0]))
        self._send(self.client.run, request, done, () if request.kind is RequestKind.WRITE else (UnknownOutcomeError,))

    def watch(self, key: bytes, done: Callable[[Any], None]) -> None:
        self._send(self.client.watch, Request([[b"WATCH", key]], RequestKind.READ), done)

    def commit(self, commands: Sequence[list[bytes]], done: Callable[[Any], None]) -> None:
        """Send the transaction that follows :meth:`watch`. The reply may be REFUSED or UNKNOWN."""
        errors = (WatchError, NoLeaderError, ConnectionLostError, UnknownOutcomeError)
        self._send(self.client.commit, Request(commands, RequestKind.WRITE, atomic=True), done, errors)

    def _send(
        self,
        operation: Callable[[Sequence[Request], Callable[[], None]], None],
        request: Request,
        done: Callable[[Any], None],
        errors: tuple[type[RaftKVError], ...] = (),
    ) -> None:
        operation([request], lambda: done(self._outcome(request, errors)))

    def _outcome(self, request: Request, errors: tuple[type[RaftKVError], ...]) -> Any:
        """Count a request and return its reply. One of ``errors`` becomes REFUSED or UNKNOWN; others are violations."""
        history, reply = self.world.history, request.reply
        if isinstance(reply, errors):
            history.unknown += not reply.definite
            return REFUSED if reply.definite else UNKNOWN
        if any(isinstance(item, RaftKVError) for item in (reply if isinstance(reply, list) else [reply])):
            raise Violation("reply", f"{request.commands[0]} at {self.client.node.id} was answered {reply!r}")
        if request.kind is RequestKind.READ:
            history.reads += 1
        else:
            history.acknowledged += 1
        return reply


# -- registers, counters, lists and transactions
def _read_command(key: bytes) -> list[bytes]:
    return [b"MGET", *PAIR] if key == b"{pair}" else [b"LRANGE", key, b"0", b"-1"] if key == b"list" else [b"GET", key]


def _value_read(key: bytes, reply: Any) -> Any:
    if key == b"list":
        return [element.decode() for element in reply]
    if key == b"{pair}":
        if reply[0] != reply[1]:
            raise Violation("partial transaction", f"the keys of one transaction hold {reply}")
        reply = reply[0]
    return None if reply is None else int(reply) if MODELS[key] == "counter" else reply.decode()


class RecordedClient(ShardClient):
    """Reads and writes the keys of MODELS, and appends each operation to ``operations``. Every third has no sessions."""

    def __init__(self, world: World, number: int, operations: list[Operation]) -> None:
        super().__init__(world, f"c{number}", has_sessions=number % 3 != 2)
        self._number = number
        self._operations = operations
        self._count = 0
        self._key, self._invoked = b"", 0.0

    def next(self) -> None:
        self._count += 1
        self._key = key = self.rng.choice(list(MODELS))
        self._invoked = self.world.scheduler.now
        value, choice = f"{self.name}-{self._count}", self.rng.random()
        if choice < 0.3:
            self.read(_read_command(key), self._on_read)
        elif MODELS[key] == "counter":
            self.write([[b"INCR", key]], partial(self._record, "add", 1))
        elif key == b"list":
            self.write([[b"RPUSH", key, value.encode()]], partial(self._record, "append", value))
        elif key == b"register" and choice < 0.55:
            self.write([[b"DEL", key]], partial(self._record, "write", None))
        elif key == b"register":
            self.write([[b"SET", key, value.encode()]], partial(self._record, "write", value))
        elif choice < 0.65:
            self.write(_set_pair(value), partial(self._record, "write", value))
        else:
            self.watch(PAIR[0], partial(self._on_watched, value))

    def _on_read(self, reply: Any) -> None:
        self._record("read", None, _value_read(self._key, reply))

    def _on_watched(self, new: str, _reply: bytes) -> None:
        """Continue a compare-and-set: read, then EXEC."""
        key = self._key

        def on_read(reply: Any) -> None:
            self.commit(_set_pair(new), partial(on_exec, _value_read(key, reply)))

        def on_exec(old: str | None, reply: Any) -> None:
            self._record("change", [old, new], UNKNOWN if reply is UNKNOWN else isinstance(reply, list))

        self.read(_read_command(key), on_read)

    def _record(self, action: Action, argument: Any, reply: Any) -> None:
        outcome: Outcome = "info" if reply is UNKNOWN else "ok"
        result = None if reply is UNKNOWN or action == "write" else reply
        completed = NEVER if reply is UNKNOWN else self.world.scheduler.now
        model, key = MODELS[self._key], self._key.decode()
        self._operations.append(
            Operation(self._number, model, action, key, argument, outcome, result, self._invoked, completed)
        )
        self.pause(self.world.profile.think_s)


def _set_pair(value: str) -> list[list[bytes]]:
    return [[b"SET", key, value.encode()] for key in PAIR]


def check_linearizable(world: World, operations: list[Operation]) -> None:
    """Check ``operations``, followed by a read of each key's final value."""
    now = world.scheduler.now
    for key, model in MODELS.items():
        value = _value_read(key, world.query(0, key, _read_command(key)))
        operations.append(Operation(-1, model, "read", key.decode(), None, "ok", value, now, now))
    verdict = check(sorted(operations, key=lambda operation: operation.invoked))
    if not verdict.linearizable:
        raise Violation("not linearizable", str(verdict))


class PatientWatcher(ShardClient):
    """Watches a key, writes it once its slot has left the shard, and sends EXEC once it is back. EXEC must fail."""

    def next(self) -> None:
        self.watch(WATCHED, self._on_watched)

    def _on_watched(self, _reply: bytes) -> None:
        group, commands = self.client.node.group, [[b"INCR", WATCHED]]
        execute = partial(self.commit, commands, self._on_exec)
        write = partial(self.write, commands, lambda _count: self._await(group, execute, owns=True))
        self._await(group, write, owns=False)

    def _await(self, group: ShardGroup, then: Callable[[], None], *, owns: bool) -> None:
        if not self.world.storming or (self.world.ownership.owner(key_slot(WATCHED)) == group.cluster_id) == owns:
            then()
        else:
            self.world.scheduler.after(0.05, partial(self._await, group, then, owns=owns))

    def _on_exec(self, reply: Any) -> None:
        if isinstance(reply, list):
            raise Violation("missed write", f"EXEC ran on {self.client.node.id}, although its watched key had changed")
        self.pause(0.1)


class PipelineClient(ShardClient):
    """Sends pipelines of INCR to counters of its own in several slots. Each counter's replies must be its next values.

    They may be in any order. A command that a later one has overtaken is not retried, so its outcome may stay unknown, which
    excuses one missing value.
    """

    def __init__(self, world: World) -> None:
        super().__init__(world, "pipeliner")
        self._counts = dict.fromkeys(PIPELINED, 0)
        self._unknown = dict.fromkeys(PIPELINED, 0)

    def next(self) -> None:
        requests = [Request([[b"INCR", key]], RequestKind.WRITE) for key in self.rng.choices(PIPELINED, k=4)]
        self.client.run(requests, partial(self._check, requests))

    def _check(self, requests: list[Request]) -> None:
        for key, count in self._counts.items():
            replies = []
            for request in (request for request in requests if request.commands[0][1] == key):
                is_overtaken = str(request.reply).endswith(OVERTAKEN)
                replies.append(self._outcome(request, (RaftKVError if is_overtaken else BusyError,)))
            values = sorted(reply for reply in replies if reply is not REFUSED and reply is not UNKNOWN)
            self._counts[key] = max([count, *values])
            self._unknown[key] += replies.count(UNKNOWN) - (self._counts[key] - count - len(values))
            if self._unknown[key] < 0 or len({value for value in values if value > count}) < len(values):
                raise Violation("applied twice or lost", f"{key.decode()} went from {count} to {values}")
        self.pause(0.1)


# -- expiry
class ExpiryClient(ShardClient):
    """Sets keys that expire one after another, and counts them until all are gone. The count must never rise."""

    def __init__(self, world: World) -> None:
        super().__init__(world, "expirer")
        self._alive = 0

    def next(self) -> None:
        if self._alive:
            self.read([b"EXISTS", *EXPIRING], self._on_count)
            return
        self._alive, step_ms = len(EXPIRING), self.rng.choice(TTL_STEPS_MS)
        commands = [[b"SET", key, b"1", b"PX", b"%d" % (step_ms * rank)] for rank, key in enumerate(EXPIRING, 1)]
        self.write(commands, lambda _replies: self.pause(0.01))

    def _on_count(self, count: int) -> None:
        if count > self._alive:
            raise Violation(
                "came back", f"{self.client.node.id} has {count} expiring keys, after {self._alive} were seen"
            )
        self._alive = count
        self.pause(0.015)

    def check_final_state(self) -> None:
        for key in EXPIRING:
            if self.world.query(0, key, [b"PTTL", key]) == -1:
                raise Violation("lost TTL", f"{key.decode()} has no TTL")


# -- flushes
class FlushClient(ShardClient):
    """Writes a new key, and sends FLUSHDB to the shard that stored it.

    A refused flush must remove nothing. One that succeeds must remove the key unless the slot has moved in between.
    No removed key may return, and no other key may disappear.
    """

    def __init__(self, world: World) -> None:
        super().__init__(world, "flusher", database=FLUSHED_DATABASE)
        self._count = 0
        self._present: list[bytes] = []

    def next(self) -> None:
        self._count += 1
        field, changes = b"%d" % self._count, self._owner_changes()

        def on_written(_reply: int) -> None:
            self._present.append(field)
            flush = Request([[b"FLUSHDB"]], RequestKind.WRITE)
            self._send(self.client.run_on_last_shard, flush, on_flushed, (BusyError,))

        def on_flushed(reply: Any) -> None:
            allowed = [self._present] if reply is REFUSED else [[]]
            if self._owner_changes() != changes:
                allowed.append(self._present)
            self.write([[b"LRANGE", FLUSHED_TAG, b"0", b"-1"]], partial(self._on_read, allowed))

        self.write([[b"RPUSH", FLUSHED_TAG, field]], on_written)

    def _owner_changes(self) -> int:
        return self.world.ownership.handovers[key_slot(FLUSHED_TAG)]

    def _on_read(self, allowed: list[list[bytes]], found: list[bytes]) -> None:
        if found not in allowed:
            raise Violation("flush", f"the flushed database holds {found}, not {' or '.join(map(str, allowed))}")
        self._present = found
        self.pause(0.1)

    def check_final_state(self) -> None:
        self._on_read(
            [self._present], self.world.query(FLUSHED_DATABASE, FLUSHED_TAG, [b"LRANGE", FLUSHED_TAG, b"0", b"-1"])
        )


# -- blocking pops (:mod:`chaos.sim.workloads.blocking` describes the check)
class Producer(ShardClient):
    """Pushes numbered elements."""

    def __init__(self, world: World, jobs: JobQueueChecker) -> None:
        super().__init__(world, "pusher")
        self._jobs = jobs

    def next(self) -> None:
        element = b"job-%d" % len(self._jobs.pushed)
        self._jobs.pushed[element] = True  # the session retries until the push is acknowledged
        self.write([[b"RPUSH", QUEUE, element]], lambda _length: self.pause(0.1))


class Consumer(ShardClient):
    """Takes elements with BLPOP, on any node of the shard."""

    def __init__(self, world: World, jobs: JobQueueChecker, *, has_sessions: bool) -> None:
        super().__init__(world, "session-taker" if has_sessions else "taker", has_sessions=has_sessions)
        self._jobs = jobs

    def next(self) -> None:
        self.write([[b"BLPOP", QUEUE, self.rng.choice((b"0.05", b"0.5"))]], self._on_reply)

    def _on_reply(self, reply: Any) -> None:
        if isinstance(reply, list):
            self._jobs.record_delivery(reply[1], Delivery(self.name, self.client.node))
        self.pause(0.03)


class Workloads:
    """All clients of a run. ``has_queue`` adds blocking pops, which need the nodes' server layer."""

    def __init__(self, world: World, *, has_queue: bool) -> None:
        self._world = world
        self._operations: list[Operation] = []
        self._jobs = JobQueueChecker(consumers=2)
        self._expiry, self._flushes = ExpiryClient(world), FlushClient(world)
        self.clients: list[ShardClient] = [self._expiry, self._flushes]
        self.clients += [RecordedClient(world, number, self._operations) for number in range(world.profile.clients)]
        self.clients += [PatientWatcher(world, "watcher"), PipelineClient(world)]
        if has_queue:
            self.clients += [Consumer(world, self._jobs, has_sessions=choice) for choice in (True, False)]
            self.clients.append(Producer(world, self._jobs))

    def check_final_state(self) -> None:
        """Check the settled cluster against what the clients have seen."""
        world = self._world
        check_linearizable(world, self._operations)
        self._expiry.check_final_state()
        self._flushes.check_final_state()
        members = (member for group in world.groups for member in group.members.values())
        self._jobs.check_elements(world.query(0, QUEUE, [b"LRANGE", QUEUE, b"0", b"-1"]), members)

"""The blocking workload: no list element may be lost or delivered twice while nodes fail.

Producers push numbered elements to a list, and consumers wait for them with BLPOP and BRPOP on any node. A consumer
sometimes disconnects, and reconnects elsewhere when its node crashes. At the end, each acknowledged element must have
been delivered once or still be in the list, and the list must be empty if any client is blocked. No timeout may fire
early, or later than the request timeout allows. Some pushes are Lua scripts that push a placeholder and then overwrite
it with the real element. A script is atomic, so no consumer may ever receive the placeholder.

In a profile with ``retries``, each consumer has a session. It abandons attempts and retries the same request on another
node, while the first node may still submit its attempt or write the reply to the abandoned connection.

In a profile with ``pop_batches``, the consumers of a node first try their pops together. Some send a pipeline that also
pushes an element, so a batch that ran twice would deliver that element twice.

The check allows two exceptions. A node notifies its peers when it delivers an element to a consumer, so that they can
requeue the undelivered elements if the node crashes. If a partitioned node crashes before it has logged the delivery, and
the leader can reach no peer that was notified, the element is delivered again. If a node and all its connected peers crash
together, no surviving node knows which elements it delivered. Those elements are not requeued.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from chaos.sim.checkers.invariants import Violation
from chaos.sim.cluster.member import SimMember
from chaos.sim.cluster.server_layer import origin_of
from chaos.sim.cluster.sim_cluster import SimCluster
from chaos.sim.workloads.clients import SESSION_TTL_MS
from chaos.sim.workloads.sequential import SequentialClient
from raftkv.errors import RaftKVError
from raftkv.machine.batch import OPEN, PLAIN, Group, SessionRequest, encode_group
from raftkv.protocol.decoder import ReplyParser
from raftkv.protocol.encoder import encode, encode_command, encode_commands
from raftkv.server.blocking import BlockedRequest, EncodedReply, PopBatch, Row
from raftkv.util.callbacks import ignore

KEY: Final = b"jobs"
TIMEOUTS_MS: Final = (0, 0, 5, 100, 300)
POLL_S: Final = 0.05
"""The interval at which a consumer checks whether its node has crashed."""
DISCONNECT_RATES: Final = (0.0, 0.0, 0.2)
"""The probability of disconnecting at each check and after each reply. One is picked per command."""
RETRY_RATES: Final = (0.05, 0.3, 0.6)
"""The probability of abandoning an attempt at each check. One is picked per attempt."""
CLOSE_DELAYS_S: Final = (0.0, 0.1, 0.4, 1.0)
"""How long a node may take to notice that a consumer has abandoned its connection."""
SLACK_S: Final = 0.1
"""The tolerance for timeouts."""
CALM_S: Final = 2.0
"""This long after the faults end, a timeout may no longer be delayed by a missing leader."""
PUSHES: Final = (
    (b"RPUSH",),
    (b"EVAL", b"redis.call('RPUSH', KEYS[1], 'decoy') return redis.call('LSET', KEYS[1], -1, ARGV[1])", b"1"),
)
CONSUMERS_PER_PRODUCER: Final = 2
GATHER_S: Final = 0.1
"""How long a node gathers consumers for a batch."""
PIPELINE_GRACE_S: Final = 1.0
"""How much longer than the request timeout a pipeline may wait for its replies."""


class Delivery:
    """The delivery of an element to a consumer, which happens now."""

    def __init__(self, consumer: str, member: SimMember) -> None:
        self.consumer, self.member, self._origin = consumer, member, origin_of(member)
        peers = [peer for peer in member.others.values() if peer is not member]
        reached = [peer for peer in peers if member.world.network.reaches(member.id, peer.id)]
        self._was_connected = reached == peers
        self._notified = {origin_of(peer) for peer in reached}

    def may_be_redelivered(self) -> bool:
        """Return whether a second delivery of this element is allowed.

        It is allowed if the delivering node could not reach all its peers at the time and has crashed since, and if a
        leader declared it dead while it could reach none of the processes that had been notified.
        """
        if self._was_connected or origin_of(self.member) == self._origin:
            return False
        leaders = self.member.others.values()
        return any(
            self._notified.isdisjoint(asked) for node in leaders for asked in node.exits_declared.get(self._origin, ())
        )


@dataclass(slots=True)
class JobQueueChecker:
    """Tracks which elements were pushed and delivered."""

    consumers: int
    pushed: dict[bytes, bool] = field(default_factory=dict)
    """For each element, whether its push was acknowledged."""
    delivered: dict[bytes, Delivery] = field(default_factory=dict)
    connections: int = 0
    gathering: dict[tuple[str, int], list[BatchingConsumer]] = field(default_factory=dict)
    """The consumers of the next batch, by node and its incarnation."""

    def record_reply(self, consumer: str, member: SimMember, reply: EncodedReply) -> None:
        """Record that ``member`` delivers ``reply``, which holds an element, to ``consumer``."""
        self.record_delivery(reply[0].split(b"\r\n")[4], Delivery(consumer, member))

    def record_delivery(self, element: bytes, delivery: Delivery) -> None:
        before = self.delivered.get(element)
        if before is not None and not before.may_be_redelivered():
            first, second = f"{before.consumer} at {before.member.id}", f"{delivery.consumer} at {delivery.member.id}"
            raise Violation("given twice", f"{element.decode()} went to {first} and to {second}")
        if element not in self.pushed:
            raise Violation("invented", f"{delivery.consumer} got {element.decode()}")
        self.delivered[element] = delivery

    def final_check(self, member: SimMember) -> None:
        """Check the final state of ``member`` against the pushes and deliveries."""
        found: Any = member.query([b"LRANGE", KEY, b"0", b"-1"], member.machine.stamp_ms)
        if found and len(member.machine.blocked):
            raise Violation(
                "not given", f"the list holds {found[:3]} while {len(member.machine.blocked)} clients are blocked"
            )
        if self.consumers != len(member.machine.blocked):
            raise Violation(
                "forgotten",
                f"{self.consumers} clients are blocked, but the state machine has {len(member.machine.blocked)}",
            )
        self.check_elements(found, member.others.values())

    def check_elements(self, found: list[bytes], members: Iterable[SimMember]) -> None:
        """Check that each acknowledged element was either delivered or is among ``found``, the list's final content."""
        for element in found:
            if element in self.delivered and not self.delivered[element].may_be_redelivered():
                raise Violation(
                    "given twice",
                    f"{element.decode()} was delivered to {self.delivered[element].consumer}, but is still in the list",
                )
        excused = {word for member in members for answer in member.unwitnessed for word in answer.split()}
        known = {*self.delivered, *found, *excused}
        lost = [item for item, is_sure in self.pushed.items() if is_sure and item not in known]
        if lost:
            raise Violation(
                "lost element", f"{[item.decode() for item in lost[:5]]} were acknowledged but never delivered"
            )


class Producer(SequentialClient):
    """Pushes numbered elements, one at a time."""

    def __init__(self, world: SimCluster, name: str, jobs: JobQueueChecker) -> None:
        super().__init__(world, name)
        self.jobs = jobs
        self._count = 0

    def next(self) -> None:
        self._count += 1
        element = f"{self.name}-{self._count}".encode()
        self.jobs.pushed[element] = False
        self._push(element)

    def _push(self, element: bytes) -> None:
        asked = self.member()
        leader = asked and self.world.members.get(asked.replica.core.engine.leader_id)
        if leader is None or not leader.up:
            self._try_again(element)
            return
        self.busy = True

        def on_reply(_result: Any, error: RaftKVError | None) -> None:
            self.busy = False
            if error is not None and error.definite:
                self._try_again(element)
                return
            self.jobs.pushed[element] = error is None
            if error is None:
                self.world.history.acknowledged += 1
                self.world.history.last_acknowledged_s = self.world.scheduler.now
            self.pause(self.world.profile.think_s)

        leader.propose(
            encode_group(Group(PLAIN, 0, 1, encode_command([*self.rng.choice(PUSHES), KEY, element]))), on_reply
        )

    def _try_again(self, element: bytes) -> None:
        if not self.world.draining:
            self.world.scheduler.after(0.005 + 0.01 * self.rng.random(), self._push, element)


class Consumer(SequentialClient):
    """A simulated client that takes elements from a list with blocking pops, one after another, for the whole run."""

    def __init__(self, world: SimCluster, name: str, jobs: JobQueueChecker) -> None:
        super().__init__(world, name)
        self.jobs = jobs
        self._connection: tuple[SimMember, int, int] | None = None
        """The current connection: node, node incarnation and connection id."""
        self._request: BlockedRequest | None = None
        self._since = self._paused_s = self._disconnect_rate = 0.0

    def next(self) -> None:
        self.busy = True
        if self._connect():
            self._start()

    def _connect(self) -> bool:
        """Return whether the consumer is connected. If not, try again later."""
        if self._connection is None or self._connection[0].incarnation != self._connection[1]:
            member = self.member()
            if member is None:
                self.world.scheduler.after(0.02, self.next)
                return False
            self.jobs.connections += 1
            self._connection = (member, member.incarnation, self.jobs.connections)
        return True

    def _start(self) -> None:
        assert self._connection is not None
        member, _, number = self._connection
        self._since, self._paused_s = self.world.scheduler.now, member.paused_s
        self._disconnect_rate = self.rng.choice(DISCONNECT_RATES)
        timeout_ms = 0 if self.world.draining else self.rng.choice(TIMEOUTS_MS)
        argv = [self.rng.choice((b"BLPOP", b"BRPOP")), KEY, b"%g" % (timeout_ms / 1000)]
        self._request = request = BlockedRequest(argv, 0, timeout_ms, partial(self._done, member, timeout_ms), ignore)
        member.call(member.server.blocked_clients.block, number, request)
        self.world.scheduler.after(POLL_S, self._poll, request)

    def _done(
        self,
        member: SimMember,
        timeout_ms: int,
        reply: EncodedReply | None,
        _error: RaftKVError | None,
    ) -> bool:
        world = self.world
        if reply is not None and reply[0].startswith(b"*2"):
            self.jobs.record_reply(self.name, member, reply)
        elif reply is not None:
            waited_s = world.scheduler.now - self._since
            if not timeout_ms or (waited_s < timeout_ms / 1000 - SLACK_S and world.clock_reset_s < self._since):
                raise Violation(
                    "early timeout",
                    f"{self.name} at {member.id}: a timeout of {timeout_ms} ms fired after {waited_s:.3f} s",
                )
        self._request, self.busy = None, True
        if self.rng.random() < self._disconnect_rate:
            world.scheduler.after(0.0, self._leave)
        else:
            world.scheduler.after(0.04 * self.rng.random(), self.next)
        return True

    def _poll(self, request: BlockedRequest) -> None:
        """Check periodically on the blocked ``request``. Give it up if its node has crashed, and sometimes at random to
        simulate a disconnect. Raise Violation if it is still blocked too long after its timeout.
        """
        world = self.world
        if request is not self._request or self._connection is None:
            return
        member, incarnation, _ = self._connection
        if member.incarnation != incarnation or (not world.draining and self.rng.random() < self._disconnect_rate):
            self._leave()
            return
        late_s = self._waited_s(member) - request.timeout_ms / 1000
        is_calm = self._since > world.healed_s + CALM_S
        if request.timeout_ms and late_s > SLACK_S + (0.0 if is_calm else world.timing.request_s):
            raise Violation(
                "late timeout", f"{self.name} at {member.id} is still blocked {late_s:.3f} s after its timeout"
            )
        self.busy = bool(request.timeout_ms)
        world.scheduler.after(POLL_S, self._poll, request)

    def _waited_s(self, member: SimMember) -> float:
        """Return the age of the current request, without the time in which its node was paused and could not reply."""
        return self.world.scheduler.now - self._since - (member.paused_s - self._paused_s)

    def _leave(self) -> None:
        assert self._connection is not None
        member, incarnation, number = self._connection
        if member.incarnation == incarnation:
            member.call(member.server.blocked_clients.release, number)
        self._connection = self._request = None
        self.next()


class BatchingConsumer(Consumer):
    """A consumer that joins a batch, and blocks by itself only if the batch finds no element for it."""

    def __init__(self, world: SimCluster, name: str, jobs: JobQueueChecker) -> None:
        super().__init__(world, name, jobs)
        self.batch: SimBatch | None = None
        self._pushes = 0

    def _start(self) -> None:
        assert self._connection is not None
        if self.world.draining:
            super()._start()
            return
        member, incarnation, _ = self._connection
        if (member.id, incarnation) not in self.jobs.gathering:
            self.world.scheduler.after(GATHER_S, self._submit, member, incarnation)
        self.jobs.gathering.setdefault((member.id, incarnation), []).append(self)

    def _submit(self, member: SimMember, incarnation: int) -> None:
        consumers = self.jobs.gathering.pop((member.id, incarnation))
        batch = SimBatch(member, consumers)
        for consumer in consumers:
            consumer.join(batch)
        if member.up and member.incarnation == incarnation:
            member.call(member.server.blocked_clients.try_batch, batch)

    def new_row(self) -> Row:
        """Return a blocking pop, or a pipeline of a push and two pops."""
        timeout_ms = self.rng.choice(TIMEOUTS_MS)
        commands = [[self.rng.choice((b"BLPOP", b"BRPOP")), KEY, b"%g" % (timeout_ms / 1000)]]
        if self.rng.random() < 0.3:
            self._pushes += 1
            self.jobs.pushed[self._element] = False
            commands = [[b"RPUSH", KEY, self._element], *commands, *commands]
        return Row(encode_commands(commands), len(commands), timeout_ms)

    @property
    def _element(self) -> bytes:
        return f"{self.name}-{self._pushes}".encode()

    def join(self, batch: SimBatch) -> None:
        """Wait for a row of ``batch``. The first check may come before the batch has committed."""
        self.batch, self._since, self._paused_s = batch, self.world.scheduler.now, batch.member.paused_s
        self._disconnect_rate = 2 * self.rng.choice(DISCONNECT_RATES)
        self.world.scheduler.after(0.01 * self.rng.random(), self._poll_batch, batch)

    def _poll_batch(self, batch: SimBatch) -> None:
        if batch is not self.batch or self._connection is None:
            return
        world, row = self.world, batch.row_of[self]
        if batch.member.incarnation != self._connection[1] or self.rng.random() < self._disconnect_rate:
            self.batch = None
            self._leave()
            return
        limit_s = PIPELINE_GRACE_S if row.size > 1 else row.timeout_ms / 1000
        late_s = self._waited_s(batch.member) - limit_s - world.timing.request_s
        if limit_s and late_s > SLACK_S and not world.storming and self._since > world.healed_s:
            raise Violation("late timeout", f"{self.name} at {batch.member.id} is in a batch {late_s:.3f} s too long")
        world.scheduler.after(POLL_S, self._poll_batch, batch)

    def end_row(self, member: SimMember, replies: bytes, *, blocks: bool) -> None:
        """Take the replies of a row. Go on with a pop outside a batch if ``blocks``."""
        for reply in ReplyParser().feed(replies):
            if isinstance(reply, int):
                self.jobs.pushed[self._element] = True
            elif reply is not None:
                self.jobs.record_reply(self.name, member, (encode(reply, 2), b""))
        self.batch = None
        self.world.scheduler.after(0.0, self._block if blocks else self.next)

    def _block(self) -> None:
        if self._connect():
            super()._start()


class SimBatch(PopBatch):
    """A pop batch with one row for each of some consumers."""

    def __init__(self, member: SimMember, consumers: list[BatchingConsumer]) -> None:
        self.member = member
        self.row_of = {consumer: consumer.new_row() for consumer in consumers}
        self._consumers = sorted(consumers, key=self.row_of.__getitem__)
        super().__init__(0, 2, sorted(Counter(self.row_of.values()).items()))

    def disconnected(self, rows: Sequence[int], *, is_late: bool) -> Iterable[int]:  # noqa: ARG002 -- nobody half-closes
        return [row for row in rows if self._consumers[row].batch is not self]

    def complete(self, rows: Sequence[int], replies: list[bytes]) -> None:
        for row, reply in zip(rows, replies, strict=True):
            self._end(row, reply, blocks=False)

    def resume(self, row: int, _done: int, replies: bytes) -> None:
        self._end(row, replies, blocks=True)

    def fail(self, row: int, _error: RaftKVError) -> None:
        self._end(row, b"", blocks=False)

    def _end(self, row: int, replies: bytes, *, blocks: bool) -> None:
        if self._consumers[row].batch is self:  # what is written to a closed connection is lost
            self._consumers[row].end_row(self.member, replies, blocks=blocks)


@dataclass(slots=True, eq=False)
class Attempt:
    """One attempt at a session request, on a connection of its own."""

    member: SimMember
    incarnation: int
    connection: int
    sequence: int
    retry_rate: float


class RetryingConsumer(SequentialClient):
    """A consumer with a session, which retries each blocking pop on random nodes until it has an element."""

    def __init__(self, world: SimCluster, name: str, jobs: JobQueueChecker) -> None:
        super().__init__(world, name)
        self.jobs = jobs
        self._session = b""
        self._sequence = 1
        self._attempt: Attempt | None = None
        self._closed_by = 0.0
        """The time by which the nodes have noticed that all earlier connections are closed."""

    def next(self) -> None:
        self.busy = True
        member = self.member()
        if member is None:
            self.world.scheduler.after(0.005, self.next)
        elif not self._session:
            member.propose(encode_group(Group(OPEN, 0, 0, b"", numbers=(SESSION_TTL_MS,))), self._opened)
        else:
            self._block(member)

    def _opened(self, identity: Any, error: RaftKVError | None) -> None:
        if error is None:
            self._session = bytes.fromhex(identity.decode())
        self.world.scheduler.after(0.02, self.next)

    def _block(self, member: SimMember) -> None:
        self.jobs.connections += 1
        attempt = Attempt(
            member, member.incarnation, self.jobs.connections, self._sequence, self.rng.choice(RETRY_RATES)
        )
        self._attempt = attempt
        run = SessionRequest(self._session, self._sequence, self._sequence - 1)
        request = BlockedRequest([b"BLPOP", KEY, b"0"], 0, 0, partial(self._done, attempt), ignore, run)
        member.later(0.0, member.server.blocked_clients.block, attempt.connection, request)
        self.world.scheduler.after(POLL_S, self._poll, attempt)

    def _done(self, attempt: Attempt, reply: EncodedReply | None, _error: RaftKVError | None) -> bool:
        if attempt is not self._attempt:
            # The node may write the reply to the abandoned connection. The retry must then get the same reply.
            return attempt.sequence == self._sequence and self.rng.random() < 0.5
        if reply is not None:
            if not reply[0].startswith(b"*2"):
                raise Violation("reply", f"{self.name} at {attempt.member.id}: BLPOP was answered {reply[0]!r}")
            self.jobs.record_reply(self.name, attempt.member, reply)
            self._sequence += 1
        self._close(attempt)
        return True

    def _poll(self, attempt: Attempt) -> None:
        """Abandon ``attempt`` if its node has crashed, and at random while faults are injected."""
        world = self.world
        if attempt is not self._attempt:
            return
        has_crashed = attempt.member.incarnation != attempt.incarnation
        if has_crashed or (world.storming and self.rng.random() < attempt.retry_rate):
            self._close(attempt)
        else:
            self.busy = world.scheduler.now < self._closed_by + SLACK_S
            world.scheduler.after(POLL_S, self._poll, attempt)

    def _close(self, attempt: Attempt) -> None:
        """Close the connection of ``attempt``, which its node notices later, and start the next attempt."""
        member, delay_s = attempt.member, self.rng.choice(CLOSE_DELAYS_S)
        if member.incarnation == attempt.incarnation:
            member.later(delay_s, member.server.blocked_clients.release, attempt.connection)
        self._closed_by = max(self._closed_by, self.world.scheduler.now + delay_s)
        self._attempt, self.busy = None, True
        self.world.scheduler.after(0.04 * self.rng.random(), self.next)


def blocking_workload(world: SimCluster, producers: int) -> tuple[JobQueueChecker, list[SequentialClient]]:
    """Return the checker that tracks pushes and deliveries, and the clients: the given number of producers, and several
    consumers for each.
    """
    jobs, profile = JobQueueChecker(CONSUMERS_PER_PRODUCER * producers), world.profile
    found: list[SequentialClient] = [Producer(world, f"pusher-{number}", jobs) for number in range(producers)]
    consumer = RetryingConsumer if profile.retries else BatchingConsumer if profile.pop_batches else Consumer
    return jobs, found + [consumer(world, f"taker-{number}", jobs) for number in range(jobs.consumers)]

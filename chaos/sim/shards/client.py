"""Runs the shipped client in the simulation.

:class:`raftkv.client.policy.Policy` and its router do no I/O: they yield effects. This module performs those in virtual
time, as the blocking and asyncio clients do with sockets. While faults are injected, writes in a session are also
delayed, lose their replies and time out early. An abandoned attempt may still arrive, long after the retry.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from functools import partial
from random import Random
from threading import Event
from typing import Any, Final, Protocol

from chaos.sim.cluster.scheduler import Scheduler
from chaos.sim.shards.connection import LATE_MAX_S, Connection
from chaos.sim.shards.group import ShardGroup, ShardNode, client_address
from raftkv.client.effects import Effect, Exchange, Exchanges, Flow, Outcome, Wait
from raftkv.client.errors import ConnectionLostError, NoAnswerError
from raftkv.client.policy import Options, Policy, RetryBudget
from raftkv.client.requests import Request, RequestKind, is_stored_refusal
from raftkv.errors import BusyError, NoLeaderError, RaftKVError
from raftkv.protocol.decoder import ReplyParser, ResponseError

LATENCY_S: Final = 0.0005
LATE_SHARE: Final = 0.05
"""The share of attempts that are delayed while faults are injected."""
LOST_REPLY_SHARE: Final = 0.1
PATIENCE_S: Final = (0.03, 0.1, 0.5)
"""How long a session client waits for an attempt while faults are injected. One is picked per attempt."""
TIMEOUT_S: Final = 2.0
"""How long a client waits otherwise."""
DEADLINE_S: Final = 1e6
"""Longer than any run, so that every write in a session gets its reply."""
ACKNOWLEDGE_LAGS: Final = (0, 100)
"""How many replies a client leaves unacknowledged, as one with other requests in flight does. One is picked per client."""
SEED_ADDRESS: Final = client_address("seed")
"""Resolves to any current member of the first group, like a DNS name."""

Resume = Callable[[Outcome], None]


class Cluster(Protocol):
    """The parts of the simulation that a client uses."""

    scheduler: Scheduler
    groups: list[ShardGroup]
    storming: bool


class SimClient:
    """A client that runs one operation at a time. Each operation calls ``done`` when its requests have their replies."""

    def __init__(self, world: Cluster, rng: Random, database: int = 0) -> None:
        self._world = world
        self._rng = rng
        self._lag = rng.choice(ACKNOWLEDGE_LAGS)
        options = Options((SEED_ADDRESS,), deadline_s=DEADLINE_S, attempt_timeout_s=TIMEOUT_S, db=database)
        self._policy = Policy(options, lambda: world.scheduler.now, rng, Event)
        self._idle: dict[str, Connection] = {}
        self._held: tuple[str, Connection] | None = None
        self._uses_followers = False
        self._address = SEED_ADDRESS
        self.node = world.groups[0].nodes[0]
        """The node that replied last."""

    # -- operations
    def run(self, requests: Sequence[Request], done: Callable[[], None]) -> None:
        """Run a command, a transaction or a pipeline. Reads and blocking commands go to any node of their shard."""
        self._uses_followers = requests[0].kind is RequestKind.READ or bool(requests[0].block_s)
        if self._uses_followers:
            for shard in self._policy.topology.shards.values():
                shard.nodes.set_leader(self._rng.choice(shard.nodes.known))
        self._drive(self._policy.run(requests), done)

    def run_on_last_shard(self, requests: Sequence[Request], done: Callable[[], None]) -> None:
        """Run one write on the shard that replied last. If that shard refuses it, the reply is a BusyError."""
        (request,), policy = requests, self._policy
        shard, budget = policy.topology.shard_at(self._address) or policy.topology.first, RetryBudget(policy)

        def flow() -> Flow:
            while (yield from policy._attempt(budget, shard, requests)):
                if isinstance(error := budget.last_error, ResponseError) and is_stored_refusal(error):
                    request.finish(BusyError(error.message))
                    return
                if policy.topology.sharded:
                    yield from policy._router(budget).refresh()

        self._drive(flow(), done)

    def watch(self, requests: Sequence[Request], done: Callable[[], None]) -> None:
        """Send a WATCH, and hold its connection for :meth:`commit`."""

        def flow() -> Flow:
            self._held = yield from self._policy.watch(*requests)

        self._drive(flow(), done)

    def commit(self, requests: Sequence[Request], done: Callable[[], None]) -> None:
        """Send a transaction on the connection that :meth:`watch` holds."""
        assert self._held is not None
        (request,), held, self._held = requests, self._held, None
        self._drive(self._policy.run_pinned(request, *held), done)

    # -- effects
    def _drive(
        self, flow: Generator[Effect, Any, object], done: Callable[[], None], outcome: Outcome | None = None
    ) -> None:
        try:
            effect = flow.send(outcome)
        except StopIteration:
            self._uses_followers = False
        else:
            self._perform(effect, partial(self._drive, flow, done))
            return
        done()

    def _perform(self, effect: Effect, resume: Resume) -> None:
        if isinstance(effect, Wait):
            self._world.scheduler.after(effect.seconds, resume, Outcome())
        elif isinstance(effect, Exchanges):
            outcomes: dict[int, Outcome] = {}
            count = len(effect.exchanges)

            def collect(at: int, outcome: Outcome) -> None:
                outcomes[at] = outcome
                if len(outcomes) == count:
                    resume(Outcome([outcomes[at] for at in range(count)]))

            for at, exchange in enumerate(effect.exchanges):
                self._perform(exchange, partial(collect, at))
        else:
            assert isinstance(effect, Exchange), "only concurrent operations wait for each other"
            try:
                connection = effect.connection or self._connect(effect)
            except RaftKVError as error:
                self._world.scheduler.after(LATENCY_S, resume, Outcome((), error, sent=False))
            else:
                self._exchange(connection, effect, resume)

    def _resolve(self, address: str) -> ShardNode | None:
        first = self._world.groups[0]
        if address == SEED_ADDRESS:
            return self._rng.choice(first.nodes)
        nodes = (node for group in self._world.groups for node in group.members.values())
        return next(
            (node for node in nodes if isinstance(node, ShardNode) and client_address(node.id) == address), None
        )

    def _connect(self, effect: Exchange) -> Connection:
        """Return a pooled connection or open one, which takes no time. Raises RaftKVError."""
        address = effect.address
        if (idle := self._idle.pop(address, None)) is not None:
            if idle.is_alive:
                return idle
            idle.close()
        node = self._resolve(address)
        if node is None or not node.is_serving:
            raise ConnectionLostError(f"{address} refuses connections")
        connection, replies = Connection(node, self._lag), list[Any]()

        def greeted(data: bytes | None) -> bool:
            replies.extend(ReplyParser().feed(data or b""))
            return True

        connection.receive(self._policy.hello()[0], greeted)
        if not self._policy.check_handshake(address, replies) and effect.needs_leader:
            is_in_map = self._policy.topology.shard_at(address) is not None
            if not (self._uses_followers and is_in_map):
                raise NoLeaderError(f"{address} is not the leader")
        return connection

    def _exchange(self, connection: Connection, effect: Exchange, resume: Resume) -> None:
        rng, scheduler, is_waiting = self._rng, self._world.scheduler, True
        is_hasty = self._world.storming and b"RAFT.SESSION\r\n$3\r\nRUN" in effect.payload
        is_late = is_hasty and not effect.block_s and rng.random() < LATE_SHARE
        is_lost = is_hasty and not effect.block_s and rng.random() < LOST_REPLY_SHARE

        def fail(error: RaftKVError) -> None:
            nonlocal is_waiting
            if is_waiting:
                is_waiting = False
                connection.close()
                resume(Outcome((), error))

        def respond(data: bytes | None) -> bool:
            nonlocal is_waiting
            if data is None:
                fail(ConnectionLostError(f"{effect.address} closed the connection"))
            if data is None or is_lost or not is_waiting:
                return False
            is_waiting, self.node, self._address = False, connection.node, effect.address
            outcome = Outcome(ReplyParser().feed(data))
            assert len(outcome.replies) == effect.replies
            if effect.hold and not any(isinstance(reply, RaftKVError) for reply in outcome.replies):
                outcome.connection = connection
            elif effect.reuse and not effect.hold:
                self._idle[effect.address] = connection
            else:
                connection.close()
            resume(outcome)
            return True

        patience_s = rng.choice(PATIENCE_S) if is_hasty else effect.timeout_s + effect.block_s
        scheduler.after(patience_s, fail, NoAnswerError(f"{effect.address} did not reply"))
        scheduler.after(
            rng.random() * (LATE_MAX_S if is_late else LATENCY_S), connection.receive, effect.payload, respond
        )

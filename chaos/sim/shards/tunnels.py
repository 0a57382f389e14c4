"""Simulates the tunnels that carry requests and responses between the nodes of different shards.

While faults are injected, messages are lost, delivered twice and delayed for seconds, whatever the profile says about
the links inside a shard. A node that is partitioned from its own shard can still reach the others.

Only ``Decide`` is never delivered twice. Its coordinator aborts after a refusal that is not logged, which relies on real
tunnels never repeating a request.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import partial
from random import Random
from typing import Final, Protocol

import msgspec

from chaos.sim.cluster.node import Done, Node
from chaos.sim.cluster.sim_cluster import Timeline
from chaos.sim.profiles import Profile
from raftkv.consensus.transport.tunnels import CONNECTION_REFUSED, TunnelTarget
from raftkv.errors import RaftKVError, UnknownOutcomeError
from raftkv.machine.shards.transaction_orders import Decide
from raftkv.server.shards import SUBMIT, delegation, optimistic_reads

LOSS: Final = (0.0, 0.0, 0.005, 0.02)
DUPLICATES: Final = (0.1, 0.5)
LATE: Final = (0.0, 0.01, 0.05)
"""The shares of messages that are lost, repeated later, and delayed. Each run picks one of each, because losses and
delays leave time for fewer moves.
"""
DELAYS_S: Final = (0.02, 0.3, 1.0, 3.0)
"""The limits of a delay. One is picked per message."""
_STEPS: Final = {optimistic_reads.READ.name: "Read", delegation.DELEGATE.name: "Delegate"}
_SENT_ONCE: Final = frozenset({Decide.__name__, "Delegate"})


class TunnelEnd(Node, Protocol):
    """The part of a node that tunnels use."""

    address: str

    @property
    def cluster_id(self) -> str: ...
    def serve(self, data: bytes, reply: Callable[[bytes], None]) -> None: ...


class StepObserver(Protocol):
    """Is told of each step of a transaction. If the step can wait, it returns a delay in seconds for it."""

    def __call__(self, member: Node, event: str, /, *, can_wait: bool) -> float: ...


def _ignore_step(_member: Node, _event: str, /, *, can_wait: bool) -> float:  # noqa: ARG001 -- a StepObserver
    return 0.0


def _order_in(request: bytes) -> str:
    """Return the name of the order about a transaction, or of another step, that a request carries, if any."""
    method, _, body, *_ = msgspec.msgpack.decode(request)
    return body[0][0] if method == SUBMIT.name else _STEPS.get(method, "")


class Tunnels:
    """The network between shards."""

    def __init__(self, timeline: Timeline, profile: Profile, rng: Random) -> None:
        self._timeline = timeline
        self._scheduler = timeline.scheduler
        self._profile = profile
        self._rng = rng
        self._loss, self._duplicates, self._late = map(rng.choice, (LOSS, DUPLICATES, LATE))
        self.nodes: dict[str, TunnelEnd] = {}
        self.is_faulty = False
        self.cuts: Counter[tuple[str, str]] = Counter()
        """The number of faults that block the traffic from one cluster id to another."""
        self.isolated: set[str] = set()
        """The nodes that no message leaves or reaches."""
        self.on_step: StepObserver = _ignore_step
        self.messages = self.bytes = 0

    def request(self, source: TunnelEnd, target: TunnelTarget, data: bytes, timeout_s: float, done: Done) -> None:
        """Send a request. ``done`` is called once, with the response or an error, unless ``source`` crashes."""
        waiting, incarnation = [done], source.incarnation

        def end(response: bytes | None, error: RaftKVError | None) -> None:
            if waiting and source.incarnation == incarnation:
                waiting.pop()(response, error)

        node = self.nodes[target.node_id]
        if not node.up or (node.cluster_id, node.address) != (target.cluster_id, target.address):
            source.later(self._latency_s(), end, None, RaftKVError(f"{target.address}: {CONNECTION_REFUSED}"))
            return

        order = _order_in(data)

        def respond(response: bytes) -> None:
            self._transmit(node, source, response, partial(end, response, None), order and f"the answer to {order}")

        source.later(timeout_s, end, None, UnknownOutcomeError(f"{target.node_id} did not respond in time"))
        self._transmit(source, node, data, partial(node.serve, data, respond), order)

    def reaches(self, source: TunnelEnd, target: TunnelEnd) -> bool:
        """Return whether a message can leave ``source`` for the shard of ``target``."""
        return not (source.id in self.isolated or (self.is_faulty and self.cuts[source.cluster_id, target.cluster_id]))

    def delays_s(self) -> list[float]:
        """Return the delay of each copy of a message that arrives."""
        rng, latency_s = self._rng, self._latency_s()
        if not self.is_faulty:
            return [latency_s]
        first_s = latency_s + (rng.choice(DELAYS_S) * rng.random() if rng.random() < self._late else 0.0)
        if rng.random() < self._duplicates:
            return [first_s, first_s + rng.choice(DELAYS_S) * rng.random()]
        return [] if rng.random() < self._loss else [first_s]

    def _latency_s(self) -> float:
        return self._profile.latency_s + self._profile.jitter_s * self._rng.expovariate(1.0)

    def _transmit(
        self, source: TunnelEnd, target: TunnelEnd, data: bytes, deliver: Callable[[], None], step: str
    ) -> None:
        """``step`` names a message of a transaction, and is empty for others."""
        self.messages += 1
        self.bytes += len(data)

        def arrive() -> None:
            if target.id in self.isolated:
                return
            if step:
                self.on_step(target, f"receives {step}", can_wait=False)
            self._timeline.trace.note(self._scheduler.now, f"from {source.id}", target.id, f"{len(data)} bytes")
            deliver()

        if not self.reaches(source, target):
            return
        held_s = self.on_step(source, f"sends {step}", can_wait=True) if step else 0.0
        for delay_s in self.delays_s()[: 1 if step in _SENT_ONCE else None]:
            target.later(held_s + delay_s, arrive)

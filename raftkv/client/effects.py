"""The I/O that the client's sans-I/O core asks for, and its results."""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from typing import Any, TypeAlias

from raftkv.errors import RaftKVError


@dataclass(slots=True)  # not frozen, like all that is created per command: that would make it several times slower
class Exchange:
    """Send ``payload`` to a node and read ``replies`` replies."""

    address: str
    payload: bytes
    replies: int
    timeout_s: float
    """Timeout for the node, counted from when a connection is obtained or starts being opened."""
    wait_s: float
    """Overall timeout, including the wait for a pooled connection."""
    connection: Any = None
    """A held connection to use instead of one from the pool."""
    hold: bool = False
    """Whether to keep the connection after a success and return it in the outcome, instead of releasing it."""
    block_s: float = 0.0
    """Extra time allowed for the replies of blocking commands, added to both timeouts."""
    needs_leader: bool = True
    """Whether a new connection is dropped if its handshake shows that another node is the leader."""
    reuse: bool = True
    """Whether the connection may return to the pool afterwards."""
    is_nested: bool = False
    """Whether the caller holds another connection. It then uses the pool of the blocking commands, because callers that
    hold all ordinary connections would wait for each other.
    """
    is_background: bool = False
    """Whether it must not affect any operation. It then also uses the pool of the blocking commands, and the handshake
    of a new connection does not change the client's view of the cluster.
    """
    assumes_unsharded: bool = False
    """Whether a shard must refuse it: a pipeline would lose its order there, and a script or a flush miss keys."""
    batch_key: tuple[str, bool] | None = None
    """The address and whether it writes, if it may be sent together with other callers' exchanges that have this key."""
    may_abandon: bool = False
    """Whether it should be repeated alone if its batch is late."""
    on_connected: Callable[[], None] | None = None
    """Called just before it is sent. It may change the payload and the number of replies, and shorten ``timeout_s``."""
    reserve_s: float = 0.0
    """The part of ``wait_s`` that must not be spent waiting for a pooled connection."""


@dataclass(frozen=True, slots=True)
class Wait:
    """An effect that sleeps for ``seconds``."""

    seconds: float


@dataclass(frozen=True, slots=True)
class WaitFor:
    """An effect that waits until another operation sets ``event``, which it does by its own deadline."""

    event: Any


@dataclass(slots=True)
class Exchanges:
    """Perform several exchanges concurrently. The ``replies`` of the outcome are their outcomes, in order."""

    exchanges: Sequence[Exchange]


Effect: TypeAlias = "Exchange | Exchanges | Wait | WaitFor"


@dataclass(slots=True)
class Outcome:
    """The result of performing an effect."""

    replies: Sequence[Any] = ()
    """The replies in order. There may be fewer than requested if ``error`` is set."""
    error: RaftKVError | None = None
    sent: bool = True
    """False if no part of the payload can have reached the node."""
    connection: Any = None
    is_ordered: bool = False
    """Whether the node has agreed to run nothing behind a request that must be sent again."""


Flow: TypeAlias = Generator[Effect, Outcome, None]


def nested(flow: Flow) -> Flow:
    """Run ``flow`` for a caller that holds a connection."""
    with closing(flow), suppress(StopIteration):
        effect = next(flow)
        while True:
            for item in effect.exchanges if isinstance(effect, Exchanges) else [effect]:
                if isinstance(item, Exchange):
                    item.is_nested = True
            effect = flow.send((yield effect))


def together(flows: Sequence[Flow]) -> Flow:
    """Run ``flows`` in lockstep, combining their exchanges. A flow that waits does not hold up those that can send."""
    effects: dict[Flow, Effect] = {}
    try:
        for flow in flows:
            if (effect := next(flow, None)) is not None:
                effects[flow] = effect
        while effects:
            exchanges = {flow: effect for flow, effect in effects.items() if isinstance(effect, Exchange)}
            waits = {flow: effect.seconds for flow, effect in effects.items() if isinstance(effect, Wait)}
            if len(exchanges) > 1:
                outcomes = dict(zip(exchanges, (yield Exchanges(list(exchanges.values()))).replies, strict=True))
            elif waits and not exchanges:
                outcomes = dict.fromkeys(waits, (yield Wait(max(waits.values()))))
            else:  # WaitFor comes last, because the other operation may in turn be waiting for one of these flows
                flow = next(iter(exchanges or effects))
                outcomes = {flow: (yield effects[flow])}
            for flow, outcome in outcomes.items():
                try:
                    effects[flow] = flow.send(outcome)
                except StopIteration:
                    del effects[flow]
    finally:
        for flow in flows:
            flow.close()

"""The toxic types: their attributes and their effect on a stream.

Names, attributes and defaults are those of Shopify's toxiproxy. Undocumented behaviour follows it too: ``reset_peer``
triggers when data arrives, and removing a ``timeout`` toxic closes the connection, because the stream lacks the data
that the toxic dropped.
"""

from __future__ import annotations

import asyncio
from typing import Annotated, Any, ClassVar, Final, Literal, TypeAlias

import msgspec

from chaos.toxiproxy.stages import Stage

Count: TypeAlias = Annotated[int, msgspec.Meta(ge=0)]
Direction: TypeAlias = Literal["upstream", "downstream"]
"""``upstream`` is from the client to the server, ``downstream`` from the server to the client."""
DIRECTIONS: Final[tuple[Direction, ...]] = ("upstream", "downstream")

Outcome: TypeAlias = Literal["end", "close", "reset"]
"""What happens when a toxic finishes: this direction is closed, the whole connection is closed, or it is
reset at once.
"""

SLICE_S: Final = 0.02
"""``bandwidth`` forwards data in bursts of this many seconds' worth."""


class Behaviour(msgspec.Struct, frozen=True):
    """The base class of toxic types. Its fields are the toxic's attributes."""

    holds_bytes: ClassVar[int] = 64 * 1024
    """The number of bytes buffered per connection before the sender has to wait."""
    swallows: ClassVar[bool] = False
    """Whether the toxic drops data, so that a connection must be closed when the toxic is removed."""

    async def run(self, stage: Stage) -> Outcome:
        """Process the stream until the toxic is finished. The task may be cancelled at any await and restarted."""
        raise NotImplementedError


class Latency(Behaviour, frozen=True):
    """Delays all data by ``latency`` milliseconds, plus or minus ``jitter``, and preserves its order."""

    holds_bytes = 16 * 1024 * 1024  # must hold all data in flight; a smaller buffer would also limit the bandwidth

    latency: Count = 0
    jitter: Count = 0

    async def run(self, stage: Stage) -> Outcome:
        while (oldest := await stage.pipe.oldest()) is not None:
            delay_ms = self.latency + (stage.rng.uniform(-self.jitter, self.jitter) if self.jitter else 0.0)
            await stage.sleep_until(oldest[0] + delay_ms / 1000)
            await stage.forward()
        return "end"


class Bandwidth(Behaviour, frozen=True):
    """Limits the stream to ``rate`` thousand bytes per second. 0 means no limit."""

    rate: Count = 0

    async def run(self, stage: Stage) -> Outcome:
        free_at = asyncio.get_running_loop().time()
        while (oldest := await stage.pipe.oldest()) is not None:
            if self.rate:
                bytes_s = self.rate * 1000
                count = min(oldest[1], max(1, round(bytes_s * SLICE_S)))
                free_at = max(free_at, oldest[0]) + count / bytes_s
                await stage.sleep_until(free_at)
                await stage.forward(count)
            else:
                await stage.forward()
        return "end"


class SlowClose(Behaviour, frozen=True):
    """Delays the end of the stream by ``delay`` milliseconds."""

    delay: Count = 0

    async def run(self, stage: Stage) -> Outcome:
        while await stage.pipe.oldest() is not None:
            await stage.forward()
        await stage.sleep_until((stage.pipe.ended_at or 0.0) + self.delay / 1000)
        return "end"


class Timeout(Behaviour, frozen=True):
    """Drops all data and closes the connection after ``timeout`` milliseconds. With 0, the connection stays open."""

    swallows = True

    timeout: Count = 0

    async def run(self, stage: Stage) -> Outcome:
        try:
            async with asyncio.timeout_at(stage.since + self.timeout / 1000 if self.timeout else None):
                while await stage.pipe.oldest() is not None:
                    stage.pipe.take()
        except TimeoutError:
            return "close"
        return "end"


class ResetPeer(Behaviour, frozen=True):
    """Resets the connection ``timeout`` milliseconds after data arrives."""

    timeout: Count = 0

    async def run(self, stage: Stage) -> Outcome:
        oldest = await stage.pipe.oldest()
        await stage.sleep_until((oldest[0] if oldest else stage.pipe.ended_at or 0.0) + self.timeout / 1000)
        return "reset"


class Slicer(Behaviour, frozen=True):
    """Splits data into chunks of ``average_size`` bytes, plus or minus ``size_variation``, ``delay`` microseconds
    apart.
    """

    average_size: Annotated[int, msgspec.Meta(ge=1)]
    size_variation: Count = 0
    delay: Count = 0

    def __post_init__(self) -> None:
        if self.size_variation > self.average_size:
            msg = "size_variation is above average_size"
            raise ValueError(msg)

    async def run(self, stage: Stage) -> Outcome:
        while await stage.pipe.oldest() is not None:
            size = self.average_size + stage.rng.randint(-self.size_variation, self.size_variation)
            await stage.forward(max(1, size))
            await asyncio.sleep(self.delay / 1e6)  # also if 0: the event loop coalesces the writes of one iteration
        return "end"


class LimitData(Behaviour, frozen=True):
    """Closes the connection after ``bytes`` bytes."""

    bytes: Count = 0

    async def run(self, stage: Stage) -> Outcome:
        while await stage.pipe.oldest() is not None:
            if stage.passed_bytes < self.bytes:
                await stage.forward(self.bytes - stage.passed_bytes)
            if stage.passed_bytes >= self.bytes:
                return "close"
        return "end"


TYPES: Final[dict[str, type[Behaviour]]] = {
    "latency": Latency,
    "bandwidth": Bandwidth,
    "slow_close": SlowClose,
    "timeout": Timeout,
    "reset_peer": ResetPeer,
    "slicer": Slicer,
    "limit_data": LimitData,
}


class Toxic(msgspec.Struct, frozen=True):
    """A toxic of a proxy, as the API represents it."""

    attributes: Behaviour
    name: str
    type: str
    stream: Direction
    toxicity: float
    """The probability that the toxic applies to a connection."""

    def __post_init__(self) -> None:
        if not 0 <= self.toxicity <= 1:
            msg = f"toxicity is {self.toxicity}; it is a probability, from 0 to 1"
            raise ValueError(msg)

    def changed(self, attributes: dict[str, Any], toxicity: float) -> Toxic:
        """Return a copy with these attributes and this toxicity. Raise ValueError for an invalid value."""
        given = msgspec.structs.asdict(self.attributes) | attributes
        return Toxic(behaviour(self.type, given), self.name, self.type, self.stream, toxicity)


def behaviour(kind: str, attributes: dict[str, Any]) -> Behaviour:
    """Create a behaviour of one of :data:`TYPES` from its attributes. Raise ValueError for an invalid attribute."""
    return msgspec.convert(attributes, TYPES[kind])

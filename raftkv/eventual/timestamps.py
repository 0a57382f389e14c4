"""Hybrid logical clock timestamps and version vectors.

A timestamp is 14 bytes: milliseconds since the epoch (6), a logical counter (2) and the replica ID (6). Timestamps
compare as bytes, by time and then by replica. They are unique, so a timestamp is also the dot that identifies a write.
The time comes from a hybrid logical clock (Kulkarni et al. 2014): it follows the wall clock, and is later than every
timestamp observed before.

A replica is one incarnation of a node, with an ID drawn at random at each start. So a node cannot reuse a timestamp,
even after it lost data in a crash or was restored from an old copy of its disk.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final, TypeAlias

TIME_BYTES: Final = 8
REPLICA_BYTES: Final = 6
STAMP_BYTES: Final = TIME_BYTES + REPLICA_BYTES
COUNT_BITS: Final = 16

Timestamp: TypeAlias = bytes
VersionVector: TypeAlias = dict[bytes, Timestamp]
"""Maps each replica to its newest timestamp received. All earlier writes of that replica have been received too."""


def replica_of(stamp: Timestamp) -> bytes:
    """Return the ID of the replica that issued a timestamp."""
    return stamp[TIME_BYTES:]


def ms_of(stamp: Timestamp) -> int:
    """Return the physical time of a timestamp, in milliseconds since the epoch."""
    return int.from_bytes(stamp[:TIME_BYTES], "big") >> COUNT_BITS


def last_stamp(ms: int, replica: bytes) -> Timestamp:
    """Return the latest timestamp that ``replica`` can issue in the millisecond ``ms``."""
    return ((ms + 1 << COUNT_BITS) - 1).to_bytes(TIME_BYTES, "big") + replica


def covers(vector: VersionVector, stamp: Timestamp) -> bool:
    """Return whether a version vector includes ``stamp``."""
    return vector.get(stamp[TIME_BYTES:], b"") >= stamp


def dominates(vector: VersionVector, other: VersionVector) -> bool:
    """Return whether ``vector`` includes every timestamp that ``other`` includes."""
    return all(vector.get(replica, b"") >= stamp for replica, stamp in other.items())


def advance_vector(vector: VersionVector, stamp: Timestamp) -> None:
    """Advance a version vector to include ``stamp`` and all earlier timestamps of its replica."""
    replica = stamp[TIME_BYTES:]
    if vector.get(replica, b"") < stamp:
        vector[replica] = stamp


def join_vector(vector: VersionVector, stamps: Iterable[Timestamp]) -> None:
    """Advance a version vector to include all of ``stamps``."""
    for stamp in stamps:
        advance_vector(vector, stamp)


class HybridClock:
    """The hybrid logical clock that issues one replica's timestamps."""

    __slots__ = ("replica", "time", "wall_ms")

    def __init__(self, replica: bytes, wall_ms: Callable[[], int]) -> None:
        self.replica = replica
        self.wall_ms = wall_ms
        self.time = 0
        """The time of the newest timestamp: milliseconds since the epoch, followed by the logical counter."""

    def next(self) -> Timestamp:
        """Issue a new timestamp. It is later than every timestamp issued or observed so far, and later than the time
        that :attr:`now_ms` last returned.
        """
        self.time += 1
        return self.time.to_bytes(TIME_BYTES, "big") + self.replica

    @property
    def upcoming(self) -> Timestamp:
        """The timestamp that :meth:`next` will return."""
        return (self.time + 1).to_bytes(TIME_BYTES, "big") + self.replica

    def observe(self, stamp: Timestamp) -> None:
        """Advance the clock to at least the time of a remote timestamp."""
        self.time = max(self.time, int.from_bytes(stamp[:TIME_BYTES], "big"))

    def peek_ms(self) -> int:
        """Return the clock's time without advancing the clock."""
        return max(self.wall_ms(), self.time >> COUNT_BITS)

    @property
    def now_ms(self) -> int:
        """The clock's current time in milliseconds, which never decreases. Reading this property also advances the
        clock to the wall-clock time, so read it before running commands.
        """
        self.time = max(self.time, self.wall_ms() << COUNT_BITS)
        return self.time >> COUNT_BITS

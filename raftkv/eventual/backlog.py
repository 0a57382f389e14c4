"""The replication backlog: recent operations that can still be sent to peers individually."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from itertools import islice
from typing import Final

from raftkv.eventual.operations import EncodedOperation
from raftkv.eventual.stripes import STRIPES
from raftkv.eventual.timestamps import VersionVector, advance_vector

KEPT_BYTES: Final = 128 * 1024 * 1024
"""The memory limit of the backlog, even for operations that a peer still needs."""
NEAR_END: Final = 4
OPERATION_OVERHEAD_BYTES: Final = 250
"""The memory overhead of one operation, in addition to its encoded form."""


class ReplicationBacklog:
    """The most recent CRDT operations, local and remote, kept for sending to peers. They are in the order in which this
    node applied them.

    ``floor`` has one version vector per stripe (a range of hash slots). It covers the operations that are older than the
    backlog.
    """

    def __init__(self) -> None:
        self.records: deque[EncodedOperation] = deque()
        self._capacity = 0
        self._bytes = 0
        self.bytes_max = KEPT_BYTES
        self.spare_bytes = KEPT_BYTES
        """The memory limit for operations that no connected peer needs."""
        self.head = 1
        """The position of the next operation. Position 0 stands for all data that the node had at startup."""
        self.needed = 0
        """The oldest position that a connected peer still has to be sent."""
        self.floor: list[VersionVector] = [{} for _ in range(STRIPES)]

    def set_capacity(self, capacity: int, seen: list[VersionVector]) -> None:
        """Set how many operations the replication backlog keeps. A node without peers passes 0, which turns the backlog
        off.

        Turning the backlog on or off empties it. ``seen``, the current version vector of each stripe, then becomes
        ``floor``, which records that the operations applied so far can no longer be sent from the backlog.
        """
        if bool(capacity) != bool(self._capacity):
            self.records.clear()
            self._bytes = 0
            self.floor = [dict(vector) for vector in seen]
        self._capacity = capacity

    @property
    def first(self) -> int:
        """The position of the oldest operation kept."""
        return self.head - len(self.records)

    @property
    def half_full(self) -> bool:
        """Whether the backlog uses over half of its memory limit, so operations that a peer needs may be
        dropped soon.
        """
        return 2 * self._bytes > self.bytes_max

    @property
    def room(self) -> int:
        """How many operations of the present average size fit in the memory limit."""
        return self.bytes_max * (len(self.records) or 1) // (self._bytes or OPERATION_OVERHEAD_BYTES)

    def since(self, number: int) -> Iterator[EncodedOperation]:
        """Iterate over the operations from position ``number`` on. Do not add operations while iterating."""
        left = self.head - number
        if left * NEAR_END < len(self.records):
            return reversed(list(islice(reversed(self.records), left)))
        return islice(self.records, number - self.first, None)

    def mark(self, stripe: int) -> None:
        """Give a position to changes that have no operation, so that garbage collection can wait until every peer has
        them. Every version vector covers the empty timestamp, so the record is never sent.
        """
        self.add([(stripe, b"", b"")])

    def add(self, records: list[EncodedOperation]) -> None:
        """Append operations, and drop the oldest if a limit is exceeded."""
        self.head += len(records)
        if not self._capacity:
            return
        self.records += records
        self._bytes += sum([len(raw) + OPERATION_OVERHEAD_BYTES for _, _, raw in records])
        while self._bytes > self.bytes_max or (
            (len(self.records) > self._capacity or self._bytes > self.spare_bytes) and self.first < self.needed
        ):
            stripe, stamp, raw = self.records.popleft()
            self._bytes -= len(raw) + OPERATION_OVERHEAD_BYTES
            advance_vector(self.floor[stripe], stamp)

"""The replicated component that tells one history of a Raft group from another, for archives and backups.

Within one history, (index, term) identifies an entry. After the disks were copied or have returned to a snapshot, two
histories use the same pairs. So before a leader writes to a shared prefix, it commits an *epoch* with a random ID. One
process appends all entries of that term, so (epoch, index) identifies an entry and all before it in every history, as a
hash of the log would. Unlike a hash, it can be checked after the log was compacted, and costs nothing per entry.

The control command is ``lineage EXPECTED NEW``: a compare-and-set of the packed :class:`Lineage`, by its checksum.
"""

from __future__ import annotations

from itertools import pairwise
from math import inf
from typing import Final

import msgspec
from msgspec import Struct
from msgspec.structs import replace
from xxhash import xxh3_64_intdigest

from raftkv.commands.registry import Argv, Context
from raftkv.errors import CommandError, InvariantError
from raftkv.machine.batch import Group
from raftkv.machine.components import control_group
from raftkv.protocol.replies import OK, Reply
from raftkv.serialization import encode_msgpack
from raftkv.store.keyspace import Keyspace

LINEAGE: Final = b"lineage"
EPOCHS_MAX: Final = 256
"""After more leaders than this have failed to reach the storage, the next one begins a new timeline."""
_NEVER_MS: Final = 2**63 - 1
TIMELINE_BYTES: Final = 4
"""A timeline's ID is this many random bytes in hex, and then the number of shard recoveries before it, if any."""


def recoveries_before(timeline: str) -> int:
    count = timeline[2 * TIMELINE_BYTES :]
    return int(count) if count.isdecimal() else 0


class Epoch(Struct, frozen=True, array_like=True):
    """One leader's term."""

    id: str
    term: int
    index: int
    """An entry of that term."""
    previous_end: int
    """The last entry that is known to have the previous epoch's term."""
    started_ms: int
    place: str = ""
    """Identifies the leader's host and address and, after a hyphen, its data directory."""
    window_ms: int = 0
    """How far back the leader's settings keep backups."""


class Fork(Struct, frozen=True, array_like=True):
    """Where a history left another."""

    index: int = 0
    """The last entry that both have, or 0 if that is unknown."""
    since_ms: int = 0
    """Since when it has run apart from the other."""


class Lineage(Struct, frozen=True, array_like=True):
    """A group's latest epochs, oldest first, and the timeline that it writes to. The first timeline has an empty ID."""

    incarnation: str = ""
    epochs: tuple[Epoch, ...] = ()
    timeline: str = ""
    parent: str = ""
    forked: Fork = Fork()

    def begin(self, incarnation: str, epoch: Epoch) -> Lineage:
        """Add a new leader's epoch. A restored or recovered cluster starts afresh."""
        known = self if incarnation == self.incarnation else Lineage(incarnation)
        return replace(known, epochs=(*known.epochs, epoch)[-EPOCHS_MAX:])

    def fork(self, timeline: str, at: Fork) -> Lineage:
        return replace(self, timeline=timeline, parent=self.timeline, forked=at)

    def holds(self, epoch_id: str, index: int) -> bool:
        """Return whether this history includes the log of that epoch's leader up to ``index``."""
        return epoch_id == self.epochs[-1].id or any(
            epoch.id == epoch_id and index <= following.previous_end for epoch, following in pairwise(self.epochs)
        )

    def fork_from(self, others: tuple[Epoch, ...] = ()) -> Fork:
        """Return where this history left the one whose latest epochs are ``others``."""
        positions = {epoch.id: at for at, epoch in enumerate(others, 1)}
        for at, epoch in reversed(list(enumerate(self.epochs, 1))):
            if epoch.id in positions and (following := self.epochs[at:][:1] + others[positions[epoch.id] :][:1]):
                return Fork(min(item.previous_end for item in following), following[0].started_ms)
        return Fork(0, self.epochs[-1].started_ms if self.epochs else 0)

    def protected(self, now_ms: int, index: float = inf) -> list[range]:
        """Return the spans of time that earlier leaders in other places would still keep restorable.

        While the original is silent, a copy of its disks looks like its successor, and may have a shorter retention.
        The original may also have run on, so for a backup of one of its own entries, ``index``, its span has no end.
        """
        spans = (
            range(now_ms - epoch.window_ms + 1, _NEVER_MS if index <= following.previous_end else following.started_ms)
            for epoch, following in pairwise(self.epochs)
            if epoch.place != self.epochs[-1].place
        )
        return [span for span in spans if span]


class LineageState:
    """Implements :class:`raftkv.machine.components.Component`. It is empty below cluster version 11."""

    def __init__(self) -> None:
        self._set(b"")

    def change_to(self, new: Lineage) -> Group:
        """Build the log record that replaces the current lineage, unless another record does so first."""
        return control_group(LINEAGE, b"%d" % self.checksum, encode_msgpack(new))

    def apply(self, _context: Context, args: Argv, /) -> Reply:
        if len(args) != 2 or args[0] != b"%d" % self.checksum:
            raise CommandError("the lineage has changed since this record was proposed")
        try:
            self._set(bytes(args[1]))
        except (msgspec.DecodeError, UnicodeDecodeError):
            raise CommandError("this lineage cannot be read") from None
        return OK

    def packed(self) -> bytes:
        return self._packed

    def restore(self, packed: bytes, _keyspace: Keyspace, /) -> None:
        try:
            self._set(packed)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise InvariantError(f"the lineage in the snapshot is damaged: {error}") from error

    def _set(self, packed: bytes) -> None:
        self.current: Lineage = msgspec.msgpack.decode(packed, type=Lineage) if packed else Lineage()
        self.checksum: int = xxh3_64_intdigest(packed) if packed else 0
        self._packed: bytes = packed

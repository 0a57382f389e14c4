"""What one write did to one key, as it travels between nodes and stands in the log.

An operation names what it took the place of. So a receiver needs to have heard of that first (:meth:`Operation.needs`);
in which order it hears of the rest does not matter.
"""

from __future__ import annotations

from typing import Final, TypeAlias

import msgspec

from raftkv.eventual.shards import shard_of
from raftkv.eventual.stamps import Stamp, Vector, replica_of

Payload: TypeAlias = bytes | float
"""Of a string, a field or an element: the bytes; of a member of a sorted set: its score; of a set's: nothing (``b""``)."""

FOREVER: Final = 1 << 62
"""A deadline that never comes: what PERSIST says, and it wins over all others."""
KEY_TTLS: Final = 2
"""The first format with :data:`BIRTH` and :data:`WHOLE_KEY`. Nodes that support only cluster version 3 cannot read it."""
BIRTH: Final = 5
"""In place of a kind: a part whose only cell has one empty write for each creation of a container at the key."""


class Cut(msgspec.Struct, array_like=True, gc=False, frozen=True):
    """The part of a replica's sum that was seen, and counts no more."""

    epoch: Stamp
    stamp: Stamp
    total: str


class Change(msgspec.Struct, array_like=True, gc=False):
    """Of one cell."""

    element: bytes
    """Field, member, place in a list; empty for a string."""
    value: Payload | None = None
    """Written now; None: nothing."""
    gone: list[Stamp] = []
    """Earlier writes that it takes the place of."""
    cuts: list[Cut] = []
    total: tuple[Stamp, str] | None = None
    """Epoch, and all that this replica has added in it."""


class Part(msgspec.Struct, array_like=True, gc=False):
    """Of the content of one kind at the key."""

    kind: int
    changes: list[Change]
    wiped: bool = False
    """Before them: all writes are gone that the operation's context covers."""


Anchor: TypeAlias = tuple[bytes, Stamp]
"""An element, and what was written or counted there."""
WHOLE_KEY: Final[Anchor] = (b"", b"")
"""As its first anchor, marks a deadline that only an operation naming it can remove."""


class Life(msgspec.Struct, array_like=True, gc=False):
    """A deadline, in place of earlier ones."""

    gone: list[Stamp]
    at_ms: int = 0
    """0: none is set."""
    over: list[Anchor] = []
    """What it was set for. After :data:`WHOLE_KEY`: the writes and sums of a string, or the births of a container.

    Without that mark, the deadline is removed with the last of its anchors: the string that it was written with or, in
    format 1, a few elements of a container.
    """


class Operation(msgspec.Struct, array_like=True, gc=False):
    """One write to one key."""

    stamp: Stamp
    database: int
    key: bytes
    parts: list[Part]
    life: Life | None = None
    context: list[Stamp] = []
    """With a wiped part: the newest stamps that were heard of, one for each replica."""
    shard: int = -1
    """Of FLUSHDB, which has no key: all is gone there that the context covers, but for sums."""

    @property
    def place(self) -> int:
        """The shard that it is about."""
        return shard_of(self.key) if self.shard < 0 else self.shard

    @property
    def cuts(self) -> bool:
        """Whether it cuts sums off."""
        return any(change.cuts for part in self.parts for change in part.changes)

    @property
    def purges(self) -> bool:
        """Whether it deletes a quarantined key. No other operation wipes a string."""
        return bool(self.parts) and self.parts[0].kind == 0 and self.parts[0].wiped

    def needs(self, vector: Vector) -> Stamp | None:
        """Something that must be heard of first, and is not in ``vector``."""
        found = vector.get
        for part in self.parts:
            for change in part.changes:
                for stamp in change.gone:
                    if found(replica_of(stamp), b"") < stamp:
                        return stamp
                for cut in change.cuts:
                    if found(replica_of(cut.stamp), b"") < cut.stamp:
                        return cut.stamp
        if self.life is not None:
            for stamp in (*self.life.gone, *(over for _, over in self.life.over if over != self.stamp)):
                if found(replica_of(stamp), b"") < stamp:
                    return stamp
        return next((stamp for stamp in self.context if found(replica_of(stamp), b"") < stamp), None)


Told: TypeAlias = tuple[int, Stamp, bytes]
"""An operation on its way: its shard, its stamp, and its encoded form."""


class SumRow(msgspec.Struct, array_like=True, gc=False):
    """A sum of one replica, in a state."""

    epoch: Stamp
    stamp: Stamp
    total: str
    cut_stamp: Stamp = b""
    cut_total: str = "0"


class CellRow(msgspec.Struct, array_like=True, gc=False):
    """One cell, in a state."""

    element: bytes
    writes: list[tuple[Stamp, Payload]]
    sums: list[SumRow] = []


class KeyRow(msgspec.Struct, array_like=True, gc=False):
    """Everything that is known of one key."""

    database: int
    key: bytes
    parts: list[tuple[int, list[CellRow]]]
    deadlines: list[tuple[Stamp, int, list[Anchor]]] = []
    """Stamp, time, and what it was set for."""

    @property
    def plain(self) -> tuple[Stamp, Payload] | None:
        """The only write of a string without a deadline."""
        if len(self.parts) == 1 and not self.deadlines:
            ((kind, cells),) = self.parts
            if kind == 0 and len(cells) == 1 and len(cells[0].writes) == 1 and not cells[0].sums:
                return cells[0].writes[0]
        return None


encode: Final = msgspec.msgpack.Encoder().encode
decode_operation: Final = msgspec.msgpack.Decoder(Operation).decode
decode_row: Final = msgspec.msgpack.Decoder(KeyRow).decode


def database_of(record: bytes) -> int:
    """Of an encoded operation; it stands behind the stamp. -1 for what is none."""
    return record[17] if len(record) > 17 else -1

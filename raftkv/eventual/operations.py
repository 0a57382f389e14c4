"""The wire and log format of CRDT operations and of key states.

An operation lists the writes that it supersedes. A receiver must have applied those first
(:meth:`Operation.missing_dependency`). Otherwise operations commute.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, TypeAlias

import msgspec

from raftkv.eventual.stripes import stripe_of
from raftkv.eventual.timestamps import Timestamp, VersionVector, replica_of
from raftkv.serialization import encode_msgpack

Payload: TypeAlias = bytes | float
"""The value in a cell: bytes for a string, field or list element, the score for a sorted set, ``b""`` for a set."""

FOREVER: Final = 1 << 62
"""The deadline that PERSIST writes. It never arrives, and it wins over all concurrent deadlines."""
KEY_TTLS: Final = 2
"""The first format with :data:`BIRTH` and :data:`WHOLE_KEY`. Nodes that support only cluster version 3 cannot read it."""
LIFETIMES: Final = 4
"""The first format with :data:`WITNESS` and :data:`OBSERVED`. It needs cluster version 10."""
BIRTH: Final = 5
"""A pseudo value type that records when a container was created at a key: it holds one empty write per creation."""


class Cut(msgspec.Struct, array_like=True, gc=False, frozen=True):
    """Cancels one replica's increments to a counter, up to the ``total`` that an overwrite or delete has observed."""

    epoch: Timestamp
    stamp: Timestamp
    total: str


class Change(msgspec.Struct, array_like=True, gc=False):
    """The change that an operation makes to one string, hash field, set member or list element."""

    element: bytes
    """The hash field, set member or list position. Empty for a string."""
    value: Payload | None = None
    """The new value, or None if the change writes no value."""
    gone: list[Timestamp] = []
    """The timestamps of the earlier writes that this change supersedes."""
    cuts: list[Cut] = []
    total: tuple[Timestamp, str] | None = None
    """For an increment: the timestamp that identifies the writer's running total (its first increment), and the new
    total.
    """

    def __post_init__(self) -> None:
        """Let the heartbeat thread take the GIL while a large operation is decoded, which any call into Python does."""


class Part(msgspec.Struct, array_like=True, gc=False):
    """The changes that an operation makes to one data type at a key, such as the key's hash fields. ``kind`` identifies
    the type.
    """

    kind: int
    changes: list[Change]
    wiped: bool = False
    """Whether all writes that the version vector ``Operation.context`` covers are removed before the changes apply."""


Anchor: TypeAlias = tuple[bytes, Timestamp]
"""A write or increment total that a deadline is attached to, as (element, timestamp)."""
WHOLE_KEY: Final[Anchor] = (b"", b"")
"""Placed first in :attr:`TtlChange.anchors` to attach a deadline to the whole key.

Such a deadline does not disappear with particular writes. An operation has to remove it explicitly.
"""
WITNESS: Final[Anchor] = (b"w", b"")
"""Placed last in :attr:`TtlChange.anchors` to record the deadline under which a replica wrote, without setting one.

A concurrent delete does not observe the witness, so the writes that survive the delete still say when they were due.
"""
OBSERVED: Final = b"o"
"""The element of an anchor which says that a container's deadline was set on a replica's writes up to that timestamp."""


def key_anchors(origins: Iterable[Timestamp]) -> list[Anchor]:
    """Return the anchors of a deadline for the whole value that ``origins`` identify."""
    return [WHOLE_KEY, *((b"", origin) for origin in origins)]


class TtlChange(msgspec.Struct, array_like=True, gc=False):
    """The change that an operation makes to a key's TTL. ``gone`` identifies, by timestamp, the earlier TTL settings
    that this change replaces.
    """

    gone: list[Timestamp]
    at_ms: int = 0
    """The new expiry time, or 0 if none is set."""
    anchors: list[Anchor] = []
    """The writes that the deadline is attached to.

    After :data:`WHOLE_KEY` come the writes and sums of a string, or the creation timestamps of a container. Without
    that marker, the deadline is removed with the last of its anchors: the string that it was written with or, in format
    1, a few elements of a container.
    """


class Operation(msgspec.Struct, array_like=True, gc=False):
    """A replicated CRDT operation: the changes that one replica made to one key, or a FLUSHDB of one stripe."""

    stamp: Timestamp
    database: int
    key: bytes
    parts: list[Part]
    ttl: TtlChange | None = None
    context: list[Timestamp] = []
    """The writer's version vector, as one timestamp per replica. Set if the operation removes all writes that it
    covers.
    """
    stripe: int = -1
    """For FLUSHDB, which has no key: the stripe in which all writes that ``context`` covers are removed. Increments
    stay.
    """

    @property
    def target_stripe(self) -> int:
        """The stripe that the operation applies to."""
        return stripe_of(self.key) if self.stripe < 0 else self.stripe

    @property
    def cuts(self) -> bool:
        """Whether the operation cancels any increments, as an overwrite or delete of a counter does."""
        return any(change.cuts for part in self.parts for change in part.changes)

    @property
    def purges(self) -> bool:
        """Whether the operation deletes a key that was quarantined after an internal error.

        No flag marks such a delete. It is recognized because its first part removes all string writes that a version
        vector covers, which no other operation does.
        """
        return bool(self.parts) and self.parts[0].kind == 0 and self.parts[0].wiped

    def missing_dependency(self, vector: VersionVector) -> Timestamp | None:
        """Return a timestamp that the operation causally depends on and ``vector`` does not cover, or None."""
        found = vector.get
        for part in self.parts:
            for change in part.changes:
                for stamp in change.gone:
                    if found(replica_of(stamp), b"") < stamp:
                        return stamp
                for cut in change.cuts:
                    if found(replica_of(cut.stamp), b"") < cut.stamp:
                        return cut.stamp
        if self.ttl is not None:
            for stamp in (*self.ttl.gone, *(over for _, over in self.ttl.anchors if over != self.stamp)):
                if found(replica_of(stamp), b"") < stamp:
                    return stamp
        return next((stamp for stamp in self.context if found(replica_of(stamp), b"") < stamp), None)


EncodedOperation: TypeAlias = tuple[int, Timestamp, bytes]
"""An operation ready for replication: its stripe, its timestamp and its encoded form."""


class SumRow(msgspec.Struct, array_like=True, gc=False):
    """The serialized form of one replica's running total of increments (:class:`raftkv.eventual.cells.Sum`)."""

    epoch: Timestamp
    stamp: Timestamp
    total: str
    cut_stamp: Timestamp = b""
    cut_total: str = "0"


class CellRow(msgspec.Struct, array_like=True, gc=False):
    """The serialized CRDT state of one string, hash field, set member or list element."""

    element: bytes
    writes: list[tuple[Timestamp, Payload]]
    sums: list[SumRow] = []


class KeyRow(msgspec.Struct, array_like=True, gc=False):
    """The serialized CRDT state of one key."""

    database: int
    key: bytes
    parts: list[tuple[int, list[CellRow]]]
    deadlines: list[tuple[Timestamp, int, list[Anchor]]] = []
    """For each deadline: the timestamp at which it was set, the expiry time, and the writes that it is attached to."""

    @property
    def plain(self) -> tuple[Timestamp, Payload] | None:
        """The timestamp and value of the key, if it is a string with exactly one write, no increments and no TTL.
        Otherwise None.
        """
        if len(self.parts) == 1 and not self.deadlines:
            ((kind, cells),) = self.parts
            if kind == 0 and len(cells) == 1 and len(cells[0].writes) == 1 and not cells[0].sums:
                return cells[0].writes[0]
        return None


encode: Final = encode_msgpack
decode_operation: Final = msgspec.msgpack.Decoder(Operation).decode
decode_row: Final = msgspec.msgpack.Decoder(KeyRow).decode


def database_of(record: bytes) -> int:
    """Read the database number from an encoded operation, without decoding the rest. Return -1 if ``record`` is too
    short to hold one.
    """
    return record[17] if len(record) > 17 else -1

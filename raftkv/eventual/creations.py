"""A fast path for a small container that one operation creates at a missing key, on this node or on another.

The key is stored packed (:mod:`raftkv.eventual.packing`) without ever having an :class:`Entry`. The operation and the
resulting state are those of the general path in :mod:`raftkv.eventual.capture` and :meth:`Entry.apply`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, TypeAlias

from raftkv.eventual.contents import KIND_OF, KINDS, LIST, PLAIN_TYPES, first_positions
from raftkv.eventual.operations import BIRTH, FOREVER, Change, KeyRow, Operation, Part, Payload, TtlChange
from raftkv.eventual.packing import PACKED_MAX, Creation, elements_of
from raftkv.eventual.timestamps import HybridClock, VersionVector, covers, ms_of

Created: TypeAlias = tuple[Any, bytes, int]
"""A plain container, its packed metadata, and its expiry time or 0."""
_BIRTH: Final = Part(BIRTH, [Change(b"", b"")])
_NOTHING: Final[list[Any]] = []
"""Shared by all changes, which are only encoded."""


def capture_creation(
    clock: HybridClock, database: int, key: bytes, plain: Any, at_ms: int
) -> tuple[Operation, bytes] | None:
    """Return the operation that creates the value ``plain``, and the key's packed metadata.

    Return None and change nothing if the value needs the general path.
    """
    kind = KIND_OF.get(type(plain))
    if kind is None or not 0 < len(plain) <= PACKED_MAX or at_ms >= FOREVER:
        return None
    places = []
    if kind == LIST:
        clock.time += len(plain) + (len(plain) > 1)  # the timestamps of the positions
        places = first_positions(clock.upcoming, len(plain))
    creation = Creation(kind, clock.next(), at_ms)
    values = dict(elements_of(kind, plain, places))
    part = Part(kind, [Change(element, value, _NOTHING, _NOTHING) for element, value in values.items()])
    return Operation(creation.stamp, database, key, [part, _BIRTH], _ttl_of(creation)), creation.packed(
        creation.hashed(values)
    )


def created_by(operation: Operation) -> Created | None:
    """Return what ``operation`` gives to a missing key, or None if it needs the general path."""
    parts, ttl = operation.parts, operation.ttl
    if len(parts) != 2 or parts[1] != _BIRTH or len(parts[0].changes) > PACKED_MAX:
        return None
    creation, changes = Creation(parts[0].kind, operation.stamp, 0 if ttl is None else ttl.at_ms), parts[0].changes
    values = {change.element: change.value for change in changes if change.value is not None and change.total is None}
    return _created(creation, values) if len(values) == len(changes) and ttl == _ttl_of(creation) else None


def created_in(row: KeyRow, local_vector: VersionVector) -> Created | None:
    """Return what a peer's state ``row`` gives to a missing key, or None if it needs the general path."""
    if len(row.parts) != 2 or row.parts[1][0] != BIRTH or len(row.parts[0][1]) > PACKED_MAX:
        return None
    (kind, cells), (_, births) = row.parts
    if len(births) != 1 or len(births[0].writes) != 1 or covers(local_vector, stamp := births[0].writes[0][0]):
        return None
    creation = Creation(kind, stamp, row.deadlines[0][1] if row.deadlines else 0)
    if row.deadlines != ([(stamp, creation.at_ms, creation.anchors)] if creation.at_ms else []):
        return None
    values = {
        cell.element: cell.writes[0][1]
        for cell in cells
        if len(cell.writes) == 1 and cell.writes[0][0] == stamp and not cell.sums
    }
    return _created(creation, values) if len(values) == len(cells) else None


def _created(creation: Creation, values: Mapping[bytes, Payload]) -> Created | None:
    kind, stamp, at_ms = creation.kind, creation.stamp, creation.at_ms
    if kind not in KINDS or not values or (at_ms and not ms_of(stamp) <= at_ms < FOREVER):
        return None
    if kind == LIST and list(values) != first_positions(stamp, len(values)):
        return None
    plain = PLAIN_TYPES[KINDS[kind]](values.values() if kind == LIST else values)
    return plain, creation.packed(creation.hashed(values)), at_ms


def _ttl_of(creation: Creation) -> TtlChange | None:
    return TtlChange([], creation.at_ms, creation.anchors) if creation.at_ms else None

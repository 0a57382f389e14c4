"""Decides which data a deadline removes when a key holds values that were created independently.

After a partition, a key may hold a value that expired on one side and a value that was created on the other. Deadlines
that share an anchor were set on the same value, and form its *lifetime*, which ends with the latest of them.

* If a lifetime has ended when the values meet, an operation removes its data and leaves the rest.
* Otherwise the values become one, and an operation records that by anchoring a witness to all of them.

Only the decision depends on a node's clock. Its result replicates like any write, so the members converge even if they
decide differently.
"""

from __future__ import annotations

from dataclasses import dataclass

from raftkv.eventual.cells import Cell
from raftkv.eventual.contents import TEXT
from raftkv.eventual.entries import Entry
from raftkv.eventual.operations import BIRTH, FOREVER, WITNESS, Change, Operation, Part, TtlChange, key_anchors
from raftkv.eventual.timestamps import Timestamp, VersionVector, covers, join_vector, last_stamp, ms_of, replica_of


@dataclass(slots=True)
class Lifetime:
    """The deadlines and witnesses of one value, each as an expiry time by timestamp."""

    origins: set[Timestamp]
    """The value's :attr:`Entry.identity`, as the writers of the deadlines and witnesses saw it."""
    ttls: dict[Timestamp, int]
    witnesses: dict[Timestamp, int]

    @property
    def end_ms(self) -> int:
        """When the value expires. Witnesses stand in for deadlines that a concurrent delete has removed."""
        if FOREVER in self.witnesses.values():
            return FOREVER
        return max(max(at_ms, ms_of(stamp)) for stamp, at_ms in (self.ttls or self.witnesses).items())


def _lifetimes(entry: Entry) -> list[Lifetime]:
    origins = {stamp: entry.origins([stamp]) for stamp in entry.deadlines}
    unknown = not all(origins.values())  # a deadline without an origin may extend any other
    found: list[Lifetime] = []
    for stamp, (at_ms, anchors) in entry.deadlines.items():
        merged = Lifetime(origins[stamp], {}, {})
        (merged.witnesses if WITNESS in anchors else merged.ttls)[stamp] = at_ms
        for other in [item for item in found if unknown or item.origins & merged.origins]:
            found.remove(other)
            merged.origins |= other.origins
            merged.ttls |= other.ttls
            merged.witnesses |= other.witnesses
        found.append(merged)
    return found


def review(entry: Entry, now_ms: int) -> bool:
    """Update :attr:`Entry.lapsed`, and return whether the key needs :func:`resolve`."""
    entry.lapsed = ()
    if not entry.deadlines or entry.simple or entry.orphaned:
        return False
    lifetimes, identity, at_ms = _lifetimes(entry), set(entry.identity), entry.at_ms or FOREVER
    if ended := [item for item in lifetimes if item.end_ms < now_ms]:
        origins = {origin for item in ended for origin in item.origins}
        if identity <= origins and ms_of(entry.shown.newest) <= at_ms < now_ms:
            return False  # the whole key has expired
        entry.lapsed = tuple(stamp for item in ended for stamp in (*item.ttls, *item.witnesses))
        return True
    if entry.contents.keys() == {TEXT}:  # an overwritten string leaves nothing that could expire
        lifetimes = [item for item in lifetimes if item.origins & identity]
    return len(lifetimes) > 1 or any(not identity <= item.origins or item.end_ms < at_ms for item in lifetimes)


def _ended(entry: Entry) -> list[Lifetime]:
    return [item for item in _lifetimes(entry) if next(iter(item.ttls or item.witnesses)) in entry.lapsed]


def can_resolve(entry: Entry, clocks: dict[bytes, int], slowest_ms: int) -> bool:
    """Return whether the operations that could change the result of :func:`resolve` have arrived.

    ``clocks`` has the time up to which each known replica's operations are here, and ``slowest_ms`` that of all members.
    """
    if not entry.lapsed:  # a new value's deadline follows in an operation of its own
        return all(clocks.get(replica_of(stamp), FOREVER) >= ms_of(stamp) for stamp in entry.identity)
    return all(
        clocks.get(replica_of(stamp), slowest_ms) > item.end_ms  # an extension may be on its way
        for item in _ended(entry)
        for stamp in (*item.ttls, *item.witnesses)
    )


def resolve(entry: Entry, stamp: Timestamp, database: int, key: bytes, seen: VersionVector) -> Operation:
    """Return the operation that removes the key's expired data or, if there is none, joins its values."""
    if not entry.lapsed:
        return Operation(stamp, database, key, [], entry.witness(stamp, entry.identity))
    ended, origins = _ended(entry), entry.origins(entry.lapsed)
    others = {*entry.identity, *entry.origins(entry.deadlines)} - origins
    expired = _expired_writes(entry, ended, others, seen)
    parts = []
    for kind, content in entry.contents.items():
        if kind == TEXT:
            changes = [_expired_string(content.cell(b""), item) for item in ended]
        else:
            changes = [
                Cell({}, sums).overwrite(element, None)
                for element, cell in content.counted_cells()
                if (sums := {epoch: item for epoch, item in cell.sums.items() if covers(expired, item.stamp)})
            ]
        parts.append(Part(kind, changes, wiped=kind != TEXT))
    if others:
        parts.append(Part(BIRTH, [Change(b"", gone=[birth for birth in entry.births if birth in origins])]))
    ttl = TtlChange(list(entry.lapsed))
    # A replica that missed a shortening of the TTL kept writing. Those writes keep the deadline that it knew.
    late = {written: at for item in ended for written, at in item.witnesses.items() if ms_of(written) > item.end_ms}
    if not others and max(late.values(), default=0) > ms_of(stamp):
        ttl.at_ms, ttl.anchors = max(late.values()), key_anchors(entry.identity)
    else:  # the late witnesses remain, as a lifetime of their own
        ttl.gone = [item for item in ttl.gone if item not in late]
    return Operation(stamp, database, key, parts, ttl, list(expired.values()))


def _expired_string(cell: Cell, ended: Lifetime) -> Change:
    writes = {stamp: value for stamp, value in cell.writes.items() if stamp in ended.origins}
    sums = {
        epoch: item for epoch, item in cell.sums.items() if epoch in ended.origins and ms_of(item.stamp) <= ended.end_ms
    }
    return Cell(writes, sums).overwrite(b"", None)


def _expired_writes(entry: Entry, ended: list[Lifetime], others: set[Timestamp], seen: VersionVector) -> VersionVector:
    """Return a version vector of the writes to a container that belong to the lifetimes in ``ended``.

    Elements do not record the value that they were added to. They belong to a lifetime if one of its deadlines was set
    on them, if their writer went on to witness one, or if they are older than the origins of all ``others``.
    """
    expired: VersionVector = {}
    for item in ended:
        end_ms = item.end_ms
        stamps = [*item.origins, *item.ttls, *item.witnesses]
        if item.ttls:
            stamps += [write for stamp in item.ttls for write in entry.observed(stamp)]
            until_ms = min([end_ms, *(ms_of(origin) - 1 for origin in others)])
            stamps += [min(newest, last_stamp(until_ms, replica)) for replica, newest in seen.items()]
        join_vector(expired, (min(stamp, last_stamp(end_ms, replica_of(stamp))) for stamp in stamps))
    return expired

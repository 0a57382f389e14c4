"""The CRDT state of one key: its values by type, and its expiry times."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, TypeAlias

from raftkv.eventual.cells import Cell
from raftkv.eventual.contents import KINDS, TEXT, CrdtString, CrdtValue, ValueContext
from raftkv.eventual.operations import (
    BIRTH,
    FOREVER,
    KEY_TTLS,
    LIFETIMES,
    OBSERVED,
    WHOLE_KEY,
    WITNESS,
    Anchor,
    Operation,
    Part,
    TtlChange,
    key_anchors,
)
from raftkv.eventual.timestamps import Timestamp, VersionVector, covers, replica_of
from raftkv.fast import murmur


class Entry:
    """The CRDT state of a key: its values by type (``contents``) and its expiry times by timestamp (``deadlines``).

    Each deadline has *anchors*: the writes that identify the value for which the deadline was set.

    Usually a key has one type. If two nodes concurrently create different types, the value with the newest write is
    visible, and the next write to the key removes the other value.

    ``births`` holds the timestamps of the operations that created the key's container, such as a hash. Deleting the
    container removes them. These timestamps show whether a container was edited, or deleted and recreated. A deadline
    set concurrently does not apply to a recreated container.
    """

    __slots__ = ("births", "contents", "deadlines", "digest", "lapsed", "orphaned_in")

    def __init__(self) -> None:
        self.births: tuple[Timestamp, ...] = ()
        self.contents: dict[int, Any] = {}
        self.deadlines: dict[Timestamp, tuple[int, list[Anchor]]] = {}
        self.digest = 0
        """The entry's contribution to the stripe's digest when the entry was last stored."""
        self.lapsed: tuple[Timestamp, ...] = ()
        """The deadlines that have passed for only a part of the key, which awaits removal (:mod:`.lifetimes`)."""
        self.orphaned_in = 0
        """The number of the batch of tombstones in which the entry was last queued for removal as :attr:`orphaned`."""

    @classmethod
    def from_string(cls, mark: Timestamp | Cell, value: bytes, at_ms: int) -> Entry:
        """Build the full CRDT state of a string key from the compact form in which it is stored (see :attr:`simple`).

        ``mark`` is either a :class:`Cell` with the string's writes and increments, or the timestamp of its only write.
        In the second case, ``value`` is the value written and ``at_ms`` is its expiry time (0 for none).
        """
        entry, text = cls(), CrdtString()
        entry.contents[TEXT] = text
        if isinstance(mark, Cell):
            # A copy: the stored cell must keep its share of the stripe's digest until it is replaced.
            text.put(b"", mark.copy())
        else:
            text.set_mark(b"", mark)
            text.value = value
            if at_ms:
                entry.deadlines[mark] = (at_ms, [(b"", mark)])
        return entry

    def copy(self) -> Entry:
        """Return a copy that shares only the containers."""
        entry = Entry()
        entry.births, entry.digest, entry.lapsed = self.births, self.digest, self.lapsed
        entry.contents, entry.deadlines = self.contents.copy(), self.deadlines.copy()
        entry.orphaned_in = self.orphaned_in
        if TEXT in self.contents:
            entry.contents[TEXT] = self.contents[TEXT].copy()
        return entry

    def content(self, kind: int, home: ValueContext, key: bytes) -> Any:
        """Return the value of type ``kind``, creating an empty one if there is none."""
        found = self.contents.get(kind)
        if found is None:
            found = self.contents[kind] = CrdtString() if kind == TEXT else KINDS[kind](home, key)
        return found

    # ------------------------------------------------------------ queries
    @property
    def shown(self) -> Any:
        """The CRDT value that commands see, or None."""
        alive = [content for content in self.contents.values() if content.alive]
        if len(alive) > 1:
            return max(alive, key=_newest)
        return alive[0] if alive else None

    @property
    def at_ms(self) -> int:
        """The key's expiry time in milliseconds since the epoch, or 0 for never. If replicas set expiry times
        concurrently, the one furthest in the future wins.
        """
        if not self.deadlines:
            return 0
        ttls = self.ttls
        text = self.contents.get(TEXT)
        if text is not None and text.alive:
            known = {stamp for _, anchors in ttls.values() for _, stamp in anchors} | self.origins(self.lapsed)
            if not text.cell(b"").writes.keys() <= known:
                return 0  # a write that no deadline is attached to is concurrent with them all, and clears the TTL
        if not any(self._applies(anchors) for _, anchors in ttls.values()):
            return 0
        times = [at_ms for at_ms, _ in ttls.values()]
        return 0 if FOREVER in times else max(times)

    @property
    def ttls(self) -> dict[Timestamp, tuple[int, list[Anchor]]]:
        """The deadlines that decide the key's expiry time: all but witnesses and those in :attr:`lapsed`."""
        return {
            stamp: item for stamp, item in self.deadlines.items() if WITNESS not in item[1] and stamp not in self.lapsed
        }

    def origins(self, stamps: Iterable[Timestamp]) -> set[Timestamp]:
        """Return the parts of :attr:`identity`, past or present, for which the deadlines ``stamps`` were set."""
        found: set[Timestamp] = set()
        for stamp in stamps:
            _, anchors = self.deadlines.get(stamp, (0, []))
            if WHOLE_KEY in anchors or anchors == [(b"", stamp)]:  # format 1 anchors to arbitrary elements
                found.update([origin for element, origin in anchors if origin and not element])
        return found

    def observed(self, stamp: Timestamp) -> list[Timestamp]:
        """Return the newest writes of other replicas on which the deadline ``stamp`` was set."""
        _, anchors = self.deadlines[stamp]
        return [write for element, write in anchors if element == OBSERVED] if WHOLE_KEY in anchors else []

    def witness(self, stamp: Timestamp, origins: Iterable[Timestamp]) -> TtlChange:
        """Return the change that records that ``origins``, and the writes of a replica up to ``stamp``, share the key's
        current expiry time. It replaces that replica's previous witness.
        """
        current = [item for item in self.deadlines if item not in self.lapsed]
        gone = [
            item for item in current if replica_of(item) == replica_of(stamp) and WITNESS in self.deadlines[item][1]
        ]
        anchors = key_anchors(sorted(self.origins(current).union(origins)))
        return TtlChange(gone, self.at_ms or FOREVER, [*anchors, WITNESS])

    def _applies(self, anchors: list[Anchor]) -> bool:
        """Return whether a deadline was set for the key's current value, rather than for a value that has been
        replaced.

        ``anchors`` are the writes that the deadline was attached to when it was set.
        """
        if WHOLE_KEY not in anchors:
            return any(map(self.holds, anchors))
        if not self.births and any(content.alive for kind, content in self.contents.items() if kind != TEXT):
            return True  # elements that outlived a concurrent delete, or a container of format 1
        return not {stamp for _, stamp in anchors}.isdisjoint(self.identity)

    @property
    def identity(self) -> list[Timestamp]:
        """The timestamps that distinguish the key's current value from earlier, replaced values of the same key.

        For a container, these are the timestamps of the operations that created it. For a string, they are the
        timestamps of the writes that have not been overwritten. A counter also has one timestamp for each replica whose
        increments still count: the timestamp of the first increment in that replica's running total.
        """
        text = self.contents.get(TEXT)
        if text is None:
            return list(self.births)
        cell = text.cell(b"")
        return [*self.births, *cell.writes, *(epoch for epoch, item in cell.sums.items() if item.alive)]

    @property
    def format(self) -> int:
        """The oldest version of the CRDT data format that can store this entry."""
        anchors = [anchor for _, over in self.deadlines.values() for anchor in over]
        if WITNESS in anchors or any(map(self.observed, self.deadlines)):
            return LIFETIMES
        return KEY_TTLS if self.births or WHOLE_KEY in anchors else 1

    @property
    def orphaned(self) -> bool:
        """Whether the key has no live value but still has leftover metadata: expiry times, or the timestamps at which
        its container was created.
        """
        return bool(self.births or self.deadlines) and not any(content.alive for content in self.contents.values())

    @property
    def simple(self) -> Timestamp | Cell | None:
        """A compact form of this key's CRDT metadata, or None if the key needs a full :class:`Entry`. Only strings have
        a compact form.

        * A string with a single write is represented by the timestamp of that write. Such a string may have a TTL, but
          only a TTL set by that same write.
        * Any other string without a TTL is represented by a :class:`Cell`. The cell holds the string's concurrent
          writes and increments.
        """
        text = self.contents.get(TEXT)
        if text is None or len(self.contents) > 1 or self.births:
            return None
        mark: Timestamp | Cell | None = text.marks.get(b"")
        return mark if not self.deadlines or (len(self.deadlines) == 1 and mark in self.deadlines) else None

    def holds(self, anchor: Anchor) -> bool:
        """Return whether the key still contains the write ``anchor``, given as (element, timestamp). A TTL refers to
        such writes to identify the value for which it was set.
        """
        element, stamp = anchor
        marks = [content.marks.get(element) for content in self.contents.values()]
        return any(mark.holds(stamp) if isinstance(mark, Cell) else mark == stamp for mark in marks)

    @property
    def counted(self) -> bool:
        """Whether any part of the key's value holds CRDT counter state, as INCR or HINCRBY leaves. Increments that an
        overwrite or delete has cancelled count too.
        """
        for kind, content in self.contents.items():
            if content.counted_cells() if kind == TEXT else content.counted:
                return True
        return False

    def hashed(self) -> int:
        """Return this key's contribution to its stripe's digest, which replicas compare. Tombstones are excluded.

        A string key contributes the same hash whether it is stored as a full entry or in compact form (:attr:`simple`).
        """
        total = 0
        for content in self.contents.values():
            total ^= content.digest
        for stamp in self.births:
            total ^= murmur(stamp, 2)
        if self.deadlines and (self.births or any(content.alive for content in self.contents.values())):
            text = self.contents.get(TEXT)
            writes = () if text is None else text.cell(b"").writes
            for stamp, (at_ms, _) in self.deadlines.items():
                if stamp not in writes:  # otherwise the hash of the string's write covers the deadline
                    total ^= murmur(b"%b%d" % (stamp, at_ms), 3)
        return total

    # ------------------------------------------------------------ applying operations
    def apply(self, operation: Operation, home: ValueContext) -> None:
        """Apply a CRDT operation to this key. The operation comes from another replica, or from a command that has just
        run on this node.
        """
        context = {replica_of(stamp): stamp for stamp in operation.context}
        if operation.purges:
            self.wipe(context)
        for part in operation.parts:
            if part.kind == BIRTH:
                births = self.birth_cell()
                for change in part.changes:
                    births.apply(change, operation.stamp)
                self.births = tuple(births.writes)
            else:
                self.content(part.kind, home, operation.key)
                self.apply_part(part, operation.stamp, context)
        if operation.ttl is not None:
            self.apply_ttl(operation.ttl, operation.stamp)

    def birth_cell(self) -> Cell:
        return Cell(dict.fromkeys(self.births, b""), {})

    def apply_part(self, part: Part, stamp: Timestamp, context: VersionVector) -> None:
        """Apply ``part``, the changes that one CRDT operation makes to the key's value of type ``part.kind``, such as a
        hash. The key must already have a value of that type.
        """
        content = self.contents[part.kind]
        if part.wiped:
            content = self.contents[part.kind] = content.wiped(context)
        content.apply(part.changes, stamp)

    def apply_ttl(self, ttl: TtlChange, stamp: Timestamp) -> None:
        """Apply the TTL change of the operation with timestamp ``stamp``."""
        for gone in ttl.gone:
            self.deadlines.pop(gone, None)
        if ttl.at_ms:
            self.deadlines[stamp] = (ttl.at_ms, ttl.anchors)

    def wipe(self, context: VersionVector) -> None:
        """Remove everything in this key's state that the version vector ``context`` covers: writes, expiry times, and
        the records of when the container was created.
        """
        self.births = tuple(birth for birth in self.births if not covers(context, birth))
        self.contents = {kind: content.wiped(context) for kind, content in self.contents.items()}
        self.deadlines = {stamp: deadline for stamp, deadline in self.deadlines.items() if not covers(context, stamp)}

    def has_dead_sum(self, kind: int, element: bytes, epoch: Timestamp, cut_stamp: Timestamp) -> bool:
        """Return whether ``element`` still stores a replica's increment total whose increments have all been cancelled.

        ``epoch``, the timestamp of the first increment, identifies the total. An overwrite or delete cancelled the
        increments up to timestamp ``cut_stamp``. The result is False if the total is gone or has a later increment.
        """
        content = self.contents.get(kind)
        cell = None if content is None else content.marks.get(element)
        return isinstance(cell, Cell) and epoch in cell.sums and cell.sums[epoch].stamp <= cut_stamp

    def forget_sum(self, kind: int, element: bytes, epoch: Timestamp) -> None:
        """Remove a counter tombstone from ``element``: one replica's total of increments, all of which have been
        cancelled. ``epoch``, the timestamp of the first increment, identifies the total.
        """
        content = self.contents[kind]
        cell = content.cell(element)
        del cell.sums[epoch]
        content.put(element, cell)

    def prune(self) -> None:
        """Discard this key's obsolete CRDT state.

        An expiry time that is attached to particular writes, rather than to the whole key, is dropped once all those
        writes have been overwritten or deleted. A value is dropped if it has neither elements nor tombstones left.
        """
        if self.deadlines:
            self.deadlines = {
                stamp: (at_ms, anchors)
                for stamp, (at_ms, anchors) in self.deadlines.items()
                if WHOLE_KEY in anchors or any(map(self.holds, anchors))
            }
        for kind in [kind for kind, content in self.contents.items() if not content.marks]:
            del self.contents[kind]


KeyMetadata: TypeAlias = bytes | Cell | Entry
"""The stored metadata of a key. Most strings need only a timestamp or a cell (:attr:`Entry.simple`), and an idle small
container has a longer byte string (:mod:`raftkv.eventual.packing`).
"""


def _newest(content: CrdtValue) -> Timestamp:
    return content.newest

"""Converts the changes that commands made to a key into a CRDT operation."""

from __future__ import annotations

from itertools import chain, islice
from typing import Any, Final

from raftkv.eventual import exact_numbers
from raftkv.eventual.cells import Cell
from raftkv.eventual.contents import LARGE, PLAIN_TYPES, TEXT, CrdtValue, from_plain
from raftkv.eventual.entries import Entry
from raftkv.eventual.operations import (
    BIRTH,
    FOREVER,
    KEY_TTLS,
    LIFETIMES,
    OBSERVED,
    WHOLE_KEY,
    WITNESS,
    Anchor,
    Change,
    Operation,
    Part,
    Payload,
    TtlChange,
    key_anchors,
)
from raftkv.eventual.timestamps import Timestamp, VersionVector, replica_of
from raftkv.eventual.view import EventualDatabase

ANCHORS: Final = 3
"""The number of elements to which a container's expiry time is attached in operation format 1."""
OBSERVED_MAX: Final = 16
"""The most replicas whose writes a deadline names. Every restart adds a replica, so the latest writers are chosen."""
WIPED_MIN: Final = 16
"""Deleting a container of at least this many elements sends a version vector instead of listing each write."""


class Capture:
    """Builds the CRDT operation that replicates a command's change to one key.

    The operation is derived by comparing the key's new value with ``entry``, the key's CRDT state before the command.
    ``sums`` is true if the command was an increment.

    ``discarded`` is given if the command deleted or replaced a packed container. ``entry`` then lacks the elements, and
    this version vector covers their writes.
    """

    def __init__(
        self,
        view: EventualDatabase,
        key: bytes,
        entry: Entry,
        format_version: int,
        *,
        written: bool,
        sums: bool,
        before: bytes | None,
        discarded: VersionVector | None = None,
    ) -> None:
        self.view = view
        self.key = key
        self.entry = entry
        self.format_version = format_version
        """The format version in which to write the operation."""
        self.value: Any = view.raw(key)
        self.sums = sums
        self.before = before
        """The value of the string before the increment."""
        self.at_ms = entry.at_ms
        """The deadline before the change."""
        self.discarded = discarded
        self.wipes = False
        """Whether a new container replaces one of the same type, whose writes are removed by version vector."""
        self.content = self._content()
        self.created = self.content is not None and self.content is not entry.contents.get(self.content.kind)
        self.emptied = not written and any(content.touched and not content.alive for content in entry.contents.values())
        """Whether the container's last element was removed, as opposed to the key being deleted."""
        text = entry.contents.get(TEXT)
        several = format_version < KEY_TTLS and text is not None and len(text.cell(b"").writes) > 1
        self.written = (written or several) and not (sums and before is not None)
        """Whether the key got a new value. In format 1 a TTL belongs to a single write, so a string with concurrent
        writes is rewritten with its visible value.
        """

    def _content(self) -> Any:
        """Return the key's container value (such as a hash or list) as a CRDT, or None for a string or a missing key.

        If a command has just created the container as an ordinary value, convert it to a CRDT first.
        """
        value, contents = self.value, self.entry.contents
        if value is None or type(value) is bytes:
            return None
        if type(value) in PLAIN_TYPES and contents.get(value.kind) is value:
            return value
        created = from_plain(value, self.view.home, self.key)
        former = contents.get(created.kind)
        if former is not None:
            self.wipes = len(former.marks) >= LARGE or self.discarded is not None
            for element, cell in former.counted_cells() if self.wipes else former.cells():
                created.set_mark(element, Cell({}, cell.sums, queued=cell.queued) if self.wipes else cell)
                created.touched.setdefault(element, None)
            if len(former.marks) >= LARGE:
                self.view.home.free(former.drained())
        return created

    def commit(self, number: int, stamp: Timestamp, seen: VersionVector) -> Operation | None:
        """Apply the commands' changes to the key's CRDT state, and return the operation that replicates them.

        Return None if nothing changed. ``seen`` is the version vector of the key's stripe.
        """
        parts = self._parts(stamp)
        removed = seen if self.discarded is None else self.discarded
        context = list(removed.values()) if any(part.wiped for part in parts) else []
        operation = Operation(stamp, number, self.key, parts, None, context)
        if self.content is not None:
            self.entry.contents[self.content.kind] = self.content
        self.entry.apply(operation, self.view.home)
        operation.ttl = self._ttl_change(operation)
        if operation.ttl is not None:
            operation.ttl.anchors += self._observed(operation.ttl, stamp, seen)
            self.entry.apply_ttl(operation.ttl, stamp)
        return operation if parts or operation.ttl is not None else None

    def _parts(self, stamp: Timestamp) -> list[Part]:
        kept_kind = TEXT if type(self.value) is bytes else None if self.content is None else self.content.kind
        parts = [self._removal_of(kind, content) for kind, content in self.entry.contents.items() if kind != kept_kind]
        if type(self.value) is bytes:
            parts.append(Part(TEXT, self._text(stamp)))
        elif self.content is not None:
            touched = self.content.touched.items()
            with self.content.indexing(self.content.touched):
                changes = [self._change(self.content, item, old, stamp) for item, old in touched]
            parts.append(Part(self.content.kind, changes, wiped=self.wipes))
        if self.format_version >= KEY_TTLS and (self.created or self.content is None):
            parts.append(Part(BIRTH, [Change(b"", b"" if self.created else None, list(self.entry.births))]))
        for part in parts:
            part.changes = [change for change in part.changes if _has_effect(change)]
        return [part for part in parts if part.changes or part.wiped]

    def _removal_of(self, kind: int, content: CrdtValue) -> Part:
        """Return the changes that remove every element of ``content``, the key's CRDT value of type ``kind``."""
        with content.indexing(content.touched):
            for element in content.touched:
                content.put(element, content.cell(element))  # restore it: the new write is never replicated
        if len(content.marks) < WIPED_MIN and self.discarded is None:
            return Part(kind, [cell.overwrite(element, None) for element, cell in content.cells()])
        return Part(kind, [cell.overwrite(element, None) for element, cell in content.counted_cells()], wiped=True)

    def _text(self, stamp: Timestamp) -> list[Change]:
        text: CrdtValue = self.entry.content(TEXT, self.view.home, self.key)
        cell = text.cell(b"")
        if self.sums:
            return [self._sum(text, b"", self.before, self.value, stamp)]
        return [cell.overwrite(b"", self.value)] if self.written else []

    def _change(self, content: CrdtValue, element: bytes, old: Payload | None, stamp: Timestamp) -> Change:
        value = content.shown(element)
        if self.sums and value is not None:
            return self._sum(content, element, old, value, stamp)
        return content.cell(element).overwrite(element, value) if element in content.marks else Change(element, value)

    def _sum(self, content: CrdtValue, element: bytes, old: Payload | None, value: Payload, stamp: Timestamp) -> Change:
        cell, total = content.cell(element), content.numbers.read(value)
        base = 0 if old is None else content.numbers.read(old)
        if total is None or base is None or not exact_numbers.can_pack(total):
            return cell.overwrite(element, value)  # an infinite score, or a number with thousands of digits
        if not total and repr(value) == "-0.0":
            return cell.overwrite(element, value)  # a sum has no negative zero
        if old is not None:
            # A total is removed as a whole, so one that may have expired must not grow.
            current = self._unexpired(cell) if self.entry.lapsed else cell
            return current.add(element, stamp, total - base) or cell.overwrite(element, value)
        change = cell.overwrite(element, None)
        change.total = (stamp, exact_numbers.packed(total))
        return change

    def _unexpired(self, cell: Cell) -> Cell:
        until = max(self.entry.lapsed)
        return Cell({}, {epoch: item for epoch, item in cell.sums.items() if epoch > until})

    def _ttl_change(self, operation: Operation) -> TtlChange | None:
        """Return the change that replicates the TTL that commands set on the key or removed from it.

        If the key's CRDT state has the right TTL, return a witness or None. The value changes in ``operation`` must
        already have been applied to that state.
        """
        entry, stamp = self.entry, operation.stamp
        at_ms = self.view.expiries.get(self.key, 0)
        if not at_ms and not entry.deadlines:
            return None
        at_ms += at_ms == FOREVER  # FOREVER means PERSIST, so move a real deadline with that value by 1 ms
        gone = list(entry.deadlines)
        if self.value is None:
            # An element that another node adds to an emptied container still expires with it.
            return None if self.emptied or not gone else TtlChange(gone)
        expired = entry.origins(entry.lapsed)
        origins = [item for item in entry.identity if item not in expired]
        rewritten = self.content is None and stamp in entry.contents[TEXT].cell(b"").writes
        if self.created or self.written or rewritten:
            if not at_ms:
                return TtlChange(gone)
            if rewritten:
                return TtlChange(gone, at_ms, [(b"", stamp)])
        else:
            entry.prune()
            anchored = self.content is not None and any(WHOLE_KEY not in over for _, over in entry.deadlines.values())
            if (
                entry.deadlines
                and self.at_ms == entry.at_ms == at_ms
                and not (anchored and self.format_version >= KEY_TTLS)
            ):
                own = (item for item in origins if replica_of(item) == replica_of(stamp))
                witnessed = at_ms and operation.parts and self.format_version >= LIFETIMES
                return entry.witness(stamp, own) if witnessed else None
            if origins:  # a new deadline does not revive the expired part of the key
                gone = [item for item in gone if item not in entry.lapsed]
        if self.format_version >= KEY_TTLS:
            return TtlChange(gone, at_ms or FOREVER, key_anchors(origins or entry.identity))
        return TtlChange(gone, at_ms or FOREVER, self._anchors(operation))

    def _observed(self, ttl: TtlChange, stamp: Timestamp, seen: VersionVector) -> list[Anchor]:
        """Return the anchors that attach a container's new deadline to the writes of other replicas."""
        is_deadline = ttl.at_ms not in {0, FOREVER} and WITNESS not in ttl.anchors
        if self.format_version < LIFETIMES or not is_deadline or not self.entry.births:
            return []
        since, own = min(self.entry.births), replica_of(stamp)
        writes = sorted(write for replica, write in seen.items() if write > since and replica != own)
        return [(OBSERVED, write) for write in writes[-OBSERVED_MAX:]]

    def _anchors(self, operation: Operation) -> list[Anchor]:
        """Choose the writes to attach a key's TTL to. In version 1 of the operation format, a TTL stays in effect only
        while at least one of these writes survives.

        For a string, return all its writes. For a container, return one write each for a few elements, starting with
        the elements that just changed.
        """
        content: CrdtValue = self.entry.contents[TEXT] if self.content is None else self.content
        if self.content is None:
            found = [(b"", item) for item in content.cell(b"").held]
        else:
            elements = chain(content.touched, (mark for mark in content.marks if mark not in content.touched))
            found = list(
                islice(
                    ((element, held) for element in elements for held in _live_timestamps(content, element)[:1]),
                    ANCHORS,
                )
            )
        if found:
            return found
        # Only increments that survived a concurrent delete are left. A deadline cannot be attached to them, so add an
        # increment of 0 and attach it to that.
        element = next(mark for mark in content.marks if content.shown(mark) is not None)
        part = Part(content.kind, [Change(element, total=(operation.stamp, exact_numbers.packed(0)))])
        operation.parts.append(part)
        self.entry.apply_part(part, operation.stamp, {})
        return [(element, operation.stamp)]


def _live_timestamps(content: CrdtValue, element: bytes) -> list[Timestamp]:
    mark = content.marks.get(element)
    return [] if mark is None else mark.held if isinstance(mark, Cell) else [mark]


def _has_effect(change: Change) -> bool:
    return change.value is not None or bool(change.gone or change.cuts) or change.total is not None

"""A fast path for common writes: element changes and increments on a key with one type and no deadline.

It produces the same operations as the general path in :mod:`raftkv.eventual.capture`, and the same state as
:meth:`Entry.apply`.
"""

from __future__ import annotations

from typing import Any

from raftkv.eventual import exact_numbers
from raftkv.eventual.cells import STRING_CODEC, Cell, NumberCodec, Sum
from raftkv.eventual.contents import TEXT, CrdtValue
from raftkv.eventual.entries import Entry
from raftkv.eventual.operations import Change, Operation, Part, Payload
from raftkv.eventual.timestamps import Timestamp, replica_of


def capture_fast(
    mark: Cell | Entry, value: Any, before: dict[bytes, bytes | None] | None, stamp: Timestamp
) -> Part | None:
    """Turn a local command's change to one key into CRDT changes that can be replicated.

    ``mark`` is the key's CRDT metadata, which is updated too. ``value`` is the key's value after the command.
    ``before`` is None unless the command was an increment; for a string key it then holds the previous value.

    Return None and change nothing if the case needs the general code in :mod:`raftkv.eventual.capture`.
    """
    if isinstance(mark, Cell):
        if not before or type(value) is not bytes:
            return None
        (old,) = before.values()
        change = _capture_increment(mark, STRING_CODEC, b"", old, value, stamp)
        return None if change is None else Part(TEXT, [change])
    if mark.deadlines or len(mark.contents) != 1:
        return None
    (content,) = mark.contents.values()
    if content is not value:
        return None
    if before is None:
        changes = _capture_elements(content, stamp)
        return None if changes is None else Part(content.kind, changes)
    if len(content.touched) != 1:
        return None
    ((element, held),) = content.touched.items()
    if not isinstance(content.marks.get(element), Cell):
        return None
    cell = content.cell(element)
    change = _capture_increment(cell, content.numbers, element, held, content.shown(element), stamp)
    if change is None:
        return None
    content.put(element, cell)  # a score is rounded after all parts were summed
    return Part(content.kind, [change])


def apply_fast(entry: Entry, operation: Operation) -> bool:
    """Apply another replica's changes to the elements of a container, if each supersedes exactly the write that is here.

    Return False and change nothing if they do not, or if the container might become empty.
    """
    if operation.ttl is not None or entry.deadlines or len(operation.parts) != 1 or len(entry.contents) != 1:
        return False
    (part,) = operation.parts
    content = entry.contents.get(part.kind)
    if content is None or part.kind == TEXT or part.wiped:
        return False
    marks, left = content.marks, len(content)
    for change in part.changes:
        mark = marks.get(change.element)
        if change.total is not None or change.gone != ([] if mark is None else [mark]):
            return False
        left -= change.value is None
    if left <= 0:
        return False
    content.apply(part.changes, operation.stamp)
    return True


def _capture_elements(content: CrdtValue, stamp: Timestamp) -> list[Change] | None:
    """Return a CRDT change for each element that a command modified, and give the new writes the timestamp ``stamp``.

    Return None, changing nothing, if any of those elements has concurrent writes or increments.
    """
    marks, shown = content.marks, content.shown
    if Cell in map(type, map(marks.get, content.touched)):
        return None
    found = []
    with content.indexing(content.touched):
        for element in content.touched:
            value, mark = shown(element), marks.get(element)
            if value is not None:
                content.set_mark(element, stamp)
            elif mark is None:
                continue  # added and removed again
            else:
                content.set_mark(element, None)
            found.append(Change(element, value, [] if mark is None else [mark]))  # type: ignore[list-item]  # no Cell
    return found


def _capture_increment(
    cell: Cell, numbers: NumberCodec, element: bytes, old: Payload | None, new: Payload | None, stamp: Timestamp
) -> Change | None:
    """Add the increment ``new - old`` to this replica's running total in the CRDT counter ``cell``. Return the change
    to replicate.

    Return None if this replica has no running total in ``cell`` yet, if ``old`` or ``new`` is not an integer, or if the
    total is too long to encode.
    """
    if old is None or new is None:
        return None
    base, total = numbers.read(old), numbers.read(new)
    if not isinstance(base, int) or not isinstance(total, int):
        return None
    replica = replica_of(stamp)
    for epoch, item in cell.sums.items():
        if replica_of(epoch) == replica and item.alive:
            counted = item.total + total - base
            if not exact_numbers.can_pack(counted):
                return None
            cell.sums[epoch] = Sum(stamp, counted, item.cut_stamp, item.cut_total)
            return Change(element, total=(epoch, exact_numbers.packed(counted)))
    return None

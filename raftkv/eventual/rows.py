"""Converts the CRDT state of one key to its serializable form (:class:`KeyRow`), and merges that form into a
local key.
"""

from __future__ import annotations

from raftkv.eventual.cells import Cell
from raftkv.eventual.contents import TEXT, CrdtValue, ValueContext
from raftkv.eventual.entries import Entry, KeyMetadata
from raftkv.eventual.operations import BIRTH, CellRow, KeyRow
from raftkv.eventual.packing import is_packed, packed_row
from raftkv.eventual.timestamps import Timestamp, VersionVector, covers
from raftkv.eventual.view import EventualDatabase
from raftkv.store.slots import key_slot


def row_of(number: int, view: EventualDatabase, key: bytes, mark: KeyMetadata) -> KeyRow:
    """Return the full CRDT state of a key, including tombstones."""
    if isinstance(mark, Entry):
        return _entry_row(mark, number, key)
    if isinstance(mark, Cell):
        return KeyRow(number, key, [(TEXT, [mark.row(b"")])])
    if is_packed(mark):
        return packed_row(number, key, mark, view.raw(key))
    return string_row(number, view, key, mark)


def string_row(number: int, view: EventualDatabase, key: bytes, mark: Timestamp) -> KeyRow:
    """Like :func:`row_of`, for a string whose metadata is only the timestamp of its write."""
    bucket = view.bucket(key_slot(key))
    at_ms, part = bucket.deadline(key), (TEXT, [CellRow(b"", [(mark, bucket.get(key))])])
    return KeyRow(number, key, [part], [(mark, at_ms, [(b"", mark)])] if at_ms else [])


def _entry_row(entry: Entry, database: int, key: bytes) -> KeyRow:
    parts = [
        (kind, [cell.row(element) for element, cell in content.cells()]) for kind, content in entry.contents.items()
    ]
    if entry.births:
        parts.append((BIRTH, [entry.birth_cell().row(b"")]))
    return KeyRow(database, key, parts, [(stamp, *deadline) for stamp, deadline in entry.deadlines.items()])


def merge_entry(
    entry: Entry, row: KeyRow, local_vector: VersionVector, remote_vector: VersionVector, home: ValueContext
) -> None:
    """Merge another replica's state of a key into ``entry``, given the local and the remote version vector."""
    parts = dict(row.parts)
    if entry.births or BIRTH in parts:
        births = entry.birth_cell()
        births.merge(
            Cell.from_row(parts.pop(BIRTH)[0]) if BIRTH in parts else Cell({}, {}), local_vector, remote_vector
        )
        entry.births = tuple(births.writes)
    for kind in {*parts, *entry.contents}:
        content: CrdtValue = entry.content(kind, home, row.key)
        seen = {row.element: Cell.from_row(row) for row in parts.get(kind, ())}
        # An empty vector removes nothing, so adding one row of a large value need not visit the others.
        elements = dict.fromkeys([*content.marks, *seen]) if remote_vector else seen
        with content.indexing(elements):
            for element in elements:
                cell = content.cell(element)
                cell.merge(seen.get(element) or Cell({}, {}), local_vector, remote_vector)
                content.put(element, cell)
    other = {stamp: (at_ms, over) for stamp, at_ms, over in row.deadlines}
    kept = {
        stamp: deadline
        for stamp, deadline in entry.deadlines.items()
        if stamp in other or not covers(remote_vector, stamp)
    }
    entry.deadlines = kept | {
        stamp: item for stamp, item in other.items() if stamp not in entry.deadlines and not covers(local_vector, stamp)
    }

"""Converts the metadata of one key to a row of a shard's state, and merges such a row into an entry."""

from __future__ import annotations

from raftkv.eventual.cells import Cell
from raftkv.eventual.contents import TEXT, Content, Home
from raftkv.eventual.entries import Entry, Mark
from raftkv.eventual.operations import BIRTH, CellRow, KeyRow
from raftkv.eventual.stamps import Vector, covers
from raftkv.eventual.view import View


def row_of(number: int, view: View, key: bytes, mark: Mark) -> KeyRow:
    """Return the full CRDT state of a key, including tombstones."""
    if isinstance(mark, Entry):
        return _entry_row(mark, number, key)
    if isinstance(mark, Cell):
        return KeyRow(number, key, [(TEXT, [mark.row(b"")])])
    at_ms = view.expiries.get(key, 0)
    part = (TEXT, [CellRow(b"", [(mark, view.raw(key))])])
    return KeyRow(number, key, [part], [(mark, at_ms, [(b"", mark)])] if at_ms else [])


def _entry_row(entry: Entry, database: int, key: bytes) -> KeyRow:
    parts = [(kind, [cell.row(element) for element, cell in one.cells()]) for kind, one in entry.contents.items()]
    if entry.births:
        parts.append((BIRTH, [entry.birth_cell().row(b"")]))
    return KeyRow(database, key, parts, [(stamp, *one) for stamp, one in entry.deadlines.items()])


def merge_entry(entry: Entry, row: KeyRow, mine: Vector, theirs: Vector, home: Home) -> None:
    """Merge another replica's state of a key into ``entry``, given the local and the remote version vector."""
    parts = dict(row.parts)
    if entry.births or BIRTH in parts:
        births = entry.birth_cell()
        births.merge(Cell.of(parts.pop(BIRTH)[0]) if BIRTH in parts else Cell({}, {}), mine, theirs)
        entry.births = tuple(births.writes)
    for kind in {*parts, *entry.contents}:
        content: Content = entry.content(kind, home, row.key)
        seen = {one.element: Cell.of(one) for one in parts.get(kind, ())}
        for element in [*content.marks, *(one for one in seen if one not in content.marks)]:
            cell = content.cell(element)
            cell.merge(seen.get(element) or Cell({}, {}), mine, theirs)
            content.put(element, cell)
    other = {stamp: (at_ms, over) for stamp, at_ms, over in row.deadlines}
    kept = {stamp: one for stamp, one in entry.deadlines.items() if stamp in other or not covers(theirs, stamp)}
    entry.deadlines = kept | {
        stamp: one for stamp, one in other.items() if stamp not in entry.deadlines and not covers(mine, stamp)
    }

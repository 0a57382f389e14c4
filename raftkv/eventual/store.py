"""The eventual databases of one node: commands change them from here, operations of other nodes from there.

Nothing that is heard twice counts twice: each shard knows of which stamps it has heard. What a node lacks is sent as
operations, or as the state of whole shards; both come to the same.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Final, cast

from xxhash import xxh3_128

from raftkv.eventual.capture import Capture
from raftkv.eventual.cells import Cell
from raftkv.eventual.conflicts import Conflict, Conflicts
from raftkv.eventual.contents import LIST, TEXT, Elements
from raftkv.eventual.entries import Entry, Mark
from raftkv.eventual.operations import CellRow, KeyRow, Operation, Part, Told, database_of, encode
from raftkv.eventual.shards import SHARD_BITS, SHARDS, shard_of
from raftkv.eventual.stamps import COUNT_BITS, HybridClock, Stamp, Vector, covers, hear, join, replica_of
from raftkv.eventual.usual import usual_part
from raftkv.eventual.view import View
from raftkv.fast import hear_strings, note_strings
from raftkv.store.keyspace import Keyspace
from raftkv.store.slots import key_slot

PATIENCE_MS: Final = 2000
"""An expired key is removed by another node than that which set its deadline after so long."""


class Store:
    """``seen``: of what each shard has heard."""

    def __init__(self, replica: bytes, wall_ms: Callable[[], int]) -> None:
        self.clock = HybridClock(replica, wall_ms)
        self.keyspace = Keyspace()
        self.keyspace.local = True
        self.views: dict[int, View] = {}
        self.seen: list[Vector] = [{} for _ in range(SHARDS)]
        self.conflicts = Conflicts()
        self.graves: dict[tuple[int, bytes], int] = {}
        """Keys that hold something only for those who have not heard that it is gone, by generation; the latest last."""
        self._generation = 1

    def open(self, number: int) -> View:
        """An eventual database; a new one if this was none."""
        view = self.views.get(number)
        if view is None:
            view = self.views[number] = self.keyspace.databases[number] = View(self.keyspace, self.clock)
        return view

    # ------------------------------------------------------------ commands
    def captured(self, number: int, before: dict[bytes, bytes | None] | None = None) -> list[Told]:
        """What commands have changed in a database since the last call.

        ``before``: they have added to numbers, and of strings this is what they were.
        """
        view = self.views[number]
        touched = view.home.touched
        if not (view.told or touched or view.flushed):
            return []
        for content in touched:
            view.told.setdefault(content.key, False)
        found = self._flushed(number, view) if view.flushed else []
        told, view.told = view.told, {}
        if before is None and told:
            strings, told, self.clock.time = note_strings(
                told, number, self.clock.time, self.clock.replica, *view.strings, view.entries, self.seen
            )
            found += strings
        for key, written in told.items():
            one = self._captured(number, view, key, written=written, before=before)
            if one is not None:
                found.append(one)
        for content in touched:
            content.touched.clear()
        touched.clear()
        return found

    def _captured(
        self, number: int, view: View, key: bytes, *, written: bool, before: dict[bytes, bytes | None] | None
    ) -> Told | None:
        slot = key_slot(key)
        shard = slot >> SHARD_BITS
        value, mark = view.bucket(slot).get(key), view.entries[shard].get(key)
        part = None
        if isinstance(mark, Cell | Entry) and key not in view.expiries:
            part = usual_part(mark, value, before, self.clock.coming)
        if part is None:
            operation = self._captured_all(number, view, key, mark, written=written, before=before)
        else:
            stamp = self.clock.next()
            operation = Operation(stamp, number, key, [part]) if part.changes else None
            if part.kind == LIST:
                self._remember_popped(part, cast("Elements", value), stamp)
        if operation is None:
            return None
        self.seen[shard][self.clock.replica] = operation.stamp
        return shard, operation.stamp, encode(operation)

    def _captured_all(
        self, number: int, view: View, key: bytes, mark: Mark | None, *, written: bool,
        before: dict[bytes, bytes | None] | None,
    ) -> Operation | None:  # fmt: skip
        known = None if before is None else before.get(key)
        if not isinstance(mark, Entry):
            # What its deadline was is known only if the command has left that alone.
            value, at_ms = view.raw(key), -1 if before is None else view.expiries.get(key, 0)
            old = known if known is not None else value if type(value) is bytes else b""
            mark = Entry() if mark is None else Entry.of_string(mark, old, at_ms)
        change = Capture(view, key, mark, written=written, sums=before is not None, before=known)
        stamp = self.clock.next()  # later than the places of a list's new elements
        operation = change.operation(number, stamp, self.seen[shard_of(key)])
        if operation is None:
            return None
        for part in operation.parts:
            if part.kind == LIST and LIST in mark.contents:
                self._remember_popped(part, mark.contents[LIST], stamp)
        if change.content is not None:
            mark.contents[change.content.kind] = change.content
        mark.apply(operation, view.home)
        self._settle(number, view, key, mark, cut=operation.cuts)
        return operation

    def _remember_popped(self, part: Part, content: Elements, stamp: Stamp) -> None:
        for change in part.changes:
            if change.value is None and change.element in content.touched:
                self.conflicts.popped(change.element, cast("bytes", content.touched[change.element]), stamp)

    def _flushed(self, number: int, view: View) -> list[Told]:
        """FLUSHDB: all that this node has heard of is gone."""
        view.flushed = False
        found: list[Told] = []
        for shard, entries in enumerate(view.entries):
            counted = [key for key, one in entries.items() if isinstance(one, Cell | Entry) and one.counted]
            for key in counted:
                one = self._captured(number, view, key, written=False, before=None)
                if one is not None:
                    found.append(one)
            if len(entries) > len(counted):
                seen = self.seen[shard]
                operation = Operation(self.clock.next(), number, b"", [], context=list(seen.values()), shard=shard)
                self._flush(view, operation)
                hear(seen, operation.stamp)
                found.append((shard, operation.stamp, encode(operation)))
        return found

    def _flush(self, view: View, operation: Operation) -> None:
        context = {replica_of(stamp): stamp for stamp in operation.context}
        entries = view.entries[operation.shard]
        for key, mark in list(entries.items()):
            if type(mark) is bytes:
                if covers(context, mark):
                    del entries[key]
                    view.put(key, None, 0)
                continue
            entry = self._opened(view, key, operation.shard)
            entry.wipe(context)
            self._settle(operation.database, view, key, entry, cut=False)

    # ------------------------------------------------------------ other nodes
    def receive(self, operation: Operation) -> bool:
        """Do what was done elsewhere; False if that was heard of before.

        What it :meth:`~Operation.needs` must have been heard of.
        """
        view = self.open(operation.database)
        key, stamp = operation.key, operation.stamp
        shard = operation.place
        seen = self.seen[shard]
        if covers(seen, stamp):
            return False
        self.clock.meet(stamp)
        if operation.shard >= 0:
            self._flush(view, operation)
        else:
            entry = self._opened(view, key, shard)
            self._note_popped_again(operation, entry)
            entry.apply(operation, view.home)
            self._note_conflicts(operation, entry)
            self._settle(operation.database, view, key, entry, cut=operation.cuts)
        seen[replica_of(stamp)] = stamp
        return True

    def receive_strings(
        self, records: list[bytes], at: int, known: list[Vector] | None, latest_ms: int
    ) -> tuple[int, list[Told]]:
        """:meth:`receive` for plain strings, up to the first record that is anything else; where that is, and what was new.

        ``known``: of what the sender has heard.
        """
        view = self.views.get(database_of(records[at]))
        if view is None:
            return at, []
        at, found, grown, self.clock.time = hear_strings(
            records, at, known, (latest_ms + 1 << COUNT_BITS) - 1, database_of(records[at]), self.clock.time,
            *view.strings, view.entries, self.seen, view.ledger,
        )  # fmt: skip
        view.size += grown
        return at, found

    def _opened(self, view: View, key: bytes, shard: int) -> Entry:
        mark = view.entries[shard].get(key)
        if isinstance(mark, Entry):
            return mark
        return Entry() if mark is None else Entry.of_string(mark, view.raw(key), view.expiries.get(key, 0))

    def _settle(self, number: int, view: View, key: bytes, entry: Entry, *, cut: bool) -> None:
        """Show what an entry says, and keep of it what has to be remembered. ``cut``: sums were cut off."""
        entry.tidy()
        entries, shown = view.entries[shard_of(key)], entry.shown
        view.put(key, None if shown is None else shown.value if shown.kind == TEXT else shown, entry.at_ms)
        if not entry.contents:
            entries.pop(key, None)
            return
        entries[key] = entry.simple or entry
        if cut:
            self.graves.pop((number, key), None)
            self.graves[number, key] = self._generation

    # ------------------------------------------------------------ conflicts
    def _note_popped_again(self, operation: Operation, entry: Entry) -> None:
        for part in operation.parts:
            if part.kind == LIST:
                marks = entry.contents[LIST].marks if LIST in entry.contents else {}
                for change in part.changes:
                    if change.value is None and change.gone and change.element not in marks:
                        self.conflicts.popped_again(operation.database, operation.key, change.element, operation.stamp)

    def _note_conflicts(self, operation: Operation, entry: Entry) -> None:
        database, key = operation.database, operation.key
        for part in operation.parts:
            marks = entry.contents[part.kind].marks
            for change in part.changes:
                cell = marks.get(change.element)
                if isinstance(cell, Cell) and len(cell.writes) > 1:
                    won = max(cell.writes)
                    for stamp, value in cell.writes.items():
                        if value != cell.writes[won]:
                            found = Conflict(database, key, change.element, "older write", value, stamp, won)
                            self.conflicts.note(found)
        if len(entry.contents) > 1:
            shown = entry.shown
            for one in entry.contents.values():
                if one is not shown and one.alive:
                    value = one.value if one.kind == TEXT else b""
                    self.conflicts.note(Conflict(database, key, b"", "other type", value, one.newest, shown.newest))

    # ------------------------------------------------------------ states
    def rows(self, shard: int) -> Iterator[KeyRow]:
        """Everything that is known in a shard."""
        for number, view in self.views.items():
            for key, mark in view.entries[shard].items():
                yield _row(number, view, key, mark)

    def row(self, number: int, key: bytes) -> KeyRow | None:
        """Everything that is known of a key."""
        view = self.views[number]
        mark = view.entries[shard_of(key)].get(key)
        return None if mark is None else _row(number, view, key, mark)

    def merge(self, shard: int, rows: Iterable[KeyRow], theirs: Vector) -> None:
        """Join another node's :meth:`rows` of a shard, and hear of all that it has heard of there."""
        mine = self.seen[shard]
        found = {(row.database, row.key): row for row in rows}
        for number, view in self.views.items():
            for key, mark in list(view.entries[shard].items()):
                if (number, key) not in found and (type(mark) is not bytes or covers(theirs, mark)):
                    found[number, key] = KeyRow(number, key, [])
        for (number, key), row in found.items():
            view = self.open(number)
            known = view.entries[shard].get(key)
            if type(known) is bytes and row == _row(number, view, key, known):
                continue
            if known is None and (alone := row.plain) is not None:
                stamp, value = alone
                if not covers(mine, stamp):
                    view.entries[shard][key] = stamp
                    view.put(key, value, 0)
                continue
            entry = self._opened(view, key, shard)
            entry.merge(row, mine, theirs, view.home)
            self._settle(number, view, key, entry, cut=entry.counted)
        join(mine, theirs.values())
        for stamp in theirs.values():
            self.clock.meet(stamp)

    def digest(self, shard: int) -> bytes:
        """What stands for the content of a shard, the same wherever the same was heard of."""
        total = 0
        for row in self.rows(shard):
            row.parts = [(kind, alive) for kind, cells in row.parts if (alive := _alive(cells))]
            if row.parts:
                row.parts.sort(key=_kind)
                row.deadlines.sort()
                total ^= xxh3_128(encode(row)).intdigest()  # keys have no order
        return total.to_bytes(16, "big")

    # ------------------------------------------------------------ forgetting
    def remove_due(self, until_ms: int) -> list[Told]:
        """Remove keys that expired before ``until_ms``, when all members have passed that moment.

        Whoever set the deadline does it for all; if it does not, any other node.
        """
        found: list[Told] = []
        for number, view in self.views.items():
            for at_ms, key in view.due(until_ms):
                entry = view.entries[shard_of(key)][key]
                setter = entry if type(entry) is bytes else max(cast("Entry", entry).deadlines)
                if replica_of(setter) == self.clock.replica:
                    view.delete(key)
                else:
                    view.overdue.append((at_ms, key))
            while view.overdue and view.overdue[0][0] <= until_ms - PATIENCE_MS:
                at_ms, key = view.overdue.popleft()
                if view.expiries.get(key) == at_ms:
                    view.delete(key)
            if view.told:
                found += self.captured(number)
        return found

    def next_generation(self) -> int:
        """End a generation of :attr:`graves`; its number, or 0 if there is none in it."""
        if next(reversed(self.graves.values()), 0) < self._generation:
            return 0
        self._generation += 1
        return self._generation - 1

    def bury(self, generation: int) -> None:
        """Forget what was kept for others up to this generation: all members have heard that it is gone."""
        while self.graves and next(iter(self.graves.values())) <= generation:
            number, key = next(iter(self.graves))
            del self.graves[number, key]
            view = self.views[number]
            shard = shard_of(key)
            if not isinstance(view.entries[shard].get(key), bytes | None):
                entry = self._opened(view, key, shard)
                entry.bury()
                self._settle(number, view, key, entry, cut=False)


def _row(number: int, view: View, key: bytes, mark: Mark) -> KeyRow:
    if isinstance(mark, Entry):
        return mark.row(number, key)
    if isinstance(mark, Cell):
        return KeyRow(number, key, [(TEXT, [mark.row(b"")])])
    at_ms = view.expiries.get(key, 0)
    part = (TEXT, [CellRow(b"", [(mark, view.raw(key))])])
    return KeyRow(number, key, [part], [(mark, at_ms, [(b"", mark)])] if at_ms else [])


def _kind(part: tuple[int, list[CellRow]]) -> int:
    return part[0]


def _alive(cells: list[CellRow]) -> list[CellRow]:
    """Without what is only remembered, in one order."""
    for cell in cells:
        cell.sums = sorted((one for one in cell.sums if one.stamp > one.cut_stamp), key=lambda one: one.epoch)
        cell.writes.sort()
    return sorted((cell for cell in cells if cell.writes or cell.sums), key=lambda cell: cell.element)

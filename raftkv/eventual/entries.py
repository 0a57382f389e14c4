"""Everything that is known of one key: what it holds, of which kind, and until when."""

from __future__ import annotations

from typing import Any, TypeAlias

from raftkv.eventual.cells import Cell
from raftkv.eventual.contents import KINDS, TEXT, Content, Home, Text
from raftkv.eventual.operations import BIRTH, FOREVER, WHOLE_KEY, Anchor, Life, Operation, Part
from raftkv.eventual.stamps import Stamp, Vector, covers, replica_of
from raftkv.fast import murmur


class Entry:
    """``contents`` by kind; ``deadlines`` by stamp, each with what it was set for.

    Usually there is one kind. After two nodes have made different ones of the same key, the one with the newest write is
    shown, and the next write to the key removes the other.

    ``births`` are the operations that created the container, until it is deleted. They tell a container that was edited
    from one that was deleted and created again, to which a concurrent deadline does not apply.
    """

    __slots__ = ("births", "contents", "deadlines", "digest", "orphaned_in")

    def __init__(self) -> None:
        self.births: tuple[Stamp, ...] = ()
        self.contents: dict[int, Any] = {}
        self.deadlines: dict[Stamp, tuple[int, list[Anchor]]] = {}
        self.digest = 0
        """Its share of the shard's digest when it was last stored."""
        self.orphaned_in = 0
        """The generation of tombstones in which it was last found :attr:`orphaned`."""

    @classmethod
    def of_string(cls, mark: Stamp | Cell, value: bytes, at_ms: int) -> Entry:
        """What :attr:`simple` was of. ``value`` and ``at_ms``: the only write, and the deadline (0: none) that came with it."""
        made, text = cls(), Text()
        made.contents[TEXT] = text
        if isinstance(mark, Cell):
            # A copy: the stored cell must keep its share of the shard's digest until it is replaced.
            text.put(b"", Cell(dict(mark.writes), dict(mark.sums), queued=mark.queued))
        else:
            text.set_mark(b"", mark)
            text.value = value
            if at_ms:
                made.deadlines[mark] = (at_ms, [(b"", mark)])
        return made

    def content(self, kind: int, home: Home, key: bytes) -> Any:
        """Of one kind; an empty one if there is none."""
        found = self.contents.get(kind)
        if found is None:
            found = self.contents[kind] = Text() if kind == TEXT else KINDS[kind](home, key)
        return found

    # ------------------------------------------------------------ what is there
    @property
    def shown(self) -> Any:
        """The content that commands see; None if none."""
        alive = [one for one in self.contents.values() if one.alive]
        if len(alive) > 1:
            return max(alive, key=_newest)
        return alive[0] if alive else None

    @property
    def at_ms(self) -> int:
        """When the key expires; 0: never. The longest life wins."""
        if not self.deadlines:
            return 0
        text = self.contents.get(TEXT)
        if text is not None and text.alive:
            known = {stamp for _, over in self.deadlines.values() for _, stamp in over}
            if not text.cell(b"").writes.keys() <= known:
                return 0  # one was written without knowledge of any deadline
        if not any(self._applies(over) for _, over in self.deadlines.values()):
            return 0
        times = [at_ms for at_ms, _ in self.deadlines.values()]
        return 0 if FOREVER in times else max(times)

    def _applies(self, over: list[Anchor]) -> bool:
        """Whether a deadline was set for the value that is here now, and not for one that has been replaced."""
        if WHOLE_KEY not in over:
            return any(map(self.holds, over))
        if not self.births and any(one.alive for kind, one in self.contents.items() if kind != TEXT):
            return True  # elements that outlived a concurrent delete, or a container of format 1
        return not {stamp for _, stamp in over}.isdisjoint(self.identity)

    @property
    def identity(self) -> list[Stamp]:
        """The births of the container, and the writes and live sums of the string."""
        text = self.contents.get(TEXT)
        if text is None:
            return list(self.births)
        cell = text.cell(b"")
        return [*self.births, *cell.writes, *(epoch for epoch, one in cell.sums.items() if one.alive)]

    @property
    def needs_key_ttls(self) -> bool:
        """Whether format 1 cannot express it."""
        return bool(self.births) or any(WHOLE_KEY in over for _, over in self.deadlines.values())

    @property
    def orphaned(self) -> bool:
        """Whether births or deadlines are left although the key has no value."""
        return bool(self.births or self.deadlines) and not any(one.alive for one in self.contents.values())

    @property
    def simple(self) -> Stamp | Cell | None:
        """All that has to be remembered of a string: its cell if it has no deadline; its stamp if it has one write, and
        perhaps a deadline that came with it.
        """
        text = self.contents.get(TEXT)
        if text is None or len(self.contents) > 1 or self.births:
            return None
        mark: Stamp | Cell | None = text.marks.get(b"")
        return mark if not self.deadlines or (len(self.deadlines) == 1 and mark in self.deadlines) else None

    def holds(self, anchor: Anchor) -> bool:
        """Whether what a deadline was set for is still here."""
        element, stamp = anchor
        marks = [one.marks.get(element) for one in self.contents.values()]
        return any(mark.holds(stamp) if isinstance(mark, Cell) else mark == stamp for mark in marks)

    @property
    def counted(self) -> bool:
        """Whether it has sums, dead or alive."""
        return any(one.counted_cells() if kind == TEXT else one.counted for kind, one in self.contents.items())

    def hashed(self) -> int:
        """Its share of the shard's digest, without tombstones. For a string it equals that of :attr:`simple`."""
        total = 0
        for content in self.contents.values():
            total ^= content.digest
        for stamp in self.births:
            total ^= murmur(stamp, 2)
        if self.deadlines and (self.births or any(one.alive for one in self.contents.values())):
            text = self.contents.get(TEXT)
            writes = () if text is None else text.cell(b"").writes
            for stamp, (at_ms, _) in self.deadlines.items():
                if stamp not in writes:  # else the hash of the string's write stands for it
                    total ^= murmur(b"%b%d" % (stamp, at_ms), 3)
        return total

    # ------------------------------------------------------------ from elsewhere
    def apply(self, operation: Operation, home: Home) -> None:
        """What a write did elsewhere, or has just done here."""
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
                self.join(part, operation.stamp, context)
        if operation.life is not None:
            self.live(operation.life, operation.stamp)

    def birth_cell(self) -> Cell:
        return Cell(dict.fromkeys(self.births, b""), {})

    def join(self, part: Part, stamp: Stamp, context: Vector) -> None:
        """Apply one part of an operation to the content of its kind, which must exist."""
        content = self.contents[part.kind]
        if part.wiped:
            content = self.contents[part.kind] = content.wiped(context)
        for change in part.changes:
            cell = content.cell(change.element)
            cell.apply(change, stamp)
            content.put(change.element, cell)

    def live(self, life: Life, stamp: Stamp) -> None:
        """The part of an operation about the deadline."""
        for gone in life.gone:
            self.deadlines.pop(gone, None)
        if life.at_ms:
            self.deadlines[stamp] = (life.at_ms, life.over)

    def wipe(self, context: Vector) -> None:
        """All writes are gone that ``context`` covers, and all deadlines."""
        self.births = tuple(one for one in self.births if not covers(context, one))
        self.contents = {kind: content.wiped(context) for kind, content in self.contents.items()}
        self.deadlines = {stamp: one for stamp, one in self.deadlines.items() if not covers(context, stamp)}

    def has_dead_sum(self, kind: int, element: bytes, epoch: Stamp, cut_stamp: Stamp) -> bool:
        """Whether a sum is still here, and was not continued after that cut."""
        content = self.contents.get(kind)
        cell = None if content is None else content.marks.get(element)
        return isinstance(cell, Cell) and epoch in cell.sums and cell.sums[epoch].stamp <= cut_stamp

    def forget_sum(self, kind: int, element: bytes, epoch: Stamp) -> None:
        """Remove a dead sum."""
        content = self.contents[kind]
        cell = content.cell(element)
        del cell.sums[epoch]
        content.put(element, cell)

    def tidy(self) -> None:
        """Forget deadlines of what is gone, and kinds of which nothing is known."""
        if self.deadlines:
            self.deadlines = {
                stamp: (at_ms, over)
                for stamp, (at_ms, over) in self.deadlines.items()
                if WHOLE_KEY in over or any(map(self.holds, over))
            }
        for kind in [kind for kind, one in self.contents.items() if not one.marks]:
            del self.contents[kind]


Mark: TypeAlias = Stamp | Cell | Entry
"""All that has to be remembered of a key; of a string less than an entry, see :attr:`Entry.simple`."""


def _newest(content: Content) -> Stamp:
    return content.newest

"""From what commands have changed to operations."""

from __future__ import annotations

from itertools import chain, islice
from typing import Any, Final

from raftkv.eventual import figures
from raftkv.eventual.cells import Cell
from raftkv.eventual.contents import PLAIN, TEXT, Content, made_of
from raftkv.eventual.entries import Entry
from raftkv.eventual.operations import FOREVER, Anchor, Change, Life, Operation, Part, Payload
from raftkv.eventual.stamps import Stamp, Vector
from raftkv.eventual.view import View

ANCHORS: Final = 3
"""So many elements stand for a container when it gets a deadline."""
WIPED_MIN: Final = 16
"""From so many elements on, a removal says "all that was heard of" instead of naming each write."""


class Capture:
    """What became of one key, whose ``entry`` is as it was before. ``sums``: the command has added to numbers."""

    def __init__(
        self, view: View, key: bytes, entry: Entry, *, written: bool, sums: bool, before: bytes | None
    ) -> None:
        self.view = view
        self.key = key
        self.entry = entry
        self.value: Any = view.raw(key)
        self.sums = sums
        self.before = before
        """The string that was added to."""
        self.content = self._content()
        text = entry.contents.get(TEXT)
        several = text is not None and len(text.cell(b"").writes) > 1
        self.written = (written or several) and not (sums and before is not None)
        """A deadline is set for one string: if there are two, the one that is shown is meant, and written anew."""

    def _content(self) -> Any:
        """The container, if there is one; what a command has made becomes one that notes its changes."""
        value, contents = self.value, self.entry.contents
        if value is None or type(value) is bytes:
            return None
        if type(value) in PLAIN and contents.get(value.kind) is value:
            return value
        made = made_of(value, self.view.home, self.key)
        former = contents.get(made.kind)
        if former is not None:
            for element, cell in former.cells():
                made.marks[element] = cell
                made.touched.setdefault(element, None)
        return made

    def operation(self, number: int, stamp: Stamp, seen: Vector) -> Operation | None:
        """None if nothing has changed. ``seen``: of what this shard has heard."""
        stays = TEXT if type(self.value) is bytes else None if self.content is None else self.content.kind
        parts = [_gone(kind, one) for kind, one in self.entry.contents.items() if kind != stays]
        if type(self.value) is bytes:
            parts.append(Part(TEXT, self._text(stamp)))
        elif self.content is not None:
            touched = self.content.touched.items()
            parts.append(Part(self.content.kind, [self._change(self.content, one, old, stamp) for one, old in touched]))
        for part in parts:
            part.changes = [one for one in part.changes if _says_something(one)]
        parts = [part for part in parts if part.changes or part.wiped]
        life = self._life(stamp)
        if not parts and life is None:
            return None
        context = list(seen.values()) if any(part.wiped for part in parts) else []
        return Operation(stamp, number, self.key, parts, life, context)

    def _text(self, stamp: Stamp) -> list[Change]:
        text: Content = self.entry.content(TEXT, self.view.home, self.key)
        cell = text.cell(b"")
        if self.sums:
            return [self._sum(text, b"", self.before, self.value, stamp)]
        return [cell.overwrite(b"", self.value)] if self.written else []

    def _change(self, content: Content, element: bytes, old: Payload | None, stamp: Stamp) -> Change:
        value = content.shown(element)
        if self.sums and value is not None:
            return self._sum(content, element, old, value, stamp)
        return content.cell(element).overwrite(element, value)

    def _sum(self, content: Content, element: bytes, old: Payload | None, value: Payload, stamp: Stamp) -> Change:
        cell, total = content.cell(element), content.numbers.read(value)
        base = 0 if old is None else content.numbers.read(old)
        if total is None or base is None or not figures.can_pack(total):
            return cell.overwrite(element, value)  # an infinite score, or a number with thousands of digits
        if old is not None:
            return cell.add(element, stamp, total - base) or cell.overwrite(element, value)
        begun = cell.overwrite(element, None)
        begun.total = (stamp, figures.packed(total))
        return begun

    def _life(self, stamp: Stamp) -> Life | None:
        at_ms, entry = self.view.expiries.get(self.key, 0), self.entry
        gone = list(entry.deadlines)
        if self.value is None or (self.written and not at_ms):
            return Life(gone) if gone else None
        if not self.written and entry.at_ms == at_ms and (not at_ms or self._stays(at_ms)):
            return None
        return Life(gone, at_ms or FOREVER, self._anchors(stamp))

    def _stays(self, at_ms: int) -> bool:
        """Whether something is left of what the deadline was set for."""
        touched = {} if self.content is None or self.sums else self.content.touched
        over = [anchor for when, over in self.entry.deadlines.values() if when == at_ms for anchor in over]
        return any(element not in touched for element, _ in over)

    def _anchors(self, stamp: Stamp) -> list[Anchor]:
        """What a deadline is set for now."""
        if self.content is None:
            if self.written:
                return [(b"", stamp)]
            return [(b"", one) for one in self.entry.content(TEXT, self.view.home, self.key).cell(b"").held]
        touched = self.content.touched
        written = ((element, stamp) for element in touched if self.content.shown(element) is not None)
        others = (
            (element, held)
            for element in self.content.marks
            if element not in touched
            for held in self.content.cell(element).held[:1]
        )
        return list(islice(chain(written, others), ANCHORS))


def _gone(kind: int, content: Content) -> Part:
    """All of a content is removed."""
    for element in content.touched:
        content.put(element, content.cell(element))  # as it was: of what has only just been written nobody has to hear
    if len(content.marks) < WIPED_MIN:
        return Part(kind, [cell.overwrite(element, None) for element, cell in content.cells()])
    counted = [(element, mark) for element, mark in content.marks.items() if isinstance(mark, Cell) and mark.sums]
    return Part(kind, [cell.overwrite(element, None) for element, cell in counted], wiped=True)


def _says_something(change: Change) -> bool:
    return change.value is not None or bool(change.gone or change.cuts) or change.total is not None

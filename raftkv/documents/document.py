"""The JSON value type. A short document is stored as text, and a long one as a tree of dicts and lists edited in place.

A tree takes about six times the memory of its text, and a short text parses in microseconds. A tree that shrinks stays
a tree, like the large encodings of Redis. Snapshots record which form a document has, so :attr:`Document.memory` is the
same on every replica.

A command first computes all of its :class:`Edit` objects, which may fail, and then applies them, which cannot fail.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate
from operator import mul
from typing import Any, Final, cast

from raftkv.documents import pieces, text
from raftkv.errors import CommandError
from raftkv.fast import adopt_json, copy_json, release_json
from raftkv.fast.containers.json_trees import block, shallow_size
from raftkv.util import preload
from raftkv.util.undo import Journaled, UndoLog, undo

SHORT_BYTES_MAX: Final = 1024
ABSENT: Final = object()
"""A sentinel for a value that does not exist or is to be deleted."""

_TEXT, _TREE = b"t", b"T"
_DOCUMENT_BYTES, _TREE_BYTES = 48, 240
_SMALL_BYTES: Final = 16 * 1024
"""A tree with no more memory has a text of at most 2 MiB, however often its names repeat."""
_UNCOUNTED: Final = frozenset({int, float, bool, type(None)})
"""The types whose values hold no strings or names for a tree to count."""
_STEP_BYTES: Final = 250
"""The memory of a logged edit, without the value that it removed."""


@dataclass(slots=True)
class Edit:
    """One change to a JSON document: the assignment ``container[step] = value``, or a deletion if ``value`` is ABSENT.

    To edit the root, ``container`` is the one-element list that :meth:`Document.open` returns.
    """

    container: Any
    step: str | int | slice
    value: Any
    depth: int
    """The number of arrays and objects that enclose the value."""

    def sort_key(self) -> tuple[int, int]:
        """Order edits deepest first and arrays from the end, so that no edit shifts or removes the target of a later
        edit.
        """
        return -self.depth, -self.step if isinstance(self.step, int) else 0

    def current_value(self) -> Any:
        """Return the value currently at the target, or ABSENT."""
        return self.container.get(self.step, ABSENT) if type(self.step) is str else self.container[self.step]

    def put(self, value: Any) -> None:
        """Store ``value`` at the target, or delete the target if ``value`` is ABSENT."""
        if value is ABSENT:
            del self.container[self.step]
        else:
            self.container[self.step] = value

    def inverse(self) -> Edit:
        """Return the edit that undoes this one, except that a deleted member of an object comes back as the last."""
        step, old = self.step, self.current_value()
        if isinstance(step, slice):
            start = step.indices(len(self.container))[0]
            step = slice(start, start + len(self.value))
        elif isinstance(step, int) and self.value is ABSENT:
            step, old = slice(step, step), [old]
        return Edit(self.container, step, old, self.depth)


class _Tree(Journaled):
    """A parsed document that tracks its own memory use. Member names are interned and shared between objects.

    Positions in arrays shift, so ``_before`` holds undo steps in order: one for each edit, by number, and one for each
    object that has lost a member.
    """

    __slots__ = ("_bytes", "_names", "_refcounts", "_strings", "box", "logged_bytes")

    def __init__(self, root: Any) -> None:
        super().__init__()
        self.logged_bytes = 0
        """The memory that ``_before`` keeps alive."""
        self._bytes = _TREE_BYTES
        self._strings = 0
        self._names: dict[str, str] = {}
        self._refcounts: dict[str, int] = {}
        self.box = [self._adopt(root)]

    @property
    def memory(self) -> int:
        return self._bytes + 2 * shallow_size(self._names)

    @property
    def strings(self) -> int:
        return self._strings + len(self._names)

    @property
    def name_characters(self) -> int:
        return sum(map(mul, map(len, self._refcounts), self._refcounts.values()))

    def copy(self) -> _Tree:
        twin = _Tree(None)
        twin._bytes, twin._strings, twin.box = self._bytes, self._strings, copy_json(self.box)
        twin._names, twin._refcounts = self._names.copy(), self._refcounts.copy()
        return twin

    def save(self, log: UndoLog) -> bool:
        if self._before is None:
            self.logged_bytes = 0
        return super().save(log)

    @property
    def has_long_log(self) -> bool:
        """Whether the logged edits take more memory than a copy would."""
        return self._before is not None and self.logged_bytes > self.memory

    def _merge_parts(self, earlier: dict[Any, Any], later: dict[Any, Any], /) -> None:
        for part, step in later.items():
            earlier.setdefault(len(earlier) if type(part) is int else part, step)

    def _restore(self, before: dict[Any, Any], /) -> None:
        undo([*before.values()], 0)

    def apply(self, edit: Edit) -> None:
        if (steps := self._before) is not None:
            container = edit.container
            if edit.value is ABSENT and type(container) is dict and (part := (id(container),)) not in steps:
                steps[part] = _reorder, container, [*container]
            steps[len(steps)] = self._apply, edit.inverse(), self._readopt
            self.logged_bytes += _STEP_BYTES
        self._apply(edit, self._adopt)

    def _apply(self, edit: Edit, adopt: Callable[[Any], Any]) -> None:
        old = edit.current_value()
        if type(old) in _UNCOUNTED and type(edit.value) in _UNCOUNTED:
            edit.container[edit.step] = edit.value
            self._bytes += shallow_size(edit.value) - (size := shallow_size(old))
            self.logged_bytes += 0 if self._before is None else size
            return
        before = shallow_size(edit.container)
        if type(edit.step) is slice:
            edit.put([adopt(item) for item in edit.value])
            for item in old:
                self._release(item)
        else:
            if type(edit.step) is str and old is ABSENT:
                edit.step = self._intern_name(edit.step)
            elif type(edit.step) is str and edit.value is ABSENT:
                self._release_name(edit.step)
            edit.put(adopt(edit.value))
            self._release(old)
        self._bytes += shallow_size(edit.container) - before

    def extend(self, container: Any, items: Any) -> None:
        """Add a list's items to an array, or a dict's members to an object. This is not logged."""
        before = shallow_size(container)
        (container.update if type(container) is dict else container.extend)(self._adopt(items))
        self._bytes += shallow_size(container) - before - shallow_size(items)

    def _adopt(self, value: Any) -> Any:
        """Return a deep copy of ``value`` and add its size to the total."""
        copy, size, strings = adopt_json(value, self._names, self._refcounts)
        self._bytes += size
        self._strings += strings
        return copy

    def _readopt(self, value: Any) -> Any:
        """Count a removed value again, and return that very value, because earlier undo steps refer to its containers."""
        self._adopt(value)
        return value

    def _release(self, value: Any) -> None:
        size, strings = release_json(value, self._names, self._refcounts)
        self._bytes -= size
        self._strings -= strings
        if self._before is not None:
            self.logged_bytes += size

    def _intern_name(self, name: str) -> str:
        """Count a name as that of an object with one member, without the object itself."""
        member = {name: None}
        (shared,) = self._adopt(member)
        self._bytes -= shallow_size(member)
        return cast("str", shared)

    def _release_name(self, name: str) -> None:
        member = {name: None}
        self._release(member)
        self._bytes += shallow_size(member)


def _reorder(members: dict[str, Any], names: list[str]) -> None:
    for name in names:
        members[name] = members.pop(name)


def _has_many_items(root: Any) -> bool:
    """Return whether a value has more items than a short text has bytes. This visits no more than that many."""
    found = [root]
    for value in found:
        if type(value) is dict or type(value) is list:
            if len(found) + len(value) > SHORT_BYTES_MAX:
                return True
            found += value.values() if type(value) is dict else value
    return False


def _form_of(root: Any) -> bytes | _Tree:
    written = text.write(root)
    return written if len(written) <= SHORT_BYTES_MAX else _Tree(root)


class Document:
    """A JSON value stored at a key. Object members keep their insertion order."""

    __slots__ = ("_form",)

    def __init__(self, form: bytes | _Tree) -> None:
        self._form = form
        preload.wanted.add("raftkv.documents.syntax")

    @classmethod
    def of(cls, root: Any, parsed_bytes: int = 0) -> Document:
        """Create a document that shares no mutable state with ``root``.

        ``parsed_bytes``, the length of the text that it came from, only saves serializing a long document to measure it.
        """
        return cls(_Tree(root) if parsed_bytes > SHORT_BYTES_MAX and _has_many_items(root) else _form_of(root))

    @property
    def memory(self) -> int:
        """The approximate size of the document in bytes, available in O(1)."""
        form = self._form
        return _DOCUMENT_BYTES + (block(33 + len(form)) if isinstance(form, bytes) else form.memory)

    @property
    def strings(self) -> int:
        """The number of ``str`` objects that the document holds."""
        return 0 if isinstance(self._form, bytes) else self._form.strings

    def __len__(self) -> int:
        """Return the approximate size in bytes."""
        return self.memory

    @property
    def parsed_bytes(self) -> int:
        """The number of bytes of text that :meth:`open` has to parse."""
        return len(self._form) if isinstance(self._form, bytes) else 0

    @property
    def name_characters(self) -> int:
        """The characters of a tree's member names, each as often as the text repeats it. O(N) for N distinct names."""
        return 0 if isinstance(self._form, bytes) else self._form.name_characters

    @property
    def unshared_bytes(self) -> int:
        """The memory if objects did not share their names, which bounds the characters. O(N) for N distinct names."""
        memory = self.memory
        return memory if memory <= _SMALL_BYTES else memory + self.name_characters

    def is_longer_than(self, length: int) -> bool:
        """Return whether :meth:`text` is longer than ``length``, without writing much more than that."""
        if self.unshared_bytes <= length:
            return len(self.text()) > length
        return any(total > length + len(_TREE) for total in accumulate(map(len, self.split())))

    def write(self, part: Any, require: Callable[[int], object], at_once: Callable[[Any], bytes] = text.write) -> bytes:
        """Serialize a value from :meth:`open` for a reply, as :func:`raftkv.documents.pieces.write` does."""
        if isinstance(form := self._form, bytes) or form.memory <= _SMALL_BYTES:
            return at_once(part)
        return pieces.write(part, require, self.unshared_bytes if part is form.box[0] else 0, at_once)

    def text_within(self, require: Callable[[int], object]) -> bytes:
        """Like :meth:`text`, within the memory that ``require`` grants. Raises LimitError."""
        return self._form if isinstance(self._form, bytes) else self.write(self._form.box[0], require)

    def text(self) -> bytes:
        """Return the whole document as JSON text, which can take far more memory than the document."""
        return self._form if isinstance(self._form, bytes) else text.write(self._form.box[0])

    def open(self) -> list[Any]:
        """Return the parsed document, wrapped in a one-element list so that an edit can replace the root.

        Callers must modify the result only through :meth:`apply`.
        """
        return [text.read(self._form)] if isinstance(self._form, bytes) else self._form.box

    def apply(self, box: list[Any], edits: Sequence[Edit]) -> None:
        """Apply edits to the document. ``box`` is the result of :meth:`open` from which the edits were computed.

        No two edits may target the same position. Further edits need a new ``box``.
        """
        if len(edits) > 1:
            edits = sorted(edits, key=Edit.sort_key)
        if isinstance(self._form, bytes):
            for edit in edits:
                edit.put(edit.value)
            self._form = _form_of(box[0])
        else:
            for edit in edits:
                self._form.apply(edit)
            if self._form.has_long_log:
                self._form = self._form.copy()  # the log keeps the old tree, and edits of this copy need no undoing

    def save(self, log: UndoLog) -> bool:
        """See :meth:`raftkv.store.value_types.base.ValueType.save`."""
        log.append((setattr, self, "_form", self._form))
        return isinstance(self._form, _Tree) and self._form.save(log)

    def stop_logging(self) -> None:
        if isinstance(self._form, _Tree):
            self._form.stop_logging()

    def copy(self) -> Document:
        """Return an independent copy."""
        return Document(self._form if isinstance(self._form, bytes) else self._form.copy())

    def pack(self) -> bytes:
        """Serialize the document for a snapshot: one byte that says whether it is held as text or as a parsed tree,
        followed by its JSON text.
        """
        return (_TEXT if isinstance(self._form, bytes) else _TREE) + self.text()

    @classmethod
    def unpack(cls, raw: bytes) -> Document:
        """Deserialize the output of :meth:`pack`. Raises ValueError if it is malformed."""
        form, written = raw[:1], raw[1:]
        if form not in (_TEXT, _TREE):
            raise ValueError(f"a document of form {form!r}")
        try:
            if form == _TREE:
                return cls(_Tree(text.parse(written)))
            text.parse(written)
        except CommandError as error:
            raise ValueError(error.message) from error
        return cls(written.strip())

    def split(self) -> Iterator[bytes]:
        """Yield :meth:`pack` in pieces (:mod:`raftkv.documents.pieces`), or whole if the document cannot be large."""
        if isinstance(self._form, bytes) or type(root := self._form.box[0]) not in {dict, list, str}:
            yield self.pack()
        else:
            yield _TREE
            yield from pieces.split(root)

    @classmethod
    def join(cls) -> Generator[None, bytes, Document]:
        """Build a document from the output of :meth:`split`."""
        if (first := (yield)) != _TREE:
            return cls.unpack(first)
        tree = _Tree((yield from pieces.begin((yield))))
        yield from pieces.fill(tree.box[0], tree.extend)
        return cls(tree)

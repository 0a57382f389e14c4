"""The value at a key: a short document is its text, a long one a tree of dicts and lists that is changed in place.

A tree takes about six times the memory of its text, and a short text is parsed in microseconds. A tree that has shrunk
stays one, as Redis' large encodings do, and snapshots say which form a document has: :attr:`Document.memory` is the same
on every replica.

A command first finds all its :class:`Edit`, which may fail, and then has them applied, which cannot.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

from raftkv.documents import text
from raftkv.documents.sizes import block, own_bytes
from raftkv.errors import CommandError

TYPE_NAME: Final = "ReJSON-RL"
"""As TYPE answers, and as RDB files call the module's type."""
SHORT_BYTES_MAX: Final = 1024
GONE: Final = object()
"""In place of a value: there is none."""

_TEXT, _TREE = b"t", b"T"
_DOCUMENT_BYTES, _TREE_BYTES = 48, 240


@dataclass(slots=True)
class Edit:
    """``holder[step] = value``, or its removal. The holder of the root is a box: a list of one."""

    holder: Any
    step: str | int | slice
    value: Any
    depth: int
    """In how many arrays and objects the value is."""

    def turn(self) -> tuple[int, int]:
        """Inner ones first, and arrays from their end: no edit moves or removes the place of a later one."""
        return -self.depth, -self.step if isinstance(self.step, int) else 0

    def present(self) -> Any:
        """What is there now."""
        return self.holder.get(self.step, GONE) if type(self.step) is str else self.holder[self.step]

    def put(self, value: Any) -> None:
        """Let this be there."""
        if value is GONE:
            del self.holder[self.step]
        else:
            self.holder[self.step] = value


class _Tree:
    """Values that know what they take. The name of a member is kept once, however many objects have it."""

    __slots__ = ("_bytes", "_names", "_strings", "_uses", "box")

    def __init__(self, root: Any) -> None:
        self._bytes = _TREE_BYTES
        self._strings = 0
        self._names: dict[str, str] = {}
        self._uses: dict[str, int] = {}
        self.box = [self._adopt(root)]

    @property
    def memory(self) -> int:
        return self._bytes + 2 * own_bytes(self._names)

    @property
    def strings(self) -> int:
        return self._strings + len(self._names)

    def apply(self, edit: Edit) -> None:
        old, before = edit.present(), own_bytes(edit.holder)
        if type(edit.step) is slice:
            edit.put([self._adopt(one) for one in edit.value])
            for one in old:
                self._release(one)
        else:
            if type(edit.step) is str and old is GONE:
                edit.step = self._use(edit.step)
            elif type(edit.step) is str and edit.value is GONE:
                self._forget(edit.step)
            edit.put(self._adopt(edit.value))
            self._release(old)
        self._bytes += own_bytes(edit.holder) - before

    def _adopt(self, value: Any) -> Any:
        """A copy, counted."""
        self._bytes += own_bytes(value)
        if type(value) is dict:
            return {self._use(name): self._adopt(one) for name, one in value.items()}
        if type(value) is list:
            return [self._adopt(one) for one in value].copy()  # without the room that it got for growing
        if type(value) is str and len(value) > 1:
            self._strings += 1
        return value

    def _release(self, value: Any) -> None:
        self._bytes -= own_bytes(value)
        if type(value) is dict:
            for name, one in value.items():
                self._forget(name)
                self._release(one)
        elif type(value) is list:
            for one in value:
                self._release(one)
        elif type(value) is str and len(value) > 1:
            self._strings -= 1

    def _use(self, name: str) -> str:
        if name in self._uses:
            self._uses[name] += 1
            return self._names[name]
        self._names[name], self._uses[name] = name, 1
        self._bytes += own_bytes(name)
        return name

    def _forget(self, name: str) -> None:
        self._uses[name] -= 1
        if not self._uses[name]:
            del self._names[name], self._uses[name]
            self._bytes -= own_bytes(name)


def _form_of(root: Any) -> bytes | _Tree:
    written = text.write(root)
    return written if len(written) <= SHORT_BYTES_MAX else _Tree(root)


class Document:
    """Any JSON value. Members keep the order in which they came."""

    __slots__ = ("_form",)

    def __init__(self, form: bytes | _Tree) -> None:
        self._form = form

    @classmethod
    def of(cls, root: Any) -> Document:
        """It shares nothing mutable with ``root``."""
        return cls(_form_of(root))

    @property
    def memory(self) -> int:
        """About how many bytes it takes. O(1)."""
        form = self._form
        return _DOCUMENT_BYTES + (block(33 + len(form)) if isinstance(form, bytes) else form.memory)

    @property
    def strings(self) -> int:
        """How many objects of the type str it keeps."""
        return 0 if isinstance(self._form, bytes) else self._form.strings

    def __len__(self) -> int:
        """What it weighs where values are put into frames."""
        return self.memory

    @property
    def parsed_bytes(self) -> int:
        """How much text :meth:`open` has to parse."""
        return len(self._form) if isinstance(self._form, bytes) else 0

    def text(self) -> bytes:
        """All of it."""
        return self._form if isinstance(self._form, bytes) else text.write(self._form.box[0])

    def open(self) -> list[Any]:
        """The root in its box, to be looked at. Only :meth:`apply` changes it."""
        return [text.read(self._form)] if isinstance(self._form, bytes) else self._form.box

    def apply(self, box: list[Any], edits: Sequence[Edit]) -> None:
        """Make edits that were found in ``box``, each at a place of its own."""
        if len(edits) > 1:
            edits = sorted(edits, key=Edit.turn)
        if isinstance(self._form, bytes):
            for edit in edits:
                edit.put(edit.value)
            self._form = _form_of(box[0])
        else:
            for edit in edits:
                self._form.apply(edit)

    def copy(self) -> Document:
        """One that changes by itself."""
        return Document(self._form if isinstance(self._form, bytes) else _Tree(self._form.box[0]))

    def pack(self) -> bytes:
        """For a snapshot: a letter for the form, and the text."""
        return (_TEXT if isinstance(self._form, bytes) else _TREE) + self.text()

    @classmethod
    def unpack(cls, raw: bytes) -> Document:
        """What :meth:`pack` wrote. Raises ValueError."""
        form, written = raw[:1], raw[1:]
        if form not in (_TEXT, _TREE):
            raise ValueError(f"a document of form {form!r}")
        try:
            root = text.parse(written)
        except CommandError as error:
            raise ValueError(error.message) from error
        return cls(written.strip() if form == _TEXT else _Tree(root))

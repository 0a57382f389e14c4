"""What the JSON commands share: RedisJSON's errors, and a document with the places that a path finds in it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from raftkv.commands.registry import Argv, Context
from raftkv.documents import text
from raftkv.documents.document import Document, Edit
from raftkv.documents.paths import Path, path_of
from raftkv.documents.walk import Place
from raftkv.documents.work import BYTES_A_STEP, Work
from raftkv.errors import CommandError


def no_key() -> CommandError:
    """The command needs a document."""
    return CommandError("could not perform this operation on a key that doesn't exist")


def no_path(path: Path, or_else: str = "") -> CommandError:
    """A legacy path finds nothing, or nothing of the right type."""
    return CommandError(f"Path '{path.text[:128]}' does not exist" + (f" or {or_else}" if or_else else ""))


def wrong_value(expected: str, found: Any) -> CommandError:
    """A value is of another type."""
    message = f"wrong type of path value - expected {expected} but found {text.TYPE_NAMES[type(found)]}"
    return CommandError(message, code="WRONGTYPE")


def wrong_count(argv: Argv) -> CommandError:
    """Of arguments, where the arity cannot say it."""
    return CommandError(f"wrong number of arguments for '{argv[0].decode().lower()}' command")


def optional_path(argv: Argv, *, at: int = 2, more: int = 0) -> Path:
    """The root, as a legacy path, if none is given. ``more`` words may follow it."""
    if len(argv) > at + 1 + more:
        raise wrong_count(argv)
    return path_of(argv[at] if len(argv) > at else b".")


def written(value: Any, work: Work) -> bytes:
    """One of any number of values in a reply: they may all be the same large one."""
    found = text.write(value)
    work.spend(2 + len(found) // BYTES_A_STEP)
    return found


def admit(values: Sequence[bytes], depths: Sequence[int], work: Work) -> None:
    """Raises CommandError unless copies of these texts may be put at each of these depths."""
    if depths:
        work.spend((len(depths) - 1) * (4 + sum(map(len, values)) // 2))
        deepest = max(depths)
        for one in values:
            text.check_depth(one, deepest)


def replacing(place: Place, value: Any) -> Edit:
    """The edit that puts this there."""
    return Edit(place.holder, place.step, value, place.depth)


class Opened:
    """The document at a key, about to be changed. Raises CommandError if there is none."""

    __slots__ = ("_db", "_document", "_key", "box")

    def __init__(self, ctx: Context, key: bytes) -> None:
        self._db, self._key = ctx.db, key
        document = self._db.typed(key, Document)
        if document is None:
            raise no_key()
        self._document: Document = document
        self.box = self._document.open()

    def apply(self, edits: Sequence[Edit]) -> None:
        """Without any, the key is not touched."""
        if edits:
            self._document.apply(self.box, edits)
            self._db.touch(self._key)

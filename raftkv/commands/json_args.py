"""Helpers shared by the JSON commands: RedisJSON-compatible errors, argument parsing and document editing."""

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
    """Return the error for a command that requires an existing document."""
    return CommandError("could not perform this operation on a key that doesn't exist")


def no_path(path: Path, or_else: str = "") -> CommandError:
    """Return the error for a legacy path that matches nothing, or no value of the required type."""
    return CommandError(f"Path '{path.text[:128]}' does not exist" + (f" or {or_else}" if or_else else ""))


def wrong_value(expected: str, found: Any) -> CommandError:
    """Return the error for a JSON value of the wrong type."""
    message = f"wrong type of path value - expected {expected} but found {text.TYPE_NAMES[type(found)]}"
    return CommandError(message, code="WRONGTYPE")


def wrong_count(argv: Argv) -> CommandError:
    """Return the wrong-number-of-arguments error, for rules that the declared arity cannot express."""
    return CommandError(f"wrong number of arguments for '{argv[0].decode().lower()}' command")


def optional_path(argv: Argv, *, at: int = 2, more: int = 0) -> Path:
    """Parse the path at ``argv[at]``, which defaults to the legacy root. Up to ``more`` arguments may follow
    the path.
    """
    if len(argv) > at + 1 + more:
        raise wrong_count(argv)
    return path_of(argv[at] if len(argv) > at else b".")


def written(value: Any, work: Work) -> bytes:
    """Serialize a value for a reply and charge for its size, since a reply may repeat one large value many times."""
    found = text.write(value)
    work.spend(2 + len(found) // BYTES_A_STEP)
    return found


def admit(values: Sequence[bytes], depths: Sequence[int], work: Work) -> None:
    """Raise CommandError if inserting these JSON texts at each of ``depths`` would exceed the work or nesting limit."""
    if depths:
        work.spend((len(depths) - 1) * (4 + sum(map(len, values)) // 2))
        deepest = max(depths)
        for one in values:
            text.check_depth(one, deepest)


def replacing(place: Place, value: Any) -> Edit:
    """Return the edit that replaces the value at a location."""
    return Edit(place.holder, place.step, value, place.depth)


class Opened:
    """Edits the document at a key. The constructor raises CommandError if the key does not exist."""

    __slots__ = ("_db", "_document", "_key", "box")

    def __init__(self, ctx: Context, key: bytes) -> None:
        self._db, self._key = ctx.db, key
        document = self._db.typed(key, Document)
        if document is None:
            raise no_key()
        self._document: Document = document
        self.box = self._document.open()

    def apply(self, edits: Sequence[Edit]) -> None:
        """Apply the edits and mark the key as modified. An empty sequence leaves the key untouched."""
        if edits:
            self._document.apply(self.box, edits)
            self._db.touch(self._key)

"""Helpers shared by the JSON commands: RedisJSON-compatible errors, argument parsing and document editing."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import Any, Final

from raftkv.commands.args import wrong_arity
from raftkv.commands.registry import Argv, Context
from raftkv.commands.request_memory import UNCHECKED_ELEMENTS_MAX
from raftkv.documents import pieces, text
from raftkv.documents.document import Document, Edit
from raftkv.documents.evaluator import Location
from raftkv.documents.paths import Path, parse_path
from raftkv.errors import CommandError, RefusedError
from raftkv.rules import versioned
from raftkv.work import BYTES_PER_UNIT, WorkBudget

_FORMAT_OPTIONS: Final = frozenset((b"FORMAT", name) for name in b"STRING STRINGS JSON EXPAND EXPAND1".split())


def missing_key_error() -> CommandError:
    """Return the error for a command that requires an existing document."""
    return CommandError("could not perform this operation on a key that doesn't exist")


def missing_path_error(path: Path, or_else: str = "") -> CommandError:
    """Return the error for a path that matches nothing, or matches no value of the required type. This error is for
    paths in RedisJSON's legacy syntax, that is, paths without a leading ``$``.
    """
    return CommandError(f"Path '{path.text[:128]}' does not exist" + (f" or {or_else}" if or_else else ""))


def wrong_type_error(expected: str, found: Any) -> CommandError:
    """Return the error for a JSON value of the wrong type."""
    message = f"wrong type of path value - expected {expected} but found {text.TYPE_NAMES[type(found)]}"
    return CommandError(message, code="WRONGTYPE")


@versioned
def refuse_format(_ctx: Context, args: Argv) -> None:
    """Raise CommandError if ``args`` has the FORMAT option. Without a format's name after it, the word is a path."""
    if len(args) > 1 and not _FORMAT_OPTIONS.isdisjoint(pairwise(map(bytes.upper, args))):
        raise RefusedError("FORMAT is not supported: values are always JSON text. Leave it out, or use JSON.RESP")


def optional_path(ctx: Context, argv: Argv, *, at: int = 2, more: int = 0) -> Path:
    """Parse the optional path argument at ``argv[at]``. The default is ``.``, the root in RedisJSON's legacy syntax.

    Raises CommandError if more than ``more`` arguments follow the path.
    """
    if len(argv) > at + 1 + more:
        raise wrong_arity(argv)
    return parse_path(argv[at] if len(argv) > at else b".", ctx.version)


def parse_values(ctx: Context, texts: Sequence[bytes]) -> Iterator[Any]:
    """Parse JSON arguments one by one, if all of them fit into the request's memory. Raises CommandError."""
    if sum(map(len, texts)) > UNCHECKED_ELEMENTS_MAX:
        ctx.require_memory(sum(map(text.parsed_bytes, texts)))
    return map(text.parse, texts)


def parse_value(ctx: Context, raw: bytes) -> Any:
    return text.parse(raw) if len(raw) <= UNCHECKED_ELEMENTS_MAX else next(parse_values(ctx, (raw,)))


def serialize_metered(value: Any, work: WorkBudget, document: Document | None = None) -> bytes:
    """Serialize a JSON value for a reply, and charge its size to the command's ``work`` budget. The charge is needed
    because a reply may repeat one large value many times. Giving its ``document`` saves measuring a value.
    """
    if type(value) is list or type(value) is dict:
        work.expect(100 * len(value))
    found = pieces.write(value, work.require) if document is None else document.write(value, work.require)
    work.produce(2 + len(found) // BYTES_PER_UNIT, text.PIECE_BYTES + text.REPLY_COPIES * len(found))
    return found


def check_insertion(values: Sequence[bytes], depths: Sequence[int], work: WorkBudget) -> None:
    """Raise CommandError if inserting the JSON texts ``values`` into a document would nest it too deeply or exceed the
    command's ``work`` budget. ``depths`` has the nesting depth of each place where they are inserted.
    """
    if depths:
        if copies := len(depths) - 1:
            work.produce(copies * (4 + sum(map(len, values)) // 2), copies * sum(map(text.parsed_bytes, values)))
        deepest = max(depths)
        for value in values:
            text.check_depth(value, deepest)


def replace_edit(location: Location, value: Any) -> Edit:
    """Return the edit that replaces the value at a location."""
    return Edit(location.container, location.step, value, location.depth)


class DocumentEditor:
    """Edits the document at a key. The constructor raises CommandError if the key does not exist."""

    __slots__ = ("_db", "_document", "_key", "box")

    def __init__(self, ctx: Context, key: bytes) -> None:
        self._db, self._key = ctx.db, key
        document = self._db.typed(key, Document)
        if document is None:
            raise missing_key_error()
        self._document: Document = document
        self.box = self._document.open()

    def apply(self, edits: Sequence[Edit]) -> None:
        """Apply the edits and mark the key as modified. An empty sequence leaves the key untouched."""
        if edits:
            self._document.apply(self.box, edits)
            self._db.touch(self._key)

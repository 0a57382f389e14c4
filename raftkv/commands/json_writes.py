"""JSON commands that set, merge and delete values of any type.

https://redis.io/docs/latest/commands/?group=json; JSON.MERGE follows RFC 7396.
"""

from __future__ import annotations

from collections.abc import Iterator
from copy import deepcopy
from typing import Any, Final, NamedTuple

from raftkv.commands.args import syntax_error
from raftkv.commands.json_args import Opened, admit, no_path, optional_path, replacing, wrong_count
from raftkv.commands.registry import Argv, Context, command
from raftkv.documents import text
from raftkv.documents.document import GONE, Document, Edit
from raftkv.documents.paths import Path, path_of, paths_of
from raftkv.documents.walk import Walk, is_definite, outermost
from raftkv.documents.work import Work
from raftkv.errors import CommandError
from raftkv.protocol.replies import OK, Reply

_MOVES_A_STEP: Final = 4096
"""The number of array elements that a deletion can shift for one step of work."""


class _Setting(NamedTuple):
    """A JSON value together with the key and path to write it to."""

    key: bytes
    path: Path
    raw: bytes
    value: Any

    def edits(self, box: list[Any], work: Work, only: bytes = b"") -> list[Edit]:
        """Return edits that replace every match of the path, or that add an object member if nothing matches.

        ``only`` is the NX or XX condition, if any.
        """
        places = outermost(self.path.find(box, work), work)
        if only == (b"NX" if places else b"XX"):
            return []
        edits = [replacing(place, self.value) for place in places] or self._new_member(box, work)
        admit([self.raw], [edit.depth for edit in edits], work)
        return edits

    def _new_member(self, box: list[Any], work: Work) -> list[Edit]:
        segments = self.path.segments
        if not is_definite(segments):
            raise CommandError("wrong static path: it finds nothing, and only plain names say where a new member goes")
        name = segments[-1].selectors[0]
        if not isinstance(name, str):
            raise CommandError("array index out of range")
        parents = Walk(box, work).find(segments[:-1])
        return [Edit(one.value, name, self.value, one.depth + 1) for one in parents if type(one.value) is dict]


def _not_at_the_root() -> CommandError:
    return CommandError("new objects must be created at the root")


def _set(ctx: Context, setting: _Setting, work: Work, only: bytes = b"") -> bool:
    """Perform one assignment, keeping the key's TTL. Return whether anything was set."""
    exists = ctx.db.typed(setting.key, Document) is not None
    if exists and setting.path.segments:
        opened = Opened(ctx, setting.key)
        edits = setting.edits(opened.box, work, only)
        opened.apply(edits)
        return bool(edits)
    if only == (b"NX" if exists else b"XX"):
        return False
    if setting.path.segments:
        raise _not_at_the_root()
    ctx.keyspace.has_documents = True
    ctx.db.replace(setting.key, Document.of(setting.value))
    return True


@command(
    "JSON.SET", arity=-4, flags="write denyoom", keys=(1, 1, 1), group="json", since="8.0.0", version=3,
    syntax="key path value [NX | XX]", complexity="O(N) for N values, old and new",
    summary="Create a document, replace the values at a path, or add an object member. Returns nil if nothing was set.",
)  # fmt: skip
def json_set(ctx: Context, argv: Argv) -> Reply:
    options = [word.upper() for word in argv[4:]]
    if b"FPHA" in options:
        raise CommandError("FPHA is not supported: numbers are always kept with 64 bits. Leave it out")
    if options not in ([], [b"NX"], [b"XX"]):
        raise syntax_error()
    setting = _Setting(argv[1], path_of(argv[2]), argv[3], text.parse(argv[3]))
    return OK if _set(ctx, setting, Work(), *options) else None


def _rehearse(ctx: Context, settings: list[_Setting], work: Work) -> None:
    """Raise any error that performing the assignments in order would raise.

    Each assignment depends on the earlier ones, so they are applied temporarily and then rolled back.
    """
    boxes: dict[bytes, list[Any]] = {}
    last = {one.key: one for one in settings}
    made: list[tuple[Edit, Any]] = []
    try:
        for setting in settings:
            if setting.key not in boxes:
                document = ctx.db.typed(setting.key, Document)
                if document is None and setting.path.segments:
                    raise _not_at_the_root()
                boxes[setting.key] = document.open() if setting.path.segments else [None]
            edits = setting.edits(boxes[setting.key], work)
            if not edits:
                raise no_path(setting.path)
            for edit in edits if setting is not last[setting.key] else ():
                made.append((edit, edit.present()))
                edit.put(deepcopy(edit.value))
    finally:
        for edit, old in reversed(made):
            edit.put(old)


@command(
    "JSON.MSET", arity=-4, flags="write denyoom", keys=(1, -1, 3), group="json", since="8.0.0", version=3,
    syntax="key path value [key path value ...]", complexity="O(N) for N values, old and new",
    summary="Perform several JSON.SET operations in order, all or nothing.",
)  # fmt: skip
def json_mset(ctx: Context, argv: Argv) -> Reply:
    if len(argv) % 3 != 1:
        raise wrong_count(argv)
    work = Work()
    settings = list(map(_Setting, argv[1::3], paths_of(argv[2::3], work), argv[3::3], map(text.parse, argv[3::3])))
    _rehearse(ctx, settings, work)
    again = Work()
    for setting in settings:
        _set(ctx, setting, again)
    return OK


def _without_nulls(patch: Any) -> Any:
    if type(patch) is not dict:
        return patch
    return {name: _without_nulls(one) for name, one in patch.items() if one is not None}


def _merging(at: Edit) -> Iterator[Edit]:
    """Yield the edits that merge the value of ``at`` into the existing value, as a JSON merge patch."""
    old, patch = at.present(), at.value
    if type(old) is dict and type(patch) is dict:
        for name, one in patch.items():
            yield from _merging(Edit(old, name, one, at.depth + 1))
    elif patch is not None or type(at.holder) is not dict:
        yield Edit(at.holder, at.step, _without_nulls(patch), at.depth)
    elif old is not GONE:
        yield Edit(at.holder, at.step, GONE, at.depth)


@command(
    "JSON.MERGE", arity=4, flags="write denyoom", keys=(1, 1, 1), group="json", since="8.0.0", version=3, syntax="key path value",
    complexity="O(N) for N values, old and new",
    summary="Apply a JSON merge patch (RFC 7396). A null deletes a member; other values are merged or replace it.",
)  # fmt: skip
def json_merge(ctx: Context, argv: Argv) -> Reply:
    setting = _Setting(argv[1], path_of(argv[2]), argv[3], text.parse(argv[3]))
    if setting.key not in ctx.db:
        _set(ctx, setting._replace(value=_without_nulls(setting.value)), Work())
        return OK
    opened = Opened(ctx, setting.key)
    targets = setting.edits(opened.box, Work())
    opened.apply([edit for target in targets for edit in _merging(target)])
    return OK if targets else None


@command(
    "JSON.FORGET", arity=-2, flags="write", keys=(1, 1, 1), group="json", since="8.0.0", version=3, syntax="key [path]",
    complexity="O(N) for N values", summary="Alias of JSON.DEL.",
)  # fmt: skip
@command(
    "JSON.DEL", arity=-2, flags="write", keys=(1, 1, 1), group="json", since="8.0.0", version=3, syntax="key [path]",
    complexity="O(N) for N values", summary="Delete the values at a path, or the whole key for the root path. Returns the number deleted.",
)  # fmt: skip
def json_del(ctx: Context, argv: Argv) -> Reply:
    path, work = optional_path(argv), Work()
    if ctx.db.typed(argv[1], Document) is None:
        return 0
    if not path.segments:
        return int(ctx.db.delete(argv[1]))
    opened = Opened(ctx, argv[1])
    places = outermost(path.find(opened.box, work), work)
    moved = sum([len(one.holder) - one.step for one in places if isinstance(one.step, int)])
    work.spend(2 * len(places) + moved // _MOVES_A_STEP)
    opened.apply([replacing(one, GONE) for one in places])
    return len(places)


@command(
    "JSON.CLEAR", arity=-2, flags="write", keys=(1, 1, 1), group="json", since="8.0.0", version=3, syntax="key [path]",
    complexity="O(N) for N values", summary="Empty the arrays and objects at a path and set numbers to 0. Returns the number changed.",
)  # fmt: skip
def json_clear(ctx: Context, argv: Argv) -> Reply:
    path, work = optional_path(argv), Work()
    opened = Opened(ctx, argv[1])
    empty = {dict: {}, list: [], int: 0, float: 0}
    places = outermost([one for one in path.find(opened.box, work) if type(one.value) in empty and one.value], work)
    work.spend(2 * len(places))
    opened.apply([replacing(one, empty[type(one.value)]) for one in places])
    return len(places)

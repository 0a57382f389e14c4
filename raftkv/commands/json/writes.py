"""JSON commands that set, merge and delete values of any type.

https://redis.io/docs/latest/commands/?group=json; JSON.MERGE follows RFC 7396.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from raftkv.commands.args import INT64_MAX, invalid_expire, parse_int, syntax_error, wrong_arity
from raftkv.commands.events import emits
from raftkv.commands.json.args import (
    DocumentEditor,
    check_insertion,
    missing_path_error,
    optional_path,
    parse_value,
    parse_values,
    refuse_format,
    replace_edit,
)
from raftkv.commands.registry import Argv, Context, command
from raftkv.commands.traits import Growth, NewOptions
from raftkv.documents.document import ABSENT, Document, Edit
from raftkv.documents.evaluator import PathEvaluator, is_definite, outermost
from raftkv.documents.paths import Path, parse_path, parse_paths
from raftkv.errors import CommandError, RefusedError
from raftkv.fast import copy_json
from raftkv.protocol.replies import OK, Reply
from raftkv.rules import versioned
from raftkv.store.value_types.json import JSON
from raftkv.versions import V9
from raftkv.work import JSON_COMMAND, WorkBudget

_MOVES_PER_STEP: Final = 4096
"""The number of array elements that a deletion can shift for one step of work."""


class _Assignment(NamedTuple):
    """A JSON value together with the key and path to write it to."""

    key: bytes
    path: Path
    raw: bytes
    value: Any

    def edits(self, box: list[Any], work: WorkBudget, only: bytes = b"") -> list[Edit]:
        """Return the edits that replace every match of the path, or that add an object member if nothing matches.

        ``box`` is a one-element list that holds the document's root. ``only`` is the NX or XX condition, if any.
        """
        locations = outermost(self.path.find(box, work), work)
        if only == (b"NX" if locations else b"XX"):
            return []
        edits = [replace_edit(location, self.value) for location in locations] or self._new_member(box, work)
        check_insertion([self.raw], [edit.depth for edit in edits], work)
        return edits

    def _new_member(self, box: list[Any], work: WorkBudget) -> list[Edit]:
        segments = self.path.segments
        if not is_definite(segments):
            raise CommandError("wrong static path: it finds nothing, and only plain names say where a new member goes")
        name = segments[-1].selectors[0]
        if not isinstance(name, str):
            raise CommandError("array index out of range")
        parents = PathEvaluator(box, work).find(segments[:-1])
        return [
            Edit(location.value, name, self.value, location.depth + 1)
            for location in parents
            if type(location.value) is dict
        ]


def _not_at_root_error() -> CommandError:
    return CommandError("new objects must be created at the root")


def _set(ctx: Context, assignment: _Assignment, work: WorkBudget, only: bytes = b"") -> bool:
    """Perform one assignment, keeping the key's TTL. Return whether anything was set."""
    exists = ctx.db.typed(assignment.key, Document) is not None
    if exists and assignment.path.segments:
        editor = DocumentEditor(ctx, assignment.key)
        edits = assignment.edits(editor.box, work, only)
        editor.apply(edits)
        return bool(edits)
    if only == (b"NX" if exists else b"XX"):
        return False
    if assignment.path.segments:
        raise _not_at_root_error()
    ctx.keyspace.mark_used(JSON)
    ctx.db.replace(assignment.key, Document.of(assignment.value, len(assignment.raw)))
    return True


@versioned
def _replace(ctx: Context, argv: Argv) -> Reply:
    """Do what DEL, JSON.SET and PEXPIRE would, but as one command, so that a refusal leaves the old value in place."""
    at_ms = None
    if len(argv) == 7 and argv[5].upper() == b"PX":
        ttl_ms = parse_int(argv[6])
        if not 0 < ttl_ms <= INT64_MAX - ctx.now_ms:
            raise invalid_expire("json.set")
        at_ms = ctx.now_ms + ttl_ms
    elif len(argv) != 5:
        raise syntax_error()
    if parse_path(argv[2], ctx.version).segments:
        raise CommandError("REPLACE stores a whole document, so the path must be $")
    ctx.db.set(argv[1], Document.of(parse_value(ctx, argv[3]), len(argv[3])))
    ctx.keyspace.mark_used(JSON)
    if at_ms is not None:
        ctx.db.set_expiry(argv[1], at_ms)
    return OK


@command(
    "JSON.SET",
    arity=-4,
    flags="write denyoom",
    keys=(1, 1, 1),
    group="json",
    since="8.0.0",
    version=3,
    syntax="key path value [NX | XX | REPLACE [PX milliseconds]]",
    complexity="O(N) for N values, old and new",
    summary="Create a document, replace the values at a path, or add an object member. Returns nil if nothing was set. "
    "REPLACE, which Redis lacks, stores a whole document as SET stores a string: over any type, and with a new TTL or none.",
    new_options=NewOptions(V9, b"REPLACE", lambda argv: argv[4:5]),
    growth=Growth.AMPLIFYING,
)
def json_set(ctx: Context, argv: Argv) -> Reply:
    options = [word.upper() for word in argv[4:]]
    refuse_format(ctx, options)
    if b"FPHA" in options:
        raise RefusedError("FPHA is not supported: numbers are always kept with 64 bits. Leave it out")
    if options[:1] == [b"REPLACE"]:
        return _replace(ctx, argv)
    if options not in ([], [b"NX"], [b"XX"]):
        raise syntax_error()
    assignment = _Assignment(argv[1], parse_path(argv[2], ctx.version), argv[3], parse_value(ctx, argv[3]))
    return OK if _set(ctx, assignment, WorkBudget(JSON_COMMAND, ctx), *options) else None


def _dry_run(ctx: Context, assignments: list[_Assignment], work: WorkBudget) -> None:
    """Raise any error that performing the assignments in order would raise.

    Each assignment depends on the earlier ones, so they are applied temporarily and then rolled back.
    """
    boxes: dict[bytes, list[Any]] = {}
    last = {assignment.key: assignment for assignment in assignments}
    undo_log: list[tuple[Edit, Any]] = []
    try:
        for assignment in assignments:
            if assignment.key not in boxes:
                document = ctx.db.typed(assignment.key, Document)
                if document is None and assignment.path.segments:
                    raise _not_at_root_error()
                boxes[assignment.key] = document.open() if assignment.path.segments else [None]
            edits = assignment.edits(boxes[assignment.key], work)
            if not edits:
                raise missing_path_error(assignment.path)
            for edit in edits if assignment is not last[assignment.key] else ():
                undo_log.append((edit, edit.current_value()))
                edit.put(copy_json(edit.value))
    finally:
        for edit, old in reversed(undo_log):
            edit.put(old)


@command(
    "JSON.MSET",
    arity=-4,
    flags="write denyoom",
    keys=(1, -1, 3),
    group="json",
    since="8.0.0",
    version=3,
    syntax="key path value [key path value ...]",
    complexity="O(N) for N values, old and new",
    summary="Perform several JSON.SET operations in order, all or nothing.",
    growth=Growth.AMPLIFYING,
)
def json_mset(ctx: Context, argv: Argv) -> Reply:
    if len(argv) % 3 != 1:
        raise wrong_arity(argv)
    work = WorkBudget(JSON_COMMAND, ctx)
    assignments = list(
        map(
            _Assignment,
            argv[1::3],
            parse_paths(argv[2::3], work, ctx.version),
            argv[3::3],
            parse_values(ctx, argv[3::3]),
        )
    )
    _dry_run(ctx, assignments, work)
    again = WorkBudget(JSON_COMMAND, ctx)
    for assignment in assignments:
        _set(ctx, assignment, again)
    return OK


def _without_nulls(patch: Any) -> Any:
    if type(patch) is not dict:
        return patch
    return {name: _without_nulls(item) for name, item in patch.items() if item is not None}


def _merge_edits(at: Edit) -> Iterator[Edit]:
    """Expand a JSON merge patch (RFC 7396) into individual edits.

    ``at.value`` is the patch, and the other fields of ``at`` locate the part of the document to patch.
    """
    old, patch = at.current_value(), at.value
    if type(old) is dict and type(patch) is dict:
        for name, item in patch.items():
            edit = Edit(old, name, item, at.depth + 1)
            yield from _merge_edits(edit) if item is None or type(item) is dict else (edit,)
    elif patch is not None or type(at.container) is not dict:
        yield Edit(at.container, at.step, _without_nulls(patch), at.depth)
    elif old is not ABSENT:
        yield Edit(at.container, at.step, ABSENT, at.depth)


@command(
    "JSON.MERGE",
    arity=4,
    flags="write denyoom",
    keys=(1, 1, 1),
    group="json",
    since="8.0.0",
    version=3,
    syntax="key path value",
    complexity="O(N) for N values, old and new",
    summary="Apply a JSON merge patch (RFC 7396). A null member deletes; others are merged or replace. A new key or path gets the value as it is.",
    growth=Growth.AMPLIFYING,
)
@versioned
def json_merge(ctx: Context, argv: Argv) -> Reply:
    assignment = _Assignment(argv[1], parse_path(argv[2], ctx.version), argv[3], parse_value(ctx, argv[3]))
    if assignment.key not in ctx.db:
        _set(ctx, assignment, WorkBudget(JSON_COMMAND, ctx))
        return OK
    editor = DocumentEditor(ctx, assignment.key)
    targets = assignment.edits(editor.box, WorkBudget(JSON_COMMAND, ctx))
    edits: list[Edit] = []
    for target in targets:
        # Only the members of a patch delete, and only a value that exists is patched. Anything else is stored as it is.
        is_stored = target.value is None or target.current_value() is ABSENT
        edits += [target] if is_stored else _merge_edits(target)
    editor.apply(edits)
    return OK if targets else None


_DELETE: Final[dict[str, Any]] = {
    "arity": -2,
    "flags": "write",
    "keys": (1, 1, 1),
    "group": "json",
    "since": "8.0.0",
    "syntax": "key [path]",
    "complexity": "O(N) for N values",
}


@command("JSON.FORGET", version=3, summary="Alias of JSON.DEL.", events=emits(b"json.del"), **_DELETE)
@command(
    "JSON.DEL",
    version=3,
    summary="Delete the values at a path, or the whole key for the root path. Returns the number deleted.",
    **_DELETE,
)
def json_del(ctx: Context, argv: Argv) -> Reply:
    path, work = optional_path(ctx, argv), WorkBudget(JSON_COMMAND, ctx)
    if ctx.db.typed(argv[1], Document) is None:
        return 0
    if not path.segments:
        return int(ctx.db.delete(argv[1]))
    editor = DocumentEditor(ctx, argv[1])
    locations = outermost(path.find(editor.box, work), work)
    moved = sum([len(location.container) - location.step for location in locations if isinstance(location.step, int)])
    work.spend(2 * len(locations) + moved // _MOVES_PER_STEP)
    editor.apply([replace_edit(location, ABSENT) for location in locations])
    return len(locations)


@command(
    "JSON.CLEAR",
    arity=-2,
    flags="write",
    keys=(1, 1, 1),
    group="json",
    since="8.0.0",
    version=3,
    syntax="key [path]",
    complexity="O(N) for N values",
    summary="Empty the arrays and objects at a path and set numbers to 0. Returns the number changed.",
)
def json_clear(ctx: Context, argv: Argv) -> Reply:
    path, work = optional_path(ctx, argv), WorkBudget(JSON_COMMAND, ctx)
    editor = DocumentEditor(ctx, argv[1])
    empty = {dict: {}, list: [], int: 0, float: 0}
    locations = outermost(
        [location for location in path.find(editor.box, work) if type(location.value) in empty and location.value], work
    )
    work.spend(2 * len(locations))
    editor.apply([replace_edit(location, empty[type(location.value)]) for location in locations])
    return len(locations)

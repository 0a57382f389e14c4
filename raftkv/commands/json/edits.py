"""JSON commands that modify numbers, strings, booleans and arrays.

Each command returns one result per path match, with nil for values of the wrong type. With a legacy path, a command
also modifies every match but returns only the last result. https://redis.io/docs/latest/commands/?group=json
"""

from __future__ import annotations

import math
import operator
from collections.abc import Callable, Sequence
from typing import Any, Final, TypeAlias

from raftkv.commands.args import parse_int
from raftkv.commands.json.args import (
    DocumentEditor,
    check_insertion,
    missing_path_error,
    optional_path,
    parse_value,
    parse_values,
    refuse_format,
    replace_edit,
    serialize_metered,
    wrong_type_error,
)
from raftkv.commands.json.reads import as_number
from raftkv.commands.registry import Argv, Context, command
from raftkv.commands.traits import Growth
from raftkv.documents import pieces, powers, text
from raftkv.documents.document import Edit
from raftkv.documents.evaluator import NUMBERS, Location
from raftkv.documents.paths import Path, parse_path
from raftkv.errors import CommandError
from raftkv.protocol.replies import ByProtocol, Reply
from raftkv.versions import V8
from raftkv.work import JSON_COMMAND, WorkBudget

Planned: TypeAlias = tuple[Reply, list[Edit]]

_TYPE_MISMATCH: Final[dict[type, str]] = {
    int: "does not contains a number",
    str: "not a string",
    bool: "not a bool",
    list: "not an array",
}
"""The ending of RedisJSON's missing-path error for each expected type, copied verbatim."""


def _change(
    ctx: Context,
    key: bytes,
    path: Path,
    kinds: tuple[type, ...],
    plan: Callable[[Location, WorkBudget], Planned],
    adds: Sequence[bytes] = (),
) -> Reply:
    """Run a JSON command that edits values in place, and return its reply.

    ``plan`` is called for each value that ``path`` matches and whose type is in ``kinds``, and returns that value's
    reply and edits. The edits are applied only after all calls have succeeded. ``adds`` lists the JSON texts that will
    be inserted into each value.
    """
    editor, work = DocumentEditor(ctx, key), WorkBudget(JSON_COMMAND, ctx)
    locations = path.find(editor.box, work)
    targets = {location.identity: location for location in locations if type(location.value) in kinds}
    if path.legacy and not targets:
        raise missing_path_error(path, _TYPE_MISMATCH[kinds[0]])
    check_insertion(adds, [location.depth + (type(location.value) is list) for location in targets.values()], work)
    replies, edits = {}, []
    for identity, location in targets.items():
        replies[identity], more = plan(location, work)
        edits += more
    editor.apply(edits)
    return replies.popitem()[1] if path.legacy else [replies.get(location.identity) for location in locations]


# ------------------------------------------------------------------ numbers, strings, booleans
def _calculate(ctx: Context, argv: Argv, operation: Callable[[Any, Any], Any], steps: int = 0) -> Reply:
    path, operand = parse_path(argv[2], ctx.version), parse_value(ctx, argv[3])
    if type(operand) not in NUMBERS:
        raise CommandError("bad input number")

    def plan(location: Location, work: WorkBudget) -> Planned:
        work.spend(steps)
        result = operation(location.value, operand)
        if not math.isfinite(result):
            raise CommandError("result is not a number")
        if type(result) is int and result not in text.INTEGERS:
            raise CommandError(
                "numeric overflow: integers have 64 bits; a number with a fraction, as 1.0, gives a double"
            )
        return result, [replace_edit(location, result)]

    found = _change(ctx, argv[1], path, NUMBERS, plan)
    return ByProtocol(text.write(found), list(map(as_number, [found] if path.legacy else found)))


_ARITHMETIC: Final[dict[str, Any]] = {
    "arity": 4,
    "flags": "write denyoom",
    "keys": (1, 1, 1),
    "group": "json",
    "since": "8.0.0",
    "syntax": "key path value",
    "growth": Growth.AMPLIFYING,
}


@command("JSON.NUMINCRBY", version=3, summary="Increment the numbers at a path. Returns the new values.", **_ARITHMETIC)
def json_numincrby(ctx: Context, argv: Argv) -> Reply:
    return _calculate(ctx, argv, operator.add)


@command("JSON.NUMMULTBY", version=3, summary="Multiply the numbers at a path. Returns the new values.", **_ARITHMETIC)
def json_nummultby(ctx: Context, argv: Argv) -> Reply:
    return _calculate(ctx, argv, operator.mul)


@command(
    "JSON.NUMPOWBY",
    version=V8,
    summary="Raise the numbers at a path to a power. Returns the new values.",
    **_ARITHMETIC,
)
def json_numpowby(ctx: Context, argv: Argv) -> Reply:
    return _calculate(ctx, argv, powers.power, powers.STEPS)


@command(
    "JSON.STRAPPEND",
    arity=-3,
    flags="write denyoom",
    keys=(1, 1, 1),
    group="json",
    since="8.0.0",
    version=3,
    syntax="key [path] value",
    complexity="O(N) for N bytes",
    summary="Append a quoted JSON string to the strings at a path. Returns the new lengths in bytes.",
    growth=Growth.AMPLIFYING,
)
def json_strappend(ctx: Context, argv: Argv) -> Reply:
    path, tail = optional_path(ctx, argv[:-1]), parse_value(ctx, argv[-1])
    if type(tail) is not str:
        raise wrong_type_error("string", tail)

    def plan(location: Location, work: WorkBudget) -> Planned:
        head = location.value
        # One wide character makes Python store all of them in four bytes.
        size = (len(head) + len(tail)) * (1 if head.isascii() and tail.isascii() else 4)
        work.produce(0, size)
        if size > pieces.PIECE_BYTES:
            ctx.hold_memory(size)  # an undo log keeps several versions
        longer = head + tail
        return text.utf8_length(longer), [replace_edit(location, longer)]

    return _change(ctx, argv[1], path, (str,), plan, argv[-1:])


@command(
    "JSON.TOGGLE",
    arity=-2,
    flags="write",
    keys=(1, 1, 1),
    group="json",
    since="8.0.0",
    version=3,
    syntax="key [path]",
    summary="Toggle the booleans at a path. Returns the new values.",
)
def json_toggle(ctx: Context, argv: Argv) -> Reply:
    path = optional_path(ctx, argv)

    def plan(location: Location, _work: WorkBudget) -> Planned:
        other = not location.value
        return text.write(other) if path.legacy else int(other), [replace_edit(location, other)]

    return _change(ctx, argv[1], path, (bool,), plan)


# ------------------------------------------------------------------ arrays
def _splice(location: Location, start: int, stop: int, values: Sequence[Any] = ()) -> list[Edit]:
    return [Edit(location.value, slice(start, stop), values, location.depth + 1)] if values or start < stop else []


def _insert(ctx: Context, argv: Argv, index: int | None, texts: list[bytes]) -> Reply:
    values = list(parse_values(ctx, texts))

    def plan(location: Location, _work: WorkBudget) -> Planned:
        size = len(location.value)
        at = size if index is None else index
        if not -size <= at <= size:
            raise CommandError("index out of bounds")
        return size + len(values), _splice(location, at, at, values)

    return _change(ctx, argv[1], parse_path(argv[2], ctx.version), (list,), plan, texts)


@command(
    "JSON.ARRAPPEND",
    arity=-4,
    flags="write denyoom",
    keys=(1, 1, 1),
    group="json",
    since="8.0.0",
    version=3,
    syntax="key path value [value ...]",
    complexity="O(N) for N new values",
    summary="Append values to the arrays at a path. Returns the new lengths.",
    growth=Growth.AMPLIFYING,
)
def json_arrappend(ctx: Context, argv: Argv) -> Reply:
    return _insert(ctx, argv, None, argv[3:])


@command(
    "JSON.ARRINSERT",
    arity=-5,
    flags="write denyoom",
    keys=(1, 1, 1),
    group="json",
    since="8.0.0",
    version=3,
    syntax="key path index value [value ...]",
    complexity="O(N) for N elements",
    summary="Insert values before an index in the arrays at a path. Returns the new lengths.",
    growth=Growth.AMPLIFYING,
)
def json_arrinsert(ctx: Context, argv: Argv) -> Reply:
    return _insert(ctx, argv, parse_int(argv[3]), argv[4:])


@command(
    "JSON.ARRPOP",
    arity=-2,
    flags="write",
    keys=(1, 1, 1),
    group="json",
    since="8.0.0",
    version=3,
    syntax="key [path [index]]",
    complexity="O(N) for N elements after the index",
    summary="Remove and return the last element of each array at a path, or the element nearest to an index.",
)
def json_arrpop(ctx: Context, argv: Argv) -> Reply:
    refuse_format(ctx, argv[2:])
    path, index = optional_path(ctx, argv, more=1), parse_int(argv[3]) if len(argv) > 3 else -1

    def plan(location: Location, work: WorkBudget) -> Planned:
        size = len(location.value)
        if not size:
            return None, []
        at = max(0, size + index) if index < 0 else min(index, size - 1)
        return serialize_metered(location.value[at], work), _splice(location, at, at + 1)

    return _change(ctx, argv[1], path, (list,), plan)


@command(
    "JSON.ARRTRIM",
    arity=5,
    flags="write",
    keys=(1, 1, 1),
    group="json",
    since="8.0.0",
    version=3,
    syntax="key path start stop",
    complexity="O(N) for N elements",
    summary="Trim the arrays at a path to an inclusive range. Returns the new lengths.",
)
def json_arrtrim(ctx: Context, argv: Argv) -> Reply:
    start, stop = parse_int(argv[3]), parse_int(argv[4])

    def plan(location: Location, _work: WorkBudget) -> Planned:
        size = len(location.value)
        kept = range(size)[start : (max(0, size + stop) if stop < 0 else stop) + 1] or range(0)
        return len(kept), _splice(location, kept.stop, size) + _splice(location, 0, kept.start)

    return _change(ctx, argv[1], parse_path(argv[2], ctx.version), (list,), plan)

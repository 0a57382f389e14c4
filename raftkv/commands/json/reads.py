"""JSON commands that read documents. As in RedisJSON, the reply for a missing key or path varies by command.

https://redis.io/docs/latest/commands/?group=json
"""

from __future__ import annotations

from typing import Any, Final

from raftkv.commands.args import INT64_MAX, parse_int, syntax_error
from raftkv.commands.json.args import (
    missing_key_error,
    missing_path_error,
    optional_path,
    parse_value,
    refuse_format,
    serialize_metered,
    wrong_type_error,
)
from raftkv.commands.registry import Argv, Context, command
from raftkv.commands.request_memory import ELEMENT_BYTES
from raftkv.commands.routing import ANY_SHARD, Merge, multi_shard
from raftkv.documents import text
from raftkv.documents.document import Document
from raftkv.documents.evaluator import equal
from raftkv.documents.paths import Path, parse_path, parse_paths
from raftkv.protocol.replies import ByProtocol, Reply
from raftkv.work import BYTES_PER_UNIT, JSON_COMMAND, WorkBudget

_LAYOUT: Final = {b"INDENT": "indent", b"NEWLINE": "newline", b"SPACE": "space"}


def _values(ctx: Context, key: bytes, path: Path, work: WorkBudget) -> list[Any] | None:
    """Return the values that a path matches (only the first for a legacy path), or None if the key does not exist."""
    document = ctx.db.typed(key, Document)
    if document is None:
        return None
    locations = path.find(document.open(), work)
    return [location.value for location in (locations[:1] if path.legacy else locations)]


def _path_reply(path: Path, replies: list[Reply], or_else: str = "") -> Reply:
    if not path.legacy:
        return replies
    if not replies or (or_else and replies[0] is None):
        raise missing_path_error(path, or_else)
    return replies[0]


def _expect(path: Path, values: list[Any], kind: type) -> None:
    if path.legacy and values and type(values[0]) is not kind:
        raise wrong_type_error(text.TYPE_NAMES[kind], values[0])


def _string_units(string: str) -> int:
    return 1 + len(string) // (4 * BYTES_PER_UNIT)


def _utf8(string: str, work: WorkBudget) -> bytes:
    work.produce(_string_units(string), ELEMENT_BYTES + text.REPLY_COPIES * text.utf8_length(string))
    return string.encode()


def _utf8_length(string: str, work: WorkBudget) -> int:
    work.produce(_string_units(string), ELEMENT_BYTES)
    return text.utf8_length(string)


# ------------------------------------------------------------------ as text
def _as_array(values: list[Any], work: WorkBudget, document: Document) -> bytes:
    return b"[%b]" % b",".join([serialize_metered(value, work, document) for value in values])


def text_at(document: Document, path: Path, work: WorkBudget) -> bytes | None:
    """Return the JSON.GET reply for one path, or None if a legacy path matches nothing."""
    if not path.segments:
        work.spend(1)
        if not document.parsed_bytes:
            work.expect(document.memory // 2)
        whole = document.text_within(work.require)
        work.produce(0, text.REPLY_COPIES * len(whole))
        work.charge(len(whole) // BYTES_PER_UNIT)  # so that a single document of any size can be read
        return whole if path.legacy else b"[%b]" % whole
    work.spend(document.parsed_bytes // BYTES_PER_UNIT)
    locations = path.find(document.open(), work)
    if path.legacy:
        return serialize_metered(locations[0].value, work, document) if locations else None
    return _as_array([location.value for location in locations], work, document)


def _parse_get(ctx: Context, argv: Argv) -> tuple[dict[str, bytes], list[bytes]]:
    """Parse the arguments of JSON.GET into (layout options, paths)."""
    refuse_format(ctx, argv[2:])
    layout, paths, args = {}, [], iter(argv[2:])
    for word in args:
        name = word.upper()
        if name in _LAYOUT:
            value = next(args, None)
            if value is None:
                raise syntax_error()
            layout[_LAYOUT[name]] = value
        elif name != b"NOESCAPE":  # a RedisJSON 1 option; ignored, since only required characters are escaped
            paths.append(word)
    return layout, paths or [b"."]


@command(
    "JSON.GET",
    arity=-2,
    flags="readonly",
    keys=(1, 1, 1),
    group="json",
    since="8.0.0",
    version=3,
    complexity="O(N) for N values",
    syntax="key [INDENT indent] [NEWLINE newline] [SPACE space] [path [path ...]]",
    summary="Get a document, or the values at one or more paths, as JSON text.",
)
def json_get(ctx: Context, argv: Argv) -> Reply:
    work = WorkBudget(JSON_COMMAND, ctx)
    layout, args = _parse_get(ctx, argv)
    ctx.require_elements(len(args), 10 * ELEMENT_BYTES)
    paths = parse_paths(args, work, ctx.version)
    document = ctx.db.typed(argv[1], Document)
    if document is None:
        return None
    if len(paths) == 1 and not layout:
        reply = text_at(document, paths[0], work)
        if reply is None:
            raise missing_path_error(paths[0])
        return reply
    box, legacy = document.open(), all(path.legacy for path in paths)
    found = {}
    for path in paths:
        values = [location.value for location in path.find(box, work)]
        found[path.given] = _path_reply(path, values) if legacy else values
    if layout:
        return text.Layout(**layout).write(found if len(paths) > 1 else found[paths[0].given], work)
    write = serialize_metered if legacy else _as_array
    return b"{%b}" % b",".join([text.write(name) + b":" + write(item, work, document) for name, item in found.items()])


@command(
    "JSON.MGET",
    arity=-3,
    flags="readonly",
    keys=(1, -2, 1),
    group="json",
    since="8.0.0",
    version=3,
    syntax="key [key ...] path",
    complexity="O(N) for N values",
    summary="Get the values at a path from several documents, with nil for each missing one.",
    routing=multi_shard(Merge.KEY_ORDER),
)
def json_mget(ctx: Context, argv: Argv) -> Reply:
    path, work = parse_path(argv[-1], ctx.version), WorkBudget(JSON_COMMAND, ctx)
    return [
        text_at(document, path, work) if type(document) is Document else None
        for document in map(ctx.db.get, argv[1:-1])
    ]


def as_number(number: float | None) -> Reply:
    """Convert a JSON number to a reply. RESP integers are signed 64-bit, so larger integers become floats."""
    return float(number) if number is not None and number > INT64_MAX else number


def _as_resp(value: Any, work: WorkBudget) -> Reply:
    work.produce(1)
    if type(value) is dict:
        return ["{", *[_as_resp(part, work) for member in value.items() for part in member]]
    if type(value) is list:
        return ["[", *[_as_resp(item, work) for item in value]]
    if type(value) is bool:
        return "true" if value else "false"
    if type(value) is float:
        return ByProtocol(text.write(value).removesuffix(b".0"), value)
    return _utf8(value, work) if type(value) is str else as_number(value)


@command(
    "JSON.RESP",
    arity=-2,
    flags="readonly",
    keys=(1, 1, 1),
    group="json",
    since="8.0.0",
    version=3,
    syntax="key [path]",
    complexity="O(N) for N values",
    summary="Get JSON values as nested RESP arrays, in which [ marks an array and { marks an object.",
)
def json_resp(ctx: Context, argv: Argv) -> Reply:
    path, work = optional_path(ctx, argv), WorkBudget(JSON_COMMAND, ctx)
    values = _values(ctx, argv[1], path, work)
    return None if values is None else _path_reply(path, [_as_resp(value, work) for value in values])


# ------------------------------------------------------------------ types and lengths
@command(
    "JSON.TYPE",
    arity=-2,
    flags="readonly",
    keys=(1, 1, 1),
    group="json",
    since="8.0.0",
    version=3,
    syntax="key [path]",
    summary="Get the types of the values at a path: object, array, string, integer, number, boolean or null.",
)
def json_type(ctx: Context, argv: Argv) -> Reply:
    path = optional_path(ctx, argv)
    values = _values(ctx, argv[1], path, WorkBudget(JSON_COMMAND, ctx))
    reply = None
    if values or (values is not None and not path.legacy):
        reply = _path_reply(path, [text.TYPE_NAMES[type(value)].encode() for value in values])
    return ByProtocol(reply, [reply])


def _missing_key_reply(path: Path) -> Reply:
    if not path.legacy:
        raise missing_key_error()
    return None


_LENGTH: Final[dict[str, Any]] = {
    "arity": -2,
    "flags": "readonly",
    "keys": (1, 1, 1),
    "group": "json",
    "since": "8.0.0",
    "syntax": "key [path]",
}


@command(
    "JSON.STRLEN",
    version=3,
    complexity="O(N) for N bytes",
    summary="Get the lengths of the strings at a path, in UTF-8 bytes.",
    **_LENGTH,
)
def json_strlen(ctx: Context, argv: Argv) -> Reply:
    path, work = optional_path(ctx, argv), WorkBudget(JSON_COMMAND, ctx)
    values = _values(ctx, argv[1], path, work)
    if values is None:
        return _missing_key_reply(path)
    _expect(path, values, str)
    return _path_reply(path, [_utf8_length(value, work) if type(value) is str else None for value in values])


@command("JSON.ARRLEN", version=3, summary="Get the lengths of the arrays at a path.", **_LENGTH)
def json_arrlen(ctx: Context, argv: Argv) -> Reply:
    path = optional_path(ctx, argv)
    values = _values(ctx, argv[1], path, WorkBudget(JSON_COMMAND, ctx))
    if values is None:
        return _missing_key_reply(path)
    return _path_reply(path, [len(value) if type(value) is list else None for value in values], "not an array")


@command("JSON.OBJLEN", version=3, summary="Get the number of members in the objects at a path.", **_LENGTH)
def json_objlen(ctx: Context, argv: Argv) -> Reply:
    path = optional_path(ctx, argv)
    values = _values(ctx, argv[1], path, WorkBudget(JSON_COMMAND, ctx))
    if path.legacy and not values:
        return None
    if values is None:
        raise missing_path_error(path, "not an object")
    _expect(path, values, dict)
    return _path_reply(path, [len(value) if type(value) is dict else None for value in values])


@command(
    "JSON.OBJKEYS",
    arity=-2,
    flags="readonly",
    keys=(1, 1, 1),
    group="json",
    since="8.0.0",
    version=3,
    syntax="key [path]",
    complexity="O(N) for N members",
    summary="Get the member names of the objects at a path, in insertion order.",
)
def json_objkeys(ctx: Context, argv: Argv) -> Reply:
    path, work = optional_path(ctx, argv), WorkBudget(JSON_COMMAND, ctx)
    values = _values(ctx, argv[1], path, work)
    if values is None or (path.legacy and not values):
        return _missing_key_reply(path)
    names = [[_utf8(name, work) for name in value] if type(value) is dict else None for value in values]
    return _path_reply(path, names, "not an object")


@command(
    "JSON.ARRINDEX",
    arity=-4,
    flags="readonly",
    keys=(1, 1, 1),
    group="json",
    since="8.0.0",
    version=3,
    syntax="key path value [start [stop]]",
    complexity="O(N) for N elements",
    summary="Find the first index of a value in the arrays at a path, or -1. stop is exclusive, and 0 means the end.",
)
def json_arrindex(ctx: Context, argv: Argv) -> Reply:
    path, wanted, work = optional_path(ctx, argv, more=3), parse_value(ctx, argv[3]), WorkBudget(JSON_COMMAND, ctx)
    start, stop, *_ = [*map(parse_int, argv[4:]), 0, 0]
    values = _values(ctx, argv[1], path, work)
    if values is None:
        raise missing_path_error(path)
    _expect(path, values, list)

    def position(array: list[Any]) -> int:
        positions = range(len(array))[min(start, len(array) - 1) : stop or None]
        return next((at for at in positions if equal(array[at], wanted, work, exactly=True)), -1)

    return _path_reply(path, [position(value) if type(value) is list else None for value in values])


@command(
    "JSON.DEBUG MEMORY",
    arity=-3,
    flags="readonly",
    keys=(2, 2, 1),
    group="json",
    since="8.0.0",
    version=3,
    syntax="key [path]",
    complexity="O(1) for a document, O(N) for N values of a part",
    summary="Estimate the memory in bytes of a document, or of each value at a path if stored as its own document.",
)
def json_debug_memory(ctx: Context, argv: Argv) -> Reply:
    path, work = optional_path(ctx, argv, at=3), WorkBudget(JSON_COMMAND, ctx)
    values = _values(ctx, argv[2], path, work)
    if values is None:
        return 0 if path.legacy else []
    if not path.segments:
        return _path_reply(path, [ctx.db.get(argv[2]).memory])
    for value in values:
        work.spend(len(written := serialize_metered(value, work)) // 4)
        work.require(text.parsed_bytes(written))  # for the copy below
    return _path_reply(path, [Document.of(value).memory for value in values])


@command(
    "JSON.DEBUG HELP",
    arity=2,
    flags="readonly",
    group="json",
    since="8.0.0",
    version=3,
    summary="List the JSON.DEBUG subcommands.",
    routing=ANY_SHARD,
)
def json_debug_help(_ctx: Context, _argv: Argv) -> Reply:
    return [
        "MEMORY <key> [<path>]: about how many bytes a document, or a part of it, takes.",
        "HELP: prints this help.",
    ]

"""String commands. A string holds up to 512 MiB.

Semantics and error messages follow Redis: https://redis.io/docs/latest/commands/?group=string
Relative times are added to the log entry's timestamp (``ctx.now_ms``), so all replicas compute the same deadline.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from typing import Final

from raftkv.commands import costs
from raftkv.commands.args import STRING_BYTES_MAX, parse_expiry, parse_int, syntax_error, wrong_arity
from raftkv.commands.comparisons import COMPARISON_SYNTAX, COMPARISONS, holds
from raftkv.commands.events import GENERIC, STRING, emits
from raftkv.commands.registry import Argv, Context, command
from raftkv.commands.routing import Merge, multi_shard
from raftkv.commands.traits import Condition, Event, Growth, NewOptions, Write, always
from raftkv.errors import CommandError, WrongTypeError
from raftkv.protocol.replies import OK, Reply
from raftkv.rules import versioned
from raftkv.store.keyspace import Database
from raftkv.versions import V8

TIME_SYNTAX: Final = "EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds"
TIME_OPTIONS: Final = frozenset((b"EX", b"PX", b"EXAT", b"PXAT"))
_string_command = partial(command, group="string")


@_string_command(
    "GET",
    arity=2,
    flags="readonly fast",
    keys=(1, 1, 1),
    since="1.0.0",
    syntax="key",
    summary="Get the string at a key, or nil if the key does not exist.",
    script_cost=costs.no_cost,
)
def get(ctx: Context, argv: Argv) -> Reply:
    # Hot path: one lookup and one type check, without helper calls.
    value = ctx.keyspace.databases[ctx.db_index].get(argv[1])
    if value is not None and type(value) is not bytes:
        raise WrongTypeError
    return value


# ------------------------------------------------------------------ SET and its variants
@dataclass(frozen=True, slots=True)
class _Options:
    """The options of SET, MSETEX and GETEX. At most one expiry option is allowed."""

    condition: bytes = b""
    """The condition: NX, XX, a comparison such as IFEQ, or empty."""
    get: bool = False
    time_option: bytes = b""
    """The expiry option: EX, PX, EXAT, PXAT, KEEPTTL, PERSIST or empty."""
    time_raw: bytes | None = None
    """The unparsed argument of EX, PX, EXAT or PXAT."""
    operand: bytes | None = None
    """The argument of a comparison."""


def _parse_options(args: list[bytes], *, allowed_flags: frozenset[bytes]) -> _Options:
    """Parse the options of SET, MSETEX or GETEX. ``allowed_flags`` lists the command's options other than times."""
    condition = time_option = b""
    time_raw: bytes | None = None
    operand: bytes | None = None
    get_old = False
    at = 0
    while at < len(args):
        word = args[at].upper()
        if word in TIME_OPTIONS and at + 1 < len(args) and time_option in (b"", word):
            at += 1
            time_option, time_raw = word, args[at]
        elif word not in allowed_flags:
            raise syntax_error()
        elif word == b"GET":
            get_old = True
        elif word in (b"NX", b"XX") and condition in (b"", word):
            condition = word
        elif word in COMPARISONS and at + 1 < len(args) and condition in (b"", word):
            at += 1
            condition, operand = word, args[at]
        elif word in (b"KEEPTTL", b"PERSIST") and time_option in (b"", word):
            time_option = word
        else:
            raise syntax_error()
        at += 1
    return _Options(condition, get_old, time_option, time_raw, operand)


_SET_FLAGS: Final = frozenset((b"NX", b"XX", b"GET", b"KEEPTTL", *COMPARISONS))


def _set_options(argv: Argv) -> list[bytes]:
    """Return the options of a SET in upper case, without the operand of a comparison, which may look like one."""
    found, words = [], iter(argv[3:])
    for word in words:
        found.append(word.upper())
        if found[-1] in COMPARISONS:
            next(words, None)
    return found


def _set_events(write: Write) -> Iterator[Event]:
    expires = len(write.argv) > 3 and not TIME_OPTIONS.isdisjoint(_set_options(write.argv))
    for key in write.changed:
        yield STRING, b"set", key
        if expires:
            yield GENERIC, b"expire", key


def _has_set_option(*options: bytes) -> Condition:
    wanted = frozenset(options)
    return lambda argv: len(argv) > 3 and not wanted.isdisjoint(_set_options(argv))


_reads_old_value: Final = _has_set_option(b"GET", *COMPARISONS)


def _set_key_flags(argv: Argv) -> str:
    if b"GET" in map(bytes.upper, argv[3:]):
        return "RW access update"
    return "RW update" if _reads_old_value(argv) else "OW update"


@_string_command(
    "SET",
    arity=-3,
    flags="write denyoom",
    keys=(1, 1, 1),
    since="1.0.0",
    new_options=NewOptions(V8, b" ".join(COMPARISONS), _set_options),
    syntax=f"key value [NX | XX | {COMPARISON_SYNTAX}] [GET] [{TIME_SYNTAX} | KEEPTTL]",
    summary="Set a key to a string, overwriting any type, with an optional TTL and condition.",
    key_flags="RW access update variable_flags",
    call_key_flags=_set_key_flags,
    events=_set_events,
    script_cost=costs.no_cost,
    if_absent=_has_set_option(b"NX", *COMPARISONS),
    ignores_values=lambda argv: not _reads_old_value(argv),
)
def set_(ctx: Context, argv: Argv) -> Reply:
    if len(argv) == 3:
        ctx.keyspace.databases[ctx.db_index].set(argv[1], argv[2])
        return OK
    return _set_with_options(ctx, argv)


@versioned
def _set_with_options(ctx: Context, argv: Argv) -> Reply:
    options = _parse_options(argv[3:], allowed_flags=_SET_FLAGS)
    at_ms = None
    if options.time_raw is not None:
        at_ms = parse_expiry(options.time_raw, options.time_option, ctx.now_ms, "set")
    db, key = ctx.db, argv[1]
    old = db.typed(key, bytes) if options.get or options.operand is not None else db.get_or_stub(key)
    if options.operand is not None:
        allowed = holds(options.condition, options.operand, old)
    else:
        allowed = not options.condition or (options.condition == b"NX") is (old is None)
    if not allowed:
        return old if options.get else None
    _store(db, key, argv[2], at_ms, keep_ttl=options.time_option == b"KEEPTTL")
    return old if options.get else OK


def _store(db: Database, key: bytes, value: bytes, at_ms: int | None, *, keep_ttl: bool) -> None:
    if keep_ttl:
        db.replace(key, value)
    else:
        db.set(key, value)
        if at_ms is not None:
            db.set_expiry(key, at_ms)


@_string_command(
    "SETNX",
    arity=3,
    flags="write denyoom fast",
    keys=(1, 1, 1),
    since="1.0.0",
    syntax="key value",
    summary="Set a key only if it does not exist. Returns 1 if it was set.",
    key_flags="OW insert",
    events=emits(b"set"),
    script_cost=costs.no_cost,
    if_absent=always,
    ignores_values=always,
)
def setnx(ctx: Context, argv: Argv) -> Reply:
    if argv[1] in ctx.db:
        return 0
    ctx.db.set(argv[1], argv[2])
    return 1


def _setex_events(write: Write) -> Iterator[Event]:
    for key in write.changed:
        yield STRING, b"set", key
        yield GENERIC, b"expire" if write.exists(key) else b"del", key


@_string_command(
    "SETEX",
    arity=4,
    flags="write denyoom",
    keys=(1, 1, 1),
    since="2.0.0",
    syntax="key seconds value",
    summary="Set a key to a string with a TTL in seconds.",
    key_flags="OW update",
    events=_setex_events,
    script_cost=costs.no_cost,
    ignores_values=always,
)
def setex(ctx: Context, argv: Argv) -> Reply:
    at_ms = parse_expiry(argv[2], b"EX", ctx.now_ms, "setex")
    ctx.db.set(argv[1], argv[3])
    ctx.db.set_expiry(argv[1], at_ms)
    return OK


@_string_command(
    "PSETEX",
    arity=4,
    flags="write denyoom",
    keys=(1, 1, 1),
    since="2.6.0",
    syntax="key milliseconds value",
    summary="Set a key to a string with a TTL in milliseconds.",
    key_flags="OW update",
    events=_setex_events,
    script_cost=costs.no_cost,
    ignores_values=always,
)
def psetex(ctx: Context, argv: Argv) -> Reply:
    at_ms = parse_expiry(argv[2], b"PX", ctx.now_ms, "psetex")
    ctx.db.set(argv[1], argv[3])
    ctx.db.set_expiry(argv[1], at_ms)
    return OK


@_string_command(
    "GETSET",
    arity=3,
    flags="write denyoom fast",
    keys=(1, 1, 1),
    since="1.0.0",
    syntax="key value",
    summary="Set a key to a string and return its previous value.",
    events=emits(b"set"),
    script_cost=costs.no_cost,
)
def getset(ctx: Context, argv: Argv) -> Reply:
    old = ctx.db.typed(argv[1], bytes)
    ctx.db.set(argv[1], argv[2])
    return old


@_string_command(
    "GETDEL",
    arity=2,
    flags="write fast",
    keys=(1, 1, 1),
    since="6.2.0",
    syntax="key",
    summary="Get the string at a key and delete the key.",
    key_flags="RW access delete",
    events=emits(b"del", GENERIC),
    script_cost=costs.no_cost,
)
def getdel(ctx: Context, argv: Argv) -> Reply:
    old = ctx.db.typed(argv[1], bytes)
    if old is not None:
        ctx.db.delete(argv[1])
    return old


def _getex_events(write: Write) -> Iterator[Event]:
    for key in write.changed:
        event = b"persist" if write.argv[2].upper() == b"PERSIST" else b"expire" if write.exists(key) else b"del"
        yield GENERIC, event, key


@_string_command(
    "GETEX",
    arity=-2,
    flags="write fast",
    keys=(1, 1, 1),
    since="6.2.0",
    syntax=f"key [{TIME_SYNTAX} | PERSIST]",
    summary="Get the string at a key and optionally set or remove its TTL.",
    events=_getex_events,
    script_cost=costs.no_cost,
)
def getex(ctx: Context, argv: Argv) -> Reply:
    options = _parse_options(argv[2:], allowed_flags=frozenset((b"PERSIST",)))
    db, key = ctx.db, argv[1]
    value = db.typed(key, bytes)
    if value is None:
        return None
    if options.time_raw is not None:
        db.set_expiry(key, parse_expiry(options.time_raw, options.time_option, ctx.now_ms, "getex"))
    elif options.time_option == b"PERSIST":
        db.persist(key)
    return value


# ------------------------------------------------------------------ many keys
@_string_command(
    "MGET",
    arity=-2,
    flags="readonly fast",
    keys=(1, -1, 1),
    since="1.0.0",
    syntax="key [key ...]",
    complexity="O(N)",
    summary="Get the strings at several keys, with nil for each key that is missing or holds another type.",
    script_cost=costs.fixed(300, per_arg=50),
    routing=multi_shard(Merge.KEY_ORDER),
)
def mget(ctx: Context, argv: Argv) -> Reply:
    find = ctx.db.get
    values = [find(key) for key in argv[1:]]
    return [value if type(value) is bytes else None for value in values]


def _mset_events(write: Write) -> Iterator[Event]:
    for key in write.argv[1::2]:  # a key that is listed twice is set twice
        yield STRING, b"set", (write.db_index, key)


@_string_command(
    "MSET",
    arity=-3,
    flags="write denyoom",
    keys=(1, -1, 2),
    since="1.0.1",
    syntax="key value [key value ...]",
    complexity="O(N)",
    summary="Set several keys atomically.",
    key_flags="OW update",
    events=_mset_events,
    script_cost=costs.fixed(300, per_arg=50),
    ignores_values=always,
    routing=multi_shard(Merge.ALL_SUCCEEDED),
)
def mset(ctx: Context, argv: Argv) -> Reply:
    if len(argv) % 2 == 0:
        raise wrong_arity(argv)
    store = ctx.db.set
    for at in range(1, len(argv), 2):
        store(argv[at], argv[at + 1])
    return OK


@_string_command(
    "MSETNX",
    arity=-3,
    flags="write denyoom",
    keys=(1, -1, 2),
    since="1.0.1",
    syntax="key value [key value ...]",
    complexity="O(N)",
    summary="Set several keys atomically, only if none of them exists. Returns 1 if they were set.",
    key_flags="OW insert",
    events=_mset_events,
    script_cost=costs.fixed(300, per_arg=50),
    if_absent=always,
    ignores_values=always,
)
def msetnx(ctx: Context, argv: Argv) -> Reply:
    if len(argv) % 2 == 0:
        raise wrong_arity(argv)
    db = ctx.db
    if any(key in db for key in argv[1::2]):
        return 0
    for at in range(1, len(argv), 2):
        db.set(argv[at], argv[at + 1])
    return 1


def _end_of_pairs(argv: Argv) -> int:
    """Return the index at which the options of an MSETEX begin. Raises CommandError."""
    end = 2 + 2 * parse_int(argv[1], "invalid numkeys value", low=1, high=2**31 - 1)
    if end > len(argv):
        raise CommandError("wrong number of key-value pairs")
    return end


def _msetex_keys(argv: Argv) -> list[bytes]:
    try:
        return argv[2 : _end_of_pairs(argv) : 2]
    except CommandError:
        return []


def _msetex_options(argv: Argv) -> Iterator[bytes]:
    return map(bytes.upper, argv[2 + 2 * len(_msetex_keys(argv)) :])


def _msetex_events(write: Write) -> Iterator[Event]:
    expires = not TIME_OPTIONS.isdisjoint(_msetex_options(write.argv))
    for key in _msetex_keys(write.argv):
        if expires:
            yield GENERIC, b"expire", (write.db_index, key)
        yield STRING, b"set", (write.db_index, key)


@_string_command(
    "MSETEX",
    arity=-4,
    flags="write denyoom movablekeys",
    key_finder=_msetex_keys,
    since="8.4.0",
    version=V8,
    syntax=f"numkeys key value [key value ...] [NX | XX] [{TIME_SYNTAX} | KEEPTTL]",
    complexity="O(N)",
    summary="Set several keys atomically with one TTL, optionally only if none or all exist. Returns 1 if they were set.",
    key_flags="OW update",
    events=_msetex_events,
    script_cost=costs.fixed(500, per_arg=150),
    if_absent=lambda argv: b"NX" in _msetex_options(argv),
    ignores_values=always,
)
def msetex(ctx: Context, argv: Argv) -> Reply:
    db, end = ctx.db, _end_of_pairs(argv)
    options = _parse_options(argv[end:], allowed_flags=frozenset((b"NX", b"XX", b"KEEPTTL")))
    at_ms = None
    if options.time_raw is not None:
        at_ms = parse_expiry(options.time_raw, options.time_option, ctx.now_ms, "msetex")
    if options.condition and any((key in db) is (options.condition == b"NX") for key in argv[2:end:2]):
        return 0
    for at in range(2, end, 2):
        _store(db, argv[at], argv[at + 1], at_ms, keep_ttl=options.time_option == b"KEEPTTL")
    return 1


# ------------------------------------------------------------------ parts of a string
def _check_length(length: int) -> None:
    if length > STRING_BYTES_MAX:
        msg = "string exceeds maximum allowed size (proto-max-bulk-len)"
        raise CommandError(msg)


@_string_command(
    "APPEND",
    arity=3,
    flags="write denyoom fast",
    keys=(1, 1, 1),
    since="2.0.0",
    syntax="key value",
    complexity="O(1) amortized",
    summary="Append bytes to a string. Returns the new length.",
    key_flags="RW insert",
    script_cost=costs.string_write,
)
def append(ctx: Context, argv: Argv) -> Reply:
    key, tail = argv[1], argv[2]
    size = len(ctx.db.typed(key, bytes) or b"")  # a reference to the string would make patch() copy it
    _check_length(size + len(tail))
    return ctx.db.patch(key, size + len(tail), [(size, tail)])


@_string_command(
    "STRLEN",
    arity=2,
    flags="readonly fast",
    keys=(1, 1, 1),
    since="2.2.0",
    syntax="key",
    summary="Get the length of a string in bytes.",
    key_flags="RO",
    script_cost=costs.no_cost,
)
def strlen(ctx: Context, argv: Argv) -> Reply:
    return len(ctx.db.typed(argv[1], bytes) or b"")


@_string_command(
    "GETRANGE",
    arity=4,
    flags="readonly",
    keys=(1, 1, 1),
    since="2.4.0",
    syntax="key start end",
    complexity="O(N) in the length of the reply",
    summary="Get an inclusive byte range of a string. Negative offsets count from the end.",
    script_cost=costs.no_cost,
)
@_string_command(
    "SUBSTR",
    arity=4,
    flags="readonly",
    keys=(1, 1, 1),
    since="1.0.0",
    syntax="key start end",
    complexity="O(N) in the length of the reply",
    summary="Former name of GETRANGE.",
    script_cost=costs.no_cost,
)
def getrange(ctx: Context, argv: Argv) -> Reply:
    start, end = parse_int(argv[2]), parse_int(argv[3])
    value = ctx.db.typed(argv[1], bytes)
    if value is None or (end < start < 0):
        return b""
    length = len(value)
    first = max(start + length, 0) if start < 0 else start
    last = max(end + length, 0) if end < 0 else end
    return value[first : last + 1]


@_string_command(
    "SETRANGE",
    arity=4,
    flags="write denyoom",
    keys=(1, 1, 1),
    since="2.2.0",
    syntax="key offset value",
    complexity="O(N) in the length of the whole string, which is copied",
    summary="Overwrite part of a string at an offset, padding with zero bytes if needed. Returns the new length.",
    key_flags="RW update",
    script_cost=costs.string_write,
    growth=Growth.AMPLIFYING,
)
def setrange(ctx: Context, argv: Argv) -> Reply:
    key, patch = argv[1], argv[3]
    offset = parse_int(argv[2])
    if offset < 0:
        msg = "offset is out of range"
        raise CommandError(msg)
    length = len(ctx.db.typed(key, bytes) or b"")
    if not patch:
        return length
    _check_length(offset + len(patch))
    if offset > length:
        ctx.require_memory(offset - length)
    return ctx.db.patch(key, offset + len(patch), [(offset, patch)])

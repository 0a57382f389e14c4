"""Commands that settle a list of stream entries with the consumer groups: XDELEX, XACKDEL and XNACK.

Semantics and error messages follow Redis 8.8: https://redis.io/docs/latest/commands/?group=stream
"""

from __future__ import annotations

from typing import Final

from raftkv.commands import costs
from raftkv.commands.args import INT64_MAX, parse_int, syntax_error
from raftkv.commands.events import emits, no_events
from raftkv.commands.registry import Argv, Context, command
from raftkv.commands.streams.args import (
    ACKED,
    DELREF,
    POLICIES,
    group_at,
    parse_id,
    printable_name,
    use_extended_groups,
)
from raftkv.commands.traits import ExecutedCommand, always
from raftkv.errors import CommandError
from raftkv.protocol.replies import Reply
from raftkv.store.stream import Id, Stream
from raftkv.versions import V8

_MISSING, _DELETED, _STILL_REFERENCED = -1, 1, 2
"""The replies of XDELEX and XACKDEL for one ID."""
_MODES: Final = (b"SILENT", b"FAIL", b"FATAL")


def _cost(run: ExecutedCommand) -> int:
    return 100 * (1 + len(run.argv) + run.examined)


def _parse_deletion(options: Argv) -> tuple[bytes, Argv]:
    """Parse a policy and ``IDS numids id ...``, in either order, into the policy and the unparsed IDs."""
    policy, ids, at = b"", None, 0
    while at < len(options):
        word = options[at].upper()
        if word in POLICIES and not policy:
            policy, at = word, at + 1
        elif word == b"IDS" and at + 1 < len(options):
            count = parse_int(options[at + 1], "Number of IDs must be a positive integer", low=1)
            ids, at = options[at + 2 : at + 2 + count], at + 2 + count
            if len(ids) < count:
                raise CommandError("The `numids` parameter must match the number of arguments")
        else:
            raise syntax_error()
    if ids is None:
        raise CommandError("IDS option is required")
    return policy, ids


def _delete(ctx: Context, key: bytes, stream: Stream, entry_id: Id, policy: bytes) -> int:
    """Delete one entry as far as the policy allows, and return the reply of XDELEX."""
    ctx.examined += len(stream.groups)
    if policy == ACKED and not stream.is_acknowledged(entry_id):
        return _STILL_REFERENCED
    was_pending = policy == DELREF and stream.drop_references(entry_id)
    existed = stream.delete(entry_id)
    if existed or was_pending:
        ctx.db.touch(key)
    return _DELETED if existed else _MISSING


@command(
    "XDELEX",
    arity=-5,
    flags="write fast",
    keys=(1, 1, 1),
    group="stream",
    since="8.2.0",
    version=V8,
    syntax="key [KEEPREF | DELREF | ACKED] IDS numids id [id ...]",
    complexity="O(G log N) for each id, with G groups and N entries",
    summary="Delete stream entries. Returns 1 for each deleted entry, -1 if it is missing, and 2 if ACKED kept it.",
    key_flags="RW delete",
    events=emits(b"xdel"),
    script_cost=_cost,
)
def xdelex(ctx: Context, argv: Argv) -> Reply:
    stream: Stream | None = ctx.db.typed(argv[1], Stream)
    policy, ids = _parse_deletion(argv[2:])
    if stream is None:
        return [_MISSING] * len(ids)
    return [_delete(ctx, argv[1], stream, entry_id, policy) for entry_id in [parse_id(raw) for raw in ids]]


@command(
    "XACKDEL",
    arity=-6,
    flags="write fast",
    keys=(1, 1, 1),
    group="stream",
    since="8.2.0",
    version=V8,
    syntax="key group [KEEPREF | DELREF | ACKED] IDS numids id [id ...]",
    complexity="O(G log N) for each id, with G groups and N entries",
    summary="Acknowledge entries and delete them. Returns 1 for each, -1 if it was not pending, and 2 if ACKED kept it.",
    key_flags="RW update delete",
    events=emits(b"xdel"),
    script_cost=_cost,
)
def xackdel(ctx: Context, argv: Argv) -> Reply:
    stream: Stream | None = ctx.db.typed(argv[1], Stream)
    policy, ids = _parse_deletion(argv[3:])
    if stream is None or argv[2] not in stream.groups:
        return [_MISSING] * len(ids)
    replies: list[Reply] = []
    for entry_id in [parse_id(raw) for raw in ids]:
        if not stream.groups[argv[2]].acknowledge(entry_id):
            replies.append(_MISSING)
            continue
        ctx.db.touch(argv[1])
        result = _delete(ctx, argv[1], stream, entry_id, policy)
        replies.append(_DELETED if result == _MISSING else result)
    return replies


def _parse_nack(options: Argv) -> tuple[list[Id], int | None, bool]:
    """Parse the options of XNACK into (IDs, RETRYCOUNT value, FORCE given)."""
    ids, retry_count, force, at = None, None, False, 0
    while at < len(options):
        word, has_value = options[at].upper(), at + 1 < len(options)
        if word == b"IDS" and has_value:
            count = parse_int(options[at + 1], "numids must be a positive integer", low=1)
            ids, at = options[at + 2 : at + 2 + count], at + 2 + count
            if len(ids) < count:
                raise CommandError("number of IDs doesn't match numids")
        elif word == b"RETRYCOUNT" and has_value:
            retry_count, at = parse_int(options[at + 1]), at + 2
            if retry_count < 0:
                raise CommandError("Invalid RETRYCOUNT value, must be >= 0")
        elif word == b"FORCE":
            force, at = True, at + 1
        else:
            raise CommandError(f"Unrecognized XNACK option '{printable_name(options[at])}'")
    if ids is None:
        raise CommandError("syntax error, expected IDS keyword")
    return [parse_id(raw) for raw in ids], retry_count, force


@command(
    "XNACK",
    arity=-7,
    flags="write fast",
    keys=(1, 1, 1),
    group="stream",
    since="8.8.0",
    version=V8,
    syntax="key group <SILENT | FAIL | FATAL> IDS numids id [id ...] [RETRYCOUNT count] [FORCE]",
    complexity="O(log N) for each id, of N pending entries",
    summary="Release pending entries, so that any consumer can claim them at once. SILENT lowers the delivery count, "
    "FAIL keeps it and FATAL sets it to the maximum.",
    key_flags="RW update",
    events=no_events,
    script_cost=costs.fixed(800, per_arg=200),
    adds_data=always,
)
def xnack(ctx: Context, argv: Argv) -> Reply:
    stream, group = group_at(ctx, argv[1], argv[2])
    mode = argv[3].upper()
    if mode not in _MODES:
        raise CommandError("mode must be SILENT, FAIL, or FATAL")
    ids, retry_count, force = _parse_nack(argv[4:])
    released = 0
    for entry_id in ids:
        entry = group.find(entry_id)
        if entry is None and not (force and entry_id in stream):
            continue
        count = 0 if entry is None else entry.delivery_count
        count = INT64_MAX if mode == b"FATAL" else max(count - (mode == b"SILENT"), 0)
        group.release(entry_id, count if retry_count is None else retry_count)
        released += 1
    if released:
        use_extended_groups(ctx)
        ctx.db.touch(argv[1])
    return released

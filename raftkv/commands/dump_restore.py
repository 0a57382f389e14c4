"""DUMP and RESTORE, using the Redis payload format. https://redis.io/docs/latest/commands/restore/, version 7.0."""

from __future__ import annotations

from typing import Final

from raftkv.commands import costs
from raftkv.commands.args import INT64_MAX, invalid_expire, parse_int, syntax_error
from raftkv.commands.events import emits_or_deletes
from raftkv.commands.json.compat import documents_allowed
from raftkv.commands.registry import Argv, Context, command, lookup
from raftkv.commands.traits import ExecutedCommand, Growth
from raftkv.documents.document import Document
from raftkv.errors import CommandError
from raftkv.protocol.replies import Reply
from raftkv.store.keyspace import Keyspace
from raftkv.store.rdb import payloads, writer
from raftkv.store.stream import Stream
from raftkv.store.value_types.streams.commands import with_key, within_limits
from raftkv.versions import V4

_FREQ_MAX: Final = 255


@command(
    "DUMP",
    arity=2,
    flags="readonly",
    keys=(1, 1, 1),
    group="generic",
    since="2.6.0",
    version=2,
    syntax="key",
    complexity="O(N) for N elements",
    summary="Serialize a value for RESTORE, in raftkv or in Redis 5 and later.",
    script_cost=costs.copy_of(60),
)
def dump(ctx: Context, argv: Argv) -> Reply:
    value = ctx.db.get(argv[1])
    return None if value is None else writer.payload(value)


def _parse_options(args: Argv) -> tuple[bool, bool]:
    """Parse the options of RESTORE into (replace, absolute). IDLETIME and FREQ are validated and then ignored."""
    replace = absolute = False
    eviction_option = b""
    at = 0
    while at < len(args):
        word = args[at].upper()
        if word == b"REPLACE":
            replace = True
        elif word == b"ABSTTL":
            absolute = True
        elif word in (b"IDLETIME", b"FREQ") and at + 1 < len(args) and eviction_option in (b"", word):
            at, eviction_option = at + 1, word
            number = parse_int(args[at])
            if word == b"IDLETIME" and number < 0:
                raise CommandError("Invalid IDLETIME value, must be >= 0")
            if word == b"FREQ" and not 0 <= number <= _FREQ_MAX:
                raise CommandError("Invalid FREQ value, must be >= 0 and <= 255")
        else:
            raise syntax_error()
        at += 1
    return replace, absolute


def _build_stream(ctx: Context, steps: payloads.StreamSteps) -> Stream:
    """Build a stream by replaying commands in a scratch keyspace, so that an inconsistent payload changes nothing."""
    scratch, key = Keyspace(), b"stream"
    scratch.now_ms = ctx.now_ms
    try:
        for step in steps:
            argv = with_key(within_limits(step) if ctx.version >= V4 else step, key)
            lookup(argv).function(Context(scratch, 0, ctx.index, version=ctx.version), argv)
    except CommandError as error:
        raise CommandError("Bad data format") from error
    found = scratch.databases[0].raw(key)
    if not isinstance(found, Stream):
        raise CommandError("Bad data format")
    return found


def _restore_cost(run: ExecutedCommand) -> int:
    return 2000 + sum(map(len, run.argv)) * 15


@command(
    "RESTORE",
    arity=-4,
    flags="write denyoom dangerous",
    keys=(1, 1, 1),
    group="generic",
    since="2.6.0",
    version=2,
    syntax="key ttl serialized-value [REPLACE] [ABSTTL] [IDLETIME seconds] [FREQ frequency]",
    complexity="O(N) for N elements, O(N log N) for sorted sets",
    summary="Create a key from a DUMP payload of raftkv or Redis up to 7.2. ttl is in milliseconds (0 for no expiry), or a "
    "Unix time with ABSTTL. IDLETIME and FREQ have no effect.",
    key_flags="OW update",
    events=emits_or_deletes(),
    script_cost=_restore_cost,
    growth=Growth.AMPLIFYING,
)
def restore(ctx: Context, argv: Argv) -> Reply:
    key, payload = argv[1], argv[3]
    replace, absolute = _parse_options(argv[4:])
    if not replace and key in ctx.db:
        raise CommandError("Target key name already exists.", code="BUSYKEY")
    at_ms = parse_int(argv[2])
    if at_ms < 0:
        raise CommandError("Invalid TTL value, must be >= 0")
    if not payloads.has_valid_footer(payload):
        raise CommandError("DUMP payload version or checksum are wrong")
    try:
        value = payloads.decode_payload(payload)
    except payloads.PayloadError as error:
        raise CommandError("Bad data format") from error
    if isinstance(value, payloads.StreamSteps):
        value = _build_stream(ctx, value)
    if isinstance(value, Document) and not documents_allowed(ctx):
        raise CommandError("Bad data format")
    if isinstance(value, Document | Stream) and ctx.db.eventual:
        raise CommandError(
            f"database {ctx.db_index} is eventual and has no documents or streams. Use a linearizable one"
        )
    if at_ms and not absolute:
        at_ms += ctx.now_ms
    if at_ms > INT64_MAX:
        raise invalid_expire("restore")
    if 0 < at_ms <= ctx.keyspace.now_ms:  # already expired
        ctx.db.delete(key)
        return "OK"
    ctx.keyspace.has_streams |= isinstance(value, Stream)
    ctx.keyspace.has_documents |= isinstance(value, Document)
    ctx.db.set(key, value)
    if at_ms:
        ctx.db.set_expiry(key, at_ms)
    return "OK"

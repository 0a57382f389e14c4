"""DUMP and RESTORE, using the Redis payload format. https://redis.io/docs/latest/commands/restore/, version 7.0."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from raftkv.commands import costs
from raftkv.commands.args import INT64_MAX, invalid_expire, parse_int, syntax_error
from raftkv.commands.effects import Effect
from raftkv.commands.events import emits_or_deletes
from raftkv.commands.registry import Argv, Context, command, lookup
from raftkv.commands.traits import ExecutedCommand, Growth
from raftkv.errors import CommandError, LimitError, RefusedError
from raftkv.protocol.replies import Reply
from raftkv.rules import versioned
from raftkv.store.keyspace import Keyspace
from raftkv.store.rdb import payloads, writer
from raftkv.store.rdb.modules.readers import MODULE_IMPORT_ENCODINGS
from raftkv.store.rdb.reader import UnsupportedError
from raftkv.store.sizes import total_bytes
from raftkv.store.value_types.base import PayloadError, Replay
from raftkv.store.value_types.registry import RdbEncoding, value_type_of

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
    summary="Serialize a value for RESTORE, in raftkv or in Redis 5 and later (7.4 for a hash with field TTLs).",
    script_cost=costs.copy_of(60),
)
def dump(ctx: Context, argv: Argv) -> Reply:
    if (value := ctx.db.get(argv[1])) is None:
        return None
    if ctx.give_way is not None and type(value) is not bytes:
        ctx.expect(ctx.db.weigh(argv[1], value, 1))
    if ctx.db.has_expired_fields(argv[1]):  # it is copied without them
        ctx.require_memory(total_bytes(b"", value))
    return writer.payload(ctx.db.without_expired_fields(value), ctx.require_memory)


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


def _build(ctx: Context, replay: Replay) -> Any:
    """Build the value for RESTORE by running the commands decoded from its payload.

    The commands run in a scratch keyspace, so that a payload that fails halfway leaves the real data unchanged.
    """
    scratch, key = Keyspace(), b"key"
    scratch.now_ms = ctx.now_ms
    if replay.base is not None:
        scratch.databases[0].set(key, replay.base)
    try:
        for argv in replay.commands(key, ctx.version):
            lookup(argv).function(Context(scratch, 0, ctx.index, version=ctx.version), argv)
    except CommandError as error:
        raise (LimitError if isinstance(error, LimitError) else CommandError)("Bad data format") from error
    found = scratch.databases[0].raw(key)
    scratch.databases.clear()  # they are in a cycle with the keyspace, and far larger than a short stream
    if found is None:
        raise CommandError("Bad data format")
    if replay.compact is not None:
        replay.compact(found)
    return found


@versioned
def _module_encodings(_ctx: Context) -> Mapping[int, RdbEncoding]:
    return MODULE_IMPORT_ENCODINGS


@versioned
def _read_payload(ctx: Context, payload: bytes) -> Any:
    def charge(items: int) -> None:
        ctx.examined += items

    return payloads.decode_payload(
        payload, newer=True, charge=charge, require=ctx.require_memory, modules=_module_encodings(ctx), prebuild=True
    )


@versioned
def _decode(ctx: Context, payload: bytes) -> Any:
    try:
        value = _read_payload(ctx, payload)
    except UnsupportedError as error:
        raise RefusedError(f"Bad data format: RESTORE does not support a {error.kind}") from error
    except PayloadError as error:
        raise CommandError("Bad data format") from error
    return _build(ctx, value) if isinstance(value, Replay) else value


@versioned
def _restore_cost(run: ExecutedCommand) -> int:
    return 2000 + sum(map(len, run.argv)) * 15 + run.examined * 300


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
    summary="Create a key from a DUMP payload of raftkv, Redis up to 8.8 or Valkey 9. ttl is in milliseconds (0 for no "
    "expiry), or a Unix time with ABSTTL. IDLETIME and FREQ have no effect.",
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
    if type(argv) is Effect and argv.value is not None:
        value = argv.value()
    elif payloads.has_valid_footer(payload, newer=True):
        value = _decode(ctx, payload)
    else:
        raise CommandError("DUMP payload version or checksum are wrong")
    value_type = value_type_of(value)
    if ctx.db.eventual and value_type.eventual_refusal is not None:
        raise value_type.eventual_error(ctx.db_index, restore=True)
    if at_ms and not absolute:
        at_ms += ctx.now_ms
    if at_ms > INT64_MAX:
        raise invalid_expire("restore")
    if 0 < at_ms <= ctx.keyspace.now_ms:  # already expired
        ctx.db.delete(key)
        return "OK"
    ctx.keyspace.snapshot_version = max(ctx.keyspace.snapshot_version, value_type.snapshot_version_of(value))
    ctx.db.set(key, value)
    if at_ms:
        ctx.db.set_expiry(key, at_ms)
    return "OK"

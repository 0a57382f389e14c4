"""OBJECT and MEMORY USAGE, which report how a value is stored.

Values are Python objects here, but tools read the encoding, so OBJECT ENCODING reports what Redis 7.0 would use with
its default thresholds. In Redis the encoding also depends on a value's history: a large hash that shrank stays a
hashtable, and a string that was appended to stays raw. raftkv considers only the current value.
https://redis.io/docs/latest/commands/object-encoding/
"""

from __future__ import annotations

from typing import Any, Final

from raftkv.commands import costs
from raftkv.commands.args import parse_int, syntax_error
from raftkv.commands.held_values import may_be_paged
from raftkv.commands.help import data_help
from raftkv.commands.registry import Argv, Context, command
from raftkv.commands.routing import ANY_SHARD
from raftkv.commands.traits import ExecutedCommand, always
from raftkv.errors import CommandError
from raftkv.protocol.replies import Reply
from raftkv.store.cold import is_cold
from raftkv.store.cold_memory import resident_bytes
from raftkv.store.memory import DEADLINE_BYTES
from raftkv.store.sizes import is_container
from raftkv.store.value_types.base import BYTES_OVERHEAD
from raftkv.store.value_types.registry import value_type_of

_SAMPLES_DEFAULT: Final = 100_000
_SAMPLES_IN_THE_LOG: Final = 5
_PAGED_SAMPLES_MAX: Final = 10_000
_IDLE_SAMPLES: Final = 64
_POLICY_SWITCH_NOTE: Final = (
    "Please note that when switching between policies at runtime LRU and LFU data will take some time to adjust."
)


_OBJECT: Final[dict[str, Any]] = {
    "arity": 3,
    "flags": "readonly",
    "keys": (2, 2, 1),
    "group": "generic",
    "syntax": "key",
    "key_flags": "RO",
    "script_cost": costs.fixed(300, per_arg=50),
}


@command(
    "OBJECT ENCODING",
    since="2.2.3",
    complexity="O(N) with N at most 512",
    summary="Get the encoding that Redis would use for a value.",
    **_OBJECT,
)
def object_encoding(ctx: Context, argv: Argv) -> Reply:
    value = ctx.db.peek(argv[2])
    return None if value is None else value_type_of(value).encoding(value)


@command(
    "OBJECT REFCOUNT",
    since="2.2.3",
    summary="Always 1 for a key that exists: values are not shared.",
    ignores_values=always,
    **_OBJECT,
)
def object_refcount(ctx: Context, argv: Argv) -> Reply:
    return 1 if argv[2] in ctx.db else None


@command(
    "OBJECT IDLETIME",
    since="2.2.3",
    summary="Get the seconds since a key was last accessed. Returns 0 inside a write, or if no memory limit or eviction policy is set.",
    ignores_values=always,
    **_OBJECT,
)
def object_idletime(ctx: Context, argv: Argv) -> Reply:
    if argv[2] not in ctx.db:
        return None
    ledger = ctx.db.ledger
    if ledger is None or not ctx.keyspace.local:
        return 0
    if ledger.by_frequency:
        raise CommandError(f"An LFU maxmemory policy is selected, idle time not tracked. {_POLICY_SWITCH_NOTE}")
    if ledger.learns:
        raise CommandError(
            f"maxmemory-policy allkeys-learned is selected, idle time not tracked. {_POLICY_SWITCH_NOTE}"
        )
    key = argv[2]
    if is_cold(ctx.db.stored(key)):  # not tracked, but it was spilled for being idler than the hot keys
        key = next((idlest for _, _, idlest in ledger.coldest(_IDLE_SAMPLES, 1, set())), key)
    return ledger.row(key)[1] // 1000


@command(
    "OBJECT FREQ",
    since="4.0.0",
    summary="Get a key's logarithmic access counter. Requires an LFU policy, and fails inside a write.",
    ignores_values=always,
    **_OBJECT,
)
def object_freq(ctx: Context, argv: Argv) -> Reply:
    if argv[2] not in ctx.db:
        return None
    ledger = ctx.db.ledger
    if ledger is None or not ledger.by_frequency or not ctx.keyspace.local:
        raise CommandError(
            f"An LFU maxmemory policy is not selected, access frequency not tracked. {_POLICY_SWITCH_NOTE}"
        )
    return 0 if is_cold(ctx.db.stored(argv[2])) else ledger.row(argv[2])[2]


@command(
    "OBJECT HELP",
    arity=2,
    flags="",
    group="generic",
    since="6.2.0",
    summary="List the OBJECT subcommands.",
    script_cost=costs.fixed(300, per_arg=50),
    routing=ANY_SHARD,
)
def object_help(ctx: Context, _argv: Argv) -> Reply:
    return data_help(ctx, "OBJECT")


# ------------------------------------------------------------------ memory
def _memory_usage_cost(run: ExecutedCommand) -> int:
    size = costs.size_of(run.db, run.argv[2]) if len(run.argv) > 2 else 0
    is_string = len(run.argv) > 2 and costs.holds_string(run.db, run.argv[2])
    return 2000 + (0 if is_string else min(costs.integer_option(run.argv, b"SAMPLES", 5) or size, size) * 30)


@command(
    "MEMORY USAGE",
    arity=-3,
    flags="readonly",
    keys=(2, 2, 1),
    group="server",
    since="4.0.0",
    syntax="key [SAMPLES count]",
    complexity="O(N) for N samples; 0 samples: all elements",
    summary="Estimate the memory that a key and its value use on this node, in bytes.",
    key_flags="RO",
    script_cost=_memory_usage_cost,
    ignores_values=always,  # except in a log entry, which is rare and loads the value without prefetching
)
def memory_usage(ctx: Context, argv: Argv) -> Reply:
    samples = _SAMPLES_DEFAULT if ctx.keyspace.local else _SAMPLES_IN_THE_LOG
    options = argv[3:]
    if options:
        if len(options) != 2 or options[0].upper() != b"SAMPLES":
            raise syntax_error()
        samples = parse_int(options[1])
        if samples < 0:
            raise syntax_error()
    db, key = ctx.db, argv[2]
    if key not in db:
        return None
    if not ctx.keyspace.local:
        # A script may store the reply, so it must be the same on every replica and in every replay.
        value = db.raw(key)
        if may_be_paged(ctx) and is_container(value) and not 0 < samples <= _PAGED_SAMPLES_MAX:
            samples = _PAGED_SAMPLES_MAX
        return BYTES_OVERHEAD + len(key) + value_type_of(value).estimate_memory(value, samples)
    value = db.stored(key)  # tools run this on every key, which must not load them all
    size = db.weigh(key, b"") + resident_bytes(value) if is_cold(value) else db.weigh(key, value, samples)
    return size + db.key_bytes + DEADLINE_BYTES * (key in db.expiries)

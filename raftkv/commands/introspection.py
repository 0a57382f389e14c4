"""OBJECT and MEMORY USAGE, which report how a value is stored.

Values are Python objects here, but tools read the encoding, so OBJECT ENCODING reports what Redis 7.0 would use with
its default thresholds. In Redis the encoding also depends on a value's history: a large hash that shrank stays a
hashtable, and a string that was appended to stays raw. raftkv considers only the current value.
https://redis.io/docs/latest/commands/object-encoding/
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import chain, islice
from typing import Any, Final

from raftkv.commands import costs
from raftkv.commands.args import is_canonical_int, parse_int, syntax_error
from raftkv.commands.registry import Argv, Context, command
from raftkv.commands.traits import ExecutedCommand
from raftkv.documents.document import TYPE_NAME
from raftkv.errors import CommandError
from raftkv.protocol.replies import Reply
from raftkv.store.keyspace import type_name
from raftkv.store.memory import DEADLINE_BYTES

_EMBSTR_BYTES_MAX: Final = 44
_LISTPACK_BYTES_MAX: Final = 64
_HASH_LISTPACK_ENTRIES_MAX: Final = 512
_ZSET_LISTPACK_ENTRIES_MAX: Final = 128
_INTSET_ENTRIES_MAX: Final = 512
_SAMPLES_DEFAULT: Final = 100_000
_SAMPLES_IN_THE_LOG: Final = 5
_POLICY_SWITCH_NOTE: Final = (
    "Please note that when switching between policies at runtime LRU and LFU data will take some time to adjust."
)


def _all_short(members: Iterable[bytes]) -> bool:
    return all(len(member) <= _LISTPACK_BYTES_MAX for member in members)


def _encoding(value: Any) -> bytes:
    """Return the name of the encoding that Redis 7.0 would use for ``value``."""
    kind = type_name(value)
    if kind == "string":
        if is_canonical_int(value):
            return b"int"
        return b"embstr" if len(value) <= _EMBSTR_BYTES_MAX else b"raw"
    if kind == TYPE_NAME:
        return b"raw"
    if kind in ("list", "stream"):
        return b"quicklist" if kind == "list" else b"stream"
    if kind == "set":
        small = len(value) <= _INTSET_ENTRIES_MAX and all(map(is_canonical_int, value))
        return b"intset" if small else b"hashtable"
    if kind == "hash":
        small = len(value) <= _HASH_LISTPACK_ENTRIES_MAX and _all_short(chain.from_iterable(value.items()))
        return b"listpack" if small else b"hashtable"
    small = len(value) <= _ZSET_LISTPACK_ENTRIES_MAX and _all_short(member for member, _ in value.items())
    return b"listpack" if small else b"skiplist"


@command(
    "OBJECT ENCODING",
    arity=3,
    flags="readonly",
    keys=(2, 2, 1),
    group="generic",
    since="2.2.3",
    syntax="key",
    complexity="O(N) with N at most 512",
    summary="Get the encoding that Redis would use for a value.",
    key_flags="RO",
    script_cost=costs.fixed(300, per_arg=50),
)
def object_encoding(ctx: Context, argv: Argv) -> Reply:
    value = ctx.db.peek(argv[2])
    return None if value is None else _encoding(value)


@command(
    "OBJECT REFCOUNT",
    arity=3,
    flags="readonly",
    keys=(2, 2, 1),
    group="generic",
    since="2.2.3",
    syntax="key",
    summary="Always 1 for a key that exists: values are not shared.",
    key_flags="RO",
    script_cost=costs.fixed(300, per_arg=50),
)
def object_refcount(ctx: Context, argv: Argv) -> Reply:
    return 1 if argv[2] in ctx.db else None


@command(
    "OBJECT IDLETIME",
    arity=3,
    flags="readonly",
    keys=(2, 2, 1),
    group="generic",
    since="2.2.3",
    syntax="key",
    summary="Get the seconds since a key was last accessed. Returns 0 inside a write, or if no memory limit or eviction policy is set.",
    key_flags="RO",
    script_cost=costs.fixed(300, per_arg=50),
)
def object_idletime(ctx: Context, argv: Argv) -> Reply:
    if argv[2] not in ctx.db:
        return None
    ledger = ctx.db.ledger
    if ledger is None or not ctx.keyspace.local:
        return 0
    if ledger.by_frequency:
        raise CommandError(f"An LFU maxmemory policy is selected, idle time not tracked. {_POLICY_SWITCH_NOTE}")
    return ledger.row(argv[2])[1] // 1000


@command(
    "OBJECT FREQ",
    arity=3,
    flags="readonly",
    keys=(2, 2, 1),
    group="generic",
    since="4.0.0",
    syntax="key",
    summary="Get a key's logarithmic access counter. Requires an LFU policy, and fails inside a write.",
    key_flags="RO",
    script_cost=costs.fixed(300, per_arg=50),
)
def object_freq(ctx: Context, argv: Argv) -> Reply:
    if argv[2] not in ctx.db:
        return None
    ledger = ctx.db.ledger
    if ledger is None or not ledger.by_frequency or not ctx.keyspace.local:
        raise CommandError(
            f"An LFU maxmemory policy is not selected, access frequency not tracked. {_POLICY_SWITCH_NOTE}"
        )
    return ledger.row(argv[2])[2]


@command(
    "OBJECT HELP",
    arity=2,
    flags="",
    group="generic",
    since="6.2.0",
    summary="List the OBJECT subcommands.",
    script_cost=costs.fixed(300, per_arg=50),
)
def object_help(ctx: Context, _argv: Argv) -> Reply:
    if ctx.keyspace.local:
        frequency = "The logarithmic counter of its uses, under an LFU policy."
        idle = "Seconds since it was used, under a limit or policy of memory."
    else:  # applying a log entry: these replies must never change
        frequency = "Refused: access frequency is not tracked."
        idle = "Always 0: reads leave no trace in the replicated state."
    return [
        "OBJECT <subcommand> [<arg> ...]. Subcommands are:",
        "ENCODING <key>",
        "    The encoding that Redis would use for the value.",
        "FREQ <key>",
        f"    {frequency}",
        "IDLETIME <key>",
        f"    {idle}",
        "REFCOUNT <key>",
        "    Always 1: values are not shared.",
        "HELP",
        "    Prints this help.",
    ]


# ------------------------------------------------------------------ memory
# A local read reports the key's actual size on this node. A log entry cannot, because a script may store the reply, which
# must be identical on every replica and in every replay. Log entries use an estimate from lengths and fixed constants.
_BYTES_OVERHEAD: Final = 33
"""The size of a bytes object, excluding its content."""
_FLOAT_BYTES: Final = 24
_EMPTY_BYTES: Final = {"list": 760, "hash": 64, "set": 200, "zset": 200}
"""The size of each empty container. A deque includes its first block."""
_INDEX_BYTES: Final = {"list": 8, "hash": 45, "set": 76, "zset": 84}
"""The per-element overhead of each container: dict and list slots, plus a position or score."""


def _parts(value: Any, kind: str) -> Iterable[bytes | float]:
    """Iterate over the Python objects in a container, element by element."""
    return chain.from_iterable(value.items()) if kind in ("hash", "zset") else iter(value)


def _part_bytes(part: bytes | float) -> int:
    return _BYTES_OVERHEAD + len(part) if isinstance(part, bytes) else _FLOAT_BYTES


def _estimate_memory(key: bytes, value: Any, samples: int) -> int:
    """Estimate the size of a key and its value in bytes, measuring ``samples`` elements of a container (0 for all)."""
    kind = type_name(value)
    if kind == "string":
        return _part_bytes(key) + _part_bytes(value)
    if kind == "stream":
        return _part_bytes(key) + int(value.memory())
    if kind == TYPE_NAME:
        return _part_bytes(key) + int(value.memory)
    count = len(value)
    taken = count if samples == 0 else min(samples, count)
    width = 2 if kind in ("hash", "zset") else 1
    measured = sum(map(_part_bytes, islice(_parts(value, kind), taken * width)))
    return _part_bytes(key) + _EMPTY_BYTES[kind] + measured * count // taken + _INDEX_BYTES[kind] * count


def _memory_usage_cost(run: ExecutedCommand) -> int:
    size = costs.size_of(run.db, run.argv[2]) if len(run.argv) > 2 else 0
    is_string = len(run.argv) > 2 and isinstance(run.db.raw(run.argv[2]), bytes)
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
    value = db.peek(key)
    if value is None:
        return None
    if not ctx.keyspace.local:
        return _estimate_memory(key, value, samples)
    return db.weigh(key, value, samples) + db.key_bytes + DEADLINE_BYTES * (key in db.expiries)

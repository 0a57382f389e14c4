"""HyperLogLog commands, which estimate the number of distinct elements in 12 KiB.

Source: https://redis.io/docs/latest/commands/?group=hyperloglog, version 7.0.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from raftkv.commands import costs
from raftkv.commands.events import emits, no_events
from raftkv.commands.registry import Argv, Context, command
from raftkv.commands.routing import ANY_SHARD
from raftkv.commands.traits import Growth
from raftkv.errors import CommandError
from raftkv.fast.containers.registers import REGISTERS
from raftkv.protocol.replies import Reply
from raftkv.store import hyperloglog
from raftkv.store.hyperloglog import EMPTY

_NEW: Final = hyperloglog.stale(EMPTY)
_SELFTEST_ELEMENTS: Final = 5000
"""The number of elements that PFSELFTEST counts."""
_SELFTEST_ERROR_MAX: Final = 0.05
"""The largest relative error that PFSELFTEST accepts."""
_hyperloglog_command = partial(command, group="hyperloglog", since="2.8.9")


def _sketch(ctx: Context, key: bytes) -> bytes | None:
    """Return the HyperLogLog at a key, or None if the key is missing. Raises CommandError for any other value."""
    value: bytes | None = ctx.db.typed(key, bytes)
    if value is not None and not hyperloglog.is_valid(value):
        raise CommandError("Key is not a valid HyperLogLog string value.", code="WRONGTYPE")
    return value


def _merged(ctx: Context, keys: list[bytes]) -> tuple[bytearray, bool]:
    """Return the merged registers of the HyperLogLogs at ``keys``, and whether any of them is dense."""
    found, dense = bytearray(REGISTERS), False
    for key in keys:
        value = _sketch(ctx, key)
        if value is not None:
            hyperloglog.merge_into(found, value)
            dense |= hyperloglog.is_dense(value)
    return found, dense


@_hyperloglog_command(
    "PFADD",
    arity=-2,
    flags="write denyoom fast",
    keys=(1, 1, 1),
    version=2,
    syntax="key [element [element ...]]",
    complexity="O(N) for N elements",
    summary="Add elements to a HyperLogLog. Returns 1 if it was created or its estimate may have changed.",
    key_flags="RW insert",
    script_cost=costs.fixed(1000, per_arg=500),
    growth=Growth.AMPLIFYING,
)
def pfadd(ctx: Context, argv: Argv) -> Reply:
    value = _sketch(ctx, argv[1])
    added = hyperloglog.add(value or _NEW, argv[2:])
    if added is value:
        return 0
    ctx.db.replace(argv[1], added)
    return 1


@_hyperloglog_command(
    "PFCOUNT",
    arity=-2,
    flags="readonly",
    keys=(1, -1, 1),
    version=2,
    syntax="key [key ...]",
    complexity="O(N) for N keys",
    summary="Estimate the number of distinct elements in the union of HyperLogLogs.",
    key_flags="RW access",
    script_cost=costs.fixed(0, per_arg=70_000),
)
def pfcount(ctx: Context, argv: Argv) -> Reply:
    if len(argv) > 2:
        return hyperloglog.estimate(_merged(ctx, argv[1:])[0])
    value = _sketch(ctx, argv[1])
    return 0 if value is None else hyperloglog.count(value)


@_hyperloglog_command(
    "PFMERGE",
    arity=-2,
    flags="write denyoom",
    keys=(1, -1, 1),
    version=2,
    syntax="destkey [sourcekey [sourcekey ...]]",
    complexity="O(N) for N keys",
    summary="Merge HyperLogLogs into the destination, keeping the destination's own elements.",
    key_flags=("RW access insert", "RO access"),
    events=emits(b"pfadd"),
    script_cost=costs.fixed(0, per_arg=200_000),
    growth=Growth.AMPLIFYING,
)
def pfmerge(ctx: Context, argv: Argv) -> Reply:
    registers, dense = _merged(ctx, argv[1:])
    value = _sketch(ctx, argv[1]) or EMPTY
    if dense:
        value = hyperloglog.to_dense(value)  # as Redis does, so that the stored bytes match
    ctx.db.replace(argv[1], hyperloglog.merge(value, registers))
    return "OK"


# ------------------------------------------------------------------ debugging
def _decode(value: bytes) -> bytes:
    if hyperloglog.is_dense(value):
        raise CommandError("HLL encoding is not sparse")
    forms = (
        b"v:%d,%d" % (register, length) if register else b"%c:%d" % (b"zZ"[size - 1], length)
        for register, length, size in hyperloglog.runs(value)
    )
    return b" ".join(forms)


@_hyperloglog_command(
    "PFDEBUG",
    arity=3,
    flags="write denyoom admin",
    keys=(2, 2, 1),
    version=2,
    syntax="(DECODE | ENCODING | GETREG | TODENSE) key",
    complexity="O(1): there are 16384 registers",
    summary="Inspect the encoding, runs or registers of a HyperLogLog. GETREG and TODENSE convert it to dense.",
    key_flags="RW access",
    events=no_events,
    script_cost=costs.fixed(0, per_arg=70_000),
    growth=Growth.AMPLIFYING,
)
def pfdebug(ctx: Context, argv: Argv) -> Reply:
    word, key = argv[1].upper(), argv[2]
    value = _sketch(ctx, key)
    if value is None:
        raise CommandError("The specified key does not exist")
    if word == b"DECODE":
        return _decode(value)
    if word == b"ENCODING":
        return "dense" if hyperloglog.is_dense(value) else "sparse"
    if word not in (b"GETREG", b"TODENSE"):
        raise CommandError(f"Unknown PFDEBUG subcommand '{argv[1].decode('utf-8', 'replace')}'")
    registers, sparse = hyperloglog.registers_of(value), not hyperloglog.is_dense(value)
    if sparse:
        ctx.db.replace(key, hyperloglog.to_dense(value))
    return list(registers) if word == b"GETREG" else int(sparse)


@_hyperloglog_command(
    "PFSELFTEST",
    arity=1,
    flags="admin",
    version=2,
    summary="Test the sparse and dense HyperLogLog encodings on a known set. Returns an error if the estimate is wrong.",
    script_cost=costs.fixed(50_000_000),
    routing=ANY_SHARD,
)
def pfselftest(_ctx: Context, _argv: Argv) -> Reply:
    sparse, dense = EMPTY, hyperloglog.to_dense(EMPTY)
    for number in range(_SELFTEST_ELEMENTS):
        before = sparse, dense
        sparse, dense = (hyperloglog.add(value, [b"%d" % number]) for value in before)
        if (sparse is before[0]) != (dense is before[1]):
            raise CommandError(f"TESTFAILED the forms differ at element {number}")
    found = hyperloglog.count(dense)
    if hyperloglog.count(sparse) != found or abs(found - _SELFTEST_ELEMENTS) > _SELFTEST_ELEMENTS * _SELFTEST_ERROR_MAX:
        raise CommandError(f"TESTFAILED {_SELFTEST_ELEMENTS} elements were counted as {found}")
    return "OK"

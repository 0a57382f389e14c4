"""Counting different elements in 12 KiB: https://redis.io/docs/latest/commands/?group=hyperloglog, version 7.0."""

from __future__ import annotations

from typing import Final

from raftkv.commands.registry import Argv, Context, command
from raftkv.errors import CommandError
from raftkv.protocol.replies import Reply
from raftkv.store import hyperloglog
from raftkv.store.hyperloglog import Sketch

_TESTED: Final = 5000
"""Elements that PFSELFTEST counts,"""
_TESTED_ERROR_MAX: Final = 0.05
"""and how wrong it may be."""


def _sketch(ctx: Context, key: bytes) -> bytes | None:
    """What is at a key; None if there is nothing. Raises CommandError when it is no HyperLogLog."""
    value: bytes | None = ctx.db.typed(key, bytes)
    if value is not None and not hyperloglog.is_valid(value):
        raise CommandError("Key is not a valid HyperLogLog string value.", code="WRONGTYPE")
    return value


def _merged(ctx: Context, keys: list[bytes]) -> tuple[bytes, bool]:
    """The registers of all together, and whether any of them is dense."""
    found, dense = bytes(hyperloglog.REGISTERS), False
    for key in keys:
        value = _sketch(ctx, key)
        if value is not None:
            found = hyperloglog.merged(found, hyperloglog.registers_of(value))
            dense |= hyperloglog.is_dense(value)
    return found, dense


@command(
    "PFADD", arity=-2, flags="write denyoom fast", keys=(1, 1, 1), group="hyperloglog", since="2.8.9", version=2,
    syntax="key [element [element ...]]", complexity="O(N) for N elements",
    summary="Add elements to a HyperLogLog; 1 if its count may have changed, or it is new.",
)  # fmt: skip
def pfadd(ctx: Context, argv: Argv) -> Reply:
    value = _sketch(ctx, argv[1])
    sketch = Sketch(value)
    changed = sum([sketch.add(element) for element in argv[2:]])
    if changed or value is None:
        ctx.db.replace(argv[1], sketch.finish())
    return int(changed > 0 or value is None)


@command(
    "PFCOUNT", arity=-2, flags="readonly", keys=(1, -1, 1), group="hyperloglog", since="2.8.9", version=2, syntax="key [key ...]",
    complexity="O(N) for N keys", summary="About how many different elements were added, to any of the keys.",
)  # fmt: skip
def pfcount(ctx: Context, argv: Argv) -> Reply:
    if len(argv) > 2:
        return hyperloglog.estimate(_merged(ctx, argv[1:])[0])
    value = _sketch(ctx, argv[1])
    return 0 if value is None else hyperloglog.count(value)


@command(
    "PFMERGE", arity=-2, flags="write denyoom", keys=(1, -1, 1), group="hyperloglog", since="2.8.9", version=2,
    syntax="destkey [sourcekey [sourcekey ...]]", complexity="O(N) for N keys",
    summary="Let a HyperLogLog count what was added to any of these keys, itself among them.",
)  # fmt: skip
def pfmerge(ctx: Context, argv: Argv) -> Reply:
    registers, dense = _merged(ctx, argv[1:])
    sketch = Sketch(_sketch(ctx, argv[1]))
    if dense:
        sketch.become_dense()  # as Redis does, whose bytes these are
    sketch.raise_all(registers)
    ctx.db.replace(argv[1], sketch.finish())
    return "OK"


# ------------------------------------------------------------------ looking inside
def _decode(value: bytes) -> bytes:
    if hyperloglog.is_dense(value):
        raise CommandError("HLL encoding is not sparse")
    forms = (
        b"v:%d,%d" % (register, length) if register else b"%c:%d" % (b"zZ"[size - 1], length)
        for register, length, size in hyperloglog.runs(value)
    )
    return b" ".join(forms)


@command(
    "PFDEBUG", arity=3, flags="write denyoom admin", keys=(2, 2, 1), group="hyperloglog", since="2.8.9", version=2,
    syntax="(DECODE | ENCODING | GETREG | TODENSE) key", complexity="O(1): there are 16384 registers",
    summary="Look inside a HyperLogLog: its form, its runs, its registers. GETREG and TODENSE make it dense.",
)  # fmt: skip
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
        sketch = Sketch(value)
        sketch.become_dense()
        ctx.db.replace(key, sketch.value)
    return list(registers) if word == b"GETREG" else int(sparse)


@command(
    "PFSELFTEST", arity=1, flags="admin", group="hyperloglog", since="2.8.9", version=2,
    summary="Count elements whose number is known, in both forms; an error if the count is wrong.",
)  # fmt: skip
def pfselftest(_ctx: Context, _argv: Argv) -> Reply:
    sparse, dense = Sketch(None), Sketch(None)
    dense.become_dense()
    for number in range(_TESTED):
        if sparse.add(b"%d" % number) != dense.add(b"%d" % number):
            raise CommandError(f"TESTFAILED the forms differ at element {number}")
    found = hyperloglog.count(dense.finish())
    if hyperloglog.count(sparse.finish()) != found or abs(found - _TESTED) > _TESTED * _TESTED_ERROR_MAX:
        raise CommandError(f"TESTFAILED {_TESTED} elements were counted as {found}")
    return "OK"

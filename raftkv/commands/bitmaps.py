"""Bitmap commands. Bit 0 is the most significant bit of the first byte of a string.

Semantics and error messages follow Redis: https://redis.io/docs/latest/commands/?group=bitmap
A bitmap can be 512 MB long, so no code here loops over individual bytes.
"""

from __future__ import annotations

from typing import Final

from raftkv.commands import costs
from raftkv.commands.args import STRING_BYTES_MAX, parse_int, syntax_error
from raftkv.commands.events import emits_or_deletes
from raftkv.commands.registry import Argv, Context, command
from raftkv.commands.traits import ExecutedCommand, Growth, NewOptions
from raftkv.errors import CommandError
from raftkv.fast import combine_bits, count_bits
from raftkv.fast.plain_bitmaps import CHUNK_BYTES
from raftkv.protocol.replies import Reply
from raftkv.rules import versioned
from raftkv.versions import V8

_BITS_MAX: Final = 8 * STRING_BYTES_MAX
_BITS: Final = {b"0": 0, b"1": 1}
_NOT_AN_OFFSET: Final = "bit offset is not an integer or out of range"
_NOT_A_BIT: Final = "bit is not an integer or out of range"
_BLANK: Final = (bytes(CHUNK_BYTES), b"\xff" * CHUNK_BYTES)
"""Chunks that a search can skip: all zeros when looking for a 1, all ones when looking for a 0."""


def parse_offset(raw: bytes, width: int = 0) -> int:
    """Parse a bit offset. If ``width`` is given, ``#n`` means the n-th field of that width. Raises CommandError."""
    counted = width and raw[:1] == b"#"
    offset = parse_int(raw[1:], _NOT_AN_OFFSET) * width if counted else parse_int(raw, _NOT_AN_OFFSET)
    if not 0 <= offset < _BITS_MAX:
        raise CommandError(_NOT_AN_OFFSET)
    return offset


# ------------------------------------------------------------------ single bits
@command(
    "SETBIT",
    arity=4,
    flags="write denyoom",
    keys=(1, 1, 1),
    group="bitmap",
    since="2.2.0",
    version=2,
    syntax="key offset value",
    summary="Set or clear a bit, growing the string if needed. Returns the previous bit.",
    script_cost=costs.string_write,
    growth=Growth.AMPLIFYING,
)
def setbit(ctx: Context, argv: Argv) -> Reply:
    db, key, offset = ctx.db, argv[1], parse_offset(argv[2])
    if (bit := _BITS.get(argv[3])) is None:
        raise CommandError(_NOT_A_BIT)
    at, mask = offset >> 3, 0x80 >> (offset & 7)
    value: bytes = db.typed(key, bytes) or b""
    size, byte = len(value), value[at] if at < len(value) else 0
    old = 1 if byte & mask else 0
    del value  # a live reference would force patch() to copy the string
    if at > size:
        ctx.require_memory(at - size)
    if at >= size or old != bit:
        db.patch(key, at + 1, [(at, (byte | mask if bit else byte & ~mask).to_bytes())])
    return old


@command(
    "GETBIT",
    arity=3,
    flags="readonly fast",
    keys=(1, 1, 1),
    group="bitmap",
    since="2.2.0",
    version=2,
    syntax="key offset",
    summary="Get a bit of a string. Returns 0 past the end of the string.",
    script_cost=costs.no_cost,
)
def getbit(ctx: Context, argv: Argv) -> Reply:
    offset = parse_offset(argv[2])
    at, value = offset >> 3, ctx.db.typed(argv[1], bytes) or b""
    return value[at] >> (7 - (offset & 7)) & 1 if at < len(value) else 0


# ------------------------------------------------------------------ ranges
def _is_bit_unit(word: bytes) -> bool:
    if word.upper() not in (b"BIT", b"BYTE"):
        raise syntax_error()
    return word.upper() == b"BIT"


def _bit_range(start: int, end: int, size: int, *, bits: bool) -> tuple[int, int]:
    """Convert an inclusive byte or bit range to its first and last bit offsets. Negative indexes count from the end."""
    total = 8 * size if bits else size
    first = max(start + total, 0) if start < 0 else start
    last = min(max(end + total, 0) if end < 0 else end, total - 1)
    return (first, last) if bits else (8 * first, 8 * last + 7)


def _count_set_bits(value: bytes, first: int, last: int) -> int:
    """Count the set bits from ``first`` to ``last`` inclusive. ``last`` must be within the string."""
    start, stop = first >> 3, (last >> 3) + 1
    outside = (value[start] & ~(0xFF >> (first & 7))).bit_count() + (value[stop - 1] & (0x7F >> (last & 7))).bit_count()
    return count_bits(value, start, stop) - outside


def _bit_range_cost(run: ExecutedCommand) -> int:
    """Return the cost of scanning a string, or the requested range of it, in BITCOUNT or BITPOS."""
    at = 2 if run.argv[0].upper() == b"BITCOUNT" else 3
    first, last = costs.integer_at(run.argv, at), costs.integer_at(run.argv, at + 1, -1)
    length = last - first + 1 if (first < 0) == (last < 0) else run.size_before
    return 300 + max(min(length, run.size_before), 0) // 4


def _bitpos_cost(run: ExecutedCommand) -> int:
    """Return the cost of BITPOS, which stops at the first matching bit."""
    found = isinstance(run.reply, int) and run.reply >= 0
    return min(_bit_range_cost(run), 300 + run.reply // 32) if found else _bit_range_cost(run)


@command(
    "BITCOUNT",
    arity=-2,
    flags="readonly",
    keys=(1, 1, 1),
    group="bitmap",
    since="2.6.0",
    version=2,
    syntax="key [start end [BYTE | BIT]]",
    complexity="O(N) for N bytes",
    summary="Count the set bits of a string, optionally within a byte or bit range.",
    script_cost=_bit_range_cost,
)
def bitcount(ctx: Context, argv: Argv) -> Reply:
    value: bytes | None = ctx.db.typed(argv[1], bytes)
    if value is None:
        return 0
    start, end, bits = 0, -1, False
    if len(argv) in (4, 5):
        start, end = parse_int(argv[2]), parse_int(argv[3])
        if end < start < 0:
            return 0
        bits = len(argv) == 5 and _is_bit_unit(argv[4])
    elif len(argv) != 2:
        raise syntax_error()
    first, last = _bit_range(start, end, len(value), bits=bits)
    return _count_set_bits(value, first, last) if first <= last else 0


def _find_bit(value: bytes, bit: int, first: int, last: int) -> int:
    """Return the offset of the first ``bit`` in ``first..last``, or an offset above ``last`` if there is none.

    ``last`` must be within the string.
    """
    at, stop = first >> 3, (last >> 3) + 1
    flip = 0 if bit else 0xFF
    found = (value[at] ^ flip) & (0xFF >> (first & 7))
    if not found:
        at += 1
        blank = _BLANK[1 - bit]
        while at < stop and value.startswith(blank, at):
            at += CHUNK_BYTES
        if at >= stop:
            return last + 1
        rest = value[at : min(at + CHUNK_BYTES, stop)]
        at += len(rest) - len(rest.lstrip(blank[:1]))
        if at >= stop:
            return last + 1
        found = value[at] ^ flip
    return 8 * at + 8 - found.bit_length()


@command(
    "BITPOS",
    arity=-3,
    flags="readonly",
    keys=(1, 1, 1),
    group="bitmap",
    since="2.8.7",
    version=2,
    syntax="key bit [start [end [BYTE | BIT]]]",
    complexity="O(N) for N bytes",
    summary="Find the first set or clear bit, or return -1. Without an end, the string counts as padded with zeros.",
    script_cost=_bitpos_cost,
)
def bitpos(ctx: Context, argv: Argv) -> Reply:
    bit = parse_int(argv[2])
    if bit not in (0, 1):
        raise CommandError("The bit argument must be 1 or 0.")
    value: bytes | None = ctx.db.typed(argv[1], bytes)
    if value is None:
        return -bit
    if len(argv) > 6:
        raise syntax_error()
    start = parse_int(argv[3]) if len(argv) > 3 else 0
    bits = len(argv) == 6 and _is_bit_unit(argv[5])
    end = parse_int(argv[4]) if len(argv) > 4 else -1
    first, last = _bit_range(start, end, len(value), bits=bits)
    if first > last:
        return -1
    found = _find_bit(value, bit, first, last)
    return found if found <= last or (bit == 0 and len(argv) < 5) else -1


# ------------------------------------------------------------------ whole strings
_FIRST_AGAINST_OTHERS: Final = frozenset({b"DIFF", b"DIFF1", b"ANDOR"})
_OPERATORS: Final = _FIRST_AGAINST_OTHERS | {b"AND", b"OR", b"XOR", b"NOT", b"ONE"}


@command(
    "BITOP",
    arity=-4,
    flags="write denyoom",
    keys=(2, -1, 1),
    group="bitmap",
    since="2.6.0",
    version=2,
    new_options=NewOptions(V8, b"DIFF DIFF1 ANDOR ONE", lambda argv: argv[1:2]),
    syntax="(AND | OR | XOR | NOT | DIFF | DIFF1 | ANDOR | ONE) destkey key [key ...]",
    complexity="O(N) for N bytes in all strings together",
    summary="Store the result of a bitwise operation on strings, overwriting the destination. Returns its length in bytes.",
    key_flags=("OW update", "RO access"),
    events=emits_or_deletes(b"set"),
    script_cost=costs.by_all_keys(500, 0.25),
    growth=Growth.AMPLIFYING,
)
@versioned
def bitop(ctx: Context, argv: Argv) -> Reply:
    word, target = argv[1].upper(), argv[2]
    if word not in _OPERATORS:
        raise syntax_error()
    if word in _FIRST_AGAINST_OTHERS and len(argv) < 5:
        raise CommandError(f"BITOP {word.decode()} must be called with at least two source keys.")
    if word == b"NOT" and len(argv) != 4:
        raise CommandError("BITOP NOT must be called with a single source key.")
    values: list[bytes] = [ctx.db.typed(key, bytes) or b"" for key in argv[3:]]
    ctx.require_memory(2 * max(map(len, values)))
    result = combine_bits(word, values)
    ctx.db.store(target, result)
    return len(result)

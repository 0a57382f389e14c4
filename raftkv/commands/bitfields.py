"""BITFIELD: access a string as integers of arbitrary width at arbitrary bit offsets.

https://redis.io/docs/latest/commands/bitfield/
"""

from __future__ import annotations

from typing import Final, NamedTuple, TypeAlias

from raftkv.commands import costs
from raftkv.commands.args import INT64_MAX, parse_int, syntax_error
from raftkv.commands.bitmaps import parse_offset
from raftkv.commands.events import emits
from raftkv.commands.registry import Argv, Context, command
from raftkv.commands.traits import Growth
from raftkv.errors import CommandError
from raftkv.protocol.replies import Reply

_ARG_COUNTS: Final = {b"GET": 2, b"SET": 3, b"INCRBY": 3, b"OVERFLOW": 1}
"""The number of arguments that each subcommand takes."""


class _Type(NamedTuple):
    """An integer type, such as ``i16``."""

    width: int
    low: int
    high: int


_TYPES: Final = {
    **{b"i%d" % width: _Type(width, -(1 << width - 1), (1 << width - 1) - 1) for width in range(1, 65)},
    **{b"u%d" % width: _Type(width, 0, (1 << width) - 1) for width in range(1, 64)},
}
_OVERFLOWS: Final = frozenset({b"WRAP", b"SAT", b"FAIL"})

_Operation: TypeAlias = tuple[bytes, _Type, int, int, bytes]
"""GET, SET or INCRBY, with the field's type and bit offset, the operand and the overflow behaviour."""


def _parse_operations(argv: Argv) -> list[_Operation]:
    steps: list[_Operation] = []
    at, overflow = 2, b"WRAP"
    while at < len(argv):
        word = argv[at].upper()
        count = _ARG_COUNTS.get(word)
        if count is None or at + count >= len(argv):
            raise syntax_error()
        if word == b"OVERFLOW":
            if (overflow := argv[at + 1].upper()) not in _OVERFLOWS:
                raise CommandError("Invalid OVERFLOW type specified")
        elif (kind := _TYPES.get(argv[at + 1])) is not None:
            offset = parse_offset(argv[at + 2], kind.width)
            steps.append((word, kind, offset, 0 if word == b"GET" else parse_int(argv[at + 3]), overflow))
        else:
            raise CommandError(
                "Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is."
            )
        at += 1 + count
    return steps


def _overflowed(kind: _Type, number: int, overflow: bytes, *, is_set: bool) -> int | None:
    """Return what to store in place of a number that is out of range, or None to store nothing."""
    width, low, high = kind
    if overflow == b"WRAP":
        return (number - low) % (1 << width) + low
    if overflow == b"FAIL":
        return None
    # The check of Redis uses 64-bit arithmetic, so SET takes some negative values for too large: those whose distance to
    # the maximum does not fit in 64 bits.
    looks_large = is_set and width < 64 and number < (high - INT64_MAX if low else 0)
    return high if number > high or looks_large else low


def _run(value: bytes, steps: list[_Operation]) -> tuple[list[Reply], list[tuple[int, bytes]], int]:
    """Return the replies, the parts to write into the string in order, and the length that it must have."""
    replies: list[Reply] = []
    parts: list[tuple[int, bytes]] = []
    written: dict[int, int] = {}
    size = 0
    for name, kind, offset, number, overflow in steps:
        width, low, high = kind
        start, stop, mask, trailing_bits = offset >> 3, offset + width + 7 >> 3, high - low, -(offset + width) % 8
        raw = value[start:stop].ljust(stop - start, b"\0")
        window = int.from_bytes(map(written.get, range(start, stop), raw) if written else raw)
        old = ((window >> trailing_bits) - low & mask) + low
        if name == b"GET":
            replies.append(old)
            continue
        if stop > size:  # noqa: PLR1730 -- max() costs a call
            size = stop
        wanted = number if name == b"SET" else old + number
        new = wanted if low <= wanted <= high else _overflowed(kind, wanted, overflow, is_set=name == b"SET")
        replies.append(old if name == b"SET" and new is not None else new)
        if new is not None:
            raw = (window ^ ((old ^ new) & mask) << trailing_bits).to_bytes(stop - start)
            parts.append((start, raw))
            if len(replies) < len(steps):
                written.update(enumerate(raw, start))
    return replies, parts, size


def _bitfield_key_flags(argv: Argv) -> str:
    return "RO access" if {b"SET", b"INCRBY"}.isdisjoint(map(bytes.upper, argv[2:])) else "RW access update"


@command(
    "BITFIELD",
    arity=-2,
    flags="write denyoom",
    keys=(1, 1, 1),
    group="bitmap",
    since="3.2.0",
    version=2,
    syntax="key [GET encoding offset | [OVERFLOW (WRAP | SAT | FAIL)] "
    "(SET encoding offset value | INCRBY encoding offset increment) ...]",
    complexity="O(1) for each sub-command",
    summary="Get, set and increment integer fields of up to 64 bits at arbitrary offsets in a string.",
    key_flags="RW access update variable_flags",
    call_key_flags=_bitfield_key_flags,
    events=emits(b"setbit"),
    script_cost=costs.string_write,
    growth=Growth.AMPLIFYING,
)
def bitfield(ctx: Context, argv: Argv) -> Reply:
    steps = _parse_operations(argv)
    value: bytes = ctx.db.typed(argv[1], bytes) or b""
    length, (replies, parts, size) = len(value), _run(value, steps)
    del value  # a live reference would force patch() to copy the string
    if size > length:
        ctx.require_memory(size - length)
    if parts or size > length:
        ctx.db.patch(argv[1], size, parts)
    return replies


@command(
    "BITFIELD_RO",
    arity=-2,
    flags="readonly fast",
    keys=(1, 1, 1),
    group="bitmap",
    since="6.0.0",
    version=2,
    syntax="key [GET encoding offset [GET encoding offset ...]]",
    complexity="O(1) for each sub-command",
    summary="Read-only variant of BITFIELD that supports only GET.",
    script_cost=costs.string_write,
)
def bitfield_ro(ctx: Context, argv: Argv) -> Reply:
    steps = _parse_operations(argv)
    if any(name != b"GET" for name, *_ in steps):
        raise CommandError("BITFIELD_RO only supports the GET subcommand")
    return _run(ctx.db.typed(argv[1], bytes) or b"", steps)[0]

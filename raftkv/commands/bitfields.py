"""BITFIELD: access a string as integers of arbitrary width at arbitrary bit offsets.

https://redis.io/docs/latest/commands/bitfield/
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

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


class _Field:
    """An integer field of ``width`` bits that starts at bit ``offset``."""

    __slots__ = ("high", "low", "mask", "signed", "start", "stop", "trailing_bits", "width")

    def __init__(self, width: int, offset: int, *, signed: bool) -> None:
        self.signed, self.width, self.mask = signed, width, (1 << width) - 1
        self.low = -(1 << width - 1) if signed else 0
        self.high = self.low + self.mask
        self.start, self.stop = offset >> 3, offset + width + 7 >> 3
        """The range of the bytes that contain the field."""
        self.trailing_bits = -(offset + width) % 8

    def wrapped(self, number: int) -> int:
        """Truncate a number to the width of the field (two's complement wraparound)."""
        return (number - self.low & self.mask) + self.low


def _wrap(field: _Field, number: int) -> int | None:
    return field.wrapped(number)


def _saturate(field: _Field, number: int) -> int | None:
    return max(field.low, min(number, field.high))


def _fail(_field: _Field, _number: int) -> int | None:
    return None


Overflow = Callable[[_Field, int], int | None]
_OVERFLOWS: Final[dict[bytes, Overflow]] = {b"WRAP": _wrap, b"SAT": _saturate, b"FAIL": _fail}


class _Operation(NamedTuple):
    """A parsed BITFIELD subcommand."""

    name: bytes
    """GET, SET or INCRBY."""
    field: _Field
    number: int
    overflow: Overflow


def _parse_field(kind: bytes, offset: bytes) -> _Field:
    signed = kind[:1] == b"i"
    error = "Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is."
    if not signed and kind[:1] != b"u":
        raise CommandError(error)
    width = parse_int(kind[1:], error, low=1, high=64 if signed else 63)
    return _Field(width, parse_offset(offset, width), signed=signed)


def _parse_operations(tokens: list[bytes]) -> list[_Operation]:
    steps: list[_Operation] = []
    overflow: Overflow = _wrap
    at = 0
    while at < len(tokens):
        word = tokens[at].upper()
        count = _ARG_COUNTS.get(word)
        if count is None or at + count >= len(tokens):
            raise syntax_error()
        args = tokens[at + 1 : at + 1 + count]
        at += 1 + count
        if word == b"OVERFLOW":
            if args[0].upper() not in _OVERFLOWS:
                raise CommandError("Invalid OVERFLOW type specified")
            overflow = _OVERFLOWS[args[0].upper()]
            continue
        field = _parse_field(args[0], args[1])
        steps.append(_Operation(word, field, 0 if word == b"GET" else parse_int(args[2]), overflow))
    return steps


class _BitBuffer:
    """A view of a string that buffers writes, so that the stored value is updated only once, at the end."""

    def __init__(self, value: bytes) -> None:
        self._value = value
        self.written: dict[int, bytes] = {}
        """The buffered bytes, one for each offset."""

    def read(self, field: _Field) -> int:
        """Return the bytes that contain a field, including buffered writes, as a big-endian integer."""
        window = self._value[field.start : field.stop].ljust(field.stop - field.start, b"\0")
        if self.written:
            window = b"".join([self.written.get(field.start + at, window[at : at + 1]) for at in range(len(window))])
        return int.from_bytes(window)

    def write(self, field: _Field, window: int) -> None:
        """Replace the bytes that contain a field."""
        for at, byte in enumerate(window.to_bytes(field.stop - field.start), field.start):
            self.written[at] = byte.to_bytes()


def _emulate_c_overflow(field: _Field, number: int) -> int:
    """Adjust the value of a BITFIELD SET so that it overflows as it does in Redis, whose check uses 64-bit arithmetic.

    Redis treats some negative values as too large: those whose distance to the field's maximum does not fit in 64 bits.
    With OVERFLOW SAT it then stores the maximum rather than the minimum.
    """
    if field.width == 64 or number >= (field.high - INT64_MAX if field.signed else 0):
        return number
    return number + (1 << 64)


def _run(bits: _BitBuffer, step: _Operation) -> Reply:
    field = step.field
    window = bits.read(field)
    old = field.wrapped(window >> field.trailing_bits)
    if step.name == b"GET":
        return old
    wanted = old + step.number if step.name == b"INCRBY" else _emulate_c_overflow(field, step.number)
    new = wanted if field.low <= wanted <= field.high else step.overflow(field, wanted)
    if new is None:
        return None
    bits.write(field, window ^ ((old ^ new) & field.mask) << field.trailing_bits)
    return old if step.name == b"SET" else new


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
    key, steps = argv[1], _parse_operations(argv[2:])
    value: bytes = ctx.db.typed(key, bytes) or b""
    length, bits = len(value), _BitBuffer(value)
    replies = [_run(bits, step) for step in steps]
    size = max([step.field.stop for step in steps if step.name != b"GET"], default=0)
    parts = list(bits.written.items())
    del value, bits  # a live reference would force patch() to copy the string
    if parts or size > length:
        ctx.db.patch(key, size, parts)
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
    steps = _parse_operations(argv[2:])
    if any(step.name != b"GET" for step in steps):
        raise CommandError("BITFIELD_RO only supports the GET subcommand")
    bits = _BitBuffer(ctx.db.typed(argv[1], bytes) or b"")
    return [_run(bits, step) for step in steps]

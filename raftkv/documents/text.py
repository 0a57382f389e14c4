"""JSON parsing and serialization that behave identically on every replica.

The standard ``json`` module defines the results, and it parses numbers the same way in every Python version. Its error
messages and recursion limit do vary between versions. A Lua script can store an error message in a key, so either
difference could make replicas diverge. This module therefore uses its own messages and nesting limit. msgspec
parses most texts, because it is twice as fast, but leaves the rounding of numbers to Python.
"""

from __future__ import annotations

import json
import math
from array import array
from collections.abc import Iterator
from itertools import accumulate
from typing import Any, Final, NamedTuple

import msgspec

from raftkv.errors import CommandError
from raftkv.work import BYTES_PER_UNIT, WorkBudget

PIECE_BYTES: Final = 120
"""The memory of each piece of a reply until the pieces are joined, besides the copies of its text."""
REPLY_COPIES: Final = 2
_RUN_CHARACTERS: Final = 64 * 1024
DEPTH_MAX: Final = 128
"""The maximum nesting depth of arrays and objects, as in RedisJSON."""
INTEGERS: Final = range(-(2**63), 2**64)
"""The range of numbers kept as integers. Integers outside it become doubles."""
TYPE_NAMES: Final[dict[type, str]] = {
    dict: "object",
    list: "array",
    str: "string",
    int: "integer",
    float: "number",
    bool: "boolean",
    type(None): "null",
}

_DEPTH_DELTAS: Final = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")
_NO_STRUCTURE: Final = bytes(byte for byte in range(256) if byte not in b'[{]}"')
_NUMBER_SHAPES: Final = bytes.maketrans(b"123456789E", b"000000000e")
_LONG_DIGITS: Final = b"0" * 19


def _double(text: str) -> float:
    value = float(text)
    if not math.isfinite(value):
        raise ValueError(text)
    return value


def _integer(text: str) -> int | float:
    """Parse digits as an integer, or as a double if they do not fit in 64 bits. Raises ValueError."""
    return value if len(text) <= 20 and (value := int(text)) in INTEGERS else _double(text)


_checked: Final = json.JSONDecoder(parse_float=_double, parse_int=_integer, parse_constant=_double).decode
_with_small_numbers: Final = msgspec.json.Decoder(float_hook=float).decode
_with_short_integers: Final = msgspec.json.Decoder(float_hook=_double).decode
_trusted: Final = json.JSONDecoder().raw_decode
_encode: Final = json.JSONEncoder(ensure_ascii=False, check_circular=False, separators=(",", ":")).encode


def check_depth(text: bytes, inside: int = 0) -> None:
    """Raise CommandError if this JSON text, placed ``inside`` levels deep, would exceed the nesting limit."""
    if inside + text.count(b"[") + text.count(b"{") <= DEPTH_MAX:
        return
    if b"\\" in text:
        text = text.replace(b"\\\\", b"").replace(b'\\"', b"")
    marks = text.translate(_DEPTH_DELTAS, _NO_STRUCTURE)
    outside_strings = b"".join(marks.replace(b'""', b"").split(b'"')[::2])  # most strings hold no bracket
    deltas = outside_strings.replace(b"\xff\x01", b"")  # siblings are equally deep
    if max(accumulate(array("b", deltas), initial=inside)) > DEPTH_MAX:
        raise CommandError(f"recursion limit exceeded: a document nests at most {DEPTH_MAX} arrays and objects")


def parse(text: bytes) -> Any:
    """Parse and validate JSON text from a client. Raises CommandError."""
    check_depth(text)
    # To be out of range, an integer needs 19 digits, and a shorter double an exponent of three.
    shapes = text.translate(_NUMBER_SHAPES, b"+")
    if shapes.find(_LONG_DIGITS) < 0:
        try:
            return _with_small_numbers(text) if shapes.find(b"0e000") < 0 else _with_short_integers(text)
        except ValueError:
            pass  # the standard module decides what is invalid
    try:
        value = _checked(text.decode())
        if b"\\ud" in text or b"\\uD" in text:
            write(value)  # raises for a lone surrogate, which has no UTF-8 encoding
    except ValueError:
        raise CommandError(
            f"expected value: '{text[:40].decode(errors='replace')}' is not valid JSON. It must be UTF-8, with strings in "
            "double quotes and finite numbers"
        ) from None
    return value


def parsed_bytes(text: bytes) -> int:
    """Estimate the memory that parsing takes. It affects how the log replays."""
    return 3 * len(text) + 40 * (text.count(b",") + text.count(b":")) + 100 * (text.count(b"{") + text.count(b"["))


def read(text: bytes) -> Any:
    """Parse trusted JSON text that :func:`write` produced, without validation."""
    return _trusted(text.decode())[0]


def write(value: Any) -> bytes:
    """Serialize a value as compact JSON."""
    return b"%d" % value if type(value) is int else _encode(value).encode()


def utf8_length(string: str) -> int:
    """Return the length of a string in UTF-8, without encoding all of it at once."""
    if string.isascii():
        return len(string)
    return sum([len(string[at : at + _RUN_CHARACTERS].encode()) for at in range(0, len(string), _RUN_CHARACTERS)])


def _require_string(string: str, work: WorkBudget) -> None:
    """Raise LimitError unless there is room to write a long string at once."""
    length = sum([len(write(string[at : at + _RUN_CHARACTERS])) for at in range(0, len(string), _RUN_CHARACTERS)])
    work.require(length * (REPLY_COPIES if string.isascii() else 5))  # four bytes for each character, and the UTF-8


class Layout(NamedTuple):
    """The formatting options of JSON.GET: the indent per level, the line ending, and the text after a colon."""

    indent: bytes = b""
    newline: bytes = b""
    space: bytes = b""

    def write(self, value: Any, work: WorkBudget) -> bytes:
        """Serialize a value with this layout. Raises CommandError if the work budget runs out."""
        return b"".join(self._pieces(value, self.newline, work))

    def _pieces(self, value: Any, margin: bytes, work: WorkBudget) -> Iterator[bytes]:
        if type(value) not in (dict, list) or not value:
            if type(value) is str and len(value) > _RUN_CHARACTERS:
                _require_string(value, work)
            text = write(value)
            work.produce(1 + len(text) // BYTES_PER_UNIT, PIECE_BYTES + REPLY_COPIES * len(text))
            yield text
            return
        inner, is_object = margin + self.indent, type(value) is dict
        yield b"{" if is_object else b"["
        for at, item in enumerate(value):
            head = (b"," if at else b"") + inner + (write(item) + b":" + self.space if is_object else b"")
            work.produce(1 + len(head) // BYTES_PER_UNIT, PIECE_BYTES + REPLY_COPIES * len(head))
            yield head
            yield from self._pieces(value[item] if is_object else item, inner, work)
        yield margin + (b"}" if is_object else b"]")

"""Reads the encodings of RedisJSON that do not hold JSON text: the tree of RedisJSON 1, and the CBOR of Redis 8.8.

The CBOR (RFC 8949) has arrays of one numeric type (RFC 8746). It is decoded here because RESTORE needs the same result
and the same limits on every replica, whatever version of a library it has.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Callable, Iterator
from decimal import ROUND_HALF_UP, Context
from functools import cache
from typing import Any, Final

from raftkv.documents import text
from raftkv.store.rdb.encodings import PackedError
from raftkv.store.rdb.modules.fields import Fields
from raftkv.store.rdb.primitives import ReadElements, Reader, module_id

_NULL, _STRING, _NUMBER, _INTEGER, _BOOLEAN, _OBJECT, _ARRAY, _MEMBER = (1 << bit for bit in range(8))
_TOO_DEEP: Final = f"a JSON document nests more than {text.DEPTH_MAX} arrays and objects"

_UNSIGNED, _NEGATIVE, _BYTES, _TEXT, _LIST, _MAP, _TAG, _SIMPLE = range(8)
_CONSTANTS: Final = {20: False, 21: True, 22: None}
_FLOATS: Final = {25: "e", 26: "f", 27: "d"}
_FLOAT16, _FLOAT32, _BFLOAT16 = 84, 85, 0x10000
_ITEM_FORMATS: Final = {
    64: "B",
    69: "H",
    70: "I",
    71: "Q",
    72: "b",
    77: "h",
    78: "i",
    79: "q",
    _FLOAT16: "e",
    _FLOAT32: "f",
    86: "d",
}
_HALF_DIGITS_MAX: Final = 5
_SINGLE: Final = struct.Struct("<f")


def _finite(number: float) -> float:
    if not math.isfinite(number):
        raise PackedError("a JSON document holds a number that is not finite")
    return number


def _decoded(raw: bytes) -> str:
    try:
        return raw.decode()
    except UnicodeDecodeError:
        raise PackedError("a JSON document holds a string that is not UTF-8") from None


# ------------------------------------------------------------------ RedisJSON 1
def _read_tree(reader: Reader) -> Iterator[bytes]:
    fields = Fields(reader, "a JSON document")
    root = _node(fields, 0)
    fields.end()
    yield text.write(root)


def _node(fields: Fields, depth: int) -> Any:
    fields.reader.spend(1)
    kind = fields.unsigned()
    if kind in {_ARRAY, _OBJECT}:
        if depth == text.DEPTH_MAX:
            raise PackedError(_TOO_DEEP)
        items: list[Any] = []
        for _ in range(fields.unsigned()):
            if kind == _ARRAY:
                items.append(_node(fields, depth + 1))
            elif fields.unsigned() == _MEMBER:
                items.append((_decoded(fields.string()), _node(fields, depth + 1)))
            else:
                raise fields.damaged("a member of an object has no name")
        return items if kind == _ARRAY else dict(items)
    if kind == _STRING:
        return _decoded(fields.string())
    if kind == _BOOLEAN:
        return fields.string() == b"1"
    if kind in {_INTEGER, _NUMBER}:
        return fields.signed() if kind == _INTEGER else _finite(fields.double())
    if kind != _NULL:
        raise fields.damaged(f"there is no type {kind}")
    return None


# ------------------------------------------------------------------ Redis 8.8
def _read_cbor(reader: Reader) -> Iterator[bytes]:
    fields = Fields(reader, "a JSON document")
    decoder = _Cbor(fields.string(), reader.spend)
    root = decoder.value(0)
    if decoder.at != len(decoder.data):
        raise fields.damaged("other data follows its value")
    fields.end()
    yield text.write(root)


class _Cbor:
    """Decodes the items that RedisJSON writes, all of which have a declared length. Methods raise PackedError."""

    __slots__ = ("_spend", "at", "data")

    def __init__(self, data: bytes, spend: Callable[[int], None]) -> None:
        self.data, self.at, self._spend = data, 0, spend

    def _take(self, size: int) -> bytes:
        if (end := self.at + size) > len(self.data):
            raise PackedError("a JSON document ends too early")
        taken, self.at = self.data[self.at : end], end
        return taken

    def _head(self) -> tuple[int, int, int]:
        """Read an item's major type, its additional information, and the argument which that stands for."""
        major, info = divmod(self._take(1)[0], 32)
        if info > 27:
            raise PackedError("a JSON document holds a CBOR item without a length")
        return major, info, info if info < 24 else int.from_bytes(self._take(1 << info - 24), "big")

    def value(self, depth: int) -> Any:
        major, info, argument = self._head()
        if major in {_UNSIGNED, _NEGATIVE} and (number := ~argument if major else argument) in text.INTEGERS:
            return number
        if major == _TEXT:
            return _decoded(self._take(argument))
        if major == _SIMPLE and info in _CONSTANTS:
            return _CONSTANTS[info]
        if major == _SIMPLE and info in _FLOATS:
            return _finite(struct.unpack(f">{_FLOATS[info]}", argument.to_bytes(1 << info - 24, "big"))[0])
        if major not in {_LIST, _MAP, _TAG}:
            raise PackedError("a JSON document holds a CBOR item that JSON does not have")
        if depth == text.DEPTH_MAX:
            raise PackedError(_TOO_DEEP)
        return self._numbers(argument) if major == _TAG else self._container(major, argument, depth + 1)

    def _container(self, major: int, count: int, depth: int) -> Any:
        self._spend(count)
        if major == _LIST:
            return [self.value(depth) for _ in range(count)]
        members = {}
        for _ in range(count):
            if type(name := self.value(depth)) is not str:
                raise PackedError("a JSON document has a member whose name is not a string")
            members[name] = self.value(depth)
        return members

    def _numbers(self, tag: int) -> list[Any]:
        """Read an array of one type. Short floating-point numbers get the digits with which JSON.GET prints them."""
        major, _, size = self._head()
        code = "H" if tag == _BFLOAT16 else _ITEM_FORMATS.get(tag)
        if code is None or major != _BYTES or size % struct.calcsize(code):
            raise PackedError(f"a JSON document holds an invalid array with the CBOR tag {tag}")
        raw, count = self._take(size), size // struct.calcsize(code)
        self._spend(count)
        if tag in {_FLOAT16, _BFLOAT16}:
            return [_shortest_half(tag, bits) for bits in struct.unpack(f"<{count}H", raw)]
        numbers = struct.unpack(f"<{count}{code}", raw)
        if code in "fd":
            return [*map(_shortest_single if tag == _FLOAT32 else _finite, numbers)]
        return [*numbers]


def _shortest_single(number: float) -> float:
    packed = _SINGLE.pack(_finite(number))
    # Every normal float32 that has a shorter form also prints as that with six digits.
    for digits in range(6 if abs(number) >= 2.0**-126 else 1, 9):
        rounded = float(f"{number:.{digits}g}")
        if abs(rounded) < 2.0**128 - 2.0**103 and _SINGLE.pack(rounded) == packed:
            return rounded
    return float(f"{number:.9g}")


def _half(tag: int, bits: int) -> float:
    code, raw = ("<e", bits.to_bytes(2, "little")) if tag == _FLOAT16 else ("<f", (bits << 16).to_bytes(4, "little"))
    number: float = struct.unpack(code, raw)[0]
    return number


@cache  # for at most 2 x 65,536 values
def _shortest_half(tag: int, bits: int) -> float:
    number = _finite(_half(tag, bits))
    if number.is_integer():
        return number
    low, high = sorted((number + _half(tag, neighbour)) / 2 for neighbour in (bits - 1, bits + 1))
    for digits in range(1, _HALF_DIGITS_MAX + 1):
        rounded = float(Context(digits, ROUND_HALF_UP).create_decimal_from_float(number))
        if low < rounded < high or (rounded in (low, high) and bits % 2 == 0):
            return rounded
    return number


READERS: Final[dict[int, ReadElements]] = {module_id("ReJSON-RL", 0): _read_tree, module_id("ReJSON-RL", 4): _read_cbor}

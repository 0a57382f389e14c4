"""The building blocks from which value types write and read their RDB encodings."""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice
from typing import Any, Final, Protocol, TypeAlias

from raftkv.fast import encode_rdb_items
from raftkv.fast.plain_rdb import STRINGS
from raftkv.store.parts import CHUNK_PARTS, compacted
from raftkv.store.pieces import LongPart, Part
from raftkv.store.rdb.encodings import Unpack

PLAIN_STRING: Final = 0
MODULE: Final = 7
"""The RDB type of all module values. The value consists of a module ID, tagged fields and :data:`MODULE_END`."""
MODULE_END: Final = 0
MODULE_STRING: Final = 5
"""The tag of a module field that holds a string."""
MODULE_ENCODING_MASK: Final = 0x3FF
"""The bits of a module ID that hold the encoding version. The others hold the name."""

_MODULE_LETTERS: Final = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_"
_MODULE_SHIFTS: Final = range(58, 9, -6)
_SHORT: Final = tuple(bytes([size]) for size in range(1 << 6))
_PAIR: Final = struct.Struct(">H")
_LONG: Final = struct.Struct(">BI")
_LONGER: Final = struct.Struct(">BQ")
_SCORE: Final = struct.Struct("<d")
_JOINED_BYTES_MAX: Final = 256 * CHUNK_PARTS
"""A longer chunk has long strings, which are shared with their container instead of being copied."""


def module_id(name: str, encoding: int) -> int:
    """Return the ID of a module type: its 9-character name at six bits per character, then the encoding version."""
    letters = zip(name, _MODULE_SHIFTS, strict=True)
    return sum(_MODULE_LETTERS.index(letter) << shift for letter, shift in letters) | encoding


def module_name(module: int) -> str:
    """Return the name in a module ID."""
    return "".join(_MODULE_LETTERS[module >> shift & 63] for shift in _MODULE_SHIFTS)


# ------------------------------------------------------------------ writing
def length(size: int) -> bytes:
    """Encode an RDB length in the fewest bytes."""
    if size < 1 << 6:
        return _SHORT[size]
    if size < 1 << 14:
        return _PAIR.pack(0x4000 | size)
    return _LONG.pack(0x80, size) if size < 1 << 32 else _LONGER.pack(0x81, size)


def write_string(string: Part) -> Iterator[bytes]:
    """Encode a string with its length."""
    yield length(len(string))
    yield from string.chunks() if isinstance(string, LongPart) else (string,)


def write_strings(strings: Iterable[bytes | float], count: int) -> Iterator[bytes]:
    """Encode an element count, followed by each string with its length. A float is a binary score."""
    return chain([length(count)], encode_strings(strings))


def encode_strings(strings: Iterable[bytes | float]) -> Iterator[bytes]:
    """Like :func:`write_strings`, without the count."""
    rest = iter(strings)
    while chunk := [*islice(rest, CHUNK_PARTS)]:
        if (encoded := encode_rdb_items(chunk, _JOINED_BYTES_MAX)) is not None:
            yield encoded
        else:
            rows = ((_SCORE.pack(item),) if isinstance(item, float) else (length(len(item)), item) for item in chunk)
            yield from compacted(chain.from_iterable(rows))


# ------------------------------------------------------------------ reading
class Reader(Protocol):
    """The part of :class:`raftkv.store.rdb.reader.RdbReader` that value types use. Methods may raise
    ImportedFileError.
    """

    builds_values: bool

    def length(self) -> int: ...
    def string(self) -> bytes: ...
    def take(self, size: int, /) -> bytes: ...
    def buffered_elements(self, count: int, layout: int, /) -> list[Any]: ...
    def skip_module_fields(self) -> bool: ...
    def spend(self, items: int, /) -> None: ...
    def report_unsupported(self, kind: str, /) -> None: ...
    def report_dropped(self, kind: str, /) -> None: ...
    def error_here(self, reason: str, /) -> Exception: ...


ReadElements: TypeAlias = Callable[[Reader], Iterator[Any]]
"""Reads one encoded value and yields its elements. May also raise PackedError."""


def read_elements(reader: Reader, layout: int, read_one: Callable[[], Any]) -> Iterator[Any]:
    """Read an element count, followed by that many elements. ``read_one`` reads those that the fast path leaves."""

    def batches() -> Iterator[list[Any]]:
        left = reader.length()
        while left:
            yield (batch := reader.buffered_elements(min(left, CHUNK_PARTS), layout) or [read_one()])
            left -= len(batch)

    return chain.from_iterable(batches())


def read_strings(reader: Reader) -> Iterator[bytes]:
    """Read an element count, followed by that many strings."""
    return read_elements(reader, STRINGS, reader.string)


def read_packed(unpack: Unpack, reader: Reader) -> Iterator[bytes]:
    """Read a container in a compact encoding, such as a listpack."""
    return iter(unpack(reader.string()))


def read_packed_pairs(unpack: Unpack, type_name: str, reader: Reader) -> Iterator[tuple[bytes, bytes]]:
    """Read a container in a compact encoding whose items form pairs."""
    items = unpack(reader.string())
    if len(items) % 2:
        raise reader.error_here(f"a {type_name} has an odd number of items ({len(items)})")
    return zip(items[::2], items[1::2], strict=True)

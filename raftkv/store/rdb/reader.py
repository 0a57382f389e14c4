"""A streaming reader for RDB files of Redis up to 8.8 and Valkey up to 9.1. Large values are yielded in pieces.

The format follows rdb.h, rdb.c and t_stream.c of Redis. The one maintained library (rdb-py 0.4) was not usable: it
silently drops streams, does not verify the checksum, and reads only whole files by name, so it cannot read the RDB
preamble of an append-only file.

This module reads the file structure. Each value type declares the readers of its own encodings
(:mod:`raftkv.store.value_types`), and :mod:`raftkv.store.rdb.modules` has those that raftkv only imports.

Unsupported data (such as that of third-party modules) either raises an error or is skipped and reported as :class:`Skipped`.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final, Protocol

import anycrc

from raftkv.errors import RaftKVError
from raftkv.fast import decode_rdb_elements
from raftkv.store.rdb.encodings import LZF_RATIO_MAX, PackedError, lzf
from raftkv.store.rdb.modules import search
from raftkv.store.rdb.modules.readers import MODULE_IMPORT_ENCODINGS
from raftkv.store.rdb.modules.search import IndexDefinition
from raftkv.store.rdb.primitives import MODULE, MODULE_ENCODING_MASK, module_name
from raftkv.store.rdb.rebuild import PIECE_BYTES_MAX, PIECE_ELEMENTS_MAX, Piece, element_bytes
from raftkv.store.value_types.base import ValueType
from raftkv.store.value_types.registry import (
    MODULE_ENCODINGS,
    RDB_ENCODINGS,
    REDIS_IMPORT_ENCODINGS,
    VALKEY_IMPORT_ENCODINGS,
    RdbEncoding,
)
from raftkv.store.value_types.strings import STRING

MAGIC: Final = b"REDIS"
VALKEY_MAGIC: Final = b"VALKEY"
VERSION_MAX: Final = 14
VALKEY_VERSION: Final = 80
READ_BYTES: Final = 256 * 1024
STRING_BYTES_MAX: Final = 512 << 20
"""The Redis string limit (``proto-max-bulk-len``). A larger declared length indicates corruption."""
HIDDEN_KEY: Final = b"raftkv-key-1"
"""The AUX field whose value is the record of a key (:mod:`raftkv.store.rdb.hiding`)."""

_SLOT_INFO, _FUNCTION2, _FUNCTION, _MODULE_AUX, _IDLE, _FREQ, _AUX, _RESIZE, _EXPIRE_MS, _EXPIRE_S, _SELECT, _EOF = (
    range(0xF4, 0x100)
)
_KEY_METADATA = _VALKEY_SLOT_IMPORT = 0xF3
_STRING: Final = STRING.rdb_type
_OLD_MODULE: Final = 6
_REDIS_ARRAY: Final = 28
_OLD_FUNCTION: Final = "This library is in the format of Redis 7.0's release candidates: give its source a #!lua line and use FUNCTION LOAD"
_UNKNOWN_INDEXES: Final = (
    f"raftkv reads the encodings {search.VERSIONS[0]} to {search.VERSIONS[-1]}: create the indexes with FT.CREATE"
)
_CRC64: Final = anycrc.Model("CRC64-REDIS")


class ImportedFileError(RaftKVError):
    """A file cannot be imported. The message names the file and the offset of the problem."""


class UnsupportedError(ImportedFileError):
    """A file contains data of a type that raftkv does not support."""

    def __init__(self, message: str, kind: str = "") -> None:
        super().__init__(message)
        self.kind = kind
        """What is unsupported, without advice that concerns only files."""


class Readable(Protocol):
    """An open binary file, or a pipe."""

    def read(self, size: int, /) -> bytes: ...


@dataclass(frozen=True, slots=True)
class Skipped:
    """An item that the import skipped."""

    kind: str
    """The kind of item, such as module, module data, function, empty list or a command name."""
    name: str
    advice: str = field(default="", compare=False)
    """An extra sentence for the error message."""
    database: int | None = field(default=None, compare=False)
    key: bytes | None = field(default=None, compare=False)
    """The key, if its whole value is left out."""
    expire_at_ms: int | None = field(default=None, compare=False)

    def as_error(self, where: str) -> UnsupportedError:
        """Return the error to raise when skipping was not requested."""
        return UnsupportedError(
            f"{where} contains data that raftkv does not support: {self.kind} ({self.name}); "
            f"--skip-unsupported skips such data and lists it{self.advice and '. '}{self.advice}",
            self.kind,
        )


@dataclass(frozen=True, slots=True)
class Library:
    """The source of a function library found in the file."""

    text: bytes


class Source:
    """A buffered reader that tracks its offset and the Redis CRC-64 of the bytes consumed."""

    def __init__(self, stream: Readable, name: str) -> None:
        self.name = name
        self.at = 0
        """Offset of the next byte."""
        self._stream = stream
        self._buffer = b""
        self._start = 0
        self._summed = 0
        self._crc = 0

    def peek(self, size: int) -> bytes:
        """Return the next ``size`` bytes without consuming them, or fewer at the end of the file."""
        while len(self._buffer) - self._start < size and self._fill():
            pass
        return self._buffer[self._start : self._start + size]

    def take(self, size: int) -> bytes:
        """Consume ``size`` bytes. Raises ImportedFileError if the file ends first."""
        end = self._start + size
        if end <= len(self._buffer):
            data = self._buffer[self._start : end]
            self._start = end
            self.at += size
            return data
        return self._take_long(size)

    def _take_long(self, size: int) -> bytes:
        """Consume bytes incrementally, so that a bogus declared length allocates no memory up front."""
        parts: list[bytes] = []
        left = size
        while left:
            if self._start == len(self._buffer) and not self._fill():
                raise self.error_here(f"the file ends {left} bytes too early")
            part = self._buffer[self._start : self._start + left]
            self._start += len(part)
            self.at += len(part)
            left -= len(part)
            parts.append(part)
        return b"".join(parts)

    def buffered_elements(self, count: int, layout: int) -> list[Any]:
        """Consume as many of ``count`` elements as :func:`raftkv.fast.decode_rdb_elements` finds in the buffer."""
        found, end = decode_rdb_elements(self._buffer, self._start, count, layout)
        self.at += end - self._start
        self._start = end
        return found

    def try_take(self, size: int) -> bytes | None:
        """Like :meth:`take`, but return None if the file ends first."""
        try:
            return self.take(size)
        except ImportedFileError:
            return None

    def line(self, limit: int) -> bytes | None:
        """Consume a line and strip its terminator. Return None at the end of the file; raise ImportedFileError if it
        exceeds ``limit``.
        """
        found = self.peek(limit).find(b"\n")
        if found < 0:
            if len(self.peek(limit)) < limit:
                return None
            raise self.error_here(f"a line is longer than {limit} bytes")
        return self.take(found + 1)[:-1].removesuffix(b"\r")

    def _fill(self) -> bool:
        self._sum()
        data = self._stream.read(READ_BYTES)
        self._buffer = self._buffer[self._start :] + data
        self._start = self._summed = 0
        return bool(data)

    def _sum(self) -> None:
        if self._start > self._summed:
            self._crc = int(_CRC64.calc(self._buffer[self._summed : self._start], self._crc))
            self._summed = self._start

    def checksum(self) -> int:
        """Return the CRC-64 of all bytes consumed so far."""
        self._sum()
        return self._crc

    def error_here(self, reason: str) -> ImportedFileError:
        """Return an error that names the file and the current offset."""
        return ImportedFileError(f"{self.name} at offset {self.at}: {reason}")


def _module_encoding(module: int, imports: Mapping[int, RdbEncoding] = MODULE_IMPORT_ENCODINGS) -> RdbEncoding | None:
    return MODULE_ENCODINGS.get(module) or imports.get(module)


@dataclass(slots=True)
class RdbReader:
    """Iterates over the keys, function libraries, search indexes and skipped items of an RDB file, in file order.

    Raises ImportedFileError, after which the rest of the file cannot be trusted.
    """

    source: Source
    skip_unsupported: bool = False
    version: int = 0
    aux_fields: dict[str, str] = field(default_factory=dict)
    """The file's AUX metadata, such as redis-ver, ctime and used-mem."""
    record_at: int = 0
    """The offset at which the record of the current key begins, with its deadline if it has one."""
    _database: int = 0
    _expire_at_ms: int | None = None
    _name: str = ""
    """The name of the key being read."""
    _skipped: dict[str, Skipped] = field(default_factory=dict)
    """The unsupported features of the key being read, by kind."""
    items: int = 0
    """The samples and JSON values decoded so far. A few bytes can stand for very many."""
    items_max: int | None = None
    on_expansion: Callable[[int], None] | None = None
    """Called before a string is decompressed, with the size of all such strings so far."""
    _expanded: int = 0
    builds_values: bool = False
    """Whether the elements only go to ``from_elements``, so that a type may build a part of its value while it reads."""

    def __iter__(self) -> Iterator[Piece | Skipped | Library | IndexDefinition]:
        source = self.source
        self._begin()
        while True:
            at = source.at
            if self._expire_at_ms is None:
                self.record_at = at
            code = source.take(1)[0]
            if code == _EOF:
                break
            try:
                yield from self._opcode(code) if code >= _SLOT_INFO else self._key(code)
            except PackedError as error:
                raise ImportedFileError(f"{source.name} at offset {at}: {error.message}") from error
        self._end()

    def _begin(self) -> None:
        source = self.source
        head = source.take(9)
        valkey = head.startswith(VALKEY_MAGIC)
        digits = head.removeprefix(VALKEY_MAGIC if valkey else MAGIC)
        if digits == head or not digits.isdigit():
            raise ImportedFileError(
                f"{source.name} is not an RDB file: it does not begin with {MAGIC.decode()} and a version"
            )
        self.version = int(digits)
        if not (self.version == VALKEY_VERSION if valkey else 1 <= self.version <= VERSION_MAX):
            raise ImportedFileError(
                f"{source.name} is an RDB file of version {self.version}; versions 1 to {VERSION_MAX} (Redis up to 8.8) "
                f"and Valkey's {VALKEY_VERSION} (up to 9.1) are known. Have its server write an append-only file with "
                "aof-use-rdb-preamble no, and import that"
            )

    def _end(self) -> None:
        if self.version < 5:
            return
        computed = self.source.checksum()
        stored = int.from_bytes(self.source.take(8), "little")
        if stored not in (0, computed):  # 0: rdbchecksum no
            raise self.source.error_here(
                f"the checksum does not match ({computed:016x}, not {stored:016x}): the file is damaged"
            )

    # ------------------------------------------------------------ numbers and strings
    def take(self, size: int) -> bytes:
        """Consume ``size`` raw bytes."""
        return self.source.take(size)

    def buffered_elements(self, count: int, layout: int) -> list[Any]:
        return self.source.buffered_elements(count, layout)

    def length(self) -> int:
        """Read an RDB length, an unsigned number of up to 64 bits."""
        length, special = self._length_or_form()
        if special:
            raise self.source.error_here("expected a length, found an encoded string")
        return length

    def _length_or_form(self) -> tuple[int, bool]:
        take = self.source.take
        first = take(1)[0]
        form = first >> 6
        if form == 0:
            return first, False
        if form == 1:
            return (first & 0x3F) << 8 | take(1)[0], False
        if form == 3:
            return first & 0x3F, True
        if first == 0x80:
            return int.from_bytes(take(4), "big"), False
        if first == 0x81:
            return int.from_bytes(take(8), "big"), False
        raise self.source.error_here(f"unknown length encoding {first:#x}")

    def string(self) -> bytes:
        """Read a string, decoding the integer and LZF encodings."""
        length, special = self._length_or_form()
        take = self.source.take
        if not special:
            return take(self._checked(length))
        if length < 3:
            return b"%d" % int.from_bytes(take(1 << length), "little", signed=True)
        if length > 3:
            raise self.source.error_here(f"unknown string encoding {length}")
        packed, size = self._checked(self.length()), self._checked(self.length())
        raw = take(packed)
        if self.on_expansion is not None:
            self._expanded += min(size, LZF_RATIO_MAX * packed)
            self.on_expansion(self._expanded)
        return lzf(raw, size)

    def _checked(self, length: int) -> int:
        if length > STRING_BYTES_MAX:
            raise self.source.error_here(f"a string of {length} bytes is declared; the maximum is {STRING_BYTES_MAX}")
        return length

    def error_here(self, reason: str) -> ImportedFileError:
        """Return an error that names the file and the current offset."""
        return self.source.error_here(reason)

    # ------------------------------------------------------------ opcodes
    def _opcode(self, code: int) -> Iterator[Skipped | Library | IndexDefinition]:
        take = self.source.take
        if code == _SELECT:
            self._database = self.length()
        elif code == _EXPIRE_MS:
            self._expire_at_ms = int.from_bytes(take(8), "little", signed=True)
        elif code == _EXPIRE_S:
            self._expire_at_ms = 1000 * int.from_bytes(take(4), "little", signed=True)
        elif code == _AUX:
            if (name := self.string()) == HIDDEN_KEY:
                self.length()  # the record follows like any other
            else:
                self.aux_fields[name.decode(errors="replace")] = self.string().decode(errors="replace")
        elif code in {_RESIZE, _SLOT_INFO}:  # size hints: key and deadline counts, and a slot number
            for _ in range(2 if code == _RESIZE else 3):
                self.length()
        elif code == _FREQ:
            take(1)
        elif code == _IDLE:
            self.length()
        elif code == _MODULE_AUX:
            yield from self._module_data()
        elif code == _FUNCTION:  # Redis 7 release candidate format: library, engine and description come first
            name = self.string()
            self.string()
            if self.length():
                self.string()
            yield self._unsupported("function", name[:60].decode(errors="replace"), _OLD_FUNCTION)
            self.string()
        elif code == _FUNCTION2:
            yield Library(self.string())

    def _module_data(self) -> Iterator[Skipped | IndexDefinition]:
        module, _form, _when = self.length(), self.length(), self.length()
        name, encoding = module_name(module), module & MODULE_ENCODING_MASK
        if name == search.MODULE_NAME and encoding in search.VERSIONS:
            yield from search.read_indexes(self, encoding)
        elif self.skip_module_fields():  # a module that is loaded but unused writes only zeros
            if name == search.MODULE_NAME:
                yield self._unsupported("search indexes", f"{name} in encoding {encoding}", _UNKNOWN_INDEXES)
            else:
                yield self._unsupported("module data", name)

    def _unsupported(self, kind: str, name: str, advice: str = "") -> Skipped:
        skipped = Skipped(kind, name, advice)
        if not self.skip_unsupported:
            raise skipped.as_error(f"{self.source.name} at offset {self.source.at}")
        return skipped

    # ------------------------------------------------------------ keys
    def report_unsupported(self, kind: str) -> None:
        """Report that the key being read uses an unsupported feature."""
        self._skipped[kind] = self._unsupported(kind, self._name)

    def report_dropped(self, kind: str) -> None:
        """Report that the key being read loses a setting that would have no effect here. That is never an error."""
        self._skipped[kind] = Skipped(kind, self._name)

    def spend(self, items: int) -> None:
        """Count items before they are decoded. Raises UnsupportedError beyond :attr:`items_max`."""
        if self.items_max is not None and self.items + items > self.items_max:
            reason = f"value of more than {self.items_max:,} items, which only raftkv import can load"
            raise UnsupportedError(f"{self.source.name} holds a {reason}", reason)
        self.items += items

    def read_payload(self, key: bytes) -> Iterator[Piece | Skipped]:
        """Read the source as the DUMP payload of ``key`` rather than as a file."""
        try:
            yield from self._key(self.take(1)[0], key)
        except PackedError as error:
            raise self.source.error_here(error.message) from error

    def _key(self, code: int, key: bytes | None = None) -> Iterator[Piece | Skipped]:
        if code == _VALKEY_SLOT_IMPORT and self.version == VALKEY_VERSION:
            raise self.source.error_here(
                "slots are being moved to this Valkey: import it when their migration has ended"
            )
        if annotated := code == _KEY_METADATA:
            for _ in range(self.length()):
                self.take(4)  # the metadata class
                self.skip_module_fields()
            code = self.take(1)[0]
        key = self.string() if key is None else key
        expire_at_ms, self._expire_at_ms = self._expire_at_ms, None
        has_value = True
        name = self._name = key.decode(errors="backslashreplace")
        if annotated:
            self.report_unsupported("key metadata of a module")
        valkey = self.version == VALKEY_VERSION
        if code == _STRING:  # the common case needs no splitting
            yield Piece(self._database, key, STRING, [self.string()], expire_at_ms)
        elif code in RDB_ENCODINGS or (code == MODULE and _module_encoding(self._peek_module())):
            value_type, elements = self.value(code, modules=MODULE_IMPORT_ENCODINGS)
            has_value = yield from self._in_pieces(Piece(self._database, key, value_type, [], expire_at_ms), elements)
        elif code in (newer := VALKEY_IMPORT_ENCODINGS if valkey else REDIS_IMPORT_ENCODINGS):
            value_type, read = newer[code]
            yield from self._in_pieces(Piece(self._database, key, value_type, [], expire_at_ms), read(self))
        elif code == MODULE:
            self._skipped["module"], has_value = self._module_value(self.length()), False
            self.skip_module_fields()
        elif code == _OLD_MODULE:
            raise self.source.error_here(
                f"key {name} belongs to the module {module_name(self.length())} and is in the format of Redis 4.0's "
                "release candidates, which cannot be skipped; delete the key in Redis and save again"
            )
        elif code == _REDIS_ARRAY and not valkey:
            self._skip_array()
            has_value = False
        else:
            raise self.source.error_here(f"key {name} is of unknown type {code}")
        while self._skipped:
            _, item = self._skipped.popitem()
            yield item if has_value else replace(item, database=self._database, key=key, expire_at_ms=expire_at_ms)

    def _module_value(self, module: int) -> Skipped:
        name = f"{self._name}, of {module_name(module)}"
        for known, (value_type, _) in (MODULE_ENCODINGS | MODULE_IMPORT_ENCODINGS).items():
            if module_name(known) == module_name(module):
                name += f" in encoding {module & MODULE_ENCODING_MASK}"
                return self._unsupported("module", name, value_type.module_advice)
        return self._unsupported("module", name)

    def _in_pieces(self, whole: Piece, elements: Iterator[Any]) -> Generator[Piece | Skipped, None, bool]:
        """Split the elements of one key into batches of bounded size. For each batch, yield a copy of the template
        ``whole`` with its ``elements`` set to the batch.

        One element is read ahead, so that the final batch can be marked as last. An empty container yields
        :class:`Skipped`. Return whether there were elements.
        """
        held: list[Any] = []
        size, first = 0, True
        for element in elements:
            if len(held) >= PIECE_ELEMENTS_MAX or size >= PIECE_BYTES_MAX:
                yield whole._replace(elements=held, first=first, last=False)
                held, size, first = [], 0, False
            held.append(element)
            size += element_bytes(element)
        if held:
            yield whole._replace(elements=held, first=first)
        elif not self._skipped:  # an old Redis bug wrote empty containers, and Redis skips them too
            yield Skipped(f"empty {whole.kind}", whole.key.decode(errors="backslashreplace"))
        return bool(held)

    def value(
        self, code: int, *, newer: bool = False, modules: Mapping[int, RdbEncoding] | None = None
    ) -> tuple[ValueType[Any], Iterator[Any]]:
        """Read a value of RDB type ``code``. Return its type and its elements.

        This method defines what RESTORE accepts, including when old logs are replayed. It therefore rejects the
        encodings of Redis 7.4 and later and of Valkey 9, unless ``newer`` is set, and those of
        :mod:`raftkv.store.rdb.modules` that are not in ``modules``.
        """
        encoding = RDB_ENCODINGS.get(code)
        if code == MODULE:
            module = self.length()
            encoding = _module_encoding(module, modules or {})
            if encoding is None and modules:
                kind = f"value of the module {module_name(module)} in encoding {module & MODULE_ENCODING_MASK}"
                raise UnsupportedError(f"{self.source.name} holds a {kind}", kind)
        if encoding is None and newer:
            encoding = (VALKEY_IMPORT_ENCODINGS if self.version == VALKEY_VERSION else REDIS_IMPORT_ENCODINGS).get(code)
        if encoding is None:
            raise self.source.error_here(
                "an unknown module ID" if code == MODULE else f"a value of unknown type {code}"
            )
        return encoding.value_type, encoding.read(self)

    def _peek_module(self) -> int:
        """Return the 64-bit module ID that comes next, without consuming it."""
        return int.from_bytes(self.source.peek(9)[1:], "big")

    # ------------------------------------------------------------ skipped data
    def skip_module_fields(self) -> bool:
        """Skip the fields of a value that a Redis module wrote.

        Return whether any field was something other than the integer 0. A module that is loaded but holds no data
        writes only zeros.
        """
        used = False
        while (form := self.length()) != 0:
            used |= form > 2
            if form in {1, 2}:
                used |= self.length() != 0
            elif form in {3, 4}:
                self.source.take(4 if form == 3 else 8)
            elif form == 5:
                self.string()
            else:
                raise self.source.error_here(f"unknown module field encoding {form}")
        return used

    def _skip_array(self) -> None:
        """Skip a value of the array type of Redis 8.8."""
        self.report_unsupported("array")
        count = self.length()
        if self.length():
            self.length()  # the ARINSERT cursor
        for _ in range(count):
            _index, form = self.length(), self.length()
            if form in {0, 3}:
                self.string()
            elif form in {1, 2}:  # an integer, a double
                self.take(8)
            else:
                raise PackedError(f"an array element has unknown encoding {form}")

"""The JSON type. Its RDB encoding is that of RedisJSON: a module value whose first field is the JSON text."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from sys import getsizeof
from typing import ClassVar, Final

from raftkv.documents import pieces, text
from raftkv.documents.document import Document
from raftkv.errors import CommandError
from raftkv.store.pieces import LARGE_BYTES, Joining, Part, joined
from raftkv.store.rdb.primitives import (
    MODULE,
    MODULE_END,
    MODULE_STRING,
    PLAIN_STRING,
    ReadElements,
    Reader,
    length,
    module_id,
    write_string,
)
from raftkv.store.value_types.base import ValueType
from raftkv.store.value_types.registry import register
from raftkv.util.undo import UndoLog
from raftkv.versions import V3

_NAME: Final = "ReJSON-RL"
_TEXT_ENCODINGS: Final = (module_id(_NAME, 2), module_id(_NAME, 3))
"""The encodings that hold JSON text, which RedisJSON 2 introduced."""
_STR_SIZE_DELTA: Final = 49 - getsizeof("")
"""How much smaller a str is in this interpreter than in Python 3.11, whose sizes documents use on every replica."""


def _read(reader: Reader) -> Iterator[bytes]:
    if reader.length() != MODULE_STRING:
        raise reader.error_here("a module value is not a JSON document")
    written = reader.string()
    reader.skip_module_fields()
    try:
        text.parse(written)
    except CommandError as error:
        raise reader.error_here(error.message) from error
    yield written


class JsonType(ValueType[Document]):
    """The value type of JSON documents. Generic code that lists a value's elements sees a document as a single element,
    the JSON text.
    """

    name = _NAME
    command_group = "json"
    value_class = Document
    is_scalar = True
    eventual_refusal = "JSON documents, because partitioned nodes would overwrite each other's changes"
    eventual_restore_refusal = "documents or streams. Use a linearizable one"
    number = 7
    snapshot_version = 3
    spill_length_max = 16 * 1024 * 1024  # of memory: 1 MiB of text with many small objects takes 13 MiB
    length_per_work_unit = 2048
    length_costs_steps = False  # JSON commands are charged for their work instead
    rdb_type = MODULE
    module_readers: ClassVar[Mapping[int, ReadElements]] = dict.fromkeys(_TEXT_ENCODINGS, _read)
    module_advice = "raftkv reads RedisJSON's encodings up to 4 (Redis 8.8): copy these keys with JSON.GET and JSON.SET"
    restore_version = V3

    def save(self, value: Document, log: UndoLog, /) -> bool:
        return value.save(log)

    def encoding(self, _value: Document, /) -> bytes:
        return b"raw"

    def pack(self, value: Document, /) -> bytes:
        return value.pack()

    def unpack(self, raw: bytes, /) -> Document:
        return Document.unpack(raw)

    def is_large(self, value: Document, large_bytes: float = LARGE_BYTES, /) -> bool:
        return value.unshared_bytes > large_bytes

    def split(self, value: Document, /) -> Iterator[bytes]:
        return value.split()

    def join(self) -> Joining[Document]:
        return Document.join()

    def digest_parts(self, value: Document, /) -> list[Part]:
        # A value that can be spilled is hashed on the event loop, and splitting a document is several times slower.
        return [value.pack() if value.unshared_bytes <= self.spill_length_max else joined(value.split)]

    def repeated_bytes(self, value: Document, /) -> int:
        return value.name_characters

    def measure_memory(self, value: Document, _samples: int, /) -> int:
        return value.memory - _STR_SIZE_DELTA * value.strings

    def elements(self, value: Document, /) -> list[bytes]:
        return [value.text()]

    def from_elements(self, elements: list[bytes], /) -> Document:
        return Document.of(text.parse(elements[0]))

    def add_commands(self, key: bytes, elements: list[bytes], /) -> list[list[bytes]]:
        return [[b"JSON.SET", key, b"$", elements[0]]]

    def write_rdb(self, value: Document, /) -> Iterator[bytes]:
        yield length(_TEXT_ENCODINGS[-1]) + length(MODULE_STRING)
        yield from self._write_text(value)
        yield length(MODULE_END)

    def without_module(self, value: Document, /) -> tuple[int, Iterator[bytes]]:
        return PLAIN_STRING, self._write_text(value)

    def _write_text(self, value: Document) -> Iterator[bytes]:
        is_large = not value.parsed_bytes and self.is_large(value)
        yield from write_string(joined(lambda: pieces.split(value.open()[0])) if is_large else value.text())


JSON: Final = register(JsonType())

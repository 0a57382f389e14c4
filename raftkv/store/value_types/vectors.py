"""The vector set type.

Redis' RDB encoding of a vector set includes its search graph, which is not replicated here. Imports read that encoding
and skip the graph. raftkv writes the same fields without a graph under a module name of its own, so that Redis rejects
them instead of loading a set that it cannot search.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import chain, repeat
from typing import ClassVar, Final, NamedTuple

from raftkv.fast.plain_parts import unpack_rows
from raftkv.store.parts import corrupt_snapshot, pack_parts, split_by_lengths, unpack_parts
from raftkv.store.pieces import Joining, Part, joined, pack_generated, pack_rows
from raftkv.store.rdb.primitives import (
    MODULE,
    MODULE_END,
    MODULE_STRING,
    ReadElements,
    Reader,
    length,
    module_id,
    write_string,
)
from raftkv.store.value_types.base import BYTES_OVERHEAD, PayloadError, ValueType
from raftkv.store.value_types.hashes import HASH
from raftkv.store.value_types.registry import register
from raftkv.util.undo import UndoLog
from raftkv.vectors import indexing
from raftkv.vectors.layout import TRAILER, Layout, Quantization
from raftkv.vectors.vector_set import ATTRIBUTE_BYTES_MAX, VectorSet
from raftkv.versions import V8

_OWN_MODULE: Final = module_id("raftkv-vs", 0)
_REDIS_MODULE: Final = module_id("vectorset", 0)
_MODULE_UNSIGNED: Final = 2
_HAS_PROJECTION: Final = 1
_HAS_ATTRIBUTES: Final = 2
_HEADER: Final = struct.Struct("<BIH")
"""The :class:`Layout` at the start of a packed set."""
_EMPTY_BYTES: Final = 1024
_ELEMENT_BYTES: Final = 2 * BYTES_OVERHEAD + 72
_ATTRIBUTE_BYTES: Final = BYTES_OVERHEAD + 56


class Element(NamedTuple):
    """One element of a set. It includes the layout, because imports handle a large set in independent pieces."""

    name: bytes
    record: bytes
    attributes: bytes
    quantization: int
    dimensions: int
    links: int

    @property
    def layout(self) -> Layout:
        return Layout(Quantization(self.quantization), self.dimensions, self.links)


def _read_unsigned(reader: Reader) -> int:
    if reader.length() != _MODULE_UNSIGNED:
        raise reader.error_here("a vector set lacks a number")
    return reader.length()


def _read_string(reader: Reader) -> bytes:
    if reader.length() != MODULE_STRING:
        raise reader.error_here("a vector set lacks a string")
    return reader.string()


def _read(reader: Reader) -> Iterator[Element]:
    dimensions, count, options, flags = (_read_unsigned(reader) for _ in range(4))
    if flags & _HAS_PROJECTION:
        reader.report_unsupported("vector set with REDUCE")
        reader.skip_module_fields()
        return
    try:
        layout = Layout.checked(options & 0xFF, dimensions, options >> 8)
    except ValueError as error:
        raise reader.error_here("a vector set has invalid dimensions or options") from error
    for _ in range(count):
        name = _read_string(reader)
        attributes = _read_string(reader) if flags & _HAS_ATTRIBUTES else b""
        components = _read_string(reader)
        numbers = [_read_unsigned(reader) for _ in range(_read_unsigned(reader))]  # the links, then the trailer
        if len(components) != layout.component_bytes or not numbers:
            raise reader.error_here("an element of a vector set has the wrong size")
        record = components + numbers[-1].to_bytes(TRAILER.size, "little")
        yield Element(name, record, attributes, int(layout.quantization), dimensions, layout.links)
    reader.skip_module_fields()


def _unsigned(number: int) -> bytes:
    return length(_MODULE_UNSIGNED) + length(number)


def _string(text: bytes) -> bytes:
    return length(MODULE_STRING) + length(len(text)) + text


def _attributes(value: VectorSet) -> Iterator[bytes]:
    return map(value.attributes.get, value.names, repeat(b""))


def _texts(value: VectorSet) -> Iterator[bytes]:
    return chain(value.names, _attributes(value))


def _records(value: VectorSet) -> Iterator[bytes]:
    return map(value.records.__getitem__, value.names)


class VectorSetType(ValueType[VectorSet]):
    """All external forms of a set list its elements in the order of their names."""

    name = "vectorset"
    command_group = "vectorset"
    value_class = VectorSet
    eventual_refusal = "vector sets: members could create one key with different dimensions"
    number = 9
    snapshot_version = 5
    spill_length_max = -1  # a search reads the whole set, and spilling would discard its graph
    rdb_type = MODULE
    module_readers: ClassVar[Mapping[int, ReadElements]] = {_OWN_MODULE: _read, _REDIS_MODULE: _read}
    module_advice = "raftkv reads vector sets in encoding 0 only: copy these keys with VRANGE, VEMB and VADD"
    restore_version = V8

    def save(self, value: VectorSet, log: UndoLog, /) -> bool:
        return value.save(log)

    def encoding(self, _value: VectorSet, /) -> bytes:
        return b"raw"

    def pack(self, value: VectorSet, /) -> bytes:
        return b"".join([pack_parts(_texts(value)), _HEADER.pack(*value.layout), *_records(value)])

    def unpack(self, raw: bytes, /) -> VectorSet:
        texts, at = unpack_parts(raw)
        layout, count = Layout.checked(*_HEADER.unpack_from(raw, at)), len(texts) // 2
        records, end = split_by_lengths(raw, repeat(layout.record_bytes, count), at + _HEADER.size)
        names = texts[:count]
        attributes = {name: text for name, text in zip(names, texts[count:], strict=True) if text}
        value = VectorSet(layout, dict(zip(names, records, strict=True)), attributes)
        if end != len(raw) or not 0 < count == len(value):
            raise corrupt_snapshot("a vector set has the wrong number of elements")
        return value

    def split(self, value: VectorSet, /) -> Iterator[bytes]:
        yield _HEADER.pack(*value.layout)
        yield from pack_rows(value.names, _records(value), _attributes(value))

    def join(self) -> Joining[VectorSet]:
        value = VectorSet(Layout.checked(*_HEADER.unpack((yield))), {}, {})
        while piece := (yield):
            for name, record, text in zip(*unpack_rows(piece, 3), strict=True):
                if len(record) != value.layout.record_bytes:
                    raise corrupt_snapshot("a vector has the wrong size")
                value.put(name, record)
                value.set_attributes(name, text)
        return value

    def digest_parts(self, value: VectorSet, /) -> list[Part]:
        def chunks() -> Iterator[bytes]:
            return chain(pack_generated(lambda: _texts(value)), [_HEADER.pack(*value.layout)], _records(value))

        return [joined(chunks) if self.is_large(value) else self.pack(value)]

    def direct_bytes(self, value: VectorSet, /) -> int:
        elements = len(value) * (_ELEMENT_BYTES + value.layout.record_bytes)
        return _EMPTY_BYTES + elements + len(value.attributes) * _ATTRIBUTE_BYTES + value.text_bytes

    def measure_memory(self, value: VectorSet, _samples: int, /) -> int:
        return self.direct_bytes(value) + indexing.reserved_bytes(value)

    def elements(self, value: VectorSet, /) -> list[Element]:
        quantization, dimensions, links = value.layout
        return [
            Element(name, value.records[name], value.attributes.get(name, b""), int(quantization), dimensions, links)
            for name in value.names
        ]

    def from_elements(self, elements: list[Element], /) -> VectorSet:
        from raftkv.vectors.records import is_valid

        records = {element.name: element.record for element in elements}
        if not 0 < len(records) == len(elements):
            raise PayloadError("the payload holds a vector set that is empty, or has an element twice")
        layout = elements[0].layout
        if not all(is_valid(layout, item.record) and len(item.attributes) <= ATTRIBUTE_BYTES_MAX for item in elements):
            raise PayloadError("the payload holds an invalid vector, or attributes that are too long")
        return VectorSet(layout, records, {item.name: item.attributes for item in elements if item.attributes})

    def add_commands(self, key: bytes, elements: list[Element], /) -> Iterable[list[bytes]]:
        from raftkv.vectors.records import decode

        layout = elements[0].layout
        options = [layout.quantization.name.encode(), b"M", b"%d" % layout.links]
        for element in elements:
            attributes = [b"SETATTR", element.attributes] if element.attributes else []
            yield [b"VADD", key, b"FP32", decode(layout, element.record).tobytes(), element.name, *options, *attributes]

    def equal(self, value: VectorSet, other: VectorSet, /) -> bool:
        """Allow for rounding, because an import quantizes each vector again."""
        from raftkv.vectors.records import are_close

        if (value.layout, value.records.keys(), value.attributes) != (
            other.layout,
            other.records.keys(),
            other.attributes,
        ):
            return False
        return all(are_close(value.layout, record, other.records[name]) for name, record in value.records.items())

    def format_element(self, element: Element, text: Callable[[bytes], str], /) -> str:
        return f'"{text(element.name)}": {element.record[:16].hex()}... {text(element.attributes)}'.rstrip()

    def write_rdb(self, value: VectorSet, /) -> Iterator[bytes]:
        quantization, dimensions, links = value.layout
        header = (dimensions, len(value), quantization | links << 8, _HAS_ATTRIBUTES)
        yield from (length(_OWN_MODULE), *map(_unsigned, header))
        for name in value.names:
            record = value.records[name]
            yield from map(_string, (name, value.attributes.get(name, b""), record[: -TRAILER.size]))
            yield _unsigned(1) + _unsigned(int.from_bytes(record[-TRAILER.size :], "little"))
        yield length(MODULE_END)

    def without_module(self, value: VectorSet, /) -> tuple[int, Iterator[bytes]]:
        """Return a hash of the float32 vectors by name."""
        from raftkv.vectors.records import decode

        pairs = ((name, decode(value.layout, value.records[name]).tobytes()) for name in value.names)
        strings = chain.from_iterable(pairs)  # not compacted, because a thousand vectors can be large
        return HASH.rdb_type, chain([length(len(value))], chain.from_iterable(map(write_string, strings)))


VECTOR_SET: Final = register(VectorSetType())

"""The five probabilistic types. Their RDB encodings are those of Redis, in both directions."""

from __future__ import annotations

import struct
from abc import abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from typing import ClassVar, Final, TypeAlias, TypeVar

from raftkv.store.pieces import Joining, Part, joined
from raftkv.store.probabilistic import bloom, cuckoo, top_k
from raftkv.store.probabilistic.bloom import BloomFilter, SubFilter
from raftkv.store.probabilistic.count_min import CountMinSketch
from raftkv.store.probabilistic.cuckoo import CuckooFilter
from raftkv.store.probabilistic.pages import PAGE_BYTES, Pages
from raftkv.store.probabilistic.sketch import Sketch, require
from raftkv.store.probabilistic.t_digest import TDigest, capacity_for
from raftkv.store.probabilistic.top_k import Entry, TopK
from raftkv.store.rdb.footer import with_footer
from raftkv.store.rdb.modules.fields import Fields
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
from raftkv.store.value_types.base import PayloadError, ValueType
from raftkv.store.value_types.registry import register
from raftkv.util.undo import UndoLog
from raftkv.versions import V10

_S = TypeVar("_S", bound=Sketch)
_Field: TypeAlias = int | float | bytes | Pages
_UNSIGNED_TAG: Final = length(2)
_DOUBLE_TAG: Final = length(4)
PIECE_BYTES: Final = 1 << 20
"""The size of the parts in which an import sends a larger filter."""
_HEAP_ENTRY: Final = struct.Struct("<IIQI4x")
"""The fingerprint, length, address and count of an item in the heap of Redis's top-k sketch."""


def _encode(field: _Field) -> Iterator[bytes]:
    if isinstance(field, int):
        yield _UNSIGNED_TAG + length(field)
    elif isinstance(field, float):
        yield _DOUBLE_TAG + struct.pack("<d", field)
    elif isinstance(field, bytes):
        yield length(MODULE_STRING) + length(len(field)) + field
    else:
        yield length(MODULE_STRING) + length(field.size)
        yield from map(bytes, field.pages)


def _reader(what: str, read: Callable[[Fields], Sketch]) -> ReadElements:
    def elements(reader: Reader) -> Iterator[bytes]:
        fields = Fields(reader, what)
        try:
            value = read(fields)
        except ValueError as error:
            raise reader.error_here(f"{what} cannot be loaded: {error}") from error
        fields.end()
        yield value.pack()

    return elements


def _fill(table: Pages, content: bytes) -> None:
    require(len(content) == table.size, "a table has the wrong size")
    table.write(0, content)


def _read_bloom(encoding: int, fields: Fields) -> BloomFilter:
    fields.unsigned()  # the sum of the counts
    numbers = fields.count(bloom.FILTERS_MAX, "sub-filters")
    options = fields.unsigned() if encoding >= 2 else 0
    expansion = fields.unsigned() if encoding >= 4 else 2
    filters, contents, counts = [], [], []
    for _ in numbers:
        capacity, error_rate, hashes = fields.unsigned(), fields.double(), fields.unsigned()
        bits_per_item, bits, bits_log2 = fields.double(), fields.unsigned(), fields.unsigned()
        contents.append(content := fields.string())
        bits = bits or 8 * len(content)
        filters.append(SubFilter(len(content), bits, error_rate, bits_per_item, hashes, capacity, bits_log2))
        counts.append(fields.unsigned())
    value = BloomFilter(options, expansion, filters, counts)
    for table, content in zip(value.tables, contents, strict=True):
        _fill(table, content)
    return value


def _read_cuckoo(fields: Fields) -> CuckooFilter:
    filters = len(fields.count(cuckoo.FILTERS_MAX, "sub-filters"))
    value = CuckooFilter.from_fields(filters, *(fields.unsigned() for _ in range(6)))
    for table in value.tables:
        require(fields.unsigned() * value.bucket_size == table.size, "a sub-filter has the wrong number of buckets")
        _fill(table, fields.string())
    return value


def _read_count_min(fields: Fields) -> CountMinSketch:
    value = CountMinSketch(fields.unsigned(), fields.unsigned(), fields.unsigned())
    _fill(value.tables[0], fields.string())
    return value


def _read_top_k(fields: Fields) -> TopK:
    k = len(fields.count(top_k.K_MAX, "items"))
    width, depth, decay = fields.unsigned(), fields.unsigned(), fields.double()
    buckets, entries, heap = fields.string(), fields.string(), []
    require(len(entries) == k * _HEAP_ENTRY.size, "its heap has the wrong size")
    for fingerprint, size, address, frequency in _HEAP_ENTRY.iter_unpack(entries):
        item = fields.text()  # Redis cuts an item off at its first zero byte, and then only its count is of use
        heap.append(Entry(frequency, fingerprint, item if address and len(item) == size else None))
    value = TopK(heap, width, depth, decay)
    _fill(value.tables[0], buckets)
    return value


def _read_t_digest(fields: Fields) -> TDigest:
    compression, low, high = fields.double(), fields.double(), fields.double()
    require(compression.is_integer(), "its compression is not an integer")
    value = TDigest(int(compression))
    fields.unsigned()  # the capacity
    nodes = fields.count(capacity_for(value.compression), "centroids")
    fields.unsigned()  # the buffer is merged before saving, except for a single observation
    compressions, _, buffered_weight = fields.unsigned(), fields.double(), fields.double()
    means, weights = [fields.double() for _ in nodes], [fields.double() for _ in nodes]
    if not nodes and buffered_weight == 1:
        means, weights = [low], [buffered_weight]
    require(all(weight.is_integer() for weight in weights), "a weight is not an integer")
    value.load(list(zip(sorted(means), map(int, weights), strict=True)), len(means), compressions, low, high)
    return value


class ProbabilisticType(ValueType[_S]):
    """Generic code sees a probabilistic value as a single element, its packed form."""

    is_scalar = True
    snapshot_version = 7
    restore_version = V10
    spill_length_max = 4 * 1024 * 1024
    length_per_work_unit = 1024 * 1024
    rdb_type = MODULE
    module_encoding: ClassVar[int] = 0
    """The version of the module's encoding that :meth:`rdb_fields` produces."""
    load_chunk: ClassVar[bytes] = b""
    """The command with which an import sends a large value in parts, if the type has one."""
    bytes_per_element: ClassVar[int] = 1024
    """How much of a value's ``len`` costs a script as much to copy or serialize as one element of a container."""

    @abstractmethod
    def rdb_fields(self, value: _S, /) -> Iterable[_Field]:
        """Return the fields that Redis saves for a value."""

    def save(self, value: _S, log: UndoLog, /) -> bool:
        return value.save(log)

    def encoding(self, _value: _S, /) -> bytes:
        return b"raw"

    def pack(self, value: _S, /) -> bytes:
        return value.pack()

    def unpack(self, raw: bytes, /) -> _S:
        value: _S = self.value_class.unpack(raw)
        return value

    def split(self, value: _S, /) -> Iterator[bytes]:
        yield from value.split_header()
        yield from (bytes(page) for table in value.tables for page in table.pages)

    def join(self) -> Joining[_S]:
        value: _S = yield from self.value_class.join_header()
        for table in value.tables:
            for at in range(0, table.size, PAGE_BYTES):
                page = yield
                require(len(page) == min(PAGE_BYTES, table.size - at), "a page has the wrong size")
                table.write(at, page)
        return value

    def digest_parts(self, value: _S, /) -> list[Part]:
        return [joined(value.header_chunks), *(table.digest() for table in value.tables)]

    def measure_memory(self, value: _S, _samples: int, /) -> int:
        return len(value)

    def elements(self, value: _S, /) -> list[bytes]:
        return [value.pack()]

    def from_elements(self, elements: list[bytes], /) -> _S:
        try:
            return self.unpack(elements[0])
        except (ValueError, struct.error) as error:
            raise PayloadError(f"the payload holds a malformed {self.name}") from error

    def add_commands(self, key: bytes, elements: list[bytes], /) -> Iterator[list[bytes]]:
        if (whole := self.replace_command(key, elements, None)) is not None:
            yield whole
            return
        value, iterator = self.unpack(elements[0]), 1
        yield [self.load_chunk, key, b"1", value.header()]
        for table in value.tables:
            for at in range(0, table.size, PIECE_BYTES):
                chunk = bytes(table.read(at, PIECE_BYTES))
                iterator += len(chunk)
                yield [self.load_chunk, key, b"%d" % iterator, chunk]

    def replace_command(self, key: bytes, elements: list[bytes], expire_at_ms: int | None, /) -> list[bytes] | None:
        if self.load_chunk and len(elements[0]) > PIECE_BYTES:
            return None
        payload = with_footer(b"".join([bytes([MODULE]), *self.write_rdb(self.unpack(elements[0]))]))
        return [b"RESTORE", key, b"%d" % (expire_at_ms or 0), payload, b"REPLACE", b"ABSTTL"]

    def equal(self, value: _S, other: _S, /) -> bool:
        return [*self.write_rdb(value)] == [*self.write_rdb(other)]

    def format_element(self, element: bytes, _text: Callable[[bytes], str], /) -> str:
        return f"{self.name} of {len(element)} bytes"

    def write_rdb(self, value: _S, /) -> Iterator[bytes]:
        yield length(module_id(self.name, self.module_encoding))
        for field in self.rdb_fields(value):
            yield from _encode(field)
        yield length(MODULE_END)

    def without_module(self, value: _S, /) -> tuple[int, Iterator[bytes]]:
        return PLAIN_STRING, write_string(joined(value.packed_chunks))


class BloomFilterType(ProbabilisticType[BloomFilter]):
    """Bloom filters, which are also read in the encodings of older releases of RedisBloom."""

    name = "MBbloom--"
    command_group = "bloom"
    load_chunk = b"BF.LOADCHUNK"
    value_class = BloomFilter
    eventual_refusal = "Bloom filters"
    number = 11
    module_encoding = 4
    module_readers: ClassVar[Mapping[int, ReadElements]] = {
        module_id("MBbloom--", encoding): _reader("a Bloom filter", partial(_read_bloom, encoding))
        for encoding in (1, 2, 3, 4)
    }

    def rdb_fields(self, value: BloomFilter, /) -> Iterator[_Field]:
        yield from (sum(value.counts), len(value.filters), value.options, value.expansion)
        for sub, table, count in zip(value.filters, value.tables, value.counts, strict=True):
            yield from (sub.capacity, sub.error_rate, sub.hashes, sub.bits_per_item, sub.bits, sub.bits_log2)
            yield from (table, count)


class CuckooFilterType(ProbabilisticType[CuckooFilter]):
    """Cuckoo filters."""

    name = "MBbloomCF"
    command_group = "cuckoo"
    load_chunk = b"CF.LOADCHUNK"
    value_class = CuckooFilter
    eventual_refusal = "cuckoo filters"
    number = 12
    module_encoding = 4
    module_readers: ClassVar[Mapping[int, ReadElements]] = {
        module_id(name, 4): _reader("a cuckoo filter", _read_cuckoo)
    }

    def rdb_fields(self, value: CuckooFilter, /) -> Iterator[_Field]:
        yield from (len(value.tables), value.buckets, value.items, value.deletes)
        yield from (value.bucket_size, value.iterations, value.expansion)
        for table in value.tables:
            yield from (table.size // value.bucket_size, table)


class CountMinSketchType(ProbabilisticType[CountMinSketch]):
    """Count-min sketches."""

    name = "CMSk-TYPE"
    command_group = "cms"
    value_class = CountMinSketch
    eventual_refusal = "count-min sketches"
    number = 13
    module_readers: ClassVar[Mapping[int, ReadElements]] = {
        module_id(name, 0): _reader("a count-min sketch", _read_count_min)
    }

    def rdb_fields(self, value: CountMinSketch, /) -> list[_Field]:
        return [value.width, value.depth, value.total, value.tables[0]]


class TopKType(ProbabilisticType[TopK]):
    """Top-k sketches, whose heap is slower to copy and pack than a table."""

    name = "TopK-TYPE"
    command_group = "topk"
    value_class = TopK
    eventual_refusal = "top-k sketches"
    number = 14
    bytes_per_element = 30
    spill_length_max = 1024 * 1024
    length_per_work_unit = 32 * 1024
    module_readers: ClassVar[Mapping[int, ReadElements]] = {module_id(name, 0): _reader("a top-k sketch", _read_top_k)}

    def rdb_fields(self, value: TopK, /) -> Iterator[_Field]:
        yield from (len(value.heap), value.width, value.depth, value.decay, value.tables[0])
        yield b"".join(
            _HEAP_ENTRY.pack(fingerprint, len(item or b""), item is not None, frequency)
            for frequency, fingerprint, item in value.heap
        )
        yield from ((entry.item or b"") + b"\0" for entry in value.heap)


class TDigestType(ProbabilisticType[TDigest]):
    """T-digests, whose centroids are slower to copy and pack than a table."""

    name = "TDIS-TYPE"
    command_group = "tdigest"
    value_class = TDigest
    eventual_refusal = "t-digests"
    number = 15
    bytes_per_element = 2  # serializing also merges the buffer
    spill_length_max = 256 * 1024
    length_per_work_unit = 32 * 1024
    module_readers: ClassVar[Mapping[int, ReadElements]] = {module_id(name, 0): _reader("a t-digest", _read_t_digest)}

    def elements(self, value: TDigest, /) -> list[bytes]:
        return [value.compressed().pack()]  # as in the RDB encoding, which has no place for the buffer

    def rdb_fields(self, value: TDigest, /) -> Iterator[_Field]:
        merged = value.compressed()
        yield from (float(merged.compression), merged.low, merged.high, capacity_for(merged.compression))
        yield from (len(merged.means), 0, merged.compressions, float(merged.weight), 0.0)
        yield from (*merged.means, *map(float, merged.weights))


BLOOM_FILTER: Final = register(BloomFilterType())
CUCKOO_FILTER: Final = register(CuckooFilterType())
COUNT_MIN_SKETCH: Final = register(CountMinSketchType())
TOP_K: Final = register(TopKType())
T_DIGEST: Final = register(TDigestType())
PROBABILISTIC_TYPES: Final = BLOOM_FILTER, CUCKOO_FILTER, COUNT_MIN_SKETCH, TOP_K, T_DIGEST

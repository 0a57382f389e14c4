"""Converts the entries of a collection to frames of plain values and back, for :mod:`raftkv.store.index_cache`.

Each container of a collection is one *section*, which says both how it is written and how it is read. A section is a run
of short frames that ends with None. Keys, terms and entries are written once, and then referred to by position, so that
a loaded index shares these objects as a built one does. A test compares every attribute of the two.
"""

from __future__ import annotations

import json
from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cached_property, partial
from itertools import accumulate, chain, count, repeat
from operator import length_hint
from typing import Any, Final, NamedTuple

from msgspec import msgpack

from raftkv.fast import gather_tuples
from raftkv.geo.wkt import Figure
from raftkv.indexes.collection import RANKS, Collection, SortedIndex
from raftkv.indexes.definitions import JsonCollection
from raftkv.indexes.fields.base import FieldIndex
from raftkv.indexes.fields.geo import GeoIndex
from raftkv.indexes.fields.numeric import NumericIndex
from raftkv.indexes.fields.shapes import ShapeIndex
from raftkv.indexes.fields.terms import GAP, TermIndex, TextIndex
from raftkv.indexes.fields.vectors import VectorIndex
from raftkv.indexes.search_index import SearchIndex
from raftkv.indexes.stemming import LANGUAGES, Stems
from raftkv.serialization import encode_msgpack
from raftkv.vectors.table import Row, Table

_FRAME_ITEMS: Final = 64 * 1024
"""A frame ends once its rows have this many bytes or numbers, so that it loads in a few milliseconds."""
_ROW_ITEMS: Final = 64
"""What a row counts besides its contents."""


class _Section(NamedTuple):
    frames: Iterable[Sequence[Any]]
    """This must be lazy, because a section that is loaded never iterates over it."""
    load: Callable[..., object]
    """Takes the members of a frame as its arguments."""


class _Shared:
    """Objects that later sections refer to. ``items`` is complete before the first of them."""

    def __init__(self, items: Iterable[Any]) -> None:
        self.items = [*items]

    @cached_property
    def positions(self) -> dict[Any, int]:
        return dict(zip(self.items, count()))

    def at(self, positions: list[int]) -> Iterator[Any]:
        return map(self.items.__getitem__, positions)


def dump(collection: Collection) -> Iterator[object]:
    """Yield the frames of a collection, which must not change meanwhile."""
    for section in _sections(collection):
        yield from section.frames
        yield None


def load(empty: Collection, read: Callable[[], Any]) -> Iterator[None]:
    """Fill a collection with the frames of one with the same definition, and yield after each."""
    for section in _sections(empty):
        while (frame := read()) is not None:
            section.load(*frame)
            yield


def move_entries(source: Collection, target: Collection) -> None:
    """Replace the entries of ``target``. It keeps the objects of its fields, which a running command may hold."""
    for giver, taker in zip(_parts(source), _parts(target), strict=True):
        vars(taker).update(vars(giver))
    kept = {"definition", "schema", "fields", "texts", "indexes", "build"}
    vars(target).update({name: content for name, content in vars(source).items() if name not in kept})


def _parts(collection: Collection) -> Iterable[object]:
    assert isinstance(collection, JsonCollection | SearchIndex)
    return collection.indexes if isinstance(collection, JsonCollection) else collection.fields.values()


# ---------------------------------------------------------------- containers
def in_columns(rows: Iterable[tuple[Any, ...]]) -> Iterator[list[tuple[Any, ...]]]:
    """Yield frames of consecutive rows, each as a list of columns. Only the first cell of a row should be long."""
    batch, size = [], 0
    for row in rows:
        batch.append(row)
        size += _ROW_ITEMS + length_hint(row[0])
        if size >= _FRAME_ITEMS:
            yield [*zip(*batch, strict=True)]
            batch, size = [], 0
    if batch:
        yield [*zip(*batch, strict=True)]


def _counters(owner: object, *names: str) -> _Section:
    return _Section(((name, getattr(owner, name)) for name in names), partial(_set_counter, owner, names))


def _set_counter(owner: object, names: tuple[str, ...], name: str, value: int) -> None:
    setattr(owner, names[names.index(name)], value)


def _buffer(buffer: array[Any] | bytearray) -> _Section:
    frames = ([bytes(buffer[at : at + _FRAME_ITEMS])] for at in range(0, len(buffer), _FRAME_ITEMS))
    return _Section(frames, buffer.frombytes if isinstance(buffer, array) else buffer.extend)


def _mapping(
    mapping: dict[Any, Any],
    keys: _Shared,
    encode: Callable[[Any], Any] = lambda value: value,
    decode_all: Callable[[list[Any]], Iterable[Any]] = iter,
) -> _Section:
    return _Section(
        in_columns((encode(value), keys.positions[key]) for key, value in mapping.items()),
        lambda values, positions: mapping.update(zip(keys.at(positions), decode_all(values), strict=True)),
    )


def _tuples(mapping: dict[bytes, tuple[Any, ...]], keys: _Shared, members: _Shared) -> _Section:
    """Return the section of a mapping to tuples of shared objects. Each frame has all its positions in one array."""

    def frames() -> Iterator[Sequence[Any]]:
        for values, positions in _mapping(mapping, keys).frames:
            flat = array("I", map(members.positions.__getitem__, chain.from_iterable(values)))
            yield positions, [0, *accumulate(map(len, values))], flat.tobytes()

    def load_frame(positions: list[int], offsets: list[int], flat: bytes) -> None:
        mapping.update(zip(keys.at(positions), gather_tuples(members.items, flat, offsets), strict=True))

    return _Section(frames(), load_frame)


def _strings(shared: _Shared, ordered: Any, interned: dict[bytes, bytes]) -> Iterator[_Section]:
    def load_frame(strings: list[bytes]) -> None:
        shared.items += strings
        interned.update(zip(strings, strings, strict=True))

    yield _Section(in_columns(zip(shared.items)), load_frame)
    if not ordered:
        ordered.update(shared.items)


def _sorted_index(index: SortedIndex, keys: _Shared) -> Iterator[_Section]:
    """The values are written as JSON, because MessagePack has neither huge integers nor lone surrogates."""

    def load_frame(text: bytes, positions: list[int]) -> None:
        values = json.loads(text.decode(errors="surrogatepass"))
        entries.items += zip(map(RANKS.__getitem__, map(type, values)), values, keys.at(positions), strict=True)

    entries = _Shared(index.entries)
    columns = in_columns((value, keys.positions[key]) for _, value, key in entries.items)
    yield _Section(
        ((json.dumps(values, ensure_ascii=False).encode(errors="surrogatepass"), at) for values, at in columns),
        load_frame,
    )
    if not index.entries:
        index.entries.update(entries.items)
    yield _tuples(index.by_key, keys, entries)
    yield _counters(index, "memory")


def _table(table: Table, keys: _Shared) -> Iterator[_Section]:
    def rows() -> Iterator[tuple[int, int]]:
        numbers = {row.at: name[1] for name, row in table.records.items() if isinstance(name, tuple)}
        yield from ((keys.positions[row.key], numbers.get(row.at, 0)) for row in table.rows)

    def load_frame(positions: list[int], numbers: list[int]) -> None:
        for key, number in zip(keys.at(positions), numbers, strict=True):
            row = table.records[(key, number) if number else key] = Row(key, len(table.rows))
            table.rows.append(row)

    yield _Section(in_columns(rows()), load_frame)
    yield _buffer(table.buffer)
    yield _counters(table, "key_count")


# ---------------------------------------------------------------- collections and fields
def _sections(collection: Collection) -> Iterator[_Section]:
    keys = _Shared(collection.keys)
    yield from _strings(keys, collection.keys, collection._members)
    if isinstance(collection, SearchIndex):
        yield from _search_index(collection, keys)
    else:
        assert isinstance(collection, JsonCollection)
        for index in collection.indexes:
            yield from _sorted_index(index, keys)


def _search_index(index: SearchIndex, keys: _Shared) -> Iterator[_Section]:
    def load_numbers(numbers: list[int], positions: list[int]) -> None:
        numbering._keys += repeat(b"", len(numbering._is_used) - len(numbering._keys))
        for key, number in zip(keys.at(positions), numbers, strict=True):
            numbering.numbers[key], numbering._keys[number] = number, key

    numbering = index.numbering
    yield from (_buffer(column) for column, _ in numbering._columns)
    yield _buffer(numbering._free)
    yield _Section(_mapping(numbering.numbers, keys).frames, load_numbers)
    yield _mapping(index.payloads, keys)
    yield _counters(index, "_payload_bytes")
    yield _Section(
        in_columns(index.failures.items()),
        lambda names, failures: index.failures.update(zip(names, map(tuple, failures), strict=True)),
    )
    for field in index.fields.values():
        yield from _field(field, keys)


def _field(index: FieldIndex, keys: _Shared) -> Iterator[_Section]:
    yield _counters(index, "document_bytes")
    if isinstance(index, TermIndex):
        yield from _terms(index, keys)
    elif isinstance(index, NumericIndex):
        yield from _sorted_index(index._sorted, keys)
        several = in_columns((keys.positions[key],) for key in index._several)
        yield _Section(several, lambda positions: index._several.update(keys.at(positions)))
    elif isinstance(index, GeoIndex):
        yield from _sorted_index(index._sorted, keys)
    elif isinstance(index, ShapeIndex):
        yield _mapping(index.figures, keys, _pack_figure, partial(map, _unpack_figure))
        yield from _table(index._boxes, keys)
    else:
        assert isinstance(index, VectorIndex)
        yield from _table(index.matrix, keys)
        yield _buffer(index.matrix._squares)


def _pack_figure(figure: Figure) -> bytes:
    return encode_msgpack([figure.rings, json.dumps(figure.center), figure.box])


def _unpack_figure(raw: bytes) -> Figure:
    rings, text, box = msgpack.decode(raw)
    center = json.loads(text)
    return Figure(tuple(rings), center and tuple(center), box)


def _terms(index: TermIndex, keys: _Shared) -> Iterator[_Section]:
    terms = _Shared(index.terms)
    yield from _strings(terms, index.terms, index._interned)
    if isinstance(index, TextIndex):
        terms.items.append(GAP)
        yield _counters(index, "total_length")
        yield from _stems(index, terms)
    yield _counters(index, "term_bytes", "posting_count")
    yield _mapping(index.postings, terms, bytes, lambda postings: map(array, repeat("Q"), postings))
    yield _tuples(index._by_key, keys, terms)
    yield _mapping(index._fingerprints, keys)
    if index._sort_values is not None:
        yield _mapping(index._sort_values, keys)


def _stems(index: TextIndex, terms: _Shared) -> Iterator[_Section]:
    def load_frame(stems: Stems, found: list[bytes], positions: list[int]) -> None:
        for word, stem in zip(terms.at(positions), found, strict=True):
            stems.by_word[word] = stem
            stems.forms.setdefault(stem, {})[word] = None

    yield _Section(zip(index.stems), lambda language: index.stems.setdefault(language, Stems(LANGUAGES[language])))
    for stems in index.stems.values():
        yield _mapping(stems._uses, terms)
        yield _Section(_mapping(stems.by_word, terms).frames, partial(load_frame, stems))

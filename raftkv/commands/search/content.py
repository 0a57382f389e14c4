"""Reads the values and the returned fields of rows from their documents."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any, Final, NamedTuple

from raftkv.commands.registry import ReadingNode
from raftkv.commands.search.pipeline.rows import Row
from raftkv.documents import text
from raftkv.documents.document import Document
from raftkv.documents.paths import Path, parse_index_path
from raftkv.errors import LimitError, module_error
from raftkv.fast import HashValue
from raftkv.indexes.expressions.values import Value, format_number, from_json, size_of, to_number
from raftkv.indexes.schema import NUMERIC
from raftkv.indexes.search_index import SearchIndex
from raftkv.serialization import encode_json
from raftkv.store.cold import is_cold
from raftkv.store.expiring_hash import LiveFields
from raftkv.store.keyspace import Database
from raftkv.store.read_ahead import ReadAhead
from raftkv.store.value_types.hashes import HASH
from raftkv.store.value_types.json import JSON
from raftkv.work import BYTES_PER_UNIT, WorkBudget

KEY: Final = b"__key"
_UNCHECKED_BYTES: Final = 1024 * 1024
_LOAD_STEPS: Final = 2
_REPLY_BYTES_PER_STEP: Final = 64
"""The speed of serializing a document once, as a whole, in the log."""


def loader(
    db: Database, index: SearchIndex, upcoming: Callable[[], Iterable[bytes]], work: WorkBudget
) -> Callable[[bytes], Any]:
    """Return a function from a live key to its document or its hash's live fields.

    Cold values are read in batches, in the order of ``upcoming``, and stay cold.
    """
    cold = ReadAhead(db, JSON if index.schema.on_json else HASH, upcoming)

    def load(key: bytes) -> Any:
        value = db.get_or_stub(key)
        if is_cold(value):
            value = cold.load(key, value)
        if type(value) is Document:
            work.spend(_LOAD_STEPS + value.parsed_bytes // BYTES_PER_UNIT)
            return value
        work.spend(_LOAD_STEPS)
        fields = db.live_fields(value)
        if type(fields) is LiveFields:
            work.spend(len(value))
            return HashValue(fields)
        return fields

    return load


class Column(NamedTuple):
    """Where a property comes from."""

    source: bytes
    """An attribute, a hash field, a JSON path, the name of a distance, or ``__key``."""
    error: str | None = None
    """Set if no LOAD names the property: the error for a source that is not in the index."""


@dataclass(slots=True)
class Content:
    """What the reply needs from each document."""

    columns: dict[bytes, Column] = field(default_factory=dict)
    has_distances: bool = False
    """Whether it has all distances that the query names."""
    is_whole: bool = False
    sorted_by: bytes | None = None
    """The attribute that precedes the whole document."""
    has_payload: bool = False


class _Loaded(NamedTuple):
    value: Value
    text: bytes | None = None
    """What the reply shows, if that is not the value."""


_Reader = Callable[[bytes], _Loaded | None]


class _Walk:
    """One pass over the documents of some rows, which reads and parses each at most once."""

    def __init__(self, db: Database, index: SearchIndex, rows: list[Row], work: WorkBudget) -> None:
        self.work = work
        self.load = load = lru_cache(1)(loader(db, index, lambda: [row.key for row in rows], work))
        self.open = lru_cache(1)(lambda key: load(key).open())


class Documents:
    """Loads from the documents of one index. The methods raise CommandError.

    An index of format 1 returns numbers as they are stored and omits nulls, as it did in its release.
    """

    def __init__(
        self,
        db: Database,
        index: SearchIndex,
        distances: Mapping[bytes, Mapping[bytes, float]],
        dialect: int,
        node: ReadingNode | None,
    ) -> None:
        self._db, self._index, self._distances, self._node = db, index, distances, node
        self._in_arrays = dialect >= 3
        self._is_verbatim = index.schema.format == 1
        # msgspec is six times faster, but may spell an exponent differently from one of its releases to the next.
        self._at_once = text.write if node is None or self._is_verbatim else encode_json

    def load_values(self, rows: list[Row], columns: Mapping[bytes, Column], work: WorkBudget) -> None:
        """Give the rows values for the steps to read."""
        walk = _Walk(self._db, self._index, rows, work)
        readers = [(name, self._reader(column, walk)) for name, column in columns.items()]
        for row in rows:
            for name, read in readers:
                size = 0
                if (found := read(row.key)) is not None:
                    row.values[name] = found.value
                    size = len(name) + size_of(found.value)
                    if found.text is not None:
                        row.texts[name] = found.text
                        size += len(found.text)
                work.produce(1 + size // BYTES_PER_UNIT)

    def load_texts(self, rows: list[Row], content: Content, work: WorkBudget) -> None:
        """Give the rows their fields for the reply.

        It needs a budget of its own. Outside the log, the node's limit on replies bounds the first copy of each
        document instead, so that a long history can be read at once.
        """
        walk = _Walk(self._db, self._index, rows, work)
        implied = [*self._distances] if content.has_distances else []
        if content.sorted_by is not None and not self._is_verbatim:
            implied.append(content.sorted_by)
        columns = {name: Column(name) for name in implied} | content.columns
        readers = [(name, self._reader(column, walk)) for name, column in columns.items()]
        total = 0
        for row in rows:
            size = self._fill(row, readers, content, walk)
            total += size
            if self._node is None:
                work.spend(size // _REPLY_BYTES_PER_STEP)
            elif total > self._node.reply_bytes_max:
                raise LimitError(
                    f"the reply would exceed {self._node.reply_bytes_max} bytes (client_output_buffer_limit); "
                    "use a smaller LIMIT, or return fewer fields"
                )

    def _fill(self, row: Row, readers: list[tuple[bytes, _Reader]], content: Content, walk: _Walk) -> int:
        """Load the texts of one row, and return their size."""
        schema, texts, size, largest = self._index.schema, row.texts, 0, 0
        for name, read in readers:
            length = 0
            if name not in row.values and (found := read(row.key)) is not None:
                value = found.value if found.text is None else found.text
                assert not isinstance(value, list)
                texts[name] = shown = format_number(value) if isinstance(value, float) else value
                length = len(name) + size_of(shown)
            # All but the longest field are charged in full, because they may be copies of it.
            walk.work.spend(1 + min(length, largest) // BYTES_PER_UNIT)
            size, largest = size + length, max(length, largest)
        if content.is_whole:
            fields = {b"$": self._whole(row.key, walk)} if schema.on_json else walk.load(row.key)
            walk.work.spend(len(fields))
            for name, stored in fields.items():
                if name not in row.values and name != schema.payload_field:
                    texts[name] = stored
                    if (
                        size := size + len(name) + size_of(stored)
                    ) > _UNCHECKED_BYTES:  # the fields may come from pages
                        walk.work.require(size)
        if content.has_payload and schema.payload_field is not None and not schema.on_json:
            row.payload = walk.load(row.key).get(schema.payload_field)
            size += size_of(row.payload)
        return size

    def _write(self, item: Any, key: bytes, walk: _Walk) -> bytes:
        written: bytes = walk.load(key).write(item, walk.work.require, self._at_once)
        walk.work.produce(0, text.REPLY_COPIES * len(written))
        return written

    def _whole(self, key: bytes, walk: _Walk) -> bytes:
        document = walk.load(key)
        written: bytes = document.text() if document.parsed_bytes else self._write(document.open()[0], key, walk)
        return b"[%b]" % written if self._in_arrays else written

    def _reader(self, column: Column, walk: _Walk) -> _Reader:
        source, indexed = column.source, self._index.fields.get(column.source)
        if source == KEY:
            return _Loaded
        if source in self._distances:
            return _present(self._distances[source].get)
        if indexed is None:
            if column.error is not None:
                raise module_error(column.error)
            if not self._index.schema.on_json:
                return self._hash_reader(source, walk, is_numeric=False)
            if not source.startswith(b"$"):
                return lambda _key: None
            path = parse_index_path(source, strict=True)
            walk.work.spend(path.steps)
            return self._json_reader(path, walk, in_arrays=self._in_arrays)
        attribute = indexed.field
        is_sortable = "SORTABLE" in attribute.flags
        if column.error is not None and (is_sortable or (attribute.kind == NUMERIC and attribute.path is None)):
            return _present(lambda key: indexed.sort_value(key, walk.load))
        if attribute.path is None:
            return self._hash_reader(attribute.identifier, walk, is_numeric=attribute.kind == NUMERIC)
        return self._json_reader(attribute.path, walk, in_arrays=self._in_arrays, is_sortable=is_sortable)

    def _hash_reader(self, name: bytes, walk: _Walk, *, is_numeric: bool) -> _Reader:
        def read(key: bytes) -> _Loaded | None:
            stored = None if name == self._index.schema.payload_field else walk.load(key).get(name)
            if is_numeric and (number := to_number(stored)) is not None:
                return _Loaded(number, stored if self._is_verbatim else None)
            return None if stored is None else _Loaded(stored)

        return read

    def _json_reader(self, path: Path, walk: _Walk, *, in_arrays: bool, is_sortable: bool = False) -> _Reader:
        """Steps read the first value at a path. From dialect 3 on, the reply has all, unless one is in the index."""

        def read(key: bytes) -> _Loaded | None:
            if not path.segments:
                return _Loaded(self._whole(key, walk))
            items = [location.value for location in path.find(walk.open(key), walk.work)]
            if not items or (items[0] is None and self._is_verbatim and not in_arrays):
                return None
            item, is_container = items[0], type(items[0]) in (list, dict)
            if type(item) is str:
                walk.work.produce(0, text.REPLY_COPIES * text.utf8_length(item))
            if not in_arrays or (is_sortable and len(items) == 1 and not is_container):
                if is_container:
                    return _Loaded(self._write(item, key, walk))
                is_exact = self._is_verbatim and type(item) in (int, float)
                return _Loaded(from_json(item), self._at_once(item) if is_exact else None)
            texts = [self._write(item, key, walk)]
            for other in items[1:]:
                texts.append(self._write(other, key, walk))
                walk.work.produce(1 + len(texts[-1]) // BYTES_PER_UNIT)
            return _Loaded(texts[0] if is_container else from_json(item), b"[%b]" % b",".join(texts))

        return read


def _present(value_of: Callable[[bytes], Value]) -> _Reader:
    return lambda key: None if (value := value_of(key)) is None else _Loaded(value)

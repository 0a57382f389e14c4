"""The secondary indexes of a database: those of JSON.INDEX, on paths within JSON documents, and those of FT.CREATE.

A database notifies its :class:`Collections` of each changed key during the command that changes it, and that update
cannot fail. Only the definitions are replicated and stored in snapshots. Each node derives the entries from the
documents, and builds a new index at its own pace (:mod:`raftkv.store.index_builds`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any, Final, NamedTuple, Self, TypeAlias

from xxhash import xxh3_64_intdigest

from raftkv.documents.document import Document
from raftkv.documents.evaluator import Segments, is_definite
from raftkv.documents.paths import Path, parse_index_path
from raftkv.errors import CommandError, LimitError
from raftkv.indexes.collection import NAME_BYTES_MAX, RANKS, Build, Collection, SortedIndex, is_indexable
from raftkv.indexes.search_definition import SearchDefinition
from raftkv.indexes.search_index import SearchIndex
from raftkv.serialization import encode_msgpack
from raftkv.work import UNLIMITED, WorkBudget

INDEXES_MAX: Final = 64
"""The maximum number of JSON indexes per database, and also of search indexes."""
UNCHANGED: Final = object()
"""Stands for the value of a key of which only the TTL has changed."""


class Definition(NamedTuple):
    """An index definition, as given to JSON.INDEX ADD."""

    collection: bytes
    prefix: bytes
    path: bytes

    @property
    def parts(self) -> list[bytes]:
        """The definition as snapshots and digests hold it."""
        return [*self]

    @property
    def memory_bytes(self) -> int:
        """An estimate of what the index takes without documents, mostly for its parsed path."""
        return 1400 + 60 * len(self.path) + len(self.collection) + len(self.prefix)

    @property
    def commands(self) -> list[list[bytes]]:
        """The commands that create the index."""
        return [[b"JSON.INDEX", b"ADD", self.collection, self.path, b"PREFIX", self.prefix]]


AnyDefinition: TypeAlias = Definition | SearchDefinition


class Index(SortedIndex):
    """A sorted index of the scalar values at one path, across the documents of a collection."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        self.path = path
        self.is_definite = is_definite(path.segments)

    def update_key(self, key: bytes, box: list[Any] | None) -> None:
        """Update the index entries of ``key``. ``box`` is a one-element list that holds the root of the key's current
        document, or None if the document was removed.
        """
        locations = () if box is None else self.path.find(box, WorkBudget(UNLIMITED, None))
        self.set_values(key, [location.value for location in locations if type(location.value) in RANKS])


class JsonCollection(Collection):
    """A collection of JSON.INDEX: the documents whose keys start with ``prefix``, with one index per path."""

    def __init__(self, name: bytes, prefix: bytes, paths: Iterable[Path] = ()) -> None:
        super().__init__(name, (prefix,), on_json=True)
        self.prefix = prefix
        self.indexes = [Index(path) for path in paths]

    @property
    def document_bytes(self) -> int:
        return super().document_bytes + sum([index.memory for index in self.indexes])

    @property
    def fingerprint(self) -> int:
        return xxh3_64_intdigest(encode_msgpack([self.name, self.prefix, [index.path.given for index in self.indexes]]))

    def index_on(self, segments: Segments) -> Index | None:
        """Return the index on a parsed path, regardless of how the path was spelled, or None."""
        return next((index for index in self.indexes if index.path.segments == segments), None)

    def update_key(self, key: bytes, value: Any) -> None:
        box = None
        if type(value) is Document:
            key, box = self._add_member(key), value.open()
        elif not self._remove_member(key):
            return
        for index in self.indexes:
            index.update_key(key, box)

    def emptied(self) -> Self:
        return type(self)(self.name, self.prefix, [index.path for index in self.indexes])


@dataclass(slots=True)
class Meter:
    """The bytes that writes to some keys have added to the indexes."""

    keys: frozenset[bytes]
    added_bytes: int = 0


class Collections:
    """The collections of one database. A collection of JSON.INDEX exists as long as it has at least one index."""

    def __init__(self) -> None:
        self.by_name: dict[bytes, JsonCollection] = {}
        self.search_indexes: dict[bytes, SearchIndex] = {}
        self.all: list[Collection] = []
        self.defers = False
        """Whether changed keys are left to the builds."""
        self._meters: list[Meter] = []
        self._synonym_bytes = 0
        self._prefixes: tuple[bytes, ...] = ()
        """The prefixes of all collections, used to skip unrelated keys quickly."""

    @property
    def memory(self) -> int:
        """The approximate size of all collections in bytes, excluding the documents."""
        return self._synonym_bytes + sum([collection.memory for collection in self.all])

    def update_keys(self, keys: Iterable[bytes], value_at: Callable[[bytes], Any]) -> None:
        """Update the indexes for keys that were modified or deleted. ``value_at`` may return UNCHANGED."""
        for key in keys:
            if key.startswith(self._prefixes) and (value := value_at(key)) is not UNCHANGED:
                for collection in self.all:
                    if not key.startswith(collection.prefixes):
                        continue
                    collection.changes += 1
                    if collection.build is not None and self._leave_to_restore(collection, collection.build, key):
                        continue
                    if self.defers:
                        collection.defer_key(key, exists=value is not None)
                    elif self._meters:
                        self._update_metered(collection, key, value)
                    else:
                        collection.update_key(key, value)
                    if collection.build is not None and not self.defers:
                        collection.build.deferred.pop(key, None)
                        self._defer_if_full(collection, key)

    def _leave_to_restore(self, collection: Collection, build: Build, key: bytes) -> bool:
        """Tell a restore of a changed key, and return whether that is enough. If it fails, the build lists all keys."""
        if build.restore is None:
            return False
        if build.restore.changed is not None:
            build.restore.changed.add(key)
        if self._meters or key in collection:
            return False
        collection.update_key(key, None)  # it may be listed as invalid
        return True

    def defer_excess(self, keys: list[bytes]) -> None:
        """Return keys that were added only to be measured to the builds that have no room for them."""
        for collection in self.all:
            for key in keys if collection.build is not None else ():
                self._defer_if_full(collection, key)

    def _defer_if_full(self, collection: Collection, key: bytes) -> None:
        build = collection.build
        assert build is not None
        is_excess = key in collection and collection.memory > build.bytes_max
        if is_excess and not any(key in meter.keys for meter in self._meters):
            collection.update_key(key, None)
            build.deferred[key] = None

    @contextmanager
    def metering(self, keys: Iterable[bytes]) -> Iterator[Meter]:
        """Count what the block's writes to ``keys`` add. Builds and writes to other keys do not count."""
        self._meters.append(Meter(frozenset(keys)))
        try:
            yield self._meters[-1]
        finally:
            self._meters.pop()

    def _update_metered(self, collection: Collection, key: bytes, value: Any) -> None:
        before = collection.document_bytes
        collection.update_key(key, value)
        if key in (meter := self._meters[-1]).keys:
            meter.added_bytes += collection.document_bytes - before

    def clear_entries(self) -> None:
        """Remove all index entries after a flush, keeping the definitions."""
        self.by_name = {name: collection.emptied() for name, collection in self.by_name.items()}
        self.search_indexes = {name: index.emptied() for name, index in self.search_indexes.items()}
        self._relist()

    def saved(self) -> Callable[[], None]:
        """Return a function that restores the present definitions. The keys that change meanwhile must then be updated."""
        by_name = [(collection, collection.indexes.copy()) for collection in self.by_name.values()]
        search = [(name, index, index.definition, index.schema) for name, index in self.search_indexes.items()]

        def restore() -> None:
            self.by_name, self.search_indexes = {}, {}
            for collection, indexes in by_name:
                self.by_name[collection.name] = collection
                if indexes != collection.indexes:  # an index that was dropped has missed changes
                    rebuilt = JsonCollection(collection.name, collection.prefix, [index.path for index in indexes])
                    self.by_name[collection.name], rebuilt.build = rebuilt, Build()
            for name, index, definition, schema in search:
                self.search_indexes[name], index.definition, index.schema = index, definition, schema
            self._relist()

        return restore

    def add(self, definition: AnyDefinition) -> bool:
        """Add an index that has yet to be built. Return False if it already exists. Raises CommandError."""
        collection = self._add_path(definition) if isinstance(definition, Definition) else self._add_search(definition)
        if collection is None:
            return False
        collection.build = replace(collection.build or Build(), slots=None, keys=[], examined=0, restore=None)
        self._relist()
        return True

    def _add_path(self, definition: Definition) -> Collection | None:
        path = parse_index_path(definition.path)
        if not is_indexable(path.segments):
            raise CommandError("the path of an index has only names, positions and *, as in $.orders[*].total")
        if max(len(definition.collection), len(definition.prefix)) > NAME_BYTES_MAX:
            raise LimitError(f"the name and the prefix of a collection have at most {NAME_BYTES_MAX} bytes")
        collection = self.by_name.get(definition.collection) or JsonCollection(definition.collection, definition.prefix)
        if collection.prefix != definition.prefix:
            raise CommandError(
                f"this collection has the prefix '{collection.prefix.decode(errors='replace')}'; use another name, or "
                "remove it with JSON.INDEX DEL"
            )
        if collection.index_on(path.segments) is not None:
            return None
        if sum([len(other.indexes) for other in self.by_name.values()]) >= INDEXES_MAX:
            raise LimitError(f"a database has at most {INDEXES_MAX} indexes; remove one with JSON.INDEX DEL")
        collection.indexes.append(Index(path))
        self.by_name[definition.collection] = collection
        return collection

    def _add_search(self, definition: SearchDefinition) -> Collection | None:
        index = SearchIndex(definition)
        if definition.name in self.search_indexes:
            return None
        if len(self.search_indexes) >= INDEXES_MAX:
            raise LimitError(f"a database has at most {INDEXES_MAX} search indexes; remove one with FT.DROPINDEX")
        self.search_indexes[definition.name] = index
        return index

    def redefine(self, definition: SearchDefinition) -> None:
        """Replace the definition of a search index. With other fields, it has yet to be built. Raises CommandError."""
        index = self.search_indexes[definition.name]
        if definition.layout == index.definition.layout:
            index.definition, index.schema = definition, index.schema._replace(synonyms=dict(definition.synonyms))
        else:
            index = self.search_indexes[definition.name] = SearchIndex(definition)
            index.build = Build()
        self._relist()

    def remove(self, name: bytes, path: Path | None) -> int:
        """Drop one JSON index of a collection, or all of them if ``path`` is None. Return the number dropped."""
        collection = self.by_name.get(name)
        if collection is None:
            return 0
        before = collection.indexes
        collection.indexes = [index for index in before if path is not None and index.path.segments != path.segments]
        if not collection.indexes:
            del self.by_name[name]
            self._relist()
        return len(before) - len(collection.indexes)

    def remove_search_index(self, name: bytes) -> None:
        """Drop a search index, which must exist."""
        del self.search_indexes[name]
        self._relist()

    def _relist(self) -> None:
        self.all = [*self.by_name.values(), *self.search_indexes.values()]
        self._prefixes = tuple(prefix for collection in self.all for prefix in collection.prefixes)
        self._synonym_bytes = sum([index.definition.synonym_bytes for index in self.search_indexes.values()])


def definitions_of(collections: Collections | None) -> list[AnyDefinition]:
    """Return all index definitions of a database, in an order in which they can be added again."""
    if collections is None:
        return []
    paths = [
        Definition(name, collection.prefix, index.path.given.encode())
        for name, collection in collections.by_name.items()
        for index in collection.indexes
    ]
    return [*paths, *(index.definition for _, index in sorted(collections.search_indexes.items()))]

"""Collections of JSON documents, and sorted secondary indexes on paths within them.

A database notifies its :class:`Collections` of each changed key during the command that changes it. Snapshots hold only
the index definitions; the entries are rebuilt from the documents. Index maintenance cannot fail and needs at most one
pass over a document, because an indexed path contains only names, array indexes and ``*``.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from typing import Any, Final, NamedTuple, TypeAlias

from raftkv.documents.budget import WorkBudget
from raftkv.documents.document import Document
from raftkv.documents.evaluator import Segments, is_definite
from raftkv.documents.paths import Path, parse_path
from raftkv.documents.sizes import shallow_size
from raftkv.errors import CommandError

INDEXES_MAX: Final = 64
"""The maximum number of indexes per database."""
NAME_BYTES_MAX: Final = 256
RANKS: Final[dict[type, int]] = {type(None): 0, bool: 1, int: 2, float: 2, str: 3}
"""The sort rank of each scalar type. Only values of equal rank are compared. Arrays and objects are not indexed."""

Entry: TypeAlias = tuple[int, Any, bytes]
"""An index entry: (type rank, value, key)."""

_MEMBER_BYTES, _INDEXED_BYTES, _ENTRY_BYTES = 48, 80, 80
"""The overhead, excluding keys and values, per document in a collection, per document in an index, and per
index entry.
"""


class Definition(NamedTuple):
    """An index definition, as given to JSON.INDEX ADD."""

    collection: bytes
    prefix: bytes
    path: bytes


def _sorted_list() -> Any:
    from sortedcontainers import SortedList  # few nodes ever need it

    return SortedList()


def _entries_bytes(entries: tuple[Entry, ...]) -> int:
    return _INDEXED_BYTES + sum([_ENTRY_BYTES + shallow_size(value) for _, value, _ in entries]) if entries else 0


def _entry(value: Any, key: bytes) -> Entry:
    # Normalize 1.0 to 1. Equal entries must have equal size, or memory use would depend on which was inserted first.
    return RANKS[type(value)], int(value) if type(value) is float and value.is_integer() else value, key


class Index:
    """A sorted index of the scalar values at one path, across the documents of a collection."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.is_definite = is_definite(path.segments)
        self.entries = _sorted_list()
        self.by_key: dict[bytes, tuple[Entry, ...]] = {}
        self.memory = 0

    def update_key(self, key: bytes, box: list[Any] | None) -> None:
        """Update the index entries of ``key``. ``box`` is a one-element list that holds the root of the key's current
        document, or None if the document was removed.
        """
        locations = () if box is None else self.path.find(box, WorkBudget(math.inf))
        new = dict.fromkeys([_entry(location.value, key) for location in locations if type(location.value) in RANKS])
        old = self.by_key.get(key, ())
        kept = []
        for entry in old:
            if entry in new:
                kept.append(entry)
                del new[entry]
            else:
                self.entries.remove(entry)
        if not new and len(kept) == len(old):
            return
        for entry in new:
            self.entries.add(entry)
        now = self.by_key[key] = (*kept, *new)
        if not now:
            del self.by_key[key]
        self.memory += _entries_bytes(now) - _entries_bytes(old)


class Collection:
    """The documents whose keys start with ``prefix``, together with their indexes."""

    def __init__(self, prefix: bytes, paths: Iterable[Path] = ()) -> None:
        self.prefix = prefix
        self.indexes = [Index(path) for path in paths]
        self.keys = _sorted_list()
        self._members: dict[bytes, bytes] = {}
        """The interned keys, so that all index entries of a document share one key object."""

    @property
    def memory(self) -> int:
        """The approximate size of the collection and its indexes in bytes, excluding the documents."""
        return _MEMBER_BYTES * len(self._members) + sum([index.memory for index in self.indexes])

    def index_on(self, segments: Segments) -> Index | None:
        """Return the index on a parsed path, regardless of how the path was spelled, or None."""
        return next((index for index in self.indexes if index.path.segments == segments), None)

    def update_key(self, key: bytes, value: Any) -> None:
        """Update the collection with the current value of ``key``, which may have any type or be None if deleted."""
        box = None
        if type(value) is Document:
            if key not in self._members:
                self.keys.add(key)
            key, box = self._members.setdefault(key, key), value.open()
        elif self._members.pop(key, None) is None:
            return
        else:
            self.keys.remove(key)
        for index in self.indexes:
            index.update_key(key, box)


class Collections:
    """The collections of one database, by name. A collection exists as long as it has at least one index."""

    def __init__(self) -> None:
        self.by_name: dict[bytes, Collection] = {}
        self._prefixes: tuple[bytes, ...] = ()
        """The prefixes of all collections, used to skip unrelated keys quickly."""

    @property
    def memory(self) -> int:
        """The approximate size of all collections in bytes, excluding the documents. It is the same on every
        replica.
        """
        return sum([collection.memory for collection in self.by_name.values()])

    def update_keys(self, keys: Iterable[bytes], value_at: Callable[[bytes], Any]) -> None:
        """Update the indexes for keys that were modified or deleted."""
        for key in keys:
            if key.startswith(self._prefixes):
                for collection in self.by_name.values():
                    if key.startswith(collection.prefix):
                        collection.update_key(key, value_at(key))

    def clear_entries(self) -> None:
        """Remove all index entries after a flush, keeping the definitions."""
        for name, collection in self.by_name.items():
            self.by_name[name] = Collection(collection.prefix, [index.path for index in collection.indexes])

    def add(self, definition: Definition, items: Iterable[tuple[bytes, Any]]) -> bool:
        """Build an index from all keys and values of the database. Return False if it already exists. Raises
        CommandError.
        """
        path = parse_path(definition.path)
        for selectors, descends in path.segments:
            if descends or len(selectors) > 1 or not isinstance(selectors[0], str | int | None):
                raise CommandError("the path of an index has only names, positions and *, as in $.orders[*].total")
        if max(len(definition.collection), len(definition.prefix)) > NAME_BYTES_MAX:
            raise CommandError(f"the name and the prefix of a collection have at most {NAME_BYTES_MAX} bytes")
        collection = self.by_name.get(definition.collection) or Collection(definition.prefix)
        if collection.prefix != definition.prefix:
            raise CommandError(
                f"this collection has the prefix '{collection.prefix.decode(errors='replace')}'; use another name, or "
                "remove it with JSON.INDEX DEL"
            )
        if collection.index_on(path.segments) is not None:
            return False
        if len(definitions_of(self)) >= INDEXES_MAX:
            raise CommandError(f"a database has at most {INDEXES_MAX} indexes; remove one with JSON.INDEX DEL")
        others, collection.indexes = collection.indexes, [Index(path)]
        for key, value in items:
            if key.startswith(definition.prefix):
                collection.update_key(key, value)
        collection.indexes[:0] = others
        self.by_name[definition.collection] = collection
        self._prefixes = tuple(collection.prefix for collection in self.by_name.values())
        return True

    def remove(self, name: bytes, path: Path | None) -> int:
        """Drop one index of a collection, or all of them if ``path`` is None. Return the number dropped."""
        collection = self.by_name.get(name)
        if collection is None:
            return 0
        before = collection.indexes
        collection.indexes = [index for index in before if path is not None and index.path.segments != path.segments]
        if not collection.indexes:
            del self.by_name[name]
            self._prefixes = tuple(collection.prefix for collection in self.by_name.values())
        return len(before) - len(collection.indexes)


def definitions_of(collections: Collections | None) -> list[Definition]:
    """Return all index definitions of a database, in an order in which they can be added again."""
    return [
        Definition(name, collection.prefix, index.path.given.encode())
        for name, collection in (() if collections is None else collections.by_name.items())
        for index in collection.indexes
    ]

"""Collections of documents, and sorted indexes over paths in them.

A database tells its :class:`Collections` of each key that changes, within the command that changes it. Only definitions
are in snapshots: entries follow from the documents. Keeping them cannot fail, and takes one pass over a document at most,
because the path of an index has nothing but names, positions and ``*``.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from typing import Any, Final, NamedTuple, TypeAlias

from raftkv.documents.document import Document
from raftkv.documents.paths import Path, path_of
from raftkv.documents.sizes import own_bytes
from raftkv.documents.walk import Segments, is_definite
from raftkv.documents.work import Work
from raftkv.errors import CommandError

INDEXES_MAX: Final = 64
"""In a database."""
NAME_BYTES_MAX: Final = 256
RANKS: Final[dict[type, int]] = {type(None): 0, bool: 1, int: 2, float: 2, str: 3}
"""Values of one rank can be compared. Arrays and objects have none, and are in no index."""

Entry: TypeAlias = tuple[int, Any, bytes]
"""Rank, value, key."""

_MEMBER_BYTES, _INDEXED_BYTES, _ENTRY_BYTES = 48, 80, 80
"""Beside keys and values: for a document in a collection, for it in an index, and for each of its values there."""


class Definition(NamedTuple):
    """Of an index, as JSON.INDEX ADD was told."""

    collection: bytes
    prefix: bytes
    path: bytes


def _sorted_list() -> Any:
    from sortedcontainers import SortedList  # few nodes ever need it

    return SortedList()


def _entries_bytes(entries: tuple[Entry, ...]) -> int:
    return _INDEXED_BYTES + sum([_ENTRY_BYTES + own_bytes(value) for _, value, _ in entries]) if entries else 0


def _entry(value: Any, key: bytes) -> Entry:
    # Equal entries must weigh the same, or memory would depend on which of 1 and 1.0 was there first.
    return RANKS[type(value)], int(value) if type(value) is float and value.is_integer() else value, key


class Index:
    """The values at one path."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.is_definite = is_definite(path.segments)
        self.entries = _sorted_list()
        self.by_key: dict[bytes, tuple[Entry, ...]] = {}
        self.memory = 0

    def note(self, key: bytes, box: list[Any] | None) -> None:
        """This is the document at ``key`` now; None: there is none."""
        places = () if box is None else self.path.find(box, Work(math.inf))
        new = dict.fromkeys([_entry(one.value, key) for one in places if type(one.value) in RANKS])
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
    """The documents whose keys begin with ``prefix``."""

    def __init__(self, prefix: bytes, paths: Iterable[Path] = ()) -> None:
        self.prefix = prefix
        self.indexes = [Index(path) for path in paths]
        self.keys = _sorted_list()
        self._members: dict[bytes, bytes] = {}
        """Each key as the one object that all its entries share."""

    @property
    def memory(self) -> int:
        """About how many bytes it takes, beside the documents."""
        return _MEMBER_BYTES * len(self._members) + sum([one.memory for one in self.indexes])

    def index_on(self, segments: Segments) -> Index | None:
        """However its path was spelled."""
        return next((one for one in self.indexes if one.path.segments == segments), None)

    def note(self, key: bytes, value: Any) -> None:
        """This is at ``key`` now, of whatever type; None: nothing."""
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
            index.note(key, box)


class Collections:
    """Of one database, by name. A collection is there for as long as it has an index."""

    def __init__(self) -> None:
        self.by_name: dict[bytes, Collection] = {}
        self._prefixes: tuple[bytes, ...] = ()
        """Other keys concern none of them."""

    @property
    def memory(self) -> int:
        """About how many bytes they take, beside the documents; the same on every replica."""
        return sum([one.memory for one in self.by_name.values()])

    def note_each(self, keys: Iterable[bytes], value_at: Callable[[bytes], Any]) -> None:
        """These keys have changed, or are gone."""
        for key in keys:
            if key.startswith(self._prefixes):
                for one in self.by_name.values():
                    if key.startswith(one.prefix):
                        one.note(key, value_at(key))

    def empty(self) -> None:
        """All keys are gone; the definitions stay."""
        for name, one in self.by_name.items():
            self.by_name[name] = Collection(one.prefix, [index.path for index in one.indexes])

    def add(self, wanted: Definition, items: Iterable[tuple[bytes, Any]]) -> bool:
        """Build an index from all keys and values of the database; False if it is there. Raises CommandError."""
        path = path_of(wanted.path)
        for selectors, descends in path.segments:
            if descends or len(selectors) > 1 or not isinstance(selectors[0], str | int | None):
                raise CommandError("the path of an index has only names, positions and *, as in $.orders[*].total")
        if max(len(wanted.collection), len(wanted.prefix)) > NAME_BYTES_MAX:
            raise CommandError(f"the name and the prefix of a collection have at most {NAME_BYTES_MAX} bytes")
        collection = self.by_name.get(wanted.collection) or Collection(wanted.prefix)
        if collection.prefix != wanted.prefix:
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
            if key.startswith(wanted.prefix):
                collection.note(key, value)
        collection.indexes[:0] = others
        self.by_name[wanted.collection] = collection
        self._prefixes = tuple(one.prefix for one in self.by_name.values())
        return True

    def remove(self, name: bytes, path: Path | None) -> int:
        """Drop one index of a collection, or all; how many there were."""
        collection = self.by_name.get(name)
        if collection is None:
            return 0
        before = collection.indexes
        collection.indexes = [one for one in before if path is not None and one.path.segments != path.segments]
        if not collection.indexes:
            del self.by_name[name]
            self._prefixes = tuple(one.prefix for one in self.by_name.values())
        return len(before) - len(collection.indexes)


def definitions_of(collections: Collections | None) -> list[Definition]:
    """All indexes of a database, in the order in which they can be added again."""
    return [
        Definition(name, one.prefix, index.path.given.encode())
        for name, one in (() if collections is None else collections.by_name.items())
        for index in one.indexes
    ]

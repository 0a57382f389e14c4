"""What the indexes of JSON.INDEX and FT.CREATE share: a set of documents, its build, and a sorted index of values."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any, ClassVar, Final, Protocol, Self, TypeAlias

from raftkv.documents.evaluator import Segments
from raftkv.fast.containers.json_trees import shallow_size

NAME_BYTES_MAX: Final = 256
RANKS: Final[dict[type, int]] = {type(None): 0, bool: 1, int: 2, float: 2, str: 3}
"""The sort rank of each scalar type. Only values of equal rank are compared. Arrays and objects are not indexed."""
INDEXED_BYTES: Final = 80
"""The overhead per document in an index."""

Entry: TypeAlias = tuple[int, Any, bytes]
"""An index entry: (type rank, value, key)."""

_MEMBER_BYTES, _ENTRY_BYTES = 48, 80
"""The overhead, excluding keys and values, per document in a collection and per index entry."""


class AfterAllKeys:
    """Sorts after every key, to find the end of a run of entries with equal values."""

    def __lt__(self, _key: object) -> bool:
        return False

    def __gt__(self, _key: object) -> bool:
        return True


def sorted_list() -> Any:
    """Return an empty SortedList."""
    from sortedcontainers import SortedList  # few nodes ever need it

    return SortedList()


def is_indexable(segments: Segments) -> bool:
    """Return whether a path has only names, array indexes and ``*``, and so takes at most one pass over a document."""
    return all(
        not descends and len(selectors) == 1 and isinstance(selectors[0], str | int | None)
        for selectors, descends in segments
    )


def _entries_bytes(entries: tuple[Entry, ...]) -> int:
    return INDEXED_BYTES + sum([_ENTRY_BYTES + shallow_size(value) for _, value, _ in entries]) if entries else 0


def _entry(value: Any, key: bytes) -> Entry:
    # Normalize 1.0 to 1. Equal entries must have equal size, or memory use would depend on which was inserted first.
    return RANKS[type(value)], int(value) if type(value) is float and value.is_integer() else value, key


class FreedInSteps:
    """An object whose attributes may be too large to free at once, however it loses its last reference."""

    discard: ClassVar[Callable[[list[Any]], None]] = list.clear
    """:mod:`raftkv.store.lazy_free`, which is in a higher layer, replaces this."""

    def __del__(self) -> None:
        parts = [*vars(self).values()]
        vars(self).clear()
        type(self).discard(parts)


class SortedIndex(FreedInSteps):
    """The scalar values of many documents, in order."""

    def __init__(self) -> None:
        self.entries = sorted_list()
        self.by_key: dict[bytes, tuple[Entry, ...]] = {}
        """The entries of each document, in the order of its values."""
        self.memory = 0

    def set_values(self, key: bytes, values: Iterable[Any]) -> None:
        """Replace the values of ``key``."""
        new = dict.fromkeys([_entry(value, key) for value in values])
        old = self.by_key.get(key, ())
        kept = {}
        for entry in old:
            if entry in new:
                kept[entry] = entry
            else:
                self.entries.remove(entry)
        for entry in new:
            if entry not in kept:
                self.entries.add(entry)
        now = tuple(map(kept.get, new, new))
        if now == old:
            return
        if now:
            self.by_key[key] = now
        else:
            del self.by_key[key]
        self.memory += _entries_bytes(now) - _entries_bytes(old)


class Restore(Protocol):
    """A shortcut for a build, which takes the entries from a cache (:mod:`raftkv.store.index_cache`)."""

    changed: set[bytes] | None
    """Collects the keys that are written once it has begun."""

    def advance(self, database: Any, collection: Collection) -> None:
        """Take a short step. The last one ends the build, or removes the restore from it after a failure."""


@dataclass(slots=True)
class Build:
    """This node's progress in adding the existing keys to a collection (:mod:`raftkv.store.index_builds`)."""

    slots: list[int] | None = None
    """The hash slots that remain to be listed. None until the build begins."""
    keys: list[bytes] = field(default_factory=list)
    """The keys that have been listed, but not yet added."""
    deferred: dict[bytes, None] = field(default_factory=dict)
    """The keys that were written since, and have no entries."""
    outdated: list[bytes] = field(default_factory=list)
    """The keys that may still have the entries of an earlier value. They are updated first, and need no free memory."""
    deferred_at_bytes: int = 0
    """The size of the collection when updates were last deferred."""
    bytes_max: float = math.inf
    """The size above which writes leave their keys to the build, because a short write can add a long document."""
    examined: int = 0
    is_paused: bool = False
    """Whether this node has no memory to continue."""
    restore: Restore | None = None
    """What is tried before any slot is listed."""


class Collection(FreedInSteps, ABC):
    """The JSON documents or hashes whose keys start with one of ``prefixes``, together with their indexes.

    What a collection holds for a key depends only on the key's value, so :meth:`update_key` can be repeated, and
    writes and a build can reach the keys in any order.
    """

    def __init__(self, name: bytes, prefixes: tuple[bytes, ...], *, on_json: bool) -> None:
        self.name = name
        self.prefixes = prefixes
        self.on_json = on_json
        self.keys = sorted_list()
        self.build: Build | None = None
        """Set while existing documents may be missing or outdated. Nothing replicated may then depend on them."""
        self.changes = 0
        """How many writes this node has seen, which tells when a cache is outdated."""
        self._members: dict[bytes, bytes] = {}
        """The interned keys, so that all index entries of a document share one key object."""

    def __contains__(self, key: bytes) -> bool:
        return key in self._members

    @property
    def document_bytes(self) -> int:
        """The part of :attr:`memory` that is a sum over the documents, each of which adds the same on every replica."""
        return _MEMBER_BYTES * len(self._members)

    @property
    def memory(self) -> int:
        """The approximate size of the collection and its indexes in bytes, excluding the documents."""
        return self.document_bytes

    @property
    def is_paused(self) -> bool:
        """Whether this node has paused the build at ``maxmemory``."""
        return self.build is not None and self.build.is_paused

    @property
    @abstractmethod
    def fingerprint(self) -> int:
        """A hash of the definition, by which the log refers to the collection."""

    def defer_key(self, key: bytes, *, exists: bool) -> None:
        """Leave the update of a changed key to the build, and start one if necessary."""
        build = self.build = self.build or Build(slots=[])
        if key in self:
            build.outdated.append(key)
        else:
            self.update_key(key, None)  # it may be listed as invalid
            if exists:
                build.deferred[key] = None
            else:
                build.deferred.pop(key, None)

    @abstractmethod
    def update_key(self, key: bytes, value: Any) -> None:
        """Update the collection with the current value of ``key``, which may have any type or be None if deleted."""

    @abstractmethod
    def emptied(self) -> Self:
        """Return a collection with the same definition and no documents."""

    def _add_member(self, key: bytes) -> bytes:
        """Add ``key`` if it is new, and return the interned key."""
        if key not in self._members:
            self.keys.add(key)
        return self._members.setdefault(key, key)

    def _remove_member(self, key: bytes) -> bool:
        """Remove ``key``, and return whether it was a member."""
        if self._members.pop(key, None) is None:
            return False
        self.keys.remove(key)
        return True

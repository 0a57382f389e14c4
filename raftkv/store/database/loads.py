"""Bounds the memory of the cold values that one request loads.

The tier makes room between commands, but one script, hook or merge can visit any number of keys. So every lookup that
loads a value is charged here, and beyond an allowance the earlier values return to disk first.

A running command may still edit a value that it has looked up. As for ``patch``, the reference count tells: a value
stays in memory while anything but its database refers to it. That misses a command which holds only a part of a value,
such as the root of a JSON document. So in a log entry, values with editable parts leave only between commands.
"""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Iterable
from functools import partial
from typing import Any, Final, Protocol

from raftkv.errors import LimitError
from raftkv.fast import ColdValue, HashValue, ListValue
from raftkv.store.cold import ColdStore
from raftkv.store.cold_memory import loaded_bytes

ALLOWANCE_BYTES: Final = 2 * 1024 * 1024
REQUEST_SHARE: Final = 8
"""One command may hold this fraction of the machine's memory in cold values. Its result or reply takes as much again."""
LOADS_PER_KEY_MAX: Final = 8
"""A value that one request has loaded this often stays in memory, so that a loop cannot read the disk without end.
Such values may take up to the store's ``request_bytes_max``.
"""
ADDED_BYTES_MIN: Final = 1024
"""A write that adds less leaves its value in memory until the request ends."""
_UNUSED_REFERENCES: Final = 2
"""Those of the database, and of the argument of ``getrefcount``. A short string has only the latter."""
_FLAT: Final[frozenset[type[Any]]] = frozenset({bytes, HashValue, ListValue})
"""The classes of strings, hashes and lists, whose parts are immutable."""


class Holder(Protocol):
    """A database with loaded values."""

    def stored(self, key: bytes) -> Any: ...

    def spill(self, store: ColdStore, keys: Iterable[bytes]) -> int: ...


def too_much_cold_data(limit: int) -> LimitError:
    """Return the error for a command that cannot run without loading more than ``limit`` bytes."""
    return LimitError(
        f"this command needs more than {limit} bytes of values from the disk tier at once, so it was not executed. "
        "Use fewer keys in one command, or give the node more memory",
        code="OOM",
    )


class ColdLoads:
    """The values that lookups have loaded since the last :meth:`reset`."""

    __slots__ = (
        "_counts",
        "_fresh_bytes",
        "_pinned_bytes",
        "_sizes",
        "_store",
        "allowance",
        "input_bytes",
        "total_bytes",
        "written_bytes",
    )

    def __init__(self) -> None:
        self.allowance = ALLOWANCE_BYTES
        self.input_bytes = 0
        """All that entries, scripts and moves of elements may have added to collections. It is never reset."""
        self.total_bytes = 0
        self.written_bytes = 0
        """What scripts have written since the tier last made room for them."""
        self._fresh_bytes = 0
        """The part of ``total_bytes`` since values last returned to disk."""
        self._pinned_bytes = 0
        self._store: ColdStore | None = None
        """Set once the allowance is exceeded, until the command ends."""
        self._sizes: dict[tuple[Holder, bytes], int] = {}
        self._counts: dict[bytes, int] = {}

    def reset(self) -> None:
        """Leave the loaded values to the tier, which spills them by their use like any others."""
        self.total_bytes = self._fresh_bytes = self._pinned_bytes = 0
        self._store = None
        self._sizes.clear()
        self._counts.clear()

    def charge(self, database: Holder, key: bytes, stub: ColdValue, *, is_local: bool) -> None:
        """Make room for a value that is about to be loaded.

        Outside the log, raises CommandError if the values in use exceed the store's ``request_bytes_max``. A logged
        command cannot be refused here, because other replicas have other cold values.
        """
        if self._fresh_bytes > self.allowance:
            self._store = stub.store
            self._spill_unused(stub.store, of_any_type=is_local)
            if is_local and sum(self._sizes.values()) > stub.store.request_bytes_max:
                raise too_much_cold_data(stub.store.request_bytes_max)
            self._fresh_bytes = 0
        size = loaded_bytes(stub)
        self.total_bytes += size
        self._fresh_bytes += size
        count = self._counts[key] = self._counts.get(key, 0) + 1
        if count >= LOADS_PER_KEY_MAX:
            if self._pinned_bytes < stub.store.request_bytes_max:
                self._pinned_bytes += size
                return
            if is_local:
                raise too_much_cold_data(stub.store.request_bytes_max)
        self._sizes[database, key] = size

    def between_commands(self) -> None:
        """Make room between the commands of a script, where no part of a value is in use."""
        if self._store is not None:
            self._spill_unused(self._store, of_any_type=True)
            self._store = None

    def added(self, database: Holder, key: bytes, size: int) -> None:
        """Let a value that a script has written leave with the loaded ones, since it may be a copy of them."""
        self.written_bytes += size
        self.input_bytes += size
        if self.total_bytes and size >= ADDED_BYTES_MIN and self._counts.get(key, 0) < LOADS_PER_KEY_MAX:
            self._sizes.setdefault((database, key), size)

    def element_moved(self, size: int) -> None:
        """Count an element that may have left a page, for the end of a list in memory."""
        self.total_bytes += size
        self.input_bytes += size

    def moved(self, source: Holder, key: bytes, target: Holder, new_key: bytes) -> None:
        """Follow a value to its new key."""
        if (size := self._sizes.pop((source, key), None)) is not None:
            self._sizes[target, new_key] = size

    def _spill_unused(self, store: ColdStore, *, of_any_type: bool) -> None:
        unused: dict[Holder, list[bytes]] = defaultdict(list)
        for database, key in [*self._sizes]:
            kind = type(database.stored(key))
            if kind in {type(None), ColdValue}:
                del self._sizes[database, key]
            elif (of_any_type or kind in _FLAT) and sys.getrefcount(database.stored(key)) <= _UNUSED_REFERENCES:
                del self._sizes[database, key]
                unused[database].append(key)
        for database, keys in unused.items():
            store.try_writing(partial(database.spill, store, keys))

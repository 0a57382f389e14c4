"""Bounds the memory of the cold values that one request loads.

The tier makes room between commands, but one script, hook or merge can visit any number of keys. So every lookup that
loads a value is charged here, and beyond an allowance the earlier values return to disk first.

A running command may still edit a value that it has looked up. As for ``patch``, the reference count tells: a value
stays in memory while anything but its database refers to it. **A command must therefore keep a reference to the value
itself, not only to a part of it, until it has reported its change.** The fuzzer runs with no allowance to check this.
"""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Iterable
from typing import Any, Final, Protocol

from raftkv.errors import CommandError
from raftkv.fast import ColdValue
from raftkv.store.cold import ColdStore
from raftkv.store.cold_memory import loaded_bytes

ALLOWANCE_BYTES: Final = 2 * 1024 * 1024
LOADS_PER_KEY_MAX: Final = 8
"""A value that one request has loaded this often stays in memory, so that a loop cannot read the disk without end."""


class Holder(Protocol):
    """A database with loaded values."""

    def stored(self, key: bytes) -> Any: ...

    def spill(self, store: ColdStore, keys: Iterable[bytes]) -> int: ...


def too_much_cold_data(limit: int) -> CommandError:
    """Return the error for a command that cannot run without loading more than ``limit`` bytes."""
    return CommandError(
        f"this command needs more than {limit} bytes of values from the disk tier at once, so it was not executed. "
        "Use fewer keys in one command, or give the node more memory",
        code="OOM",
    )


class ColdLoads:
    """The values that lookups have loaded since the last :meth:`reset`."""

    __slots__ = ("_counts", "_fresh_bytes", "_sizes", "allowance", "total_bytes")

    def __init__(self) -> None:
        self.allowance = ALLOWANCE_BYTES
        self.total_bytes = 0
        self._fresh_bytes = 0
        """The part of ``total_bytes`` since values last returned to disk."""
        self._sizes: dict[tuple[Holder, bytes], int] = {}
        self._counts: dict[bytes, int] = {}

    def reset(self) -> None:
        """Leave the loaded values to the tier, which spills them by their use like any others."""
        self.total_bytes = self._fresh_bytes = 0
        self._sizes.clear()
        self._counts.clear()

    def charge(self, database: Holder, key: bytes, stub: ColdValue, *, may_refuse: bool) -> None:
        """Make room for a value that is about to be loaded.

        With ``may_refuse``, raises CommandError if the values in use exceed the store's ``request_bytes_max``. A logged
        command cannot be refused here, because other replicas have other cold values.
        """
        if self._fresh_bytes > self.allowance:
            self._spill_unused(stub.store)
            if may_refuse and sum(self._sizes.values()) > stub.store.request_bytes_max:
                raise too_much_cold_data(stub.store.request_bytes_max)
            self._fresh_bytes = 0
        size = loaded_bytes(stub)
        self.total_bytes += size
        self._fresh_bytes += size
        count = self._counts[key] = self._counts.get(key, 0) + 1
        if count < LOADS_PER_KEY_MAX:
            self._sizes[database, key] = size

    def moved(self, source: Holder, key: bytes, target: Holder, new_key: bytes) -> None:
        """Follow a value to its new key."""
        if (size := self._sizes.pop((source, key), None)) is not None:
            self._sizes[target, new_key] = size

    def _spill_unused(self, store: ColdStore) -> None:
        unused: dict[Holder, list[bytes]] = defaultdict(list)
        for database, key in [*self._sizes]:
            if type(database.stored(key)) in {type(None), ColdValue}:
                del self._sizes[database, key]
            elif sys.getrefcount(database.stored(key)) == 2:  # the database and the argument
                del self._sizes[database, key]
                unused[database].append(key)
        for database, keys in unused.items():
            while True:
                try:
                    database.spill(store, keys)
                except BlockingIOError:
                    if store.wait is not None:
                        store.wait()
                        continue
                except OSError:
                    pass  # the values stay in memory, and the tier meets and reports the error when it next spills
                break

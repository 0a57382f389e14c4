"""Keeps every value of a keyspace cold, whatever its size, and checks the records that this leaves in the store."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from random import Random
from typing import Final

from chaos.fuzz.checks import CheckError, check_equal
from chaos.tier import MemoryEngine
from raftkv.fast import KeyTable
from raftkv.machine.machine import StateMachine
from raftkv.store.cold import CHECKSUM_BYTES, ColdStore, Placement, is_cold, paged_bytes
from raftkv.store.keyspace import Database, Keyspace
from raftkv.store.pages import PAGE_BYTES
from raftkv.store.spilling import Spiller
from raftkv.store.usage import KeyspaceUsage, MemoryUsage

_ALL: Final = 1 << 30
_PAGED_BYTES: Final = (_ALL, _ALL, 1, 300)
"""A small amount leaves elements in memory beside the pages."""


class _RecordingEngine(MemoryEngine):
    def __init__(self) -> None:
        super().__init__()
        self.ids_read: set[int] = set()

    def read(self, ids: Sequence[int], /) -> list[bytes]:
        self.ids_read.update(ids)
        return super().read(ids)


def _index_all_sizes(usage: MemoryUsage) -> None:
    usage.ledger.spill_bytes_min = 1


def _cold_items(buckets: Iterable[KeyTable]) -> dict[int, tuple[bytes, int]]:
    """Return the key and the kind of value of each record."""
    return {value.record: (key, value.kind) for bucket in buckets for key, value in bucket.items() if is_cold(value)}


class EagerTier:
    """Spills all values when asked to. As a :class:`raftkv.machine.tier.Tier`, it makes a machine load a snapshot with
    at most about ``resident_bytes`` in memory.

    With ``accounts``, memory is accounted for as in a server, and a value that was only read returns to its old record.
    With ``page_bytes``, collections that can have pages get some of that size, instead of being spilled whole.
    """

    def __init__(self, resident_bytes: int = 0, *, accounts: bool = False, page_bytes: int = 0) -> None:
        self.engine = _RecordingEngine()
        self.store = ColdStore(self.engine)
        self._pages, self._rng = page_bytes > 0, Random(page_bytes)  # noqa: S311 -- seeded on purpose
        self.store.pager.page_bytes = page_bytes or PAGE_BYTES
        self._resident_bytes = resident_bytes
        self._usage = KeyspaceUsage(Random(0), _index_all_sizes) if accounts else None  # noqa: S311 -- seeded on purpose
        self._expected: set[int] = set()
        self._slots: set[int] = set()
        self._keys: dict[int, bytes] = {}
        """The key of each record, as of the last :meth:`spill`."""

    def placement(self, _settings: object, /) -> Placement:
        return Placement(self.store, self._resident_bytes)

    def after_entry(self, machine: StateMachine, /) -> None:
        """Spill only in the middle of an entry. Afterwards the caller first inspects what the entry has loaded."""
        if machine.is_applying:
            self.spill(machine.keyspace)

    def spill(self, keyspace: Keyspace) -> None:
        """Spill every value that can be spilled, and delete the records of freed stubs.

        Raises CheckError unless the store then has exactly the records of the keyspace's stubs.
        """
        if self._usage is not None:
            reads = self.store.reads
            self._usage.refresh(keyspace.databases, keyspace.now_ms, spills=True, pages=True)
            check_equal("memory accounting reads cold values", reads, self.store.reads)
            if self._pages:  # first as a node chooses, by its accounting
                Spiller(self.store).spill(self._usage.databases.values(), self._rng.choice(_PAGED_BYTES))
        databases = [database for database in keyspace.databases if database.size or database.family]
        for database in databases:
            keys = [key for bucket in self._buckets(database) for key in bucket]
            for key in keys if self._pages and database.may_page else ():
                database.page_out(self.store, key, self._rng.choice(_PAGED_BYTES))
            database.spill(self.store, [key for key in keys if not paged_bytes(database.stored(key))])
        self.store.pager.flush()
        items: dict[int, tuple[bytes, int]] = {}
        for database in databases:
            # A branch also keeps the values that it began with, and accounts only for those that it does not share.
            items |= _cold_items(bucket for slot in self._slots for bucket in database.held_buckets(slot))
            if database.ledger is not None and self._usage is not None and not database.is_copy:
                resident = sum(not is_cold(value) for bucket in self._buckets(database) for value in bucket.values())
                check_equal("memory accounting has other keys", resident, len(database.ledger))
        self._keys = {record: key for record, (key, _) in items.items()}
        self.store.collect(_ALL)
        self.forget_reads()
        if lost := self._keys.keys() - self.engine.records.keys():
            raise CheckError("a record was deleted while its key was cold", repr(self._keys[min(lost)]))
        if keyspace.savepoint is not None:  # it holds the stubs of the keys that have changed
            return
        pages = self.store.pager.stubs
        if len(others := self.engine.records.keys() - self._keys.keys()) > pages:
            raise CheckError("a record outlives its key", repr(self.engine.records[min(others)][:100]))
        if pages and not any(database.family_paged(slot) for database in databases for slot in self._slots):
            raise CheckError("a page outlives its collection")
        stored_bytes = self.store.size + CHECKSUM_BYTES * sum(kind != 0 for _, kind in items.values())
        if (self.store.count - pages, stored_bytes) != (len(self._keys), sum(map(len, self.engine.records.values()))):
            raise CheckError("the totals of cold values are wrong")

    def _buckets(self, database: Database) -> list[KeyTable]:
        """Return slots that hold all keys. Cases use few slots, so those seen before are tried first."""
        if sum(map(len, map(database.bucket, self._slots))) != database.size:
            self._slots.update(database.used_slots())
        return [*filter(None, map(database.bucket, sorted(self._slots)))]

    def forget_reads(self, expected: Iterable[int] = ()) -> None:
        """Make :meth:`keys_read` start anew, and leave out the ``expected`` records."""
        self.engine.ids_read.clear()
        self._expected = set(expected)

    def keys_read(self) -> set[bytes]:
        """Return the keys whose values have been read from the store since the last :meth:`spill`."""
        # A newer record holds a value that the same request has already read, and returned to the store.
        return {self._keys[record] for record in (self.engine.ids_read & self._keys.keys()) - self._expected}

"""Moves the values of a database to disk and back (:mod:`raftkv.store.cold`). Neither is a change to a key."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Any

from raftkv.fast import ColdValue, KeyTable, holds_cold_values
from raftkv.store.cold import ColdStore, matches, pack, paged_bytes, read_through
from raftkv.store.database.sharing import SharingTables
from raftkv.store.paged_table import PagedTable
from raftkv.store.pages import Pageable
from raftkv.store.slots import key_slot
from raftkv.store.value_types.registry import BY_CLASS


class TieredTables(SharingTables):
    """Tables in which a stub may stand for a value."""

    __slots__ = ()

    def raw(self, key: bytes) -> Any:
        """Return the value at ``key``, even if the key has expired but is not yet removed. Do not edit it."""
        value = self._buckets[key_slot(key)].get(key) if self._buckets else None
        return self._load(key, value) if type(value) is ColdValue else value

    def items(self) -> Iterator[tuple[bytes, Any]]:
        """Return all keys and values, including expired ones as snapshots need, in the same order as :meth:`keys`.

        Cold values are read but stay cold, so a change to one of them would be lost.
        """
        return read_through(chain.from_iterable(map(KeyTable.items, filter(None, self._buckets))))

    def loaded_bucket(self, slot: int) -> dict[bytes, Any]:
        """Return the keys and values of a slot, with copies of the cold values in place of their stubs."""
        bucket = self.bucket(slot)
        return dict(read_through(bucket.items()) if holds_cold_values(bucket) else bucket.items())

    def spill(self, store: ColdStore, keys: Iterable[bytes]) -> int:
        """Move the values of ``keys`` to ``store``, skipping those that cannot move, and return how many moved. Raises
        the engine's OSError, with nothing changed.

        No running command may hold one of the values, because it could still change it in place.
        """
        ledger, stubs, values = self.ledger, [], []
        for key in keys:
            value, stub = self.stored(key), None if ledger is None else ledger.stub_of(key)
            # A container can change in place, so a missing call of touch() would lose a write without the digest.
            if stub is not None and stub.store is store and (type(value) is bytes or matches(stub, value)):
                stubs.append((key, stub))  # the value has not changed since it was loaded from this record
            elif (packed := pack(key, value)) is not None:
                values.append(packed)
        if values:
            stubs += zip([value.key for value in values], store.write(values), strict=True)
        for key, stub in stubs:
            if self.family:  # the memory is freed only once no database holds the value
                holders = self._replace_everywhere(key, self.stored(key), stub)
            else:
                self._buckets[key_slot(key)].put(key, stub)
                holders = [self]
            for holder in holders:
                if holder.ledger is not None:
                    holder.ledger.forget(key)
        return len(stubs)

    def page_out(self, store: ColdStore, key: bytes, wanted: int) -> int:
        """Move about ``wanted`` bytes of a collection into pages, and return the memory freed. See :attr:`may_page`."""
        value_type = BY_CLASS.get(type(self.stored(key)))  # None for a stub
        if value_type is None or (paged := value_type.pageable(self.stored(key))) is None:
            return 0
        if paged is not self.stored(key):
            self._replace_everywhere(key, self.stored(key), paged)
        freed = paged.page_out(store.pager, wanted)
        if freed and self.ledger is not None:
            self.ledger.pin(key)  # it no longer moves whole
        return freed

    @property
    def may_page(self) -> bool:
        """Whether elements may move between memory and pages now. An undo log refers to where they are."""
        return self._keyspace.savepoint is None

    @property
    def input_bytes(self) -> int:
        """See :attr:`ColdLoads.input_bytes`."""
        return self._keyspace.loads.input_bytes

    def family_paged(self, slot: int) -> list[Pageable]:
        """Like :meth:`family_stubs`, for the collections that have pages."""
        if self.family and self.family[0] is not self:
            return []
        values = chain.from_iterable(map(KeyTable.values, self.held_buckets(slot)))
        return [*{id(value): value for value in values if paged_bytes(value)}.values()]

    def unwrap_paged(self, slot: int) -> None:
        """Replace each paged hash, set or sorted set that is all in its head by that, which the fast path can serve."""
        for key, value in [*chain.from_iterable(map(KeyTable.items, self.held_buckets(slot)))]:
            if isinstance(value, PagedTable) and not value.paged_length:
                self._replace_everywhere(key, value, value.head)

    def install(self, key: bytes, stub: ColdValue, value: Any) -> bool:
        """Replace ``stub`` by the value that was read for it. Return False if ``key`` no longer holds that stub.

        Other databases keep a shared stub, or they would keep the value in memory after this one has dropped it.
        """
        slot = key_slot(key)
        if self.bucket(slot).get(key) is not stub:
            return False
        self._own_slot(slot).put(key, value)
        _count_loaded(self, key, stub, value)
        return True

    def family_stubs(self, slot: int) -> list[tuple[bytes, ColdValue]]:
        """Return the distinct stubs of a slot with their keys. The first database of a family answers for all of it."""
        if self.family and self.family[0] is not self:
            return []
        items = chain.from_iterable(map(KeyTable.items, filter(holds_cold_values, self.held_buckets(slot))))
        return [*dict.fromkeys(item for item in items if type(item[1]) is ColdValue)]

    def install_in_family(self, key: bytes, stub: ColdValue, value: Any) -> None:
        """Like :meth:`install`, but wherever the family holds ``stub``, so that its record is no longer needed."""
        if holders := self._replace_everywhere(key, stub, value):
            _count_loaded(holders[0], key, stub, value)

    def _load(self, key: bytes, stub: ColdValue) -> Any:
        self._keyspace.loads.charge(self, key, stub, is_local=self._keyspace.local)
        (value,) = stub.store.load((stub,))
        self.install(key, stub, value)
        return value


def _count_loaded(database: SharingTables, key: bytes, stub: ColdValue, value: Any) -> None:
    if (ledger := database.ledger) is not None:
        ledger.stored(key, value)
        if type(value) is not bytes:  # measuring it later would count as a change, which drops the stub
            ledger.resize(key, database.weigh(key, value))
            ledger.changed.discard(key)
        ledger.keep_stub(key, stub, stub.size)

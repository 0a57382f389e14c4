"""A canonical digest of the state, cached per hash slot.

Two replicas that applied the same entries have the same digest. Barring a 64-bit collision within a slot, equal digests
mean equal keys, types, values and expiry times in every database, including expired keys that are not yet removed. The
digest does not depend on how the state was reached: keys, hash fields and set members are sorted, sorted sets are
ordered by (score, member), and lists by position. The hashes of the elements of a large hash, set or sorted set are added
up instead, because it may not fit into memory.

Only slots that changed since the last call are rehashed, at about half a microsecond per 64-byte key. A branch takes the
digests of the slots that it still shares from its parent. :func:`scan` and
:meth:`StateDigest.window` ignore the cache, so they detect memory corruption and commands that forgot to call
:meth:`Database.touch`.

There are two forms. The first hashes the contents of short strings, so it has to read cold values. The second, which
replicas compare from cluster version 8 on, hashes a digest of each value, and a cold value's stub holds that digest.

A value that cannot be digested (:class:`raftkv.errors.BadValue`) contributes only its key. Only :func:`digest_of` and
:func:`slot_digest` raise for such a value.
"""

from __future__ import annotations

import struct
from array import array
from collections.abc import Callable, Iterable, Iterator
from itertools import repeat
from typing import Any, Final, TypeAlias

from xxhash import xxh3_64_intdigest, xxh3_128_digest, xxh3_128_hexdigest

from raftkv.errors import BAD_VALUES_MAX, BadValue, ColdReadError
from raftkv.fast import KeyTable
from raftkv.indexes.definitions import Definition, definitions_of
from raftkv.rules import versioned
from raftkv.store.cold import content_digest, read_through, value_digest
from raftkv.store.extensions import copied_databases, extensions_of
from raftkv.store.keyspace import DATABASES, Database, Keyspace
from raftkv.store.parts import hash_parts, little_endian
from raftkv.store.slots import SLOTS
from raftkv.store.value_types.json import JSON
from raftkv.store.value_types.registry import LONG_STRING_NUMBER, value_type_of

_LONG_BYTES: Final = 64 * 1024
"""Strings of at least this length are hashed separately, to avoid concatenating a slot into one huge copy."""
_Form: TypeAlias = Callable[[dict[bytes, Any], dict[bytes, int], bool], int]


# ------------------------------------------------------------------ one value
@versioned
def has_summed_digests(_keyspace: Keyspace) -> bool:
    """Return whether :meth:`ValueType.summed_digest` applies, which is passed on as ``sums``."""
    return True


def _sums_in(keyspace: Keyspace) -> bool:
    """Like :func:`has_summed_digests`, but a new node, which is empty and at version 1, loads no old rules."""
    return any(database.size for database in keyspace.databases) and has_summed_digests(keyspace)


def _kind_and_payload(value: Any, sums: bool) -> tuple[int, bytes]:
    """Return the type tag and the bytes that represent a value in the state digest.

    A short string represents itself. Any other value is represented by its 16-byte hash.
    """
    if type(value) is bytes:
        return (0, value) if len(value) < _LONG_BYTES else (LONG_STRING_NUMBER, xxh3_128_digest(value))
    return value_type_of(value).number, content_digest(value, sums)


# ------------------------------------------------------------------ one slot
def slot_digest(database: Database, slot: int, sums: bool = True) -> int:
    """Return the 64-bit digest of all keys in ``slot``, or 0 for an empty slot."""
    table = database.bucket(slot)
    return _bucket_digest(dict(table.items()), table.deadlines(), sums)


def _table_digest(table: KeyTable, sums: bool) -> int:
    return _tolerant_digest(dict(table.items()), table.deadlines(), sums) if table else 0


def _tolerant_digest(
    bucket: dict[bytes, Any],
    deadlines: dict[bytes, int],
    sums: bool,
    failed: dict[bytes, Exception] | None = None,
    form: _Form | None = None,
) -> int:
    """Return the digest of the keys and values in one hash slot, tolerating corrupt values.

    If hashing a value raises an exception, only the key's name is hashed, and the key is recorded in ``failed``.
    """
    try:
        return (form or _bucket_digest)(bucket, deadlines, sums)
    except (MemoryError, ColdReadError):
        raise  # not caused by the value, and not reproducible on other replicas
    except Exception as error:  # noqa: BLE001 -- a value corrupted by a bug may raise anything
        if len(bucket) > 1:
            each = (_tolerant_digest({key: bucket[key]}, deadlines, sums, failed, form) for key in sorted(bucket))
            return xxh3_64_intdigest(little_endian(array("Q", each)))
        (key,) = bucket
        if failed is not None and len(failed) < BAD_VALUES_MAX:
            failed[key] = error
        return xxh3_64_intdigest(key)


def _bucket_digest(bucket: dict[bytes, Any], deadlines: dict[bytes, int], sums: bool) -> int:
    if not bucket:
        return 0
    keys = sorted(bucket)
    values = [bucket[key] for key in keys]
    kinds = b""
    if set(map(type, values)) != {bytes} or max(map(len, values)) >= _LONG_BYTES:
        # Cold values are hashed as they are read, because one slot may hold more than fits into memory.
        tagged = [_kind_and_payload(value, sums) for _, value in read_through(enumerate(values))]
        kinds = bytes(kind for kind, _ in tagged) if any(kind for kind, _ in tagged) else b""
        values = [payload for _, payload in tagged]
    count = len(keys)
    head = struct.pack(f"<IB{2 * count}I", count, len(kinds) > 0, *map(len, keys), *map(len, values))
    return xxh3_64_intdigest(b"".join((head, kinds, *keys, *values, _expiry_bytes(deadlines, keys))))


def _digest_of_digests(bucket: dict[bytes, Any], deadlines: dict[bytes, int], sums: bool) -> int:
    keys = sorted(bucket)
    values = [bucket[key] for key in keys]
    if set(map(type, values)) == {bytes}:
        kinds, digests = bytes(len(values)), map(xxh3_64_intdigest, values)
    else:
        kinds = bytes([value_type_of(value).number for value in values])
        digests = map(value_digest, values, repeat(sums))
    head = struct.pack(f"<I{len(keys)}I{len(keys)}Q", len(keys), *map(len, keys), *digests)
    return xxh3_64_intdigest(b"".join((head, kinds, *keys, _expiry_bytes(deadlines, keys))))


def _expiry_bytes(expiries: dict[bytes, int], keys: list[bytes]) -> bytes:
    if not expiries:
        return b""
    found = [(number, expiries[key]) for number, key in enumerate(keys) if key in expiries]
    return b"".join(struct.pack("<Iq", number, at_ms) for number, at_ms in found)


# ------------------------------------------------------------------ the state
def _definition_parts(database: Database) -> Iterator[bytes]:
    for definition in definitions_of(database.collections):
        # The definitions of search indexes vary in length, so each is one part.
        yield from definition.parts if isinstance(definition, Definition) else [hash_parts(definition.parts)]


def _non_key_digest(keyspace: Keyspace, *, cached: bool = True) -> bytes:
    """Return a digest of the state other than keys, such as scripts and indexes, or empty bytes if there is none."""
    found = keyspace.library.digest()
    if len(keyspace.databases) > DATABASES:
        found += b"%d databases" % len(keyspace.databases)
    for index, database in enumerate(keyspace.databases if keyspace.may_hold(JSON) else ()):
        if database.collections is not None:
            found += hash_parts([bytes([index]), *_definition_parts(database)])
    for extension in extensions_of(keyspace):
        found += extension.name + (extension.checksum if cached else extension.digest()).to_bytes(8)
    return found


def _sources_first(keyspace: Keyspace) -> Iterator[tuple[int, Database, int | None]]:
    """Yield the number of each database, the database, and its source if it is a copy of one that has keys."""
    copies, databases = copied_databases(keyspace), keyspace.databases
    for index, database in enumerate(databases):
        if index not in copies:
            yield index, database, None
    for index, source in copies.items():
        yield index, databases[index], source if databases[source].size else None


class StateDigest:
    """The incremental digest of a keyspace. Use only one per keyspace, because it consumes
    :meth:`Database.take_dirty`.
    """

    def __init__(self, keyspace: Keyspace) -> None:
        """Create an empty cache of per-slot digests. Nothing is hashed yet, because that would stall a node that has
        just loaded a snapshot.
        """
        self._keyspace = keyspace
        self._slots: dict[int, array[int]] = {}
        self._sums = False

    def full(self) -> str:
        """Update the cache and return the digest of the whole state as 32 hex digits."""
        slots, sums = self._slots, _sums_in(self._keyspace)
        if sums != self._sums:
            slots.clear()
            self._sums = sums
        for index, database, source in _sources_first(self._keyspace):
            dirty = database.take_dirty()
            if not database.size:
                slots.pop(index, None)
                continue
            if index not in slots:
                # The database was empty before, so there are no cached slot digests to reuse.
                slots[index] = array("Q", bytes(8 * SLOTS))
                dirty = list(database.used_slots())
            cached = slots[index]
            if source is not None and dirty:
                differing = set(database.differing_slots(self._keyspace.databases[source]))
                for slot in dirty:
                    cached[slot] = slots[source][slot]
                dirty = [slot for slot in dirty if slot in differing]
            for slot in dirty:
                cached[slot] = _table_digest(database.bucket(slot), sums)
        parts = [struct.pack("<B", index) + little_endian(slots[index]) for index in sorted(slots)]
        return xxh3_128_hexdigest(b"".join([*parts, _non_key_digest(self._keyspace)]))

    def window(self, start: int, count: int) -> bytes:
        """Return a 16-byte digest of slots ``start .. start+count-1`` in all databases, bypassing the cache.

        Slot numbers wrap around, so a scrubber can simply keep counting.
        """
        slots = [(start + offset) % SLOTS for offset in range(min(count, SLOTS))]
        parts: list[bytes] = []
        for index, database in enumerate(self._keyspace.databases):
            if database.size:
                digests = array("Q", [_table_digest(database.bucket(slot), sums=False) for slot in slots])
                if any(digests):
                    parts += [struct.pack("<B", index), little_endian(digests)]
        return xxh3_128_digest(b"".join([*parts, _non_key_digest(self._keyspace)]))


def combine_windows(windows: Iterable[bytes]) -> bytes:
    """Combine several :meth:`StateDigest.window` digests, in order, into one 16-byte digest."""
    return xxh3_128_digest(b"".join(windows))


def scan(keyspace: Keyspace, bad: list[BadValue], *, by_value_digests: bool = False) -> bytes:
    """Return a 16-byte digest of all keys, bypassing the cache. Values that cannot be digested are added to ``bad``.

    ``by_value_digests`` selects the second form.

    This is meant for a forked child: it avoids copy-on-write of the pages that hold strings.
    """
    parts = [_non_key_digest(keyspace, cached=False)]
    form, sums = _digest_of_digests if by_value_digests else _bucket_digest, _sums_in(keyspace)
    by_database: dict[int, array[int]] = {}
    for index, database, source in _sources_first(keyspace):
        if database.size or database.expires_count:
            failed: dict[bytes, Exception] = {}
            slots: Iterable[int]
            if source is None:
                digests, slots = array("Q", bytes(8 * SLOTS)), database.used_slots()
            else:
                digests, slots = by_database[source][:], database.differing_slots(keyspace.databases[source])
            for slot in slots:
                table = database.bucket(slot)
                digests[slot] = _tolerant_digest(table.detach(), table.deadlines(), sums, failed, form) if table else 0
            by_database[index] = digests
            parts += [struct.pack("<Bqq", index, database.size, database.expires_count), little_endian(digests)]
            bad += [BadValue.of(index, key, error) for key, error in failed.items()][: BAD_VALUES_MAX - len(bad)]
    return hash_parts(parts)


def digest_of(keyspace: Keyspace) -> str:
    """Compute the same digest as :meth:`StateDigest.full` from the data alone, without a cache."""
    parts, sums = list[bytes](), _sums_in(keyspace)
    for index, database in enumerate(keyspace.databases):
        if database.size:
            digests = array("Q", bytes(8 * SLOTS))
            for slot in database.used_slots():
                digests[slot] = slot_digest(database, slot, sums)
            parts += [struct.pack("<B", index), little_endian(digests)]
    return xxh3_128_hexdigest(b"".join([*parts, _non_key_digest(keyspace)]))

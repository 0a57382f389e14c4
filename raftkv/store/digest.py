"""A canonical digest of the state, cached per hash slot.

Two replicas that applied the same entries have the same digest. Barring a 64-bit collision within a slot, equal digests
mean equal keys, types, values and expiry times in every database, including expired keys that are not yet removed. The
digest does not depend on how the state was reached: keys, hash fields and set members are sorted, sorted sets are
ordered by (score, member), and lists by position.

Only slots that changed since the last call are rehashed, at about half a microsecond per 64-byte key. :func:`scan` and
:meth:`StateDigest.window` ignore the cache, so they detect memory corruption and commands that forgot to call
:meth:`Database.touch`.

A value that cannot be digested (:class:`raftkv.errors.BadValue`) contributes only its key. Only :func:`digest_of` and
:func:`slot_digest` raise for such a value.
"""

from __future__ import annotations

import struct
import sys
from array import array
from collections.abc import Iterable
from itertools import chain
from typing import Any, Final

from xxhash import xxh3_64_intdigest, xxh3_128_digest, xxh3_128_hexdigest

from raftkv.documents.indexes import definitions_of
from raftkv.errors import BAD_VALUES_MAX, BadValue
from raftkv.store.dump import copy_without_refcounts
from raftkv.store.keyspace import Database, Keyspace
from raftkv.store.slots import SLOTS
from raftkv.store.value_types.json import JSON
from raftkv.store.value_types.registry import LONG_STRING_NUMBER, value_type_of

_LONG_BYTES: Final = 64 * 1024
"""Strings of at least this length are hashed separately, to avoid concatenating a slot into one huge copy."""


# ------------------------------------------------------------------ one value
def _digest_parts(parts: list[bytes]) -> bytes:
    """Hash a list of byte strings. The lengths are hashed too, so that different lists never yield the same input."""
    lengths = struct.pack(f"<{len(parts)}Q", *map(len, parts))
    return xxh3_128_digest(lengths + b"".join(parts))


def _kind_and_payload(value: Any) -> tuple[int, bytes]:
    """Return the type tag and the bytes that represent a value in the state digest.

    A short string represents itself. Any other value is represented by its 16-byte hash.
    """
    if type(value) is bytes:
        return (0, value) if len(value) < _LONG_BYTES else (LONG_STRING_NUMBER, xxh3_128_digest(value))
    kind = value_type_of(value)
    return kind.number, _digest_parts(list(kind.digest_parts(value)))


# ------------------------------------------------------------------ one slot
def slot_digest(database: Database, slot: int) -> int:
    """Return the 64-bit digest of all keys in ``slot``, or 0 for an empty slot."""
    return _bucket_digest(database, database.bucket(slot))


def _tolerant_digest(database: Database, bucket: dict[bytes, Any], failed: dict[bytes, Exception] | None = None) -> int:
    """Return the digest of the keys and values in one hash slot, tolerating corrupt values.

    If hashing a value raises an exception, only the key's name is hashed, and the key is recorded in ``failed``.
    """
    try:
        return _bucket_digest(database, bucket)
    except MemoryError:
        raise  # not caused by the value, and not reproducible on other replicas
    except Exception as error:  # noqa: BLE001 -- a value corrupted by a bug may raise anything
        if len(bucket) > 1:
            each = (_tolerant_digest(database, {key: bucket[key]}, failed) for key in sorted(bucket))
            return xxh3_64_intdigest(_little_endian(array("Q", each)))
        (key,) = bucket
        if failed is not None and len(failed) < BAD_VALUES_MAX:
            failed[key] = error
        return xxh3_64_intdigest(key)


def _bucket_digest(database: Database, bucket: dict[bytes, Any]) -> int:
    if not bucket:
        return 0
    keys = sorted(bucket)
    values = [bucket[key] for key in keys]
    kinds = b""
    if set(map(type, values)) != {bytes} or max(map(len, values)) >= _LONG_BYTES:
        tagged = [_kind_and_payload(value) for value in values]
        kinds = bytes(kind for kind, _ in tagged)
        values = [payload for _, payload in tagged]
    count = len(keys)
    head = struct.pack(f"<IB{2 * count}I", count, len(kinds) > 0, *map(len, keys), *map(len, values))
    return xxh3_64_intdigest(b"".join((head, kinds, *keys, *values, _expiry_bytes(database, keys))))


def _expiry_bytes(database: Database, keys: list[bytes]) -> bytes:
    expiries = database.expiries
    if not expiries:
        return b""
    found = [(number, expiries[key]) for number, key in enumerate(keys) if key in expiries]
    return b"".join(struct.pack("<Iq", number, at_ms) for number, at_ms in found)


# ------------------------------------------------------------------ the state
def _non_key_digest(keyspace: Keyspace) -> bytes:
    """Return a digest of the scripts, functions and index definitions, or empty bytes if there are none."""
    found = keyspace.library.digest()
    for index, database in enumerate(keyspace.databases if keyspace.may_hold(JSON) else ()):
        if database.collections is not None:
            found += _digest_parts([bytes([index]), *chain.from_iterable(definitions_of(database.collections))])
    return found


class StateDigest:
    """The incremental digest of a keyspace. Use only one per keyspace, because it consumes
    :meth:`Database.take_dirty`.
    """

    def __init__(self, keyspace: Keyspace) -> None:
        """Create an empty cache of per-slot digests. Nothing is hashed yet, because that would stall a node that has
        just loaded a snapshot.
        """
        self._keyspace = keyspace
        self._slots: list[array[int] | None] = [None] * len(keyspace.databases)

    def full(self) -> str:
        """Update the cache and return the digest of the whole state as 32 hex digits."""
        parts: list[bytes] = []
        for index, database in enumerate(self._keyspace.databases):
            dirty = database.take_dirty()
            cached = self._slots[index]
            if not database.size:
                self._slots[index] = None
                continue
            if cached is None:
                # The database was empty before, so there are no cached slot digests to reuse.
                self._slots[index] = cached = array("Q", bytes(8 * SLOTS))
                dirty = list(database.used_slots())
            for slot in dirty:
                cached[slot] = _tolerant_digest(database, database.bucket(slot))
            parts += [struct.pack("<B", index), _little_endian(cached)]
        return xxh3_128_hexdigest(b"".join([*parts, _non_key_digest(self._keyspace)]))

    def window(self, start: int, count: int) -> bytes:
        """Return a 16-byte digest of slots ``start .. start+count-1`` in all databases, bypassing the cache.

        Slot numbers wrap around, so a scrubber can simply keep counting.
        """
        slots = [(start + offset) % SLOTS for offset in range(min(count, SLOTS))]
        parts: list[bytes] = []
        for index, database in enumerate(self._keyspace.databases):
            if database.size:
                digests = array("Q", [_tolerant_digest(database, database.bucket(slot)) for slot in slots])
                if any(digests):
                    parts += [struct.pack("<B", index), _little_endian(digests)]
        return xxh3_128_digest(b"".join([*parts, _non_key_digest(self._keyspace)]))


def combine_windows(windows: Iterable[bytes]) -> bytes:
    """Combine several :meth:`StateDigest.window` digests, in order, into one 16-byte digest."""
    return xxh3_128_digest(b"".join(windows))


def scan(keyspace: Keyspace, bad: list[BadValue]) -> bytes:
    """Return a 16-byte digest of all keys, bypassing the cache. Values that cannot be digested are added to ``bad``.

    This is meant for a forked child: it avoids copy-on-write of the pages that hold strings.
    """
    parts = [_non_key_digest(keyspace)]
    for index, database in enumerate(keyspace.databases):
        if database.size or database.expires_count:
            failed: dict[bytes, Exception] = {}
            digests = array("Q", bytes(8 * SLOTS))
            for slot in database.used_slots():
                digests[slot] = _tolerant_digest(database, copy_without_refcounts(database.bucket(slot)), failed)
            parts += [struct.pack("<Bqq", index, database.size, database.expires_count), _little_endian(digests)]
            bad += [BadValue.of(index, key, error) for key, error in failed.items()][: BAD_VALUES_MAX - len(bad)]
    return _digest_parts(parts)


def _little_endian(numbers: array[int]) -> bytes:
    if sys.byteorder == "big":
        numbers = array("Q", numbers)
        numbers.byteswap()
    return numbers.tobytes()


def digest_of(keyspace: Keyspace) -> str:
    """Compute the same digest as :meth:`StateDigest.full` from the data alone, without a cache."""
    parts: list[bytes] = []
    for index, database in enumerate(keyspace.databases):
        if database.size:
            digests = array("Q", bytes(8 * SLOTS))
            for slot in database.used_slots():
                digests[slot] = slot_digest(database, slot)
            parts += [struct.pack("<B", index), _little_endian(digests)]
    return xxh3_128_hexdigest(b"".join([*parts, _non_key_digest(keyspace)]))

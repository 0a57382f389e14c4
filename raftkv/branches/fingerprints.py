"""Fingerprints: small stand-ins for the value and deadline of a key, which is all that a merge compares.

A fingerprint holds the value digest that replicas also compare. So it is the same whether the value is shared, private
or cold, and it ignores the order of set members and hash fields. Whatever has expired counts as absent.

With tiering, a list, stream or time series may take too long to read. Its fingerprint then has no digest and matches no
other, so the key counts as changed on both sides.
"""

from __future__ import annotations

from typing import Any, Final

import msgspec

from raftkv.rules import versioned
from raftkv.store.cold import RECORD_BYTES_MAX, is_cold, value_digest
from raftkv.store.digest import has_summed_digests
from raftkv.store.expiring_hash import ExpiringHash, shifted_deadline
from raftkv.store.keyspace import Database, Keyspace
from raftkv.store.value_types.expiring_hashes import EXPIRING_HASH
from raftkv.store.value_types.hashes import HASH
from raftkv.store.value_types.lists import LIST
from raftkv.store.value_types.registry import value_type_of
from raftkv.store.value_types.streams import STREAM
from raftkv.store.value_types.tables import TableType
from raftkv.store.value_types.timeseries import TIME_SERIES

_SUMMED: Final = 256
"""Is added to the type's number in a fingerprint that was taken with summed digests."""
_UNREAD: Final = 512
"""Is added too if the value was not read."""
_READ_BYTES_MIN: Final = 2 * RECORD_BYTES_MAX
"""A value of this size is always read. That covers all that can be cold, whose stubs do not know the size."""


class Fingerprint(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The state of an existing key. Compare two that were taken at the same time with :func:`is_same`."""

    type_number: int
    digest: int
    expires_ms: int | None

    @property
    def is_unread(self) -> bool:
        return self.type_number >= _UNREAD


def is_same(one: Fingerprint | None, other: Fingerprint | None) -> bool:
    """Return whether two states are known to be equal."""
    return one == other and (one is None or not one.is_unread)


class KeptFingerprint(Fingerprint, frozen=True, gc=False):
    """A fingerprint that can be brought forward to a later time."""

    expiring_hash: bytes = b""
    """The packed value if it is a hash with field TTLs, whose digest changes as its fields expire."""

    @classmethod
    def of(cls, keyspace: Keyspace, value: Any, expires_ms: int | None) -> KeptFingerprint | None:
        """Like :func:`fingerprint`, for keeping."""
        found = fingerprint(keyspace, value, expires_ms)
        if found is None:
            return None
        packed = _pack_hash(keyspace, value) if type(value) is ExpiringHash else b""
        return cls(found.type_number, found.digest, expires_ms, packed)

    def shifted(self, shift_ms: int) -> KeptFingerprint:
        """Return the fingerprint of the same value with ``shift_ms`` added to its deadlines."""
        digest, packed = self.digest, self.expiring_hash
        if packed and shift_ms:
            value = (kept := EXPIRING_HASH.unpack(packed)).shifted(shift_ms)
            digest, packed = value_digest(value) if value_digest(kept) == digest else digest, EXPIRING_HASH.pack(value)
        expires_ms = self.expires_ms and shifted_deadline(self.expires_ms, shift_ms)
        return KeptFingerprint(self.type_number, digest, expires_ms, packed)

    def current(self, keyspace: Keyspace) -> Fingerprint | None:
        """Return the fingerprint that the key would have now if no command had changed it."""
        if self.expiring_hash:
            return fingerprint(keyspace, EXPIRING_HASH.unpack(self.expiring_hash), self.expires_ms, self)
        if _has_passed(keyspace, self.expires_ms):
            return None
        return Fingerprint(self.type_number, self.digest, self.expires_ms)

    @versioned
    def is_outlived(self, keyspace: Keyspace, database: Database, key: bytes) -> bool:
        """Return whether ``database`` holds the key, or one of its fields, beyond the deadline that it had here."""
        if _has_passed(keyspace, self.expires_ms):
            return key in database
        if not self.expiring_hash or key not in database:
            return False
        kept = EXPIRING_HASH.unpack(self.expiring_hash)
        # Below cluster version 10, the mere expiry of a field made a row. Its digest leaves that field out.
        if not _has_passed(keyspace, kept.first_ms) or value_digest(kept) != self.digest:
            return False
        if not kept.has_live_fields(keyspace.now_ms):
            return True
        value = database.without_expired_fields(database.raw(key))
        fields = value.fields if type(value) is ExpiringHash else value
        expired = (name for name, at_ms in kept.deadlines.items() if at_ms <= keyspace.now_ms)
        return isinstance(fields, HASH.value_class | HASH.paged_class) and any(name in fields for name in expired)


@versioned
def _pack_hash(keyspace: Keyspace, value: ExpiringHash) -> bytes:
    live = value.without_expired(keyspace.now_ms)  # the views of replicas differ in their expired fields
    return EXPIRING_HASH.pack(live) if type(live) is ExpiringHash else b""


def fingerprint(
    keyspace: Keyspace, value: Any, expires_ms: int | None, like: Fingerprint | None = None
) -> Fingerprint | None:
    """Return the fingerprint of a stored value or stub at the keyspace's time, or None if it is missing or expired.

    It can be compared with ``like``, even if that was taken under an earlier cluster version.
    """
    if value is None or _has_passed(keyspace, expires_ms):
        return None
    if type(value) is ExpiringHash and _has_passed(keyspace, value.first_ms):
        keyspace.observe_expiry(value.last_expiry_ms(keyspace.now_ms))
        if not value.has_live_fields(keyspace.now_ms):
            return None
        value = value.without_expired(keyspace.now_ms)
    if _is_too_long(keyspace, value):
        return Fingerprint(value_type_of(value).number + _SUMMED + _UNREAD, 0, expires_ms)
    sums = has_summed_digests(keyspace) and (like is None or like.type_number >= _SUMMED or _is_huge(keyspace, value))
    return Fingerprint(value_type_of(value).number + _SUMMED * sums, value_digest(value, sums), expires_ms)


def _is_too_long(keyspace: Keyspace, value: Any) -> bool:
    """Return whether a digest would have to read more than one command may examine, wherever the elements are."""
    limits, kind = keyspace.job_limits, value_type_of(value)
    if limits is None or not limits.command_bytes_max or is_cold(value) or kind not in (LIST, STREAM, TIME_SERIES):
        return False
    return has_summed_digests(keyspace) and kind.element_bytes(value) > max(limits.command_bytes_max, _READ_BYTES_MIN)


def _is_huge(keyspace: Keyspace, value: Any) -> bool:
    """Return whether a value may be too large for the earlier digest, which sorts it. It then counts as changed."""
    limits, kind = keyspace.job_limits, value_type_of(value)
    if limits is None or not limits.command_bytes_max or is_cold(value) or not isinstance(kind, TableType):
        return False
    return kind.string_bytes(value) > max(limits.request_bytes_max, RECORD_BYTES_MAX)


def _has_passed(keyspace: Keyspace, at_ms: int | None) -> bool:
    if at_ms is None or at_ms > keyspace.now_ms:
        return False
    keyspace.observe_expiry(at_ms)  # a read's clock may be ahead of the log's
    return True

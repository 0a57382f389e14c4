"""The table of value types, which declares how each type is serialized in snapshots and hashed in digests.

A new type also needs an entry in the RDB writer (:mod:`raftkv.store.rdb.writer`), OBJECT and MEMORY
(:mod:`raftkv.commands.introspection`), the conversion of keys to commands (:mod:`raftkv.store.rdb.rebuild`) and memory
measurement (:mod:`raftkv.store.memory`).
"""

from __future__ import annotations

import struct
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from itertools import chain
from typing import Any, Final

from raftkv.documents.document import TYPE_NAME, Document
from raftkv.store.parts import pack_parts, unpack_parts
from raftkv.store.sets import IndexedSet
from raftkv.store.stream import Stream
from raftkv.store.zset import ZSet


@dataclass(frozen=True, slots=True)
class ValueType:
    """The declaration of one value type."""

    name: str
    """The name that TYPE reports."""
    number: int
    """The type's tag in snapshots and digests. It must never change or be reused."""
    type: type[Any]
    pack: Callable[[Any], bytes]
    """Serializes a value for a snapshot, including all state that later replies depend on."""
    unpack: Callable[[bytes], Any]
    """Deserializes a value. Corrupt data may raise InvariantError, ValueError or struct.error."""
    digest_parts: Callable[[Any], Iterable[bytes]]
    """Returns byte strings for the digest. They are the same for equal values, regardless of history."""


# ------------------------------------------------------------------ hashes and sorted sets
def _unpack_hash(raw: bytes) -> dict[bytes, bytes]:
    parts = unpack_parts(raw)[0]
    return dict(zip(parts[::2], parts[1::2], strict=True))


def _hash_digest_parts(value: dict[bytes, bytes]) -> list[bytes]:
    return [part for field in sorted(value) for part in (field, value[field])]


def _pack_zset(value: ZSet) -> bytes:
    # Write in dict order rather than score order, so that the loaded dict matches the original.
    scores = value.scores
    return pack_parts(list(scores)) + struct.pack(f"<{len(scores)}d", *scores.values())


def _unpack_zset(raw: bytes) -> ZSet:
    members, at = unpack_parts(raw)
    return ZSet(zip(members, struct.unpack_from(f"<{len(members)}d", raw, at), strict=True))


def _zset_digest_parts(value: ZSet) -> list[bytes]:
    entries = list(value.items())
    scores = struct.pack(f"<{len(entries)}d", *[score for _, score in entries])
    return [scores, *[member for member, _ in entries]]


# ------------------------------------------------------------------ the table
VALUE_TYPES: Final = (
    ValueType("string", 0, bytes, pack=bytes, unpack=bytes, digest_parts=lambda value: [value]),
    ValueType(
        "list",
        1,
        deque,
        digest_parts=list,
        pack=lambda value: pack_parts(list(value)),
        unpack=lambda raw: deque(unpack_parts(raw)[0]),
    ),
    ValueType(
        "hash",
        2,
        dict,
        digest_parts=_hash_digest_parts,
        pack=lambda value: pack_parts(list(chain.from_iterable(value.items()))),
        unpack=_unpack_hash,
    ),
    ValueType(
        "set",
        3,
        IndexedSet,
        digest_parts=sorted,
        pack=lambda value: pack_parts(list(value)),
        unpack=lambda raw: IndexedSet.from_members(unpack_parts(raw)[0]),
    ),
    ValueType("zset", 4, ZSet, digest_parts=_zset_digest_parts, pack=_pack_zset, unpack=_unpack_zset),
    # 5 is reserved for long strings in digests.
    ValueType("stream", 6, Stream, digest_parts=Stream.digest_parts, pack=Stream.pack, unpack=Stream.unpack),
    ValueType(
        TYPE_NAME, 7, Document, digest_parts=lambda value: [value.pack()], pack=Document.pack, unpack=Document.unpack
    ),
)

_BY_TYPE: Final = {kind.type: kind for kind in VALUE_TYPES}
BY_NUMBER: Final = {kind.number: kind for kind in VALUE_TYPES}


def value_type_of(value: Any) -> ValueType:
    """Return the declaration of ``value``'s type. Direct subclasses, which eventual databases use, are recognized."""
    return _BY_TYPE.get(type(value)) or _BY_TYPE[type(value).__mro__[1]]

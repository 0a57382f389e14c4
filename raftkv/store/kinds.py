"""The types of values, each declared once: what snapshots and digests have to know of it.

What else depends on the type has a row for each of them, too: RDB files (:mod:`raftkv.store.rdb`), OBJECT and MEMORY
(:mod:`raftkv.commands.introspection`), commands that make a key again (:mod:`raftkv.store.rebuild`), the memory that it
takes (:mod:`raftkv.store.weights`).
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
class Kind:
    """One type of values."""

    name: str
    """As TYPE answers."""
    number: int
    """In snapshots, and in digests: it stays, and no other type ever gets it."""
    type: type[Any]
    pack: Callable[[Any], bytes]
    """The value in a snapshot, with all that later replies depend on."""
    unpack: Callable[[bytes], Any]
    """Raises what damaged bytes make it raise: InvariantError, ValueError, struct.error."""
    digested: Callable[[Any], Iterable[bytes]]
    """Byte strings that are the same for equal values, however these came to be."""


# ------------------------------------------------------------------ hashes and sorted sets
def _unpack_hash(raw: bytes) -> dict[bytes, bytes]:
    parts = unpack_parts(raw)[0]
    return dict(zip(parts[::2], parts[1::2], strict=True))


def _digested_hash(value: dict[bytes, bytes]) -> list[bytes]:
    return [part for field in sorted(value) for part in (field, value[field])]


def _pack_zset(value: ZSet) -> bytes:
    # In the order of the mapping, not of the scores: the mapping is what the loaded value must equal.
    scores = value.scores
    return pack_parts(list(scores)) + struct.pack(f"<{len(scores)}d", *scores.values())


def _unpack_zset(raw: bytes) -> ZSet:
    members, at = unpack_parts(raw)
    return ZSet(zip(members, struct.unpack_from(f"<{len(members)}d", raw, at), strict=True))


def _digested_zset(value: ZSet) -> list[bytes]:
    entries = list(value.items())
    scores = struct.pack(f"<{len(entries)}d", *[score for _, score in entries])
    return [scores, *[member for member, _ in entries]]


# ------------------------------------------------------------------ the table
KINDS: Final = (
    Kind("string", 0, bytes, pack=bytes, unpack=bytes, digested=lambda value: [value]),
    Kind(
        "list", 1, deque, digested=list,
        pack=lambda value: pack_parts(list(value)), unpack=lambda raw: deque(unpack_parts(raw)[0]),
    ),
    Kind(
        "hash", 2, dict, digested=_digested_hash,
        pack=lambda value: pack_parts(list(chain.from_iterable(value.items()))), unpack=_unpack_hash,
    ),
    Kind(
        "set", 3, IndexedSet, digested=sorted,
        pack=lambda value: pack_parts(list(value)), unpack=lambda raw: IndexedSet.from_members(unpack_parts(raw)[0]),
    ),
    Kind("zset", 4, ZSet, digested=_digested_zset, pack=_pack_zset, unpack=_unpack_zset),
    # 5 stands for long strings in digests.
    Kind("stream", 6, Stream, digested=Stream.digested, pack=Stream.pack, unpack=Stream.unpack),
    Kind(TYPE_NAME, 7, Document, digested=lambda value: [value.pack()], pack=Document.pack, unpack=Document.unpack),
)  # fmt: skip

_BY_TYPE: Final = {kind.type: kind for kind in KINDS}
BY_NUMBER: Final = {kind.number: kind for kind in KINDS}


def kind_of(value: Any) -> Kind:
    """The declaration of ``value``'s type. It may be of a subclass, as in eventual databases."""
    return _BY_TYPE.get(type(value)) or _BY_TYPE[type(value).__mro__[1]]

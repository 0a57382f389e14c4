"""Packs the CRDT metadata of a small container into one short byte string.

A *packed* key holds a plain container, as in a linearizable database. Its metadata omits the names and values of the
elements, and follows their order in the container. So the container must not change until the key is unpacked again.
Packing loses nothing, and is local to a node: operations, digests and files do not depend on it.

The byte string starts with the key's digest and its type. One of two forms follows:

* for a :class:`Creation`, its timestamp and its expiry time, if any, which imply the rest;
* otherwise a compressed :class:`_Metadata`. Timestamps of the same replica differ in only a few bytes.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable
from struct import Struct
from typing import Any, Final

import msgspec
import zstandard

from raftkv.eventual.cells import Cell
from raftkv.eventual.contents import HASH, KINDS, LIST, SET, SORTED_SET, TEXT, ValueContext, first_positions
from raftkv.eventual.entries import Entry
from raftkv.eventual.operations import BIRTH, WHOLE_KEY, Anchor, CellRow, KeyRow, Operation, Payload, encode
from raftkv.eventual.timestamps import STAMP_BYTES, Timestamp, VersionVector, dominates, join_vector, replica_of
from raftkv.fast import murmur

PACKED_MAX: Final = 128
"""The most elements of a packed container. Packing and unpacking take time in proportion."""
_HEAD: Final = Struct("<QB")
"""The key's digest, and the container's type with the flags below."""
_KIND_MASK, _COMPRESSED, _COUNTED = 0x07, 0x08, 0x10
_STAMP_END: Final = _HEAD.size + STAMP_BYTES


class Creation(msgspec.Struct, gc=False):
    """A container as one operation created it: its birth, its elements and its deadline all have that timestamp."""

    kind: int
    stamp: Timestamp
    at_ms: int = 0

    @property
    def anchors(self) -> list[Anchor]:
        """The anchors of the deadline."""
        return [WHOLE_KEY, (b"", self.stamp)]

    def hashed(self, elements: Iterable[bytes]) -> int:
        """Return the digest that :meth:`Entry.hashed` would compute for the container."""
        stamp = self.stamp
        digest = murmur(stamp, 2)
        for element in elements:
            digest ^= murmur(element + stamp, 0)
        return digest ^ murmur(b"%b%d" % (stamp, self.at_ms), 3) if self.at_ms else digest

    def packed(self, digest: int) -> bytes:
        """Return the container's packed metadata."""
        return _HEAD.pack(digest, self.kind) + self.stamp + (self.at_ms.to_bytes(8, "little") if self.at_ms else b"")


class _Metadata(msgspec.Struct, array_like=True, gc=False):
    """An :class:`Entry` with one container, without the container's contents."""

    births: tuple[Timestamp, ...]
    deadlines: dict[Timestamp, tuple[int, list[Anchor]]]
    stamps: list[Timestamp]
    """The timestamp of each element's write, or ``b""`` if the element is in ``cells``."""
    places: list[bytes] = []
    """The position identifiers of a list."""
    cells: list[CellRow] = []
    """The elements with increments or concurrent writes."""


class _Codec(threading.local):
    """Encodes :class:`_Metadata`. Each thread needs its own zstd contexts."""

    def __init__(self) -> None:
        self._compress = zstandard.ZstdCompressor(level=1).compress
        self._decompress = zstandard.ZstdDecompressor().decompress
        self._decode = msgspec.msgpack.Decoder(_Metadata).decode

    def encode(self, metadata: _Metadata) -> bytes:
        return self._compress(encode(metadata)).removeprefix(zstandard.FRAME_HEADER)

    def decode(self, data: bytes) -> _Metadata:
        return self._decode(self._decompress(zstandard.FRAME_HEADER + data))


_CODEC: Final = _Codec()


# ------------------------------------------------------------------ queries
def is_packed(mark: object) -> bool:
    """Return whether a key's metadata is packed. It is then longer than the timestamp of a string."""
    return type(mark) is bytes and len(mark) > STAMP_BYTES


def digest_of(packed: bytes) -> int:
    """Return the key's contribution to its stripe's digest."""
    digest: int = _HEAD.unpack_from(packed)[0]
    return digest


def is_counted(packed: bytes) -> bool:
    """Return whether any element has increments."""
    return bool(packed[_HEAD.size - 1] & _COUNTED)


def places_of(packed: bytes, length: int) -> list[bytes]:
    """Return the position identifiers of a packed list of ``length`` elements."""
    return _metadata(packed, length).places


def elements_of(kind: int, container: Any, places: Iterable[bytes]) -> Iterable[tuple[bytes, Payload]]:
    """Return the (element, value) pairs of a container. ``places`` matters only for a list."""
    if kind == LIST:
        return zip(places, container, strict=True)
    if kind == SET:
        return dict.fromkeys(container, b"").items()
    pairs: Iterable[tuple[bytes, Payload]] = (container if kind == HASH else container.scores).items()
    return pairs


def _names(kind: int, container: Any, places: list[bytes]) -> Iterable[bytes]:
    names: Iterable[bytes] = places if kind == LIST else container.scores if kind == SORTED_SET else container
    return names


def _metadata(packed: bytes, length: int) -> _Metadata:
    flags = packed[_HEAD.size - 1]
    if flags & _COMPRESSED:
        return _CODEC.decode(packed[_HEAD.size :])
    stamp = packed[_HEAD.size : _STAMP_END]
    return _implied(Creation(flags, stamp, int.from_bytes(packed[_STAMP_END:], "little")), length)


def _implied(creation: Creation, length: int) -> _Metadata:
    stamp = creation.stamp
    return _Metadata(
        (stamp,),
        {stamp: (creation.at_ms, creation.anchors)} if creation.at_ms else {},
        [stamp] * length,
        first_positions(stamp, length) if creation.kind == LIST else [],
    )


# ------------------------------------------------------------------ conversions
def pack(entry: Entry) -> tuple[Any, bytes] | None:
    """Return a plain copy of a stored key's container, and its packed metadata.

    Return None unless the key is one small container, with nothing that awaits garbage collection.
    """
    if len(entry.contents) != 1 or entry.lapsed:
        return None
    ((kind, content),) = entry.contents.items()
    marks = content.marks
    if kind == TEXT or not len(content) == len(marks) <= PACKED_MAX:
        return None
    plain, places = content.copy(), list(content.places) if kind == LIST else []
    stamps = list(map(marks.__getitem__, _names(kind, plain, places)))
    metadata = _Metadata(entry.births, entry.deadlines, stamps, places)
    if Cell in map(type, stamps):
        cells = {element: mark for element, mark in marks.items() if type(mark) is Cell}
        if not all(item.alive for cell in cells.values() for item in cell.sums.values()):
            return None
        metadata.stamps = [b"" if type(mark) is Cell else mark for mark in stamps]
        metadata.cells = [cell.row(element) for element, cell in cells.items()]
    elif stamps.count(stamps[0]) == len(stamps):
        creation = Creation(kind, stamps[0], max(entry.at_ms, 0))
        if metadata == _implied(creation, len(stamps)):
            return plain, creation.packed(entry.digest)
    flags = kind | _COMPRESSED | (_COUNTED if content.counted else 0)
    return plain, _HEAD.pack(entry.digest, flags) + _CODEC.encode(metadata)


def unpack(packed: bytes, plain: Any, home: ValueContext, key: bytes) -> Entry:
    """Return the entry that :func:`pack` was given, with a copy of the container ``plain``."""
    digest, flags = _HEAD.unpack_from(packed)
    kind, metadata = flags & _KIND_MASK, _metadata(packed, len(plain))
    content = KINDS[kind](home, key, plain.scores if kind == SORTED_SET else plain)
    content.marks = dict(zip(_names(kind, plain, metadata.places), metadata.stamps, strict=True))
    if kind == LIST:
        content.places += metadata.places
    for row in metadata.cells:
        content.set_mark(row.element, Cell.from_row(row))
    entry = _entry(metadata, content)
    content.digest ^= entry.hashed() ^ digest  # cheaper than hashing every element again
    entry.digest = digest
    return entry


def unpack_without_value(packed: bytes, home: ValueContext, key: bytes) -> tuple[Entry, VersionVector]:
    """Return what is known of a packed key without its container, which a command may have discarded.

    The entry has the key's births, deadlines and counters. The version vector covers the writes of all its elements.
    """
    metadata = _metadata(packed, 1)
    content = KINDS[packed[_HEAD.size - 1] & _KIND_MASK](home, key)
    writes: VersionVector = {}
    join_vector(writes, filter(None, metadata.stamps))
    for row in metadata.cells:
        content.put(row.element, cell := Cell.from_row(row))
        join_vector(writes, cell.writes)
    return _entry(metadata, content), writes


def unpack_if_wiped(packed: bytes, operation: Operation, home: ValueContext) -> Entry | None:
    """Return the entry of :func:`unpack_without_value` if ``operation`` removes all the writes that it lacks."""
    entry, writes = unpack_without_value(packed, home, operation.key)
    is_wiped = any(part.wiped and part.kind in entry.contents for part in operation.parts)
    return entry if is_wiped and dominates({replica_of(stamp): stamp for stamp in operation.context}, writes) else None


def packed_row(database: int, key: bytes, packed: bytes, plain: Any) -> KeyRow:
    """Return the serializable state of a packed key."""
    kind, metadata = packed[_HEAD.size - 1] & _KIND_MASK, _metadata(packed, len(plain))
    cells = {row.element: row for row in metadata.cells}
    written = zip(elements_of(kind, plain, metadata.places), metadata.stamps, strict=True)
    rows = [CellRow(element, [(stamp, value)]) if stamp else cells[element] for (element, value), stamp in written]
    parts = [(kind, rows)]
    if metadata.births:
        parts.append((BIRTH, [CellRow(b"", [(birth, b"") for birth in metadata.births])]))
    return KeyRow(database, key, parts, [(stamp, *deadline) for stamp, deadline in metadata.deadlines.items()])


def _entry(metadata: _Metadata, content: Any) -> Entry:
    entry = Entry()
    entry.births, entry.deadlines, entry.contents[content.kind] = metadata.births, metadata.deadlines, content
    return entry

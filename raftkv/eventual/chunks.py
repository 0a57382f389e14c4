"""Sends the state of a stripe in chunks of bounded size, while writes to the stripe continue.

A stripe is a range of hash slots. The keys in the chunks are a fuzzy snapshot: each key, and each element of a large
value, is read at a different time. The chunks also carry every operation that was applied to the stripe meanwhile.
Applying those operations in order to the fuzzy snapshot gives the exact state at the time of the last chunk, because an
operation adds or removes specific writes and is idempotent.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

import msgspec

from raftkv.eventual.backlog import ReplicationBacklog
from raftkv.eventual.cells import Cell
from raftkv.eventual.contents import LIST
from raftkv.eventual.entries import Entry
from raftkv.eventual.operations import BIRTH, CellRow, KeyRow, encode
from raftkv.eventual.packing import is_packed, packed_row
from raftkv.eventual.rows import row_of, string_row
from raftkv.eventual.store import Store
from raftkv.eventual.stripes import StripeNumber
from raftkv.eventual.timestamps import STAMP_BYTES, Timestamp

CHUNKED: Final = 3
"""The first log format that can hold :class:`Chunk` records. Nodes that support only cluster version 3 can neither
receive nor read chunks.
"""
CHUNK_MARK: Final = b"C"
"""The prefix of a chunk record in the log."""
CHUNK_BYTES: Final = 256 * 1024
"""The size limit of a chunk's key data, and of one record of a large value. A single string or element is
never split.
"""
OPERATIONS_PER_CELL: Final = 32
OPERATION_BYTES: Final = 1024 * 1024
"""Limits on the operations in a chunk, in addition to its key data. They are generous because operations are only
copied, and the transfer must keep up with new writes.
"""
_LIST_SHARES: Final = 16


@dataclass(slots=True)
class KeyLog:
    """A piece of the log records that rebuild a quarantined key (:mod:`raftkv.eventual.key_logs`), from format 5 on."""

    stripe: StripeNumber
    database: int
    key: bytes
    records: list[bytes]
    is_last: bool = True


class Chunk(msgspec.Struct, array_like=True, gc=False):
    """One message of a full sync of a stripe: some keys, and operations applied to the stripe during the sync.

    The receiver starts merging only when it has the last chunk.
    """

    sender: bytes
    """The sender's replica ID. A replica has at most one transfer in progress to each member."""
    number: int
    """The index of the chunk within its transfer, from 0."""
    stripe: StripeNumber
    base: list[Timestamp]
    """The stripe's version vector when the transfer began."""
    rows: list[bytes]
    """Encoded :class:`KeyRow` records. A large value spans several; the first has its deadlines and creation
    timestamps.
    """
    operations: list[bytes]
    vector: list[Timestamp] | None = None
    """In the last chunk only: the stripe's version vector at that time."""
    logs: list[KeyLog] = []
    """What the receiver lacks of the keys that are quarantined on the sender, and so have no rows."""


decode_chunk: Final = msgspec.msgpack.Decoder(Chunk).decode


def cell_count(mark: object) -> int:
    """Return the number of elements (hash fields, members, list items) in a key's CRDT metadata. A string counts as
    one.
    """
    return sum(len(content.marks) for content in mark.contents.values()) if isinstance(mark, Entry) else 1


def scan(current: Callable[[], Entry], kind: int) -> Iterator[tuple[bytes, Cell]]:
    """Yield each element of a key's value of type ``kind``, with the element's CRDT state (a :class:`Cell`). List
    elements come in order.

    The key may change during the iteration, so ``current`` is called to fetch its latest CRDT metadata. An element
    added meanwhile may be missed. An element removed meanwhile may be yielded with an empty cell.
    """

    def content() -> Any:
        return current().contents.get(kind)

    if (found := content()) is None:
        return
    if kind == LIST:  # looking up a position in a long list is slow, so copy a share of the list at a time
        place, last, count = b"", found.places[-1] if found else b"", len(found) // _LIST_SHARES + 1
        while (found := content()) is not None and (share := found.between(place, last, count)):
            for place, mark, value in share:
                yield place, mark if isinstance(mark, Cell) else Cell({mark: value}, {})
        return
    for element in list(found.marks):
        if (found := content()) is None:
            return
        yield element, found.cell(element)


class StripeTransfer:
    """Produces the chunks of one outgoing full sync of a stripe. ``max_cells`` limits the strings and elements per
    chunk. ``logs`` are those of the stripe's quarantined keys, with None wherever the search for them may pause.
    """

    def __init__(
        self, store: Store, feed: ReplicationBacklog, stripe: int, max_cells: int, logs: Iterable[KeyLog | None] = ()
    ) -> None:
        self.stripe = stripe
        self.quarantined = store.quarantined_keys(stripe)
        """The transfer must restart if these keys change."""
        self._logs = iter(logs)
        self.position = feed.head
        """The next backlog position to read. The transfer must restart if the backlog drops that operation."""
        self._store, self._feed, self._max_cells = store, feed, max_cells
        self._base = list(store.seen[stripe].values())
        self._rows = read_rows(store, stripe, max_cells)
        self._number = 0
        self._unsent: Chunk | None = None

    def put_back(self, chunk: Chunk) -> None:
        """Take back a chunk that could not be sent, so that :meth:`next` returns it again.

        If the chunk was marked as the last one, the mark is cleared, because more operations may arrive before it is
        sent.
        """
        chunk.vector, self._unsent = None, chunk

    def next(self) -> Chunk:
        """Return the next chunk.

        If reading a key raises an exception, the key is quarantined and missing from the chunk. The caller must then
        not send the chunk.
        """
        if self._unsent is not None:
            chunk, self._unsent = self._unsent, None
            return chunk
        chunk = Chunk(self._store.clock.replica, self._number, self.stripe, self._base, [], [])
        self._number += 1
        size = 0
        for stripe, _, raw in self._feed.since(self.position):
            if len(chunk.operations) >= OPERATIONS_PER_CELL * self._max_cells or size >= OPERATION_BYTES:
                break
            self.position += 1
            if stripe == self.stripe:
                chunk.operations.append(raw)
                size += len(raw)
        for log in self._logs:
            chunk.logs += [] if log is None else [log]
            return chunk
        size = cells = 0
        for row, count in self._rows:
            chunk.rows.append(row)
            size, cells = size + len(row), cells + count
            if cells >= self._max_cells or size >= CHUNK_BYTES:
                return chunk
        if self.position == self._feed.head:
            chunk.vector = list(self._store.seen[self.stripe].values())
        return chunk


def read_rows(
    store: Store, stripe: int, max_cells: int, only: tuple[int, bytes] | None = None
) -> Iterator[tuple[bytes, int]]:
    """Yield a stripe's keys as encoded :class:`KeyRow` records, each with the number of strings or elements in it.

    ``only`` selects one key of one database. A key that cannot be read is quarantined.
    """
    for number in list(store.views) if only is None else [only[0]]:
        view = store.views[number]
        for key in list(view.entries[stripe]) if only is None else [only[1]]:
            mark = view.entries[stripe].get(key)
            try:
                if type(mark) is bytes and len(mark) == STAMP_BYTES:
                    yield encode(string_row(number, view, key, mark)), 1
                elif is_packed(mark):
                    if len(plain := view.raw(key)) <= max_cells and plain.memory(0) < CHUNK_BYTES:
                        yield encode(packed_row(number, key, mark, plain)), len(plain)
                    else:  # split a copy, so that the key stays packed
                        yield from _split(
                            number, key, partial(view.read_entry, key, view.read_entry(key, mark)), max_cells
                        )
                elif isinstance(mark, Entry) and cell_count(mark) > 1:
                    yield from _split(number, key, partial(store.load_entry, view, key, stripe), max_cells)
                elif mark is not None:
                    yield encode(row_of(number, view, key, mark)), 1
            except Exception as error:  # noqa: BLE001 -- a bug must cost one key, not the node
                store.quarantine(number, key, error)


def _split(number: int, key: bytes, current: Callable[[], Entry], max_cells: int) -> Iterator[tuple[bytes, int]]:
    entry = current()
    row = KeyRow(number, key, [], [(stamp, *deadline) for stamp, deadline in entry.deadlines.items()])
    births = [(BIRTH, [entry.birth_cell().row(b"")])] if entry.births else []  # last in their row, as in a packed key's
    count = size = 0
    for kind in sorted(entry.contents):
        cells: list[CellRow] = []
        for element, cell in scan(current, kind):
            if not cells:
                row.parts.append((kind, cells))
            cells.append(cell.row(element))
            count += 1
            size += len(element) + sum(len(write) for write in cell.writes.values() if isinstance(write, bytes))
            if count >= max_cells or size >= CHUNK_BYTES:
                row.parts += births
                yield encode(row), count
                row, births, cells, count, size = KeyRow(number, key, []), [], [], 0, 0
    if count:
        row.parts += births
        yield encode(row), count

"""The full CRDT state of a stripe, as sent to a peer that is far behind and as stored in snapshots."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import chain, pairwise
from typing import Final

import msgspec

from raftkv.eventual.creations import created_in
from raftkv.eventual.entries import Entry
from raftkv.eventual.operations import KeyRow, decode_row, encode
from raftkv.eventual.packing import is_packed
from raftkv.eventual.rows import merge_entry, row_of
from raftkv.eventual.store import Store
from raftkv.eventual.stripes import StripeNumber, stripe_of
from raftkv.eventual.timestamps import Timestamp, VersionVector, covers, dominates, join_vector, replica_of
from raftkv.eventual.view import EventualDatabase

STRIPE_MARK: Final = b"S"
"""The prefix of a stripe state in the log. An operation is a MessagePack array, so it cannot begin with this byte."""


class StripeState(msgspec.Struct, array_like=True, gc=False):
    """A stripe's version vector and the encoded state of all its keys."""

    stripe: StripeNumber
    vector: list[Timestamp]
    rows: list[bytes]


decode_state: Final = msgspec.msgpack.Decoder(StripeState).decode


def state_of(store: Store, stripe: int) -> StripeState | None:
    """Return the current state of a stripe, or None while one of its keys is quarantined."""
    rows = rows_of(store, stripe)
    return None if rows is None else StripeState(stripe, list(store.seen[stripe].values()), rows)


def merge_stripe_state(store: Store, state: StripeState) -> None:
    """Merge a stripe state from a peer or from an earlier incarnation of this node."""
    merge(store, state.stripe, map(decode_row, state.rows), {replica_of(stamp): stamp for stamp in state.vector})


def rows_of(store: Store, stripe: int) -> list[bytes] | None:
    """Return the encoded state of each key in a stripe, or None if one of its keys is quarantined."""
    found = []
    for number, view in store.views.items():
        for key, mark in list(view.entries[stripe].items()):
            try:
                found.append(encode(row_of(number, view, key, mark)))
            except Exception as error:  # noqa: BLE001 -- a bug must cost one key, not the node
                store.quarantine(number, key, error)
    return None if stripe in store.withheld else found


def merge(store: Store, stripe: int, rows: Iterable[KeyRow], remote_vector: VersionVector) -> None:
    """Merge a peer's state of all keys in a stripe (``rows``), and join the peer's version vector into the
    local vector.
    """
    local_vector = store.seen[stripe]
    found = {(row.database, row.key): row for row in rows}
    for number, view in store.views.items():
        for key, mark in list(view.entries[stripe].items()):
            if (number, key) not in found and (
                type(mark) is not bytes or is_packed(mark) or covers(remote_vector, mark)
            ):
                found[number, key] = KeyRow(number, key, [])
        for key in view.quarantined:
            if stripe_of(key) == stripe:
                found.setdefault((number, key), KeyRow(number, key, []))
    for (number, key), row in found.items():
        view = store.open(number)
        held = view.quarantined.get(key)
        if held is not None and not dominates(remote_vector, held.vector):
            held.track_row(row, remote_vector)
            continue
        try:
            # The peer has every operation on a quarantined key, so its row replaces what was dropped here.
            merge_row(store, view, row, local_vector if held is None else {}, remote_vector)
            if held is not None:
                store.release(held)
        except Exception as error:  # noqa: BLE001 -- a bug must cost one key, not the node
            store.quarantine(number, key, error).track_row(row, remote_vector)
    join_vector(local_vector, remote_vector.values())
    for stamp in remote_vector.values():
        store.clock.observe(stamp)


def fill(store: Store, rows: Iterable[KeyRow]) -> None:
    """Add the keys of a snapshot to a store that lacks them. A large value spans several consecutive rows."""
    entry: Entry | None = None
    for row, following in pairwise(chain(rows, [KeyRow(-1, b"", [])])):
        view, is_last = store.open(row.database), following.key != row.key or following.database != row.database
        if row.key in view.quarantined:
            view.quarantined[row.key].track_row(row, {})
            continue
        try:
            if entry is None and is_last:
                merge_row(store, view, row, {}, {})
                continue
            merge_entry(entry := entry or Entry(), row, {}, {}, view.home)
            if is_last:
                store.store_entry(row.database, view, row.key, entry)
                entry = None
        except Exception as error:  # noqa: BLE001 -- a bug must cost one key, not the node
            held = store.quarantine(row.database, row.key, error)
            held.track_metadata(entry)
            held.track_row(row, {})
            entry = None


def merge_row(
    store: Store, view: EventualDatabase, row: KeyRow, local_vector: VersionVector, remote_vector: VersionVector
) -> None:
    """Merge a peer's CRDT state of one key (``row``) into the local database, all at once rather than incrementally."""
    number, key = row.database, row.key
    stripe = stripe_of(key)
    known = view.entries[stripe].get(key)
    if type(known) is bytes and row == row_of(number, view, key, known):
        return
    if known is None and (alone := row.plain) is not None:
        stamp, value = alone
        if not covers(local_vector, stamp):
            view.set_mark(stripe, key, stamp)
            view.put(key, value, 0)
        return
    if known is None and (created := created_in(row, local_vector)) is not None:
        store.store_created(view, stripe, key, created)
        return
    entry = store.load_entry(view, key, stripe)
    merge_entry(entry, row, local_vector, remote_vector, view.home)
    store.store_entry(number, view, key, entry)

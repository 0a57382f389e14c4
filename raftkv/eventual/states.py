"""All that is known in one shard: what a member gets that lacks too much, and what a snapshot is made of."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import msgspec

from raftkv.eventual.operations import KeyRow, decode_row, encode
from raftkv.eventual.rows import merge_entry, row_of
from raftkv.eventual.shards import ShardNumber, shard_of
from raftkv.eventual.stamps import Stamp, Vector, contains, covers, join, replica_of
from raftkv.eventual.store import Store
from raftkv.eventual.view import View

SHARD_MARK: Final = b"S"
"""In the log: a shard that came whole. An operation, an array in MessagePack, cannot begin with it."""


class State(msgspec.Struct, array_like=True, gc=False):
    """``vector``: of what the shard has heard."""

    shard: ShardNumber
    vector: list[Stamp]
    rows: list[bytes]


decode_state: Final = msgspec.msgpack.Decoder(State).decode


def state_of(store: Store, shard: int) -> State | None:
    """As it is now; None while a key of the shard is quarantined."""
    rows = rows_of(store, shard)
    return None if rows is None else State(shard, list(store.seen[shard].values()), rows)


def adopt(store: Store, state: State) -> None:
    """Join what another node, or this one in a former life, knew of a shard."""
    merge(store, state.shard, map(decode_row, state.rows), {replica_of(stamp): stamp for stamp in state.vector})


def rows_of(store: Store, shard: int) -> list[bytes] | None:
    """Everything that is known in a shard, each key encoded. None if a key of it is quarantined."""
    found = []
    for number, view in store.views.items():
        for key, mark in list(view.entries[shard].items()):
            try:
                found.append(encode(row_of(number, view, key, mark)))
            except Exception as error:  # noqa: BLE001 -- a bug must cost one key, not the node
                store.quarantine(number, key, error)
    return None if shard in store.withheld else found


def merge(store: Store, shard: int, rows: Iterable[KeyRow], theirs: Vector) -> None:
    """Join another node's :func:`rows_of` of a shard, and hear of all that it has heard of there."""
    mine = store.seen[shard]
    found = {(row.database, row.key): row for row in rows}
    for number, view in store.views.items():
        for key, mark in list(view.entries[shard].items()):
            if (number, key) not in found and (type(mark) is not bytes or covers(theirs, mark)):
                found[number, key] = KeyRow(number, key, [])
        for key in view.quarantined:
            if shard_of(key) == shard:
                found.setdefault((number, key), KeyRow(number, key, []))
    for (number, key), row in found.items():
        view = store.open(number)
        held = view.quarantined.get(key)
        if held is not None and not contains(theirs, held.vector):
            held.note_row(row, theirs)
            continue
        try:
            # The peer has every operation on a quarantined key, so its row replaces what was dropped here.
            merge_row(store, view, row, mine if held is None else {}, theirs)
            if held is not None:
                store.release(held)
        except Exception as error:  # noqa: BLE001 -- a bug must cost one key, not the node
            store.quarantine(number, key, error).note_row(row, theirs)
    join(mine, theirs.values())
    for stamp in theirs.values():
        store.clock.meet(stamp)


def merge_row(store: Store, view: View, row: KeyRow, mine: Vector, theirs: Vector) -> None:
    """Join one key at once."""
    number, key = row.database, row.key
    shard = shard_of(key)
    known = view.entries[shard].get(key)
    if type(known) is bytes and row == row_of(number, view, key, known):
        return
    if known is None and (alone := row.plain) is not None:
        stamp, value = alone
        if not covers(mine, stamp):
            view.set_mark(shard, key, stamp)
            view.put(key, value, 0)
        return
    entry = store.opened(view, key, shard)
    merge_entry(entry, row, mine, theirs, view.home)
    store.settle(number, view, key, entry)

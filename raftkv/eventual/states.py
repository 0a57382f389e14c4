"""All that is known in one shard: what a member gets that lacks too much, and what a snapshot is made of."""

from __future__ import annotations

from typing import Final

import msgspec

from raftkv.eventual.operations import decode_row
from raftkv.eventual.shards import ShardNumber
from raftkv.eventual.stamps import Stamp, replica_of
from raftkv.eventual.store import Store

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
    rows = store.rows(shard)
    return None if rows is None else State(shard, list(store.seen[shard].values()), rows)


def adopt(store: Store, state: State) -> None:
    """Join what another node, or this one in a former life, knew of a shard."""
    store.merge(state.shard, map(decode_row, state.rows), {replica_of(stamp): stamp for stamp in state.vector})

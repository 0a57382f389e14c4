"""Carries large values between the shards and the coordinator, in the pieces that a snapshot has.

The leader of a locked key hands out its pieces outside the log. The coordinator keeps them if it must compute with the value.
For RENAME and COPY it only passes them on, so it never holds more than one batch.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from random import Random
from typing import TYPE_CHECKING, NamedTuple

from raftkv.commands.traits import KeyRef
from raftkv.errors import BusyError
from raftkv.machine.shards.transaction_orders import TransactionId
from raftkv.server.shards.transactions.messages import Batch, Fetch
from raftkv.server.shards.transactions.values import check_unlinked
from raftkv.store.pieces import PIECE_BYTES
from raftkv.store.value_types.registry import value_type_of

if TYPE_CHECKING:
    from raftkv.machine.machine import StateMachine


class Pieces(NamedTuple):
    """A value that the coordinator holds."""

    type_number: int
    pieces: list[bytes]


class Stored(NamedTuple):
    """The value that a locked key has on its shard."""

    key_ref: KeyRef
    is_copy: bool = False
    """Whether it is needed as COPY would give it."""


class Shipment(NamedTuple):
    """A value that a shard must stage under ``name`` before its part can run."""

    shard: int
    name: bytes
    size: int
    source: Pieces | Stored


def _batches(type_number: int, pieces: Iterator[bytes]) -> Iterator[Batch]:
    batch, size = [next(pieces)], 0
    for piece in pieces:
        if (size := size + len(batch[-1])) >= PIECE_BYTES:
            yield Batch(type_number, batch, is_last=False)
            batch, size = [], 0
        batch.append(piece)
    yield Batch(type_number, batch, is_last=True)


async def batches_of(
    source: Pieces | Stored, transaction: TransactionId, fetch: Callable[[Fetch], Awaitable[Batch]]
) -> AsyncIterator[tuple[int, Batch]]:
    """Yield the batches of a value, each after the number of earlier pieces."""
    own = _batches(source.type_number, iter(source.pieces)) if isinstance(source, Pieces) else None
    first, is_last = 0, False
    while not is_last:
        if isinstance(source, Stored):
            batch = await fetch(Fetch(transaction, *source.key_ref, source.is_copy, first))
        else:
            assert own is not None
            batch = next(own)
        yield first, batch
        first, is_last = first + len(batch.pieces), batch.is_last


class Readers:
    """The values that this node is handing out, one for each transaction. Their locks keep them from changing."""

    def __init__(self, machine: StateMachine) -> None:
        self._machine = machine
        self._open: dict[TransactionId, tuple[Fetch, Iterator[Batch]]] = {}
        """Each with the request that continues it. Pieces differ between replicas, so no other can."""
        machine.transactions.listeners.append(self._drop_ended)

    def next_batch(self, fetch: Fetch) -> Batch:
        """Raises BusyError if the transaction must start again, or CommandError."""
        expected, batches = self._open.pop(fetch.id, (None, None))
        if fetch.id in self._machine.transactions.prepared and self._machine.shards.is_valid and not fetch.first:
            expected, batches = fetch, self._begin(fetch)
        if batches is None or expected != fetch:
            raise BusyError("a shard's leader changed while it sent a value; nothing was done, try again")
        if not (batch := next(batches)).is_last:
            rest = Fetch(fetch.id, fetch.database, fetch.key, fetch.is_copy, fetch.first + len(batch.pieces))
            self._open[fetch.id] = rest, batches
        return batch

    def _begin(self, fetch: Fetch) -> Iterator[Batch] | None:
        keyspace = self._machine.read_context(0, Random(0)).keyspace  # noqa: S311 -- is not used
        db = keyspace[fetch.database]
        if (value := db.raw(fetch.key)) is None:
            return None
        value_type = value_type_of(value)
        if fetch.is_copy and value_type.has_links:
            value = value_type.copy(value)
        check_unlinked(db, fetch.key, value)
        return _batches(value_type.number, value_type.split(value))

    def _drop_ended(self) -> None:
        if self._open:
            prepared = self._machine.transactions.prepared
            self._open = {name: item for name, item in self._open.items() if name in prepared}

"""Estimates how much memory the keys of a slot use. Memory accounting is usually off, so this samples the keys.

A cold value counts as if it were in memory, and is not read.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import chain, islice
from typing import Any, Final

from raftkv.fast import ColdValue, weigh_key
from raftkv.server.shards.messages import RangeSizes
from raftkv.server.shards.replica import Replica
from raftkv.store.cold_memory import resident_bytes
from raftkv.store.extensions import extension_slot_bytes
from raftkv.store.keyspace import Database, Keyspace
from raftkv.store.memory import DEADLINE_BYTES, KEY_BYTES
from raftkv.store.sizes import is_container
from raftkv.store.slots import SLOTS
from raftkv.store.value_types.json import JSON
from raftkv.store.value_types.registry import value_type_of

SLOT_BYTES_MAX: Final = 16 * 1024 * 1024
"""A larger slot moves only with FORCE. A slot cannot be split, and its writes wait until all of it has moved."""
VALUE_COPIES: Final = 5
"""How many times its packed size a value takes on either side of a move, because it travels in one log entry."""
PREFIX_BYTES: Final = 4
"""What packing adds to each element."""
KEY_SAMPLES: Final = 64
ELEMENT_SAMPLES: Final = 8
TOTAL_SAMPLES: Final = 8192
"""The most keys that are measured without a pause."""
KEYS_PER_STEP: Final = 2048
_SHORT_PIECE_BYTES: Final = 16 * 1024


def used_databases(keyspace: Keyspace) -> list[Database]:
    return [database for database in keyspace.databases if database.size]


def slot_size(databases: list[Database], slot: int, samples: int = KEY_SAMPLES) -> tuple[int, int]:
    """Return the number of keys in a slot, and their bytes as extrapolated from ``samples`` keys per database."""
    count = size = 0
    for database in databases:
        for _, keys in database.keys_by_slot(range(slot, slot + 1)):
            count, size = count + len(keys), size + _estimate(database, islice(keys, samples), len(keys))
    return count, size


def _estimate(database: Database, sample: Iterable[bytes], count: int) -> int:
    """Return the bytes of ``count`` keys. The largest of the sample counts once, as it may be the only one of its kind."""
    sizes = [_weigh(database, key, value) for key in sample if (value := database.stored(key)) is not None]
    largest = max(sizes, default=0)
    others = (sum(sizes) - largest) * (count - 1) // (len(sizes) - 1) if len(sizes) > 1 else largest * (count - 1)
    tables = KEY_BYTES * count * (1 + database.eventual)  # the metadata of CRDTs has a table of its own
    return tables + DEADLINE_BYTES * database.expires_count * count // (database.size or 1) + largest + others


def _weigh(database: Database, key: bytes, value: Any) -> int:
    """Return what a key takes on a shard that has ``maxmemory``, and so accounts for it, even if this one does not."""
    size = weigh_key(key, value, True)
    if database.eventual:
        return size - weigh_key(key, value, database.ledger is not None) + database.weigh(key, value, ELEMENT_SAMPLES)
    return size if type(value) is bytes else size + _measure(value, ELEMENT_SAMPLES)


def _measure(value: Any, elements: int) -> int:
    return resident_bytes(value) if type(value) is ColdValue else value_type_of(value).measure_memory(value, elements)


async def _moved_bytes(replica: Replica, value: Any) -> int:
    """Return a value's memory, or its packed size if that is more, as when a document repeats names or needs escapes."""
    size = _measure(value, 0)
    if type(value) is ColdValue:
        return max(size, value.size)
    packed = 0
    try:
        for piece in value.split() if value_type_of(value) is JSON else ():
            packed += len(piece)
            if len(piece) > _SHORT_PIECE_BYTES:
                await replica.sleep(0)
    except (LookupError, RuntimeError):  # a client has edited it meanwhile
        packed = max(packed, value.unshared_bytes)
    return max(size, packed)


async def exact_sizes(replica: Replica, slots: range) -> tuple[dict[int, int], int]:
    """Return the bytes of each slot, and those of the largest value. Other work runs between the steps.

    Nothing is sampled, because one missed value can exhaust the RAM when it moves.
    """
    keyspace, largest, work = replica.machine.keyspace, 0, 0
    sizes = {slot: extension_slot_bytes(keyspace, slot) if keyspace.extensions else 0 for slot in slots}
    groups = ((database, *group) for database in used_databases(keyspace) for group in database.keys_by_slot(slots))
    for database, slot, keys in groups:
        for key in [*keys]:
            if (value := database.stored(key)) is None:  # it was deleted meanwhile
                continue
            elements = len(value) if type(value) is not bytes and is_container(value) else 0
            size = len(value) if type(value) is bytes else await _moved_bytes(replica, value)
            size += len(key) + PREFIX_BYTES * elements
            sizes[slot], largest = sizes[slot] + KEY_BYTES + size, max(largest, size)
            if (work := work + 1 + elements) >= KEYS_PER_STEP:
                work = 0
                await replica.sleep(0)
    return sizes, largest


def total_size(keyspace: Keyspace) -> tuple[int, int]:
    """Return the number of keys, and their bytes: as accounted, or else as extrapolated from TOTAL_SAMPLES keys."""
    databases, size = used_databases(keyspace), 0
    keys = sum(database.size for database in databases)
    for database in databases:
        ledger = database.ledger
        if (
            ledger is not None and len(ledger) == database.size and not ledger.spill_bytes_min
        ):  # it omits what is on disk
            size += ledger.total + KEY_BYTES * database.size
            continue
        step = keys // TOTAL_SAMPLES + 1
        tables = map(database.bucket, islice(database.used_slots(), 0, None, step))
        size += _estimate(database, islice(chain.from_iterable(tables), database.size // step + 1), database.size)
    return keys, size


async def measure(replica: Replica) -> list[RangeSizes]:
    """Return the size of every slot that this shard owns. Other work runs between the steps."""
    await replica.barrier()
    state, counts, sizes, work = replica.state, [0] * SLOTS, [0] * SLOTS, 0
    owned = [slice(item.first, item.last + 1) for item in state.map.ranges() if item.shard == (state.number or 0)]
    for database in used_databases(replica.machine.keyspace):
        step = database.size // (KEY_SAMPLES * SLOTS) + 1  # a slot with more keys gets more samples
        for slot, keys in database.keys_by_slot(range(SLOTS)):
            samples = min(len(keys), max(KEY_SAMPLES, len(keys) // step), TOTAL_SAMPLES)
            counts[slot] += len(keys)
            sizes[slot] += _estimate(database, islice(keys, samples), len(keys))
            if (work := work + 1 + samples) >= KEYS_PER_STEP:
                work = 0
                await replica.sleep(0)
    return [RangeSizes(span.start, counts[span], sizes[span]) for span in owned]


def too_large(slot: int, size: int) -> str:
    """Return the explanation for a slot that is not moved."""
    return (
        f"slot {slot} holds about {size / 2**20:.0f} MiB, above the limit of {SLOT_BYTES_MAX >> 20} MiB, and its writes "
        "would wait until all of it has moved. Shrink it, or allow the pause with RAFT.SHARDS REBALANCE FORCE"
    )

"""Limits the values that one command holds at once, and those that can never return to the disk tier.

With tiering, they may exceed the machine's memory. Replicas have different cold values, so hot ones count too.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from raftkv.commands.registry import Argv, Context, lookup
from raftkv.commands.request_memory import new_budget
from raftkv.commands.traits import Growth
from raftkv.errors import LimitError
from raftkv.rules import versioned
from raftkv.store.cold import KEY_BYTES_MAX, RECORD_BYTES_MAX, SPILL_BYTES_MIN, can_spill
from raftkv.store.database.fast_path import FAST_REPLY_BYTES_MAX
from raftkv.store.keyspace import Database
from raftkv.store.sizes import KEY_BYTES, direct_bytes, element_bytes, is_container, total_bytes
from raftkv.store.value_types.json import JSON
from raftkv.store.value_types.registry import known_type_of, value_type_of
from raftkv.store.value_types.strings import STRING
from raftkv.work import ScanBudget

_PINNED_BYTES_MIN: Final = 1024 * 1024
"""What one entry may pin however little memory is free, so that a short script is not refused. It affects how the
log replays.
"""
_REPLY_COPIES: Final = 3
"""The elements, the encoded reply and the client's buffer. Likewise."""
_INDEX_FACTOR: Final = 3
"""The memory of an index for each byte of a document: typical for text, and generous for vectors. Likewise."""
_INDEX_REFUSAL: Final = (
    "the new key would be indexed, and maxmemory has no room for that. Raise maxmemory, or rename fewer at once"
)
_LONG_KEY_REFUSAL: Final = (
    f"a value whose key is longer than {KEY_BYTES_MAX} bytes cannot move to the disk tier, and maxmemory has no room for "
    "another. Raise maxmemory, or use a shorter key"
)


def held_bytes_max(ctx: Context) -> int:
    """Return the limit, or 0 if there is none."""
    limits = ctx.keyspace.job_limits
    return 0 if limits is None else limits.command_bytes_max


def may_be_paged(ctx: Context) -> bool:
    """Return whether a collection may be larger than memory, so that the contents of the elements read must be counted."""
    limits = ctx.keyspace.job_limits
    return limits is not None and limits.command_bytes_max > 0 and limits.request_bytes_max > 0


def scan_budget(ctx: Context, *, is_paid: bool = False) -> ScanBudget | None:
    """Return the budget of a command that may read pages without returning them, or None if there can be no pages.

    It covers any collection that fits into ``maxmemory``. ``is_paid`` means that a script pays in another way.
    """
    return ScanBudget(held_bytes_max(ctx), None if is_paid else ctx) if may_be_paged(ctx) else None


def reply_bytes(size: int) -> int:
    """Return the memory for elements of this size that are read from pages. The fast path may run a short reply."""
    return _REPLY_COPIES * size if size > FAST_REPLY_BYTES_MAX else 0


@versioned
def admit_values(ctx: Context, argv: Argv) -> None:
    """Call :func:`check_held_values` for a logged command. A script calls that itself, to pay for the work."""
    if not (ctx.in_script or ctx.keyspace.local):  # outside the log, the loads themselves are refused
        command = lookup(argv)
        if command.keys != (1, 1, 1) and command.growth is not Growth.SCRIPT and command.group != "scripting":
            check_held_values(ctx, command.values_read(argv))


@versioned
def check_held_values(ctx: Context, keys: Iterable[bytes]) -> int:
    """Raise LimitError if the values at ``keys`` exceed the request's budget. Two values are always allowed.

    Call this between commands: collections are loaded one by one, since a stub does not know their size. Return the
    number of elements examined.
    """
    db, memory = ctx.db, ctx.memory or new_budget(ctx)
    spillable = [
        key
        for key in dict.fromkeys(keys)
        if (kind := known_type_of(db.stored(key))) is not None and len(db.stored(key)) <= kind.spill_length_max
    ]
    if memory is None or len(spillable) <= 2 or len(spillable) * RECORD_BYTES_MAX <= memory.limit - memory.held:
        return 0
    held = examined = 0
    for key in spillable:
        if value_type_of(db.stored(key)) is STRING:
            held += len(db.stored(key))
        else:
            ctx.keyspace.loads.between_commands()
            held += total_bytes(key, db.raw(key)) - direct_bytes(key, b"")
            examined += len(db.stored(key)) * is_container(db.stored(key))
        if held > FAST_REPLY_BYTES_MAX:  # or the fast path might have run it on another replica
            memory.require(held)
    return examined


def charge_pinning(
    ctx: Context, key: bytes, value: Any, refusal: str, factor: int = 1, *, is_pageable: bool = False
) -> None:
    """Count a value of which ``factor`` times its size is about to stay in memory for good. Raise LimitError with
    ``refusal`` if memory is full, or if this entry has already pinned half of the free memory that the leader has
    logged. The other half is for the next entry, which the leader may have proposed with the same figure.
    """
    limits = ctx.keyspace.job_limits
    if limits is None or not limits.command_bytes_max or not (is_pageable or can_spill(key, value)):
        return
    size = element_bytes(value) if is_container(value) else direct_bytes(b"", value) - KEY_BYTES
    if size < SPILL_BYTES_MIN or (ctx.db_index, key) in ctx.pinned_keys:
        return
    # Scripts and hooks clear out_of_memory once they have begun, so only is_paused stops them.
    if (
        ctx.out_of_memory
        or limits.is_paused
        or ctx.pinned_bytes > max(limits.pending_bytes_max // 2, _PINNED_BYTES_MIN)
    ):
        raise LimitError(refusal, code="OOM")
    ctx.pinned_bytes += factor * size
    ctx.pinned_keys.add((ctx.db_index, key))


def charge_move(ctx: Context, key: bytes, value: Any, target: Database, new_key: bytes) -> None:
    """Call this before a value moves to another key, where it may be pinned or indexed. Raises LimitError."""
    if not held_bytes_max(ctx):
        return
    if len(new_key) > KEY_BYTES_MAX:
        charge_pinning(ctx, key, value, _LONG_KEY_REFUSAL)
    elif target.collections is not None and any(
        value_type_of(value).name == (JSON.name if index.on_json else "hash")
        and new_key.startswith(index.prefixes)
        and not (target is ctx.db and key.startswith(index.prefixes))
        for index in target.collections.all
    ):
        charge_pinning(ctx, key, value, _INDEX_REFUSAL, _INDEX_FACTOR)
    ctx.pinned_keys.discard((ctx.db_index, key))  # the next value at this key is another one

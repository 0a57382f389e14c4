"""Limits the values that one command holds at once, where its keys are known only during apply.

With tiering, they may exceed the machine's memory. Replicas have different cold values, so this counts hot ones too, by
their lengths, against a limit that the leader has logged.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from raftkv.commands.registry import Context
from raftkv.store.database.loads import too_much_cold_data
from raftkv.store.sizes import charged_length, is_container
from raftkv.store.value_types.registry import known_type_of

_ELEMENT_BYTES: Final = 96
"""What an element of a collection counts. It affects how the log replays."""


def held_bytes_max(ctx: Context) -> int:
    """Return the limit, or 0 if there is none."""
    limits = ctx.keyspace.job_limits
    return 0 if limits is None else limits.command_bytes_max


def check_held_values(ctx: Context, keys: Iterable[bytes]) -> None:
    """Raise CommandError if the values at ``keys`` exceed the limit. A single value is always allowed."""
    sizes = [
        charged_length(value) * (_ELEMENT_BYTES if is_container(value) else 1)
        for value in map(ctx.db.stored, set(keys))
        if (kind := known_type_of(value)) is not None and charged_length(value) <= kind.spill_length_max
    ]
    if len(sizes) > 1 and sum(sizes) > held_bytes_max(ctx):
        raise too_much_cold_data(held_bytes_max(ctx))

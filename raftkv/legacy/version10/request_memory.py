"""A request had no memory budget. With tiering, its values and what it added to indexes had limits of their own."""

from __future__ import annotations

from collections.abc import Iterable

from raftkv.commands import held_values, request_memory, sorting
from raftkv.commands.registry import Argv, Context, lookup
from raftkv.commands.traits import Growth
from raftkv.errors import LimitError
from raftkv.legacy import replaces
from raftkv.machine import growth
from raftkv.machine.alarms import takes_space
from raftkv.protocol.replies import Reply
from raftkv.scripting import engine
from raftkv.store.database.loads import too_much_cold_data
from raftkv.store.sizes import charged_length, is_container
from raftkv.store.value_types.registry import known_type_of
from raftkv.versions import INDEX_METERING


@replaces(request_memory.new_budget)
def _no_budget(_ctx: Context) -> None:
    return None


@replaces(engine._library)
def _library(_version: int) -> list[bytes]:
    return engine._extended_by("version6")


@replaces(growth.GrowthLimit._count_in_request)
def _count_in_request(meter: growth.GrowthLimit, context: Context, argv: Argv, kind: Growth | None) -> Reply:
    limit = held_values.held_bytes_max(context) // 2
    if not (
        limit
        and context.version in INDEX_METERING
        and (context.meter is not None or kind is Growth.AMPLIFYING)
        and context.db.collections is not None
        and growth._written_keys(context, argv)
        and lookup(argv).write
    ):
        return meter._count(context, argv, kind)
    if meter.indexed_bytes > limit and takes_space(lookup(argv)):
        return LimitError(
            f"this script or transaction has added more than {limit} bytes to indexes. Write fewer documents at once",
            code="OOM",
        )
    return meter._count(context, argv, kind, indexes=True)


@replaces(sorting._check_found_bytes)
def _check_found_bytes(ctx: Context, size: int) -> None:
    if size > held_values.held_bytes_max(ctx):
        raise too_much_cold_data(held_values.held_bytes_max(ctx))


@replaces(held_values.admit_values)
def _admit_any(*_args: object) -> None:
    """The client's node screened single commands instead."""


@replaces(held_values.check_held_values)
def _check_by_lengths(ctx: Context, keys: Iterable[bytes]) -> int:
    """An element of a collection counted 96 bytes, and a JSON document nothing."""
    sizes = [
        charged_length(value) * (96 if is_container(value) else 1)
        for value in map(ctx.db.stored, set(keys))
        if (kind := known_type_of(value)) is not None and charged_length(value) <= kind.spill_length_max
    ]
    if len(sizes) > 1 and sum(sizes) > held_values.held_bytes_max(ctx):
        raise too_much_cold_data(held_values.held_bytes_max(ctx))
    return 0

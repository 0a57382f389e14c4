"""Nothing was rolled back: a script or transaction that was refused midway kept its earlier writes."""

from collections.abc import Iterable
from contextlib import AbstractContextManager, nullcontext

from raftkv.commands import atomicity, held_values
from raftkv.commands.registry import Context
from raftkv.legacy import replaces
from raftkv.machine.shards import transactions
from raftkv.scripting.engine import ScriptStoppedError
from raftkv.store.database.loads import too_much_cold_data
from raftkv.store.sizes import charged_length, is_container
from raftkv.store.value_types.registry import known_type_of


@replaces(atomicity.begin)
def _no_savepoint(_ctx: object) -> None:
    return None


@replaces(ScriptStoppedError.without_writes)
def _same_error(error: ScriptStoppedError, _version: int) -> ScriptStoppedError:
    return error


@replaces(transactions._random_values)
def _those_of_the_entry(*_args: object) -> AbstractContextManager[None]:
    return nullcontext()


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

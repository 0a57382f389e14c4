"""Nothing was rolled back: a script or transaction that was refused midway kept its earlier writes."""

from contextlib import AbstractContextManager, nullcontext

from raftkv.commands import atomicity
from raftkv.legacy import replaces
from raftkv.machine.shards import transactions
from raftkv.scripting.engine import ScriptStoppedError


@replaces(atomicity.begin)
def _no_savepoint(_ctx: object) -> None:
    return None


@replaces(ScriptStoppedError.without_writes)
def _same_error(error: ScriptStoppedError, _version: int) -> ScriptStoppedError:
    return error


@replaces(transactions._random_values)
def _those_of_the_entry(*_args: object) -> AbstractContextManager[None]:
    return nullcontext()

"""The rule for requests that raftkv refuses midway: they change nothing.

A script, a transaction and a write with hooks each run inside a savepoint (:mod:`raftkv.store.database.savepoint`). If
one of their commands ends with a :class:`~raftkv.errors.RefusedError`, they are rolled back, and the error is definite.
After an error that Redis gives too, such as WRONGTYPE or an error in Lua, the earlier writes stay, as they do there.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps

from raftkv.commands.registry import Argv, Context
from raftkv.errors import CommandError, RefusedError
from raftkv.protocol.replies import Reply
from raftkv.rules import versioned
from raftkv.store.database.savepoint import Savepoint


@versioned
def begin(ctx: Context) -> Savepoint | None:
    """Open a savepoint that also covers what the context has counted. Return None where nothing is rolled back."""
    keyspace = ctx.keyspace
    if keyspace.local and not keyspace.databases[ctx.db_index].eventual:
        return None
    grown = 0 if ctx.growth is None else ctx.growth.grown
    return Savepoint(keyspace, _restore_counts, ctx, grown, ctx.added_bytes, ctx.pinned_bytes, keyspace.library.time_us)


def _restore_counts(ctx: Context, grown: int, added_bytes: int, pinned_bytes: int, time_us: int) -> None:
    if ctx.growth is not None:
        ctx.growth.grown = grown
        ctx.growth.charges.clear()  # or they would be refunded
    if ctx.pinned_bytes != pinned_bytes:
        ctx.pinned_keys.clear()
    ctx.added_bytes, ctx.pinned_bytes, ctx.keyspace.library.time_us = added_bytes, pinned_bytes, time_us


def end(savepoint: Savepoint | None, *, is_refused: bool) -> bool:
    """Roll a refused request back, or else commit it. Return whether it was rolled back."""
    if savepoint is None or not savepoint.is_open:
        return False
    if is_refused:
        savepoint.roll_back()
    else:
        savepoint.commit()
    return is_refused


def all_or_nothing(handler: Callable[[Context, Argv], Reply]) -> Callable[[Context, Argv], Reply]:
    """Run a handler in a savepoint, because it may meet a limit after its first change."""

    @wraps(handler)
    def run(ctx: Context, argv: Argv) -> Reply:
        savepoint = begin(ctx)
        try:
            reply = handler(ctx, argv)
        except CommandError as error:
            end(savepoint, is_refused=isinstance(error, RefusedError))
            raise
        end(savepoint, is_refused=False)
        return reply

    return run

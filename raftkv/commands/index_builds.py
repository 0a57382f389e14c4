"""Keeps queries from seeing an index that this node is still building (:mod:`raftkv.store.index_builds`)."""

from __future__ import annotations

from typing import Final

from raftkv.commands.args import printable_arg
from raftkv.commands.registry import Context
from raftkv.errors import CommandError, LimitError
from raftkv.indexes.collection import Collection
from raftkv.indexes.definitions import JsonCollection
from raftkv.rules import versioned
from raftkv.store.index_builds import advance_build, finish_pending, is_pending

LOGGED_BUILD_KEYS_MAX: Final = 50_000
"""A logged command builds a new index only in a database of up to this many keys, which takes a few seconds."""


@versioned
def require_complete(ctx: Context, collection: Collection) -> None:
    """Finish the build of ``collection``. Raise CommandError if it does not fit in memory, or if the caller will run
    the read again after the build.
    """
    if ctx.can_await_index:
        if collection.is_paused:
            raise LimitError(pause_reason(collection), code="OOM")
        if collection.build is not None:
            ctx.awaited_index = collection
            raise CommandError("the index is still being built")
    elif is_pending(ctx.keyspace, ctx.db_index, collection):
        refuse_long_build(ctx, collection)
        if not finish_pending(ctx.keyspace):
            raise LimitError(pause_reason(collection), code="OOM")
    advance_build(ctx.db, collection)


@versioned
def refuse_long_build(ctx: Context, collection: Collection) -> None:
    """Keep a logged command from stopping every node, to build an index that the leader has not logged as complete."""
    if ctx.db.size <= LOGGED_BUILD_KEYS_MAX or ctx.is_decided or ctx.keyspace.local:
        return
    if (limits := ctx.keyspace.job_limits) is not None and limits.is_paused:
        raise LimitError(pause_reason(collection), code="OOM")
    raise LimitError(
        f"index '{printable_arg(collection.name)}' is still being built, and a command that goes through the log cannot "
        "wait for that; send a query by itself, which does, and then try again"
    )


def pause_reason(collection: Collection) -> str:
    """Return why an index cannot be completed, with the remedies."""
    drop = "JSON.INDEX DEL" if isinstance(collection, JsonCollection) else "FT.DROPINDEX (without DD)"
    return (
        f"the build of index '{printable_arg(collection.name)}' is paused at maxmemory; raise maxmemory or delete data "
        f"to resume it, or drop the index with {drop}"
    )

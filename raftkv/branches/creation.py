"""Finds an unused database and makes it a branch."""

from __future__ import annotations

from typing import Final

from raftkv.branches.table import Branches, BranchHeader
from raftkv.commands.index_costs import admit_indexes
from raftkv.commands.registry import Context
from raftkv.errors import CommandError, LimitError
from raftkv.indexes.definitions import definitions_of
from raftkv.rules import versioned
from raftkv.store.extensions import extensions_of
from raftkv.store.index_builds import add_index, estimated_bytes

NAME_BYTES_MAX: Final = 128


def create_branch(ctx: Context, name: bytes, number: int | None, *, indexes: bool) -> int:
    """Branch the selected database into database ``number``, or else the highest unused one, and return that number.

    Raises CommandError, with nothing changed.
    """
    keyspace, branches = ctx.keyspace, Branches.find(ctx.keyspace)
    if not 0 < len(name) <= NAME_BYTES_MAX:
        raise CommandError(f"the name of a branch must have 1 to {NAME_BYTES_MAX} bytes")
    if branches is not None and name in branches.by_name:
        raise CommandError(
            f"{branches.by_name[name].header} already exists; choose another name, or remove it with BRANCH.DROP"
        )
    if number is None:
        number = _highest_unused(ctx)
    elif (reason := _use_of(ctx, number)) is not None:
        raise CommandError(f"database {number} cannot become a branch: {reason}")
    if indexes and ctx.db.collections is not None:
        admit_indexes(ctx, definitions_of(ctx.db.collections))
    target = keyspace.databases[number]
    target.clear()  # it is empty, but may still be tied to a branch that it once was or had
    keyspace.use.release(number)
    target.share(ctx.db)
    if indexes:
        target.save_indexes()
        for definition in definitions_of(ctx.db.collections):
            add_index(keyspace, target, definition)
        ctx.added_bytes += estimated_bytes(target)
    Branches.attach(keyspace).add(BranchHeader(name, number, ctx.db_index, ctx.index, ctx.now_ms))
    keyspace.on_all_changed(number)
    return number


@versioned
def _highest_unused(ctx: Context) -> int:
    # Database 0 is left out because every client begins in it, so it is in use even while it is empty.
    for number in reversed(range(1, len(ctx.keyspace.databases))):
        if number not in ctx.keyspace.use and _use_of(ctx, number) is None:
            return number
    raise LimitError(
        "no database is free for another branch: each is in use, has a name or has held keys. Remove a branch with "
        "BRANCH.DROP, or give the number of an empty database that no application uses with DB"
    )


def _use_of(ctx: Context, number: int) -> str | None:
    """Return what keeps a database from becoming a branch, or None if it is unused."""
    database = ctx.keyspace[number]
    if number == ctx.db_index:
        return "it is the selected database, which is to be its parent"
    if number in ctx.keyspace.use.named:
        return "it was created for a name"
    for extension in extensions_of(ctx.keyspace):
        if (reason := extension.in_use_reason(number)) is not None:
            return reason
    try:
        database.type_at(b"")
    except CommandError:  # only the placeholder of an eventual database refuses lookups
        return "it is eventual"
    if database.size:
        return "it holds keys"
    if database.collections is not None:
        return "it has indexes"
    return "clients are blocked on its keys" if database.awaited else None

"""Finds an unused database and makes it a branch."""

from __future__ import annotations

from functools import partial
from typing import Final, NamedTuple

from raftkv.branches.table import Branches, BranchHeader
from raftkv.commands.args import parse_int, syntax_error
from raftkv.commands.index_costs import admit_indexes
from raftkv.commands.registry import Argv, Context
from raftkv.errors import CommandError, LimitError
from raftkv.indexes.definitions import definitions_of
from raftkv.rules import versioned
from raftkv.store.extensions import extensions_of
from raftkv.store.index_builds import add_index, estimated_bytes
from raftkv.store.keyspace import Database, Keyspace

NAME_BYTES_MAX: Final = 128
IN_USE: Final = "INUSE"
"""The code with which a shard declines a :class:`Proposal`. The message is the next database that it could use."""


class Proposal(NamedTuple):
    """What all shards must agree on. The coordinator appends it to BRANCH.CREATE."""

    database: int
    """The one to use if the client has named none."""
    time_ms: int

    @classmethod
    def split(cls, argv: Argv) -> tuple[Argv, Proposal]:
        """Return the client's command and the proposal."""
        if len(argv) < 4:
            raise syntax_error()
        return argv[:-2], cls(parse_int(argv[-2], low=0), parse_int(argv[-1], low=1))


def create_branch(ctx: Context, name: bytes, number: int | None, proposal: Proposal | None, *, indexes: bool) -> int:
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
    if keyspace.job_limits is not None and ctx.db_index in keyspace.job_limits.unbranchable:
        raise LimitError(
            "keys that a branch shares cannot be evicted, and this one would leave less than a quarter of maxmemory for "
            "writes, so it was not created. Raise maxmemory, delete keys or drop another branch",
            code="OOM",
        )
    choose, reads = partial(_choose, ctx, number, proposal), ctx.unlocked_reads
    number = choose() if reads is None else int(reads.read(b"BRANCH.CREATE", choose))  # no lock stops a SELECT
    if indexes and ctx.db.collections is not None:
        admit_indexes(ctx, definitions_of(ctx.db.collections))
    target = share_database(keyspace, ctx.db_index, number)
    if indexes:
        target.save_indexes()
        for definition in definitions_of(ctx.db.collections):
            add_index(keyspace, target, definition)
        ctx.added_bytes += estimated_bytes(target)
    Branches.attach(keyspace).add(
        BranchHeader(name, number, ctx.db_index, ctx.index, proposal.time_ms if proposal else ctx.now_ms)
    )
    keyspace.on_all_changed(number)
    return number


def share_database(keyspace: Keyspace, parent: int, number: int) -> Database:
    """Make the empty database ``number`` a copy of ``parent``, and return it."""
    target = keyspace.databases[number]
    target.clear()  # it may still be tied to a branch that it once was or had
    keyspace.use.release(number)
    target.share(keyspace.databases[parent])
    return target


def _choose(ctx: Context, number: int | None, proposal: Proposal | None) -> int:
    if number is None:
        number = _highest_unused(ctx, proposal.database + 1 if proposal else len(ctx.keyspace.databases))
        if proposal and number != proposal.database:
            raise CommandError(str(number), code=IN_USE)
    elif (reason := _use_of(ctx, number)) is not None:
        raise CommandError(f"database {number} cannot become a branch: {reason}")
    return number


@versioned
def _highest_unused(ctx: Context, below: int) -> int:
    # Database 0 is left out because every client begins in it, so it is in use even while it is empty.
    for number in reversed(range(1, min(below, len(ctx.keyspace.databases)))):
        if number not in ctx.keyspace.use and _use_of(ctx, number) is None:
            return number
    if ctx.keyspace.slot_states is not None and ctx.db_index in ctx.keyspace.placement.databases:
        raise LimitError(
            "no database is free in the placement rule of this one; place it together with a spare database"
        )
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
    placed = ctx.keyspace.placement.databases
    if ctx.keyspace.slot_states is not None and placed.get(number) != placed.get(ctx.db_index):
        return "a rule places it apart from its parent; place both with one rule"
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

"""Keeps the branches of all shards alike.

Transactions on all shards create and drop branches, and never while slots move. A new or retired shard misses some of
them, so a shard without slots also takes the table from the catalog, and from the move that brings its first slots.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from raftkv.branches.creation import share_database
from raftkv.branches.table import Branches, BranchHeader, branch_id, decode_moved, headers_of
from raftkv.commands.registry import Context
from raftkv.errors import DroppedBranchError
from raftkv.store.keyspace import Keyspace
from raftkv.store.slots import FOREIGN, SLOTS


def shared_headers(keyspace: Keyspace) -> list[BranchHeader]:
    """Return the headers in the form that is the same on every shard."""
    return [replace(header, index=0) for header in headers_of(keyspace)]


def moved_headers(records: Iterable[tuple[bytes, bytes]]) -> list[BranchHeader]:
    """Return the branches of a move's source, given the records of all its extensions."""
    return next((decode_moved(record).headers for name, record in records if name == Branches.name), [])


def adopt_branches(context: Context, headers: Sequence[BranchHeader]) -> None:
    """Give a shard the branches of another, unless it has slots."""
    keyspace, wanted = context.keyspace, [replace(header, index=0) for header in headers]
    if keyspace.slot_states is None or keyspace.slot_states.count(FOREIGN) < SLOTS:
        return
    kept: list[BranchHeader] = []
    for header in shared_headers(keyspace):
        if wanted[len(kept) : len(kept) + 1] == [header]:
            kept.append(header)
    for header in reversed(shared_headers(keyspace)):
        if header not in kept:
            Branches.attach(keyspace).drop(header)
    for header in wanted[len(kept) :]:
        keyspace.grow(max(header.database, header.parent) + 1)
        share_database(keyspace, header.parent, header.database)
        Branches.attach(keyspace).add(replace(header, index=context.index))
        keyspace.on_all_changed(header.database)


def placement_veto(keyspace: Keyspace) -> str | None:
    """Return why the branches cannot be sharded: a merge needs a key to have the same slot on both sides."""
    placed = keyspace.placement.databases
    apart = (item for item in headers_of(keyspace) if placed.get(item.database) != placed.get(item.parent))
    return next((f"a rule places {item} apart from its parent; place both with one rule" for item in apart), None)


def is_dropped(keyspace: Keyspace, database: int, expected: int) -> bool:
    """Return whether a request is for a branch, with the ID ``expected``, that ``database`` does not hold."""
    return bool(expected) and branch_id(keyspace, database) != expected


def check_branch(keyspace: Keyspace, database: int, expected: int) -> None:
    """Refuse a request whose node did not know that its branch is gone."""
    if is_dropped(keyspace, database, expected):
        raise DroppedBranchError

"""The search commands of versions 8 and 9, and the upkeep of their indexes."""

from collections.abc import Sequence

from raftkv.commands import write_sets
from raftkv.commands.args import printable_arg
from raftkv.commands.index_builds import require_complete
from raftkv.commands.registry import Argv, Context
from raftkv.commands.search import indexes, info, lookup, query
from raftkv.errors import CommandError
from raftkv.indexes.collection import Collection
from raftkv.indexes.search_definition import SearchDefinition
from raftkv.legacy import amends, replaces
from raftkv.legacy.version9.search.info import describe
from raftkv.legacy.version9.search.query import ft_search
from raftkv.protocol.replies import OK, Reply
from raftkv.rules import Rule
from raftkv.store.index_builds import add_index, advance_build

replaces(query.ft_search)(ft_search)
replaces(info._describe)(describe)


@replaces(indexes.ft_create)
def _ft_create(ctx: Context, argv: Argv) -> Reply:
    if argv[1] in lookup.search_indexes(ctx):
        raise CommandError("Index already exists")
    definition = SearchDefinition(argv[1], tuple(argv[2:]), 1)
    definition.parse()
    add_index(ctx.keyspace, ctx.db, definition)
    return OK


@replaces(lookup._no_such_index)
def _no_such_index(_ctx: Context, name: bytes) -> CommandError:
    return CommandError(f"{printable_arg(name)}: no such index")


@replaces(indexes._check_deletions, lookup._charge_reindexing)
def _skip(*_: object) -> None:
    """These steps did not exist."""


@amends(require_complete)
def _require_complete(newer: Rule, ctx: Context, collection: Collection) -> None:
    """An entry finished a build whatever memory that took."""
    if ctx.can_await_index:
        newer(ctx, collection)
    else:
        advance_build(ctx.db, collection)


@replaces(write_sets.write_all)
def _write_all(ctx: Context, db_index: int, writes: Sequence[write_sets.KeyWrite]) -> None:
    """Indexes were updated at once, and at no cost."""
    write_sets.check_writes(ctx, db_index, writes)
    write_sets._store(ctx, ctx.keyspace.databases[db_index], writes)

"""Commands for the aliases and synonyms of a search index. Neither affects its entries, so neither needs a rebuild."""

from __future__ import annotations

from functools import partial
from typing import Final

from msgspec.structs import replace

from raftkv.commands import costs
from raftkv.commands.index_costs import admit_indexes
from raftkv.commands.registry import Argv, Context, command
from raftkv.commands.routing import ANY_SHARD, CATALOG
from raftkv.commands.search.lookup import check_nothing_to_skip, find_index, index_with_alias, search_indexes
from raftkv.commands.traits import Growth, always
from raftkv.errors import LimitError, module_error
from raftkv.indexes.collection import NAME_BYTES_MAX
from raftkv.indexes.search_index import SearchIndex
from raftkv.indexes.tokens import fold
from raftkv.protocol.replies import OK, Reply
from raftkv.store.index_builds import redefine_index
from raftkv.versions import V10

ALIASES_MAX: Final = 64
SYNONYMS_MAX: Final = 16_384
"""The most terms in the groups of one index, where a term counts once for each of its groups."""
SYNONYM_BYTES_MAX: Final = 128
_alias_command = partial(command, group="search", since="raftkv 0.1.0", reads_any_key=always)


def _alias_target(ctx: Context, alias: bytes, name: bytes) -> SearchIndex:
    """Return the index ``name``. Raises CommandError if it cannot have ``alias``."""
    indexes = search_indexes(ctx)
    if name not in indexes:
        raise module_error("Unknown index name (or name is an alias itself)")
    if alias in indexes:
        raise module_error("Alias conflicts with an existing index name")
    if len(alias) > NAME_BYTES_MAX or len({*indexes[name].definition.aliases, alias}) > ALIASES_MAX:
        raise LimitError(f"a search index has at most {ALIASES_MAX} aliases, of at most {NAME_BYTES_MAX} bytes each")
    return indexes[name]


def _move_alias(ctx: Context, alias: bytes, target: SearchIndex | None) -> Reply:
    for index in [*search_indexes(ctx).values()]:
        aliases = {*index.definition.aliases}
        if (alias in aliases) != (index is target):
            redefine_index(ctx.keyspace, ctx.db, replace(index.definition, aliases=tuple(sorted(aliases ^ {alias}))))
    return OK


@_alias_command(
    "FT.ALIASADD",
    arity=3,
    flags="write denyoom",
    version=V10,
    syntax="alias index",
    complexity="O(1)",
    summary="Give a search index another name.",
    script_cost=costs.fixed(300_000),
    growth=Growth.PROPORTIONAL,
    routing=CATALOG,
)
def ft_aliasadd(ctx: Context, argv: Argv) -> Reply:
    target = _alias_target(ctx, argv[1], argv[2])
    if index_with_alias(ctx, argv[1]) is not None:
        raise module_error("Alias already exists")
    return _move_alias(ctx, argv[1], target)


@_alias_command(
    "FT.ALIASUPDATE",
    arity=3,
    flags="write denyoom",
    version=V10,
    syntax="alias index",
    complexity="O(1)",
    summary="Give a search index another name, and take that alias from the index that had it.",
    script_cost=costs.fixed(300_000),
    growth=Growth.PROPORTIONAL,
    routing=CATALOG,
)
def ft_aliasupdate(ctx: Context, argv: Argv) -> Reply:
    return _move_alias(ctx, argv[1], _alias_target(ctx, argv[1], argv[2]))


@_alias_command(
    "FT.ALIASDEL",
    arity=2,
    flags="write",
    version=V10,
    syntax="alias",
    complexity="O(1)",
    summary="Remove an alias of a search index.",
    script_cost=costs.fixed(300_000),
    routing=CATALOG,
)
def ft_aliasdel(ctx: Context, argv: Argv) -> Reply:
    if index_with_alias(ctx, argv[1]) is None:
        raise module_error("Alias does not exist")
    return _move_alias(ctx, argv[1], None)


@_alias_command(
    "FT.SYNUPDATE",
    arity=-4,
    flags="write denyoom",
    version=V10,
    syntax="index group [SKIPINITIALSCAN] term [term ...]",
    complexity="O(N) for N synonyms of the index",
    summary="Add terms to a group of synonyms, each of which then finds the others.",
    script_cost=costs.fixed(300_000),
    growth=Growth.AMPLIFYING,
    routing=CATALOG,
)
def ft_synupdate(ctx: Context, argv: Argv) -> Reply:
    index, group, terms = find_index(ctx, argv[1]), argv[2], argv[3:]
    too_many = LimitError(f"a search index has at most {SYNONYMS_MAX} synonyms, counting a term once per group")
    if len(terms) > SYNONYMS_MAX + 1:
        raise too_many
    if max(map(len, argv[2:])) > SYNONYM_BYTES_MAX:
        raise LimitError(f"a synonym and the ID of its group have at most {SYNONYM_BYTES_MAX} bytes each")
    if terms[0].upper() == b"SKIPINITIALSCAN":
        check_nothing_to_skip(ctx, index.prefixes)
        terms = terms[1:]
    synonyms = dict(index.schema.synonyms)
    for term in {*map(fold, terms)}:
        synonyms[term] = tuple(sorted({*synonyms.get(term, ()), group}))
    if sum(map(len, synonyms.values())) > SYNONYMS_MAX:
        raise too_many
    definition = replace(index.definition, synonyms=tuple(sorted(synonyms.items())))
    admit_indexes(ctx, [definition], index.definition)
    redefine_index(ctx.keyspace, ctx.db, definition)
    return OK


@_alias_command(
    "FT.SYNDUMP",
    arity=2,
    flags="readonly",
    version=V10,
    syntax="index",
    complexity="O(N) for N synonyms of the index",
    summary="List the synonyms of a search index, each with its groups.",
    script_cost=costs.fixed(5_000, per_item=50),
    routing=ANY_SHARD,
)
def ft_syndump(ctx: Context, argv: Argv) -> Reply:
    return {term: [*groups] for term, groups in find_index(ctx, argv[1]).definition.synonyms}

"""FT.GET, FT.MGET and FT.DEL. Redis has deprecated them, but its clients still have methods that send them."""

from __future__ import annotations

from raftkv.commands import costs
from raftkv.commands.events import GENERIC, emits
from raftkv.commands.hashes.access import fields_at
from raftkv.commands.registry import Argv, Context, command
from raftkv.commands.routing import Merge, multi_shard
from raftkv.commands.search.lookup import find_index, open_index
from raftkv.commands.traits import always
from raftkv.errors import CommandError
from raftkv.protocol.replies import Reply
from raftkv.versions import V10
from raftkv.work import BYTES_PER_UNIT, SEARCH_QUERY, WorkBudget


def _documents(ctx: Context, name: bytes, keys: Argv) -> list[Reply]:
    replies: list[Reply] = []
    work = WorkBudget(SEARCH_QUERY, ctx)
    with open_index(ctx, name) as index:
        for key in keys:
            pairs = fields_at(ctx, key).items() if key in index and not index.on_json else ()
            words = [word for pair in pairs for word in pair]
            work.spend(len(words) + sum(map(len, words)) // BYTES_PER_UNIT)
            replies.append(words or None)
    return replies


@command(
    "FT.GET",
    arity=3,
    flags="readonly",
    keys=(2, 2, 1),
    group="search",
    since="8.0.0",
    version=V10,
    syntax="index key",
    complexity="O(N) for N fields",
    summary="Get the fields and values of a hash if a search index holds it. Prefer HGETALL.",
)
def ft_get(ctx: Context, argv: Argv) -> Reply:
    return _documents(ctx, argv[1], argv[2:])[0]


@command(
    "FT.MGET",
    arity=-3,
    flags="readonly",
    keys=(2, -1, 1),
    group="search",
    since="8.0.0",
    version=V10,
    syntax="index key [key ...]",
    complexity="O(N) for N fields",
    summary="Get the fields and values of each hash that a search index holds. Prefer HGETALL.",
    routing=multi_shard(Merge.KEY_ORDER),
)
def ft_mget(ctx: Context, argv: Argv) -> Reply:
    return _documents(ctx, argv[1], argv[2:])


@command(
    "FT.DEL",
    arity=-3,
    flags="write",
    keys=(2, 2, 1),
    group="search",
    since="8.0.0",
    version=V10,
    syntax="index key [DD]",
    complexity="O(1)",
    summary="Delete a key. As in Redis, it need not be in the index. Prefer DEL.",
    key_flags="RM delete",
    events=emits(b"del", GENERIC),
    script_cost=costs.no_cost,
    ignores_values=always,
)
def ft_del(ctx: Context, argv: Argv) -> Reply:
    if [*map(bytes.upper, argv[3:])] not in ([], [b"DD"]):
        raise CommandError("syntax error")
    find_index(ctx, argv[1])
    return int(ctx.db.delete(argv[2]))

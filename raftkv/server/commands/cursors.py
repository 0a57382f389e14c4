"""FT.CURSOR, which reads the cursors that FT.AGGREGATE and FT.HYBRID have opened on this node."""

from __future__ import annotations

from raftkv.commands.args import parse_int
from raftkv.commands.registry import Argv, command
from raftkv.commands.search.results import reply_of
from raftkv.commands.traits import always
from raftkv.errors import CommandError
from raftkv.protocol.replies import OK, Reply
from raftkv.server.context import ServerContext


@command(
    "FT.CURSOR READ",
    arity=-4,
    flags="readonly noscript",
    group="search",
    since="8.0.0",
    scope="server",
    syntax="index cursor [COUNT count]",
    complexity="O(N) for N returned results",
    summary="Return the next results of a cursor, and its ID, which is 0 after the last.",
    reads_any_key=always,
)
def ft_cursor_read(ctx: ServerContext, argv: Argv) -> Reply:
    number, page_size = parse_int(argv[3], "Bad cursor ID"), None
    if argv[4:]:
        if len(argv) != 6 or argv[4].upper() != b"COUNT":
            raise CommandError("syntax error")
        page_size = parse_int(argv[5], "Bad value for COUNT", low=0)
    total, results, number = ctx.node.cursors.read(ctx.client.user, number, page_size)
    return [reply_of(total, results), number]


@command(
    "FT.CURSOR DEL",
    arity=4,
    flags="readonly noscript",
    group="search",
    since="8.0.0",
    scope="server",
    syntax="index cursor",
    summary="Delete a cursor.",
)
def ft_cursor_del(ctx: ServerContext, argv: Argv) -> Reply:
    ctx.node.cursors.delete(ctx.client.user, parse_int(argv[3], "Bad cursor ID"))
    return OK

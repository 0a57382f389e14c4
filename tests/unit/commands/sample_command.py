"""A complete new write command. Running this module registers it, so only ``test_new_command.py`` may do that."""

from __future__ import annotations

from raftkv.commands import costs
from raftkv.commands.registry import Argv, Context, command
from raftkv.commands.traits import Growth
from raftkv.protocol.replies import Reply
from raftkv.versions import LATEST


@command(
    "PREPEND",
    arity=3,
    flags="write denyoom",
    keys=(1, 1, 1),
    group="string",
    since="raftkv 0.3.0",
    version=LATEST + 1,
    syntax="key value",
    complexity="O(N) for a string of N bytes",
    summary="Insert bytes at the start of a string. Returns the new length.",
    script_cost=costs.by_first_key(100, 0.125),
    growth=Growth.PROPORTIONAL,
)
def prepend(ctx: Context, argv: Argv) -> Reply:
    value = argv[2] + (ctx.db.typed(argv[1], bytes) or b"")
    ctx.db.replace(argv[1], value)
    return len(value)

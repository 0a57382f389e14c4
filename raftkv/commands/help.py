"""The replies of HELP subcommands, generated from the command table."""

from __future__ import annotations

from raftkv.commands.logged_help import LOGGED_HELP
from raftkv.commands.registry import TABLE, Context
from raftkv.protocol.replies import Reply
from raftkv.rules import versioned


def generated_help(parent: str) -> Reply:
    """Return the syntax and summary of each subcommand of ``parent``."""
    lines = [f"{parent} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:"]
    found = {command.name: command for command in TABLE[parent.encode()].subcommands.values()}
    for name in sorted(found):
        lines.append(f"{name} {found[name].syntax}".rstrip())
        lines.append(f"    {found[name].summary}")
    return lines


@versioned
def data_help(ctx: Context, parent: str) -> Reply:
    """Return the help of a data command. A log entry gets a fixed text, so that editing a summary cannot change what
    an old log replays to.
    """
    return generated_help(parent) if ctx.keyspace.local else [*LOGGED_HELP[parent]]

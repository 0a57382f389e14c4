"""Adjusts typer's help for every subcommand of ``raftkv``."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from typer.core import TyperGroup


def command_tree(command: Any, *words: str) -> Iterator[tuple[list[str], Any]]:
    """Yield a command and all commands below it, each with the words that select it."""
    yield list(words), command
    for name, subcommand in getattr(command, "commands", {}).items():
        yield from command_tree(subcommand, *words, name)


def _is_group_without_host(command: Any) -> bool:
    return isinstance(command, TyperGroup) and not any("-h" in parameter.opts for parameter in command.params)


class RootGroup(TyperGroup):
    """The ``raftkv`` command. It shows switches without a type, and answers ``SUBCOMMAND -h`` with help.

    In the subcommands that connect to a node, ``-h HOST`` is the host. As in redis-cli, ``-h`` alone asks for help.
    """

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:  # Any: recent typers have a private Context class
        for words, command in command_tree(self):
            for parameter in command.get_params(ctx):
                if getattr(parameter, "is_flag", False):
                    parameter.metavar = ""
            if args == [*words, "-h"]:
                args = [*words, "--help"]
            elif args[: len(words) + 1] == [*words, "-h"] and _is_group_without_host(command):
                # Help would exit with 0, so a health check with a misplaced host would always pass.
                ctx.fail("put -h HOST after the subcommand, or use -h alone for help")
        return super().parse_args(ctx, args)

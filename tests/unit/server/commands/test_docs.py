"""docs/reference/commands.md and the HELP replies are generated from the command table and include every declared command."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftkv.commands.registry import TABLE, Command, all_commands
from raftkv.server.commands.docs import load_all, render
from raftkv.server.commands.introspection import is_container, subcommands, with_subcommands

DOCUMENT = Path(__file__).parents[4] / "docs" / "reference" / "commands.md"

EXAMPLE = Command(
    name="EXAMPLE",
    function=lambda *_: None,
    arity=2,
    flags=frozenset(),
    keys=(0, 0, 0),
    group="string",
    since="1.0.0",
    summary="Do <this> | that.",
    syntax="key [A | B]",
    complexity="O(1)",
)


def test_a_row_is_escaped():
    assert r"| EXAMPLE key [A \| B] | Do &lt;this> \| that. | O(1) | 1.0.0 |" in render([EXAMPLE]).splitlines()


def test_every_command_and_subcommand_is_in_the_document():
    text = render(load_all())
    for command in with_subcommands(all_commands()):
        if not is_container(command):
            assert f"\n| {command.full_name}" in text


def test_the_committed_document_is_up_to_date():
    assert DOCUMENT.read_text(encoding="utf-8") == render(load_all()), "run python -m raftkv.server.commands.docs"


@pytest.mark.parametrize("name", ["CLIENT", "CLUSTER", "COMMAND", "CONFIG", "SENTINEL", "SLOWLOG", "LATENCY", "ACL"])
def test_help_shows_syntax_and_summary_of_every_subcommand(server, name):
    lines = server.line(f"{name} HELP")
    for sub in subcommands(TABLE[name.encode()]):
        at = lines.index(f"{sub.name} {sub.syntax}".rstrip())
        assert lines[at + 1] == "    " + sub.summary

"""Replies whose wording has changed. A log entry must give the text of its cluster version, which it may have stored."""

from __future__ import annotations

from hashlib import sha256

import pytest

from raftkv.commands.registry import TABLE, Context
from raftkv.versions import LATEST, V9, V10
from tests.unit.commands.json_nodes import Node

RELEASED_HELP = {
    "FUNCTION": "409890a99e435edf",
    "JSON.INDEX": "e04d2d938f49072a",
    "OBJECT": "c340924c31bd07b2",
    "SCRIPT": "9ec117b9c489032d",
    "XGROUP": "fdecbcc02a1bec4b",
    "XINFO": "4dbac4be7567f8c9",
}
"""The start of the SHA-256 of each released reply."""


@pytest.mark.parametrize("parent", RELEASED_HELP)
def test_help_is_generated_from_the_declarations(parent):
    keyspace = Node().machine.keyspace
    keyspace.local = True
    subcommands = TABLE[parent.encode()].subcommands
    lines = subcommands[b"HELP"].function(Context(keyspace), [parent.encode(), b"HELP"])
    assert dict(zip(lines[1::2], lines[2::2], strict=True)) == {
        f"{command.name} {command.syntax}".rstrip(): f"    {command.summary}" for command in subcommands.values()
    }


@pytest.mark.parametrize(("parent", "digest"), RELEASED_HELP.items())
def test_help_in_a_log_entry_never_changes(parent, digest):
    (lines,) = Node().apply(f"{parent} HELP", version=V9)
    assert sha256("\n".join(lines).encode()).hexdigest().startswith(digest)
    syntax = [line for line in lines if not line.startswith(" ")]
    assert Node().apply(f"{parent} HELP", version=LATEST) == [syntax]


@pytest.mark.parametrize(
    ("line", "before", "since"),
    [
        (
            "CINCR k",
            "CINCR is of eventual databases: select one, or use INCR",
            "CINCR needs an eventual database; use INCR here",
        ),
        (
            "CGET k",
            "CGET is of eventual databases: select one, or use GET",
            "CGET needs an eventual database; use GET here",
        ),
        (
            "SCRIPT DEBUG YES",
            (
                "the debugger is not there: every replica runs a script, and none can wait for a person. Use redis.log, or "
                "try the script on a Redis. This connection runs no EVAL until SCRIPT DEBUG NO"
            ),
            (
                "the Lua debugger is not supported, because scripts run on every replica and cannot pause. Use redis.log, "
                "or debug the script on Redis. This connection refuses EVAL until you send SCRIPT DEBUG NO"
            ),
        ),
    ],
)
def test_an_error_is_reworded_from_version_10(line, before, since):
    assert [Node().apply(line, version=version)[0].message for version in (V9, V10)] == [before, since]

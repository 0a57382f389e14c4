"""``docs/commands.md`` from the table of commands: ``python -m raftkv.server.commands.docs > docs/commands.md``."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from typing import Final

from raftkv.commands.instead import INSTEAD
from raftkv.commands.registry import Command, all_commands
from raftkv.server.commands.introspection import is_container, subcommands

_GROUPS: Final = {
    "string": "Strings",
    "bitmap": "Bitmaps",
    "hyperloglog": "HyperLogLogs",
    "list": "Lists",
    "set": "Sets",
    "hash": "Hashes",
    "sorted-set": "Sorted sets",
    "geo": "Places",
    "stream": "Streams",
    "json": "JSON documents",
    "generic": "Keys",
    "transactions": "Transactions",
    "scripting": "Scripts",
    "connection": "Connection",
    "server": "Server",
    "cluster": "Cluster",
    "sentinel": "Sentinel",
    "raft": "Raft",
    "eventual": "Eventual databases",
}
"""Group to its title, in the order of the document; a group that is not here stands at the end under its own name."""

_HEAD: Final = """\
# Commands

Made from the table of commands by `python -m raftkv.server.commands.docs`; a test compares the two.
*since* is the version of Redis that a command has come with, or the version of raftkv for our own.
Writes go through the Raft log and are on a majority of disks before they are answered; reads are linearizable on
every node. Commands of the groups Connection, Server, Cluster, Sentinel and Raft speak of the node that gets them.

**Time to live.** A key expires for all clients at once: who was told that it is gone will not see it again until
somebody writes it, at whatever node. `TTL` and `PTTL` count by the leader's time; when another node takes over, what is
left may grow by some milliseconds ([clocks](cluster.md#clocks)).

**Waiting for an element.** `BLPOP` and its relatives wait at any node. Whoever has waited longest gets the element,
wherever it is connected, and a new leader changes nothing. What a client has not got, because it hung up or its node
ended, goes back. What it has got is its own, as in Redis: let `BLMOVE` keep a copy of work that must not be lost with a
worker. Two cases are left. A node that gives an element while some member cannot hear it, and then ends, may have given
one that another client gets, too. And an element on its way to a client counts as given if all nodes end at once.

`XREAD` and `XREADGROUP` with `BLOCK` wait in the same way, and so each costs an entry of the log. What a consumer has
not got stays pending for it, as in Redis: it reads its history after a lost connection, or another one claims it.
"""


_MISSING_HEAD: Final = """\
## Not here

Redis has commands for its own replication, persistence, clusters and users. Their errors say the same as this table.

| command | what there is instead |
|---|---|"""


def _cell(text: str) -> str:
    return text.replace("|", "\\|").replace("<", "&lt;").replace("\n", " ")


def _rows(one: Command) -> list[str]:
    own = [] if is_container(one) else [_row(one)]
    return own + [_row(sub) for sub in subcommands(one)]


def _row(one: Command) -> str:
    synopsis = _cell(f"{one.full_name} {one.syntax}".rstrip())
    return f"| {synopsis} | {_cell(one.summary)} | {_cell(one.complexity)} | {one.since} |"


def render(commands: Iterable[Command]) -> str:
    """The document about ``commands`` (top-level ones; sub-commands are found in them)."""
    groups: dict[str, list[Command]] = {group: [] for group in _GROUPS}
    for one in sorted(commands, key=lambda one: one.name):
        groups.setdefault(one.group, []).append(one)
    lines = [_HEAD]
    for group, found in groups.items():
        if found:
            lines += [f"## {_GROUPS.get(group, group.capitalize())}", ""]
            lines += ["| command | what it does | complexity | since |", "|---|---|---|---|"]
            lines += [row for one in found for row in _rows(one)]
            lines.append("")
    names: dict[str, list[str]] = {}
    for name, reason in sorted(INSTEAD.items()):
        names.setdefault(reason, []).append(name)
    lines += [_MISSING_HEAD, *(f"| {', '.join(found)} | {reason} |" for reason, found in names.items()), ""]
    return "\n".join(lines)


def load_all() -> list[Command]:
    """Every command that a node has: importing the packages declares them."""
    import raftkv.commands
    import raftkv.server.commands  # noqa: F401 -- fills the table

    return all_commands()


if __name__ == "__main__":
    sys.stdout.write(render(load_all()))

"""Generates the command reference from the command table: ``python -m raftkv.server.commands.docs >
docs/reference/commands.md``.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable
from typing import Final

from raftkv.commands.registry import Command, all_commands
from raftkv.commands.unsupported import UNSUPPORTED
from raftkv.server.commands.introspection import is_container, subcommands

_GROUPS: Final = {
    "string": "Strings",
    "bitmap": "Bitmaps",
    "hyperloglog": "HyperLogLogs",
    "list": "Lists",
    "set": "Sets",
    "hash": "Hashes",
    "sorted-set": "Sorted sets",
    "geo": "Geospatial indexes",
    "stream": "Streams",
    "json": "JSON documents",
    "vectorset": "Vector sets",
    "bloom": "Bloom filters",
    "cuckoo": "Cuckoo filters",
    "cms": "Count-min sketches",
    "topk": "Top-k sketches",
    "tdigest": "T-digests",
    "search": "Search",
    "generic": "Keys",
    "history": "History",
    "branches": "Branches",
    "hooks": "Hooks",
    "schemas": "Schemas",
    "transactions": "Transactions",
    "scripting": "Scripts",
    "plugins": "Plugins",
    "connection": "Connection",
    "server": "Server",
    "cluster": "Cluster",
    "sentinel": "Sentinel",
    "raft": "Raft",
    "eventual": "Eventual databases",
}
"""The title of each command group, in document order. Unlisted groups go at the end under their own names."""

_HEAD: Final = """\
# Commands

Generated from the command table by `python -m raftkv.server.commands.docs`; a test checks that it is up to date.
*since* is the Redis version that introduced a command, or raftkv for its own commands.
Writes go through the Raft log and are on a majority of disks before they are acknowledged. Reads are linearizable on
every node. Connection, Server, Cluster, Sentinel and Raft commands refer to the node that receives them.

**Time to live.** A key expires for all clients at once. After a client has seen a key expire, no node returns the key
until it is written again. `TTL` and `PTTL` use the leader's clock, so after a leader change the remaining time may grow
by a few milliseconds ([clocks](../operations/cluster.md#clocks)).

**Blocking commands.** `BLPOP` and related commands can block on any node. The client that has waited longest gets the
element, whichever node it is connected to, and leader changes do not affect the order. An element that was not
delivered, because the client disconnected or its node stopped, is put back. A delivered element belongs to the client,
as in Redis, so use `BLMOVE` to keep a copy of work that must survive a worker's crash. Some failures
[hide whether the reply arrived](../guarantees.md#what-raftkv-cannot-guarantee), so an element in flight can be lost or delivered twice.

`XREAD` and `XREADGROUP` with `BLOCK` use the same mechanism, so each costs a log entry. Entries that a consumer did not
receive stay pending, as in Redis, unless it used `NOACK`. The consumer reads its history after reconnecting, or another
consumer claims them.
"""


_MISSING_HEAD: Final = """\
## Unsupported commands

These Redis commands manage Redis' own replication, persistence, clusters and users. Their errors give the same advice
as this table.

| command | alternative |
|---|---|"""


def _cell(text: str) -> str:
    return text.replace("|", "\\|").replace("<", "&lt;").replace("\n", " ")


def _rows(declared: Command) -> list[str]:
    own = [] if is_container(declared) else [_row(declared)]
    return own + [_row(sub) for sub in subcommands(declared)]


def _row(declared: Command) -> str:
    synopsis = _cell(f"{declared.full_name} {declared.syntax}".rstrip())
    since = "raftkv" if declared.since.removeprefix("raftkv ") == "0.1.0" else declared.since  # any early release
    return f"| {synopsis} | {_cell(declared.summary)} | {_cell(declared.complexity)} | {since} |"


def render(commands: Iterable[Command]) -> str:
    """Render the reference for the given top-level commands and their subcommands."""
    groups: dict[str, list[Command]] = {group: [] for group in _GROUPS}
    for command in sorted(commands, key=lambda command: command.name):
        groups.setdefault(command.group, []).append(command)
    lines = [_HEAD]
    for group, found in groups.items():
        if found:
            lines += [f"## {_GROUPS.get(group, group.capitalize())}", ""]
            lines += ["| command | what it does | complexity | since |", "|---|---|---|---|"]
            lines += [row for command in found for row in _rows(command)]
            lines.append("")
    names: dict[str, list[str]] = {}
    for name, reason in sorted(UNSUPPORTED.items()):
        names.setdefault(reason, []).append(name)
    lines += [_MISSING_HEAD, *(f"| {', '.join(found)} | {reason} |" for reason, found in names.items()), ""]
    return "\n".join(lines)


def load_all() -> list[Command]:
    """Return every command of a node, after importing the packages that register them."""
    import raftkv.commands
    import raftkv.server.commands  # noqa: F401 -- fills the table

    return all_commands()


if __name__ == "__main__":
    sys.stdout.write(render(load_all()))

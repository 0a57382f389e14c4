"""Many commands of a transaction across shards as one, which no node has to parse.

    (PACKED) commands protocol count name...

``commands`` is canonical RESP. It is an unknown command, so no client can send it. It locks the whole slots of its keys,
and its reply is the encoded array of the commands' replies.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from functools import cache
from typing import Final

from raftkv.commands.registry import TABLE, Argv, Command, all_commands, lookup
from raftkv.commands.sorting import SORTS
from raftkv.fast import describe_commands
from raftkv.protocol.parser import parse_commands
from raftkv.protocol.slots import PlacedPrefixes
from raftkv.store.placement import Placement

PACKED: Final = b"(PACKED)"


@cache
def key_positions() -> dict[bytes, int]:
    """Return the table of :func:`raftkv.fast.split_by_shard` for the commands that use only the keys that they name."""
    table = {}
    for item in all_commands():
        first, last, step = item.keys
        if item.scope == "data" and first and last >= -1 and item.key_finder is None and item.name not in SORTS:
            table[item.name.encode()] = first | step << 8 | max(last, 0) << 16
    return table


def pack(raw: bytes, count: int, proto: int, placed: PlacedPrefixes) -> Argv | None:
    """Pack ``count`` commands, or return None unless each is in :func:`key_positions` and has its keys in one slot."""
    if (found := describe_commands(raw, count, key_positions(), placed)) is None:
        return None
    names = {*map(bytes.upper, found[1])}
    if b"SET" in names and b"\nget\r" in raw.lower():  # with that option, SET replies as GET does
        names.add(b"GET")
    return [PACKED, raw, b"%d" % proto, b"%d" % count, *sorted(names)]


def is_packed(commands: Sequence[Argv]) -> bool:
    """Return whether the commands of a transaction or a part are packed. They then consist of one."""
    return len(commands) == 1 and commands[0][0] == PACKED


def count_in(packed: Argv) -> int:
    return int(packed[3])


def slots_in(packed: Argv, placement: Placement, database: int) -> frozenset[int]:
    """Return the slots of the keys under a shard's own rules, which may not be those of the node that packed them."""
    raw, count = packed[1], count_in(packed)
    if (found := describe_commands(raw, count, key_positions(), placement.prefixes_in(database))) is None:
        return frozenset(placement[database](key) for argv in parse_commands(raw) for key in lookup(argv).keys_of(argv))
    return frozenset(struct.unpack(f"<{count}H", found[0]))


def names_in(packed: Argv) -> Argv:
    """Return the distinct names of the commands, in upper case."""
    return packed[4:]


def declarations_in(packed: Argv) -> Iterator[Command]:
    return map(TABLE.__getitem__, names_in(packed))


def writes_in(packed: Argv) -> bool:
    """Return whether any of the commands may write."""
    return any(command.write for command in declarations_in(packed))


def unpacked(commands: list[Argv]) -> list[Argv]:
    """Return the commands of a transaction or a part, after parsing them if they are packed."""
    return parse_commands(commands[0][1]) if is_packed(commands) else commands

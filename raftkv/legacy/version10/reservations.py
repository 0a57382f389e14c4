"""A prepared part was not tried, so the memory that it would add was estimated."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Final

from raftkv.commands.args import STRING_BYTES_MAX, parse_int
from raftkv.commands.bitfields import _parse_operations
from raftkv.commands.bitmaps import parse_offset
from raftkv.commands.registry import Argv, Command
from raftkv.commands.slots import data_command
from raftkv.commands.traits import Growth
from raftkv.errors import CommandError
from raftkv.legacy import replaces
from raftkv.machine.alarms import takes_space
from raftkv.machine.growth import ARGUMENT_OVERHEAD_BYTES
from raftkv.machine.shards import transactions
from raftkv.machine.shards.transaction_orders import Part
from raftkv.store.keyspace import Database, Keyspace
from raftkv.store.sizes import charged_length, is_container

ELEMENT_BYTES: Final = 100
"""The assumed size of a copied element. Measuring a source could take much longer than the command."""


def _written_length(argv: Argv) -> int:
    ends = (offset + kind.width for name, kind, offset, _, _ in _parse_operations(argv) if name != b"GET")
    return max(ends, default=0) + 7 >> 3


_PADDED_LENGTHS: Final[dict[str, Callable[[Argv], int]]] = {
    "SETRANGE": lambda argv: parse_int(argv[2], low=0, high=STRING_BYTES_MAX) + len(argv[3]) if argv[3] else 0,
    "SETBIT": lambda argv: parse_offset(argv[2]) // 8 + 1,
    "BITFIELD": _written_length,
}


@replaces(transactions._unmeasured_bytes)
def _estimate(keyspace: Keyspace, part: Part, version: int) -> int:
    """Return about how many bytes ``part`` will add. A script counts only with its arguments."""
    database, total = keyspace[part.database], 0
    for argv in part.commands:
        with suppress(CommandError):  # the command will fail without adding anything
            if argv[0].upper() == b"SELECT" and len(argv) == 2:
                database = keyspace[parse_int(argv[1])]
            elif (command := data_command(argv, version)) is not None:
                total += _added_bytes(database, command, argv)
    return total


def _added_bytes(database: Database, command: Command, argv: Argv) -> int:
    if not takes_space(command) and command.growth is not Growth.SCRIPT:
        return 0
    added = sum(map(len, argv)) + ARGUMENT_OVERHEAD_BYTES * len(argv)
    if command.full_name in _PADDED_LENGTHS:
        added += max(_PADDED_LENGTHS[command.full_name](argv) - charged_length(database.stored(argv[1])), 0)
    elif command.growth is Growth.AMPLIFYING and len(keys := command.keys_of(argv)) > 1:  # it may copy any of them
        values = map(database.stored, keys)
        added += sum(charged_length(value) * (ELEMENT_BYTES if is_container(value) else 1) for value in values)
    return added

"""Finds the keys and slots of commands that a connection has yet to run."""

from __future__ import annotations

from collections.abc import Iterable

from raftkv.access.scripts import unwrap_script
from raftkv.commands.registry import Argv, lookup
from raftkv.commands.slots import data_command, slots_of
from raftkv.errors import CommandError
from raftkv.protocol.slots import SlotOf


def slots_in(commands: Iterable[Argv], slot_of: SlotOf) -> set[int]:
    """Return the slots of the keys and shard channels of commands."""
    return {slot for argv in commands for slot in slots_of(data_command(unwrap_script(argv)), keys_of(argv), slot_of)}


def keys_of(argv: Argv) -> list[bytes]:
    """Return the keys of a command, or none if it is malformed."""
    try:
        argv = unwrap_script(argv)
        return lookup(argv).keys_of(argv)
    except CommandError:
        return []

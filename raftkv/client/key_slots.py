"""Finds the slot by which a request is routed. The server checks that all its keys share that slot."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress

from raftkv.client.block_timeouts import stream_option_index
from raftkv.client.command_table import FIRST_KEY_AT, NUMKEYS_AT
from raftkv.protocol.slots import SLOTS, key_slot


def slot_of(commands: Iterable[Sequence[bytes]]) -> int | None:
    """Return the slot of the first key in ``commands``, or None if they have no keys."""
    for argv in commands:
        name = argv[0].upper()
        at = FIRST_KEY_AT.get(name)
        if at is not None and at < len(argv) and name != b"MIGRATE":
            return key_slot(argv[at])
        with suppress(IndexError, ValueError):  # the server reports the syntax error
            if (slot := _irregular_slot(name, argv)) is not None:
                return slot
    return None


def _irregular_slot(name: bytes, argv: Sequence[bytes]) -> int | None:
    if name in NUMKEYS_AT:
        at = NUMKEYS_AT[name]
        return key_slot(argv[at + 1]) if int(argv[at]) > 0 else None
    if name in {b"XREAD", b"XREADGROUP"}:
        return key_slot(argv[stream_option_index(argv, b"STREAMS") + 1])
    if name == b"MIGRATE":
        return key_slot(argv[3] or argv[-1])
    if name == b"CLUSTER" and argv[1].upper() in {b"COUNTKEYSINSLOT", b"GETKEYSINSLOT"}:
        return int(argv[2]) % SLOTS
    return None
